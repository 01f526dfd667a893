package leasehold

// Each worker of RunShards holds the lease GROUP/workers/NAME, and computes its share from the list of these leases.
// Safety never depends on that list: a wrong list causes only uneven or idle shards.

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
)

// The pause between the end of a watch and the next listing.
const relistPause = 200 * time.Millisecond

// join acquires the worker's own lease.
func (w *shardWorker) join(ctx context.Context) (*Lease, error) {
	// Check before joining, so that a misconfigured worker does not disturb the group.
	if !w.hasChecked.Load() {
		listing, err := w.client.list(ctx, w.prefix, nil)
		if err != nil {
			return nil, err
		}
		if err := w.checkCount(ctx, listing.response.Resources, math.MaxUint64); err != nil {
			return nil, err
		}
		w.hasChecked.Store(true)
	}
	warning := time.AfterFunc(cmp.Or(w.options.TTL, ttlDefault)+2*time.Second, func() {
		w.logger.Warn("leasehold: the worker has waited more than a ttl to register its name; two live workers may have the same name")
	})
	defer warning.Stop()
	return w.client.Acquire(ctx, w.prefix+w.name,
		Options{TTL: w.options.TTL, Notice: w.options.Notice, Wait: Forever, Note: w.note(false), worker: w.name})
}

func (w *shardWorker) note(isFailing bool) string {
	return member{count: w.count, atMost: w.options.AtMost, isFailing: isFailing}.note()
}

// checkCount fails if a worker with a smaller token, or the holder of a shard, uses a different shard count.
func (w *shardWorker) checkCount(ctx context.Context, workers []resourceState, token uint64) error {
	mismatch := func(worker string, count int) error {
		return badField("the number of shards", w.count, fmt.Sprintf("%d, because the worker %q of %s uses that shard count; "+
			"to change it, stop all workers, and move the data to a group with a new name", count, worker, w.group))
	}
	for _, state := range workers {
		if state.Lease == nil || state.Lease.Token >= token {
			continue
		}
		if other := parseMember(state.Lease.Note); other.count != 0 && other.count != w.count {
			return mismatch(strings.TrimPrefix(state.Resource, w.prefix), other.count)
		}
	}
	read, err := w.client.get(ctx, w.group, w.client.config.Timeout, nil)
	if err != nil {
		return err
	}
	for _, lease := range read.response.State.leases() {
		if lease.Slots != 0 && lease.Slots != w.count {
			return mismatch(lease.Holder, lease.Slots)
		}
	}
	return nil
}

// serve keeps the share up to date until the membership ends. Then it releases the worker's lease, and stops the
// shards.
func (w *shardWorker) serve(membership context.Context, lease *Lease) {
	workers := &roster{own: lease.token, ttl: lease.ttl, damped: map[uint64]bool{}}
	failed := make(chan struct{}, 1)
	w.update(func() { w.membership, w.workers, w.failed = membership, workers, failed })
	w.spawn(func() { w.announceFailures(membership, lease, failed) })
	w.followWorkers(membership, lease, workers)
	if notice := lease.readClock(); notice != nil && w.client.open.Err() == nil {
		w.logger.Warn("leasehold: the worker is stopping its shards and rejoining the group", "error", notice)
	}
	// The waiting claims were cancelled with the membership context. Releasing the worker's lease makes the other workers
	// queue for its shards.
	w.spawn(func() { _ = lease.endWork(true) })
	w.update(func() { clear(workers.members) })
}

// announceFailures keeps the word "failing" in the worker's note, from each signal on the channel failed until
// w.failingUntil.
func (w *shardWorker) announceFailures(ctx context.Context, lease *Lease, failed <-chan struct{}) {
	var recovered <-chan time.Time
	for isAnnounced := false; ctx.Err() == nil; {
		select {
		case <-ctx.Done():
		case <-failed:
			w.mu.Lock()
			recovered = time.After(time.Until(w.failingUntil))
			w.mu.Unlock()
		case <-recovered:
			recovered = nil
		}
		for isFailing := recovered != nil; isAnnounced != isFailing && ctx.Err() == nil; {
			if err := lease.SetNote(ctx, w.note(isFailing)); err != nil {
				w.pauseOrLeave(ctx, err)
			} else {
				isAnnounced = isFailing
			}
		}
	}
}

// followWorkers lists and watches the workers until ctx ends. Each new watch uses the next node.
func (w *shardWorker) followWorkers(ctx context.Context, lease *Lease, workers *roster) {
	update := func(change func()) {
		w.update(change)
		if _, isListed := workers.members[lease.token]; !isListed {
			lease.lose("the cluster has ended it", byLoss)
		}
	}
	var watched *node // nil until the count has been checked
	for ctx.Err() == nil {
		listing, err := w.client.list(ctx, w.prefix, watched)
		if err == nil && watched == nil {
			err = w.checkCount(ctx, listing.response.Resources, lease.token)
		}
		if err != nil {
			w.pauseOrLeave(ctx, err)
			continue
		}
		watched = listing.link.node
		members := map[uint64]member{}
		for _, state := range listing.response.Resources {
			if state.Lease != nil {
				members[state.Lease.Token] = parseMember(state.Lease.Note)
			}
		}
		update(func() { workers.members = members })
		request, hasWorked := watchRequest{Prefix: w.prefix, AfterRevision: listing.response.Revision}, false
		fault := listing.link.watch(ctx, listing.clusterID, request, w.client.config.Timeout, func(m watchResponse) {
			hasWorked = true
			if slices.ContainsFunc(m.Events, func(e wireEvent) bool { return e.IsForced && e.Token == lease.token }) {
				lease.lose("the cluster has ended it (forced)", byLoss)
			}
			update(func() { w.applyEvents(workers, m.Events) })
		})
		if hasWorked {
			sleep(ctx, relistPause)
		} else {
			// Treat refusals such as REVISION_NOT_RETAINED as transient. A permanent one also fails the next List.
			w.pauseOrLeave(ctx, newError("UNREACHABLE", "the watch of %s has not started: %s", w.prefix, fault.Message))
		}
	}
}

// applyEvents updates the roster. The caller holds w.mu.
func (w *shardWorker) applyEvents(workers *roster, events []wireEvent) {
	for _, event := range events {
		if isFlapping := workers.apply(event, time.Now()); isFlapping {
			workers.damped[event.Token] = true
			time.AfterFunc(dampingTTLs*workers.ttl, func() { w.update(func() { delete(workers.damped, event.Token) }) })
		}
	}
}
