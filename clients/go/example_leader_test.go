package leasehold_test

import (
	"context"
	"errors"
	"fmt"
	"log"

	leasehold "example.com/leasehold/clients/go"
)

// campaign runs lead whenever this process is the leader, until ctx ends or lead fails. Lead must return when its
// context ends. After notice or a loss, the process joins the end of the queue again.
func campaign(
	ctx context.Context, client *leasehold.Client, election, address string,
	lead func(context.Context, *leasehold.Lease) error,
) error {
	for {
		err := client.Do(ctx, election, leasehold.Options{Wait: leasehold.Forever, Note: address}, lead)
		if !errors.Is(err, leasehold.ErrLost) {
			return err
		}
		log.Print(err)
	}
}

// Each instance of a service campaigns, and other programs observe the address of the leader.
func Example_leaderLoop() {
	client, err := leasehold.New(leasehold.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	ctx, stop := context.WithCancel(context.Background()) // or signal.NotifyContext
	defer stop()

	go func() {
		for leader, err := range client.Observe(ctx, "api/leader") {
			if errors.Is(err, leasehold.ErrUnavailable) {
				log.Print(err) // The last leader may be out of date. The observer continues.
				continue
			} else if err != nil {
				log.Fatal(err)
			}
			if leader != nil {
				fmt.Println("the leader is at", leader.Note)
				stop() // ends this example
				return
			}
		}
	}()

	err = campaign(ctx, client, "api/leader", "10.0.0.7:8080", func(ctx context.Context, _ *leasehold.Lease) error {
		<-ctx.Done() // A real leader works until then.
		return nil
	})
	if err != nil && !errors.Is(err, context.Canceled) {
		log.Fatal(err)
	}
	// Output: the leader is at 10.0.0.7:8080
}
