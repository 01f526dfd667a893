package leasehold_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

// Do runs a function under a lease. To try it, start the program with "leasehold dev -- go run .".
func Example() {
	client, err := leasehold.New(leasehold.Config{}) // reads LEASEHOLD_ENDPOINTS
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	err = client.Do(context.Background(), "jobs/report", leasehold.Options{Wait: 10 * time.Minute},
		func(ctx context.Context, lease *leasehold.Lease) error {
			// ctx ends before the lease does. Send lease.Token() with every write.
			fmt.Println("working on", lease.Resource())
			return nil
		})
	if err != nil {
		log.Fatal(err)
	}
	// Output: working on jobs/report
}

// Two workers share the two slots of a semaphore, and a third is refused.
func ExampleClient_Acquire() {
	ctx := context.Background()
	client, err := leasehold.New(leasehold.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	for range 3 {
		lease, err := client.Acquire(ctx, "shards", leasehold.Options{Slots: 2})
		if errors.Is(err, leasehold.ErrHeld) {
			fmt.Println("all slots are taken")
			return
		} else if err != nil {
			log.Fatal(err)
		}
		defer lease.Release(ctx)
		fmt.Println(lease.FencedAs(), "is", lease.State())
	}
	// Output:
	// shards#0 is held
	// shards#1 is held
	// all slots are taken
}
