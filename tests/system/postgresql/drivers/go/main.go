// Without a module, Go would behave like version 1.20.
//go:debug default=go1.24

// The Go library's driver. tests/system/postgresql/libraries/applications.py has the protocol.
package main

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	leasehold "example.com/leasehold/clients/go"
	_ "github.com/jackc/pgx/v4/stdlib"
	_ "github.com/lib/pq"
)

// A variant is a driver of database/sql.
type variant struct {
	name           string
	pooledSettings string // for POOLED=1
}

var variants = map[string]variant{
	"lib-pq": {name: "postgres"},
	"pgx":    {name: "pgx", pooledSettings: "statement_cache_mode=describe"},
}

// held is a lease or a set.
type held interface {
	Fence(context.Context, leasehold.Transaction) error
	Check() error
	Release(context.Context) error
	Abandon(context.Context) error
}

type driver struct {
	client   *leasehold.Client
	database *sql.DB
	held     held
	tx       *sql.Tx
}

func main() {
	if len(os.Args) != 5 {
		log.Fatal("usage: run VARIANT HOST PORT USER")
	}
	chosen := variants[os.Args[1]]
	settings := fmt.Sprintf("host=%s port=%s user=%s dbname=postgres sslmode=disable", os.Args[2], os.Args[3], os.Args[4])
	if os.Getenv("POOLED") == "1" {
		settings += " " + chosen.pooledSettings
	}
	database, err := sql.Open(chosen.name, settings)
	if err != nil {
		log.Fatal(err)
	}
	client, err := leasehold.New(leasehold.Config{})
	if err != nil {
		log.Fatal(err)
	}
	d := driver{client: client, database: database}
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		command, arguments, _ := strings.Cut(lines.Text(), "\t")
		fmt.Println(strings.ReplaceAll(answer(d.obey(context.Background(), command, arguments)), "\n", " "))
	}
	if err := lines.Err(); err != nil {
		log.Fatal(err)
	}
}

func answer(value string, err error) string {
	var failure interface{ SQLState() string }
	switch {
	case err == nil:
		return "ok\t" + value
	case errors.Is(err, leasehold.ErrLost):
		return fmt.Sprint("lost\t", err)
	case errors.As(err, &failure):
		return fmt.Sprintf("error\t%s\t%v", failure.SQLState(), err)
	}
	return fmt.Sprint("error\t-\t", err)
}

func (d *driver) obey(ctx context.Context, command, arguments string) (value string, err error) {
	tx := d.tx
	if tx == nil && (command == "fence" || command == "sql") {
		return "", errors.New("not a transaction")
	}
	switch command {
	case "acquire":
		return d.acquire(ctx, strings.Split(arguments, "\t"))
	case "begin":
		d.tx, err = d.database.BeginTx(ctx, nil)
		return "", err
	case "fence":
		return "", d.held.Fence(ctx, tx)
	case "sql":
		var first sql.NullString
		if err := tx.QueryRowContext(ctx, arguments).Scan(&first); !errors.Is(err, sql.ErrNoRows) {
			return first.String, err
		}
		return "", nil
	case "commit", "rollback":
		if d.tx = nil; tx == nil {
			return "", nil
		} else if command == "commit" {
			return "", tx.Commit()
		}
		return "", tx.Rollback()
	case "check":
		return "", d.held.Check()
	case "release":
		return "", d.held.Release(ctx)
	}
	return "", fmt.Errorf("unexpected command %q", command)
}

func (d *driver) acquire(ctx context.Context, fields []string) (token string, err error) {
	if d.held != nil {
		_ = d.held.Abandon(ctx) // The protocol ignores these errors, because the lease may be lost.
	}
	ttl, err := time.ParseDuration(fields[0] + "ms")
	if err != nil {
		return "", err
	}
	kind, names := fields[1], fields[2:]
	options := leasehold.Options{TTL: ttl, Wait: time.Minute, Shared: kind == "shared"}
	if kind == "slot" {
		options.Slots = 2
	}
	if len(names) == 1 {
		lease, err := d.client.Acquire(ctx, names[0], options)
		if err != nil {
			return "", err
		}
		d.held = lease
		return strconv.FormatUint(lease.Token(), 10), nil
	}
	set, err := d.client.AcquireAll(ctx, names, options)
	if err != nil {
		return "", err
	}
	d.held = set
	return strconv.FormatUint(set.Get(names[0]).Token(), 10), nil
}
