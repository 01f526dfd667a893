package leasehold_test

import (
	"context"
	"errors"
	"fmt"
	"log"

	leasehold "example.com/leasehold/clients/go"
)

// The token stops a write that arrives after its lease has ended.
func Example_fencedWrite() {
	ctx := context.Background()
	client, err := leasehold.New(leasehold.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	store, err := leasehold.NewStore(leasehold.Config{}) // reads LEASEHOLD_STORE
	if err != nil {
		log.Fatal(err)
	}
	defer store.Close()

	var grants []leasehold.Grant
	for _, status := range []string{"running", "done"} {
		work := func(ctx context.Context, lease *leasehold.Lease) error {
			grants = append(grants, lease.Grant()) // A grant can go to another process, as JSON.
			_, err := store.Fenced(lease).Put(ctx, "status", []byte(status))
			return err
		}
		if err := client.Do(ctx, "jobs/export", leasehold.Options{}, work); err != nil {
			log.Fatal(err)
		}
	}

	late, err := store.FencedBy(grants[0])
	if err != nil {
		log.Fatal(err)
	}
	_, err = late.Put(ctx, "status", []byte("late"))
	fmt.Println("refused:", errors.Is(err, leasehold.ErrStaleToken))
	entry, err := store.Get(ctx, "jobs/export", "status")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("status: %s\n", entry.Value)
	// Output:
	// refused: true
	// status: done
}
