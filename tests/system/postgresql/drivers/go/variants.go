package main

import (
	"context"
	"database/sql"
	"errors"

	"github.com/jackc/pgx/v4"
	_ "github.com/jackc/pgx/v4/stdlib"
	"github.com/jinzhu/gorm"
	_ "github.com/lib/pq"
)

// A variant is a driver or an ORM, with or without an open transaction.
type variant interface {
	begin(ctx context.Context) error
	fence(ctx context.Context, leases held) error
	// query returns the first value of the result, or "".
	query(ctx context.Context, text string) (string, error)
	end(ctx context.Context, commits bool) error
}

var errNoTransaction = errors.New("not a transaction")

func openVariant(name, settings string, isPooled bool) (variant, error) {
	pqSettings, pgxSettings := settings+" binary_parameters=yes", settings
	if isPooled {
		// The pooled test pauses its workers. With its default settings, lib/pq can be paused in the middle of the fence.
		pqSettings = settings
		pgxSettings += " statement_cache_mode=describe"
	}
	switch name {
	case "lib-pq":
		database, err := sql.Open("postgres", pqSettings)
		return &sqlVariant{database: database}, err
	case "pgx":
		database, err := sql.Open("pgx", pgxSettings)
		return &sqlVariant{database: database}, err
	case "pgx-native":
		return &pgxVariant{settings: pgxSettings}, nil
	case "gorm":
		database, err := sql.Open("pgx", pgxSettings)
		if err != nil {
			return nil, err
		}
		orm, err := gorm.Open("postgres", database)
		return &gormVariant{database: orm.LogMode(false)}, err
	}
	return nil, errors.New("unknown variant " + name)
}

func firstValue(row *sql.Row) (string, error) {
	var first sql.NullString
	if err := row.Scan(&first); !errors.Is(err, sql.ErrNoRows) {
		return first.String, err
	}
	return "", nil
}

// sqlVariant passes a *sql.Tx to Fence.
type sqlVariant struct {
	database *sql.DB
	tx       *sql.Tx
}

func (v *sqlVariant) begin(ctx context.Context) (err error) {
	v.tx, err = v.database.BeginTx(ctx, nil)
	return err
}

func (v *sqlVariant) fence(ctx context.Context, leases held) error {
	if v.tx == nil {
		return errNoTransaction
	}
	return leases.Fence(ctx, v.tx)
}

func (v *sqlVariant) query(ctx context.Context, text string) (string, error) {
	if v.tx == nil {
		return firstValue(v.database.QueryRowContext(ctx, text))
	}
	return firstValue(v.tx.QueryRowContext(ctx, text))
}

func (v *sqlVariant) end(_ context.Context, commits bool) error {
	tx := v.tx
	if v.tx = nil; tx == nil {
		return nil
	} else if commits {
		return tx.Commit()
	}
	return tx.Rollback()
}

// pgxVariant passes a function with a pgx.Tx to FenceFunc.
type pgxVariant struct {
	settings   string
	connection *pgx.Conn
	tx         pgx.Tx
}

type pgxQuerier interface {
	Query(ctx context.Context, query string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, query string, args ...any) pgx.Row
}

// current returns the transaction, or else an open connection.
func (v *pgxVariant) current(ctx context.Context) (_ pgxQuerier, err error) {
	if v.tx != nil {
		return v.tx, nil
	}
	if v.connection == nil || v.connection.IsClosed() {
		v.connection, err = pgx.Connect(ctx, v.settings)
	}
	return v.connection, err
}

func (v *pgxVariant) begin(ctx context.Context) error {
	_, err := v.current(ctx)
	if err == nil {
		v.tx, err = v.connection.Begin(ctx)
	}
	return err
}

func (v *pgxVariant) fence(ctx context.Context, leases held) error {
	tx, err := v.current(ctx)
	if err != nil {
		return err
	}
	return leases.FenceFunc(ctx, func(ctx context.Context, query, argument string, result *string) error {
		return tx.QueryRow(ctx, query, argument).Scan(result)
	})
}

func (v *pgxVariant) query(ctx context.Context, text string) (first string, err error) {
	tx, err := v.current(ctx)
	if err != nil {
		return "", err
	}
	rows, err := tx.Query(ctx, text, pgx.QuerySimpleProtocol(true)) // Its values are text.
	if err != nil {
		return "", err
	}
	if rows.Next() {
		first = string(rows.RawValues()[0])
	}
	rows.Close()
	return first, rows.Err()
}

func (v *pgxVariant) end(ctx context.Context, commits bool) error {
	tx := v.tx
	if v.tx = nil; tx == nil {
		return nil
	} else if commits {
		return tx.Commit(ctx)
	}
	return tx.Rollback(ctx)
}

// gormVariant passes a function with a *gorm.DB to FenceFunc. Debian has only version 1 of GORM, which takes no context.
type gormVariant struct {
	database *gorm.DB
	tx       *gorm.DB
}

func (v *gormVariant) current() *gorm.DB {
	if v.tx != nil {
		return v.tx
	}
	return v.database
}

func (v *gormVariant) begin(context.Context) error {
	tx := v.database.Begin()
	if tx.Error == nil {
		v.tx = tx
	}
	return tx.Error
}

func (v *gormVariant) fence(ctx context.Context, leases held) error {
	return leases.FenceFunc(ctx, func(_ context.Context, query, argument string, result *string) error {
		return v.current().Raw(query, argument).Row().Scan(result)
	})
}

func (v *gormVariant) query(_ context.Context, text string) (string, error) {
	return firstValue(v.current().CommonDB().QueryRow(text))
}

func (v *gormVariant) end(_ context.Context, commits bool) error {
	tx := v.tx
	if v.tx = nil; tx == nil {
		return nil
	} else if commits {
		return tx.Commit().Error
	}
	return tx.Rollback().Error
}
