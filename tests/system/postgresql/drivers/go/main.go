// Without a module, Go would behave like version 1.20.
//go:debug default=go1.24

// The Go library's driver. tests/system/postgresql/libraries/applications.py has the protocol.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

// held is a lease or a set.
type held interface {
	Fence(context.Context, leasehold.Transaction) error
	FenceFunc(context.Context, leasehold.StatementRunner) error
	Check() error
	Release(context.Context) error
	Abandon(context.Context) error
}

type driver struct {
	client   *leasehold.Client
	database variant
	held     held
}

func main() {
	if len(os.Args) != 5 {
		log.Fatal("usage: run VARIANT HOST PORT USER")
	}
	settings := fmt.Sprintf("host=%s port=%s user=%s dbname=postgres sslmode=disable", os.Args[2], os.Args[3], os.Args[4])
	database, err := openVariant(os.Args[1], settings, os.Getenv("POOLED") == "1")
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
	switch command {
	case "acquire":
		return d.acquire(ctx, strings.Split(arguments, "\t"))
	case "begin":
		return "", d.database.begin(ctx)
	case "fence":
		return "", d.database.fence(ctx, d.held)
	case "sql":
		return d.database.query(ctx, arguments)
	case "commit", "rollback":
		return "", d.database.end(ctx, command == "commit")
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
