package leasehold_test

import (
	"cmp"
	"context"
	"log"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

// consume processes the records of one partition until ctx ends. It continues where the last worker has stopped.
func consume(ctx context.Context, partition int, data *leasehold.FencedStore) error {
	saved, err := data.Get(ctx, "position") // A fenced read fences off the previous worker.
	if err != nil {
		return err
	}
	position, err := strconv.Atoi(cmp.Or(string(saved.Value), "0"))
	if err != nil {
		return err
	}
	for ctx.Err() == nil {
		log.Printf("partition %d: record %d", partition, position)
		time.Sleep(time.Second) // A real consumer processes the record here.
		position++
		// If notice came during this record, ctx has ended. The lease is still valid, so the write succeeds.
		if _, err := data.Put(context.WithoutCancel(ctx), "position", []byte(strconv.Itoa(position))); err != nil {
			return err
		}
	}
	return nil
}

// Each host runs this consumer, and the hosts share 64 partitions. After SIGTERM, the consumer saves its positions, and
// hands its partitions over to the others.
func ExampleClient_RunShards() {
	client, err := leasehold.New(leasehold.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	store, err := leasehold.NewStore(leasehold.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer store.Close()
	host, err := os.Hostname()
	if err != nil {
		log.Fatal(err)
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()

	err = client.RunShards(ctx, "orders", 64, host, leasehold.ShardOptions{TTL: 10 * time.Second},
		func(ctx context.Context, shard *leasehold.Shard) error {
			return consume(ctx, shard.Number, store.Fenced(shard.Lease))
		})
	if err != nil {
		log.Fatal(err)
	}
}
