package main

import (
	"context"
	"errors"
	"log"
	"strconv"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

func runShards(ctx context.Context, r request) {
	o := r.options()
	options := leasehold.ShardOptions{
		TTL: o.TTL, Notice: o.Notice, LockDelay: o.LockDelay, Note: o.Note, AtMost: r.AtMost,
		StopTimeout: r.StopTimeout * time.Millisecond,
	}
	answer(r, object{}, client.RunShards(ctx, r.Resource, r.Slots, r.Worker, options, r.work))
}

func (r request) work(ctx context.Context, shard *leasehold.Shard) error {
	r.emit(shard, object{"event": "started"})
	defer r.emit(shard, object{"event": "stopped"})
	switch r.Work {
	case "hold":
		<-ctx.Done()
	case "hang":
		<-ctx.Done()
		r.emit(shard, object{"event": "stopping"})
		<-shard.Lost()
	case "fail":
		return errors.New("the work fails on purpose")
	case "return":
	case "count":
		return r.count(ctx, shard)
	default:
		log.Fatalf("unknown work %q", r.Work)
	}
	return nil
}

func (r request) count(ctx context.Context, shard *leasehold.Shard) error {
	for {
		isLast := ctx.Err() != nil
		value, err := increment(context.WithoutCancel(ctx), shard.Lease)
		if err != nil {
			return err
		}
		if r.emit(shard, object{"event": "counted", "value": value, "last": isLast}); isLast {
			return nil
		}
		select {
		case <-ctx.Done():
		case <-time.After(500 * time.Millisecond):
		}
	}
}

func (r request) emit(shard *leasehold.Shard, event object) {
	event["of"], event["shard"], event["token"] = r.ID, shard.Number, strconv.FormatUint(shard.Token(), 10)
	write(event)
}
