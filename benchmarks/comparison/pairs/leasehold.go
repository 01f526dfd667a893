package main

import (
	"context"

	leasehold "example.com/leasehold/clients/go"
)

// connect returns a function that prepares the pair of one task.
func connect() func(name string, task int) func() {
	ctx := context.Background()
	client, err := leasehold.New(leasehold.Config{})
	check(err)
	return func(name string, _ int) func() {
		return func() {
			lease, err := client.Acquire(ctx, name, leasehold.Options{Wait: leasehold.Forever})
			check(err)
			check(lease.Release(ctx))
		}
	}
}
