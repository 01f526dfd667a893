package leasehold

// Each worker of RunShards holds the lease GROUP/workers/NAME, and computes its share from the list of these leases.
// Safety never depends on that list: a wrong list causes only uneven or idle shards.

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"strings"
	"time"
)

// The pause between the end of a watch and the next listing.
const relistPause = 200 * time.Millisecond

// keepMembership joins the group, and joins again after each loss or error, until ctx ends.
func (w *shardWorker) keepMembership(ctx context.Context) {
	for ctx.Err() == nil {
		if err := w.serve(ctx); err != nil {
			w.send(shardEvent{kind: groupDetached})
			w.pauseOrLeave(ctx, err)
		}
	}
}

// serve joins the group, and returns nil when the worker's lease gets a stop notice.
//
// An error releases the lease, which needs no permission. Otherwise the others would leave shards to a worker that
// cannot learn its share, or cannot announce its capacity.
func (w *shardWorker) serve(ctx context.Context) error {
	// Check before joining, so that a misconfigured worker does not disturb the group.
	if _, err := w.checkCount(ctx, nil); err != nil {
		return err
	}
	note := w.note.Load().(workerNote)
	lease, err := w.join(ctx, note)
	if err != nil {
		return err
	}
	defer w.spawn(func() { _ = lease.endWork(true) }) // A loss is logged already.
	membership, end := context.WithCancelCause(withLeases(ctx, lease))
	announced := make(chan struct{})
	go func() {
		defer close(announced)
		end(w.announce(membership, lease, note))
	}()
	end(w.followWorkers(membership, lease))
	<-announced
	notice := lease.readClock()
	if notice == nil || ctx.Err() != nil || w.client.open.Err() != nil {
		return context.Cause(membership)
	}
	w.send(shardEvent{kind: groupLeft, why: stopReason{"the lease of its worker ends: " + notice.explanation(), slog.LevelWarn}})
	w.logger.Warn("leasehold: the worker is stopping its shards and rejoining the group", "error", notice)
	return nil
}

// join acquires the worker's own lease.
func (w *shardWorker) join(ctx context.Context, note workerNote) (*Lease, error) {
	warning := time.AfterFunc(cmp.Or(w.options.TTL, ttlDefault)+2*time.Second, func() {
		w.logger.Warn("leasehold: the worker has waited more than a ttl to register its name; two live workers may have the same name")
	})
	defer warning.Stop()
	return w.client.Acquire(ctx, w.prefix+w.name,
		Options{TTL: w.options.TTL, Notice: w.options.Notice, Wait: Forever, Note: note.String(), worker: w.name, isMembership: true})
}

// checkCount lists the workers. It fails if an older worker, or the holder of a shard, uses a different shard count. own
// is nil before the join.
func (w *shardWorker) checkCount(ctx context.Context, own *Lease) (listing, error) {
	mismatch := func(worker string, count int) error {
		return badField("the number of shards", w.count, fmt.Sprintf("%d, because the worker %q of %s uses that shard count; "+
			"to change it, stop all workers, and move the data to a group with a new name", count, worker, quoteName(w.group)))
	}
	var workers listing
	listed := make(chan error, 1)
	go func() {
		var err error
		workers, err = w.client.list(ctx, w.prefix, nil)
		listed <- err
	}()
	shards, err := w.client.get(ctx, w.group, w.client.config.Timeout, nil)
	// The shards must not be older than the listing, because a worker can get a shard, leave its group, and still hold it.
	if err = cmp.Or(<-listed, err); err == nil && own != nil && shards.response.Revision < workers.revision {
		shards, err = w.client.get(ctx, w.group, w.client.config.Timeout, nil)
	}
	if err != nil {
		return listing{}, err
	}
	for _, state := range workers.resources {
		if state.Holder == nil || own != nil && state.Holder.Token >= own.token {
			continue
		}
		if other := parseWorkerNote(state.Holder.Note); other.count != 0 && other.count != w.count {
			return listing{}, mismatch(strings.TrimPrefix(state.Resource, w.prefix), other.count)
		}
	}
	for _, lease := range shards.response.State.leases() {
		if lease.Slots != 0 && lease.Slots != w.count {
			return listing{}, mismatch(lease.Holder, lease.Slots)
		}
	}
	return workers, nil
}

// announce keeps the note of the worker's lease up to date.
func (w *shardWorker) announce(ctx context.Context, lease *Lease, announced workerNote) error {
	for {
		if note := w.note.Load().(workerNote); note != announced {
			if err := lease.SetNote(ctx, note.String()); err != nil {
				return err
			}
			announced = note
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-w.noteChanged:
		}
	}
}

// followWorkers lists and watches the workers. Each new watch uses the next node. While only the watch fails, the
// worker polls.
func (w *shardWorker) followWorkers(ctx context.Context, lease *Lease) error {
	var watched *node // nil until the count has been checked
	for ctx.Err() == nil {
		var listing listing
		var err error
		if watched == nil {
			listing, err = w.checkCount(ctx, lease)
		} else {
			listing, err = w.client.list(ctx, w.prefix, watched)
		}
		if err != nil {
			return err
		}
		watched = listing.link.node
		w.hasJoined.Store(true)
		w.sendListing(listing.resources, lease)
		request, hasWorked := watchRequest{Prefix: w.prefix, AfterRevision: listing.revision}, false
		fault := listing.link.watch(ctx, listing.clusterID, request, w.client.config.Timeout, func(m watchResponse) {
			hasWorked = true
			for _, event := range m.Events {
				w.sendChange(event, lease)
			}
		})
		if hasWorked {
			sleep(ctx, relistPause)
		} else {
			w.pauseOrLeave(ctx, newError("UNREACHABLE", "the watch of %s has not started: %s", quoteName(w.prefix), fault.Message))
		}
	}
	return ctx.Err()
}

func (w *shardWorker) sendListing(workers []ResourceStatus, own *Lease) {
	members, isListed := map[rank]workerLease{}, false
	for _, state := range workers {
		if state.Holder != nil {
			members[rankOf(state.Resource)] = workerLease{state.Holder.Token, parseWorkerNote(state.Holder.Note)}
			isListed = isListed || state.Holder.Token == own.token
		}
	}
	if isListed {
		w.send(shardEvent{kind: groupListed, members: members, ttl: own.ttl})
	} else {
		own.lose("the cluster has ended it", byLoss)
	}
}

func (w *shardWorker) sendChange(event wireEvent, own *Lease) {
	holder, isChange := event.holder()
	change := shardEvent{kind: workerChanged, rank: rankOf(event.Resource), token: event.Token, note: parseWorkerNote(holder.Note)}
	switch {
	case !isChange || own.Remaining() == 0:
		return
	case event.Token == own.token && holder.Token == 0:
		why := "the cluster has ended it"
		if event.IsForced {
			why += " (forced)"
		}
		own.lose(why, byLoss)
		return
	case event.Kind == "EVENT_KIND_GRANTED":
		change.kind = workerJoined
	case event.Kind == "EVENT_KIND_EXPIRED":
		change.kind = workerExpired
	}
	w.send(change)
}
