package leasehold

// This file combines the attempts of concurrent Acquire and Cancel calls into Batch requests. Each call keeps its own
// retries, hedging and deadline. No request waits for the response to another.

import (
	"bytes"
	"context"
	"encoding/json"
	"runtime"
	"slices"
	"sync"
	"time"
)

const (
	// The limits of a Batch. The size leaves room for the text around the items.
	batchItemsMax = 1_000
	batchBytesMax = 1<<20 - 4<<10
)

// A batchItem is one attempt of an Acquire or a Cancel.
type batchItem struct {
	ctx context.Context // ends with the call
	route
	method       string
	limit, grace time.Duration // see link.post
	body         json.RawMessage
	response     any // an *acquireResponse or a *cancelResponse
	finish       func(*Error)
}

// A route is what the items of a Batch have in common.
type route struct {
	link      *link
	clusterID string
}

// errQueued says that the claim of a batched Acquire waits in its queue. No public function returns it.
var errQueued = &Error{Message: "the claim is queued", isUnsettled: true}

// A batcher gathers the attempts that start at about the same time.
type batcher struct {
	cluster *cluster
	calls   *counter // the running Acquire and Cancel calls

	mu    sync.Mutex
	queue []*batchItem // not empty while a flush is pending
}

func (b *batcher) add(item *batchItem) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.queue = append(b.queue, item); len(b.queue) == 1 {
		b.cluster.spawn(b.flush)
	}
}

func (b *batcher) flush() {
	gather(min(b.calls.value(), batchItemsMax), func() int {
		b.mu.Lock()
		defer b.mu.Unlock()
		return len(b.queue)
	})
	b.mu.Lock()
	items := b.queue
	b.queue = nil
	b.mu.Unlock()
	b.sendAll(items)
}

// gather lets the other goroutines run for as long as they add to a queue, or until it has enough items. It uses no
// timer, because even the shortest one can take a millisecond.
func gather(enough int, length func() int) {
	for seen, now := 0, length(); seen < now && now < enough; seen, now = now, length() {
		runtime.Gosched()
	}
}

// sendAll sends the items with as few requests as possible. Each request keeps the order of its items.
func (b *batcher) sendAll(items []*batchItem) {
	type batch struct {
		items []*batchItem
		bytes int
	}
	var batches []*batch
	open := map[route]*batch{}
	for _, item := range items {
		next, size := open[item.route], len(item.body)+1
		if next == nil || len(next.items) == batchItemsMax || next.bytes+size > batchBytesMax {
			next = &batch{}
			open[item.route], batches = next, append(batches, next)
		}
		next.items, next.bytes = append(next.items, item), next.bytes+size
	}
	for i, next := range batches {
		if i == len(batches)-1 {
			b.send(next.items)
		} else {
			b.cluster.spawn(func() { b.send(next.items) })
		}
	}
}

// send makes one request for items with the same route. A single item becomes a plain unary call.
func (b *batcher) send(items []*batchItem) {
	first := items[0]
	if len(items) == 1 {
		first.finish(first.link.post(
			first.ctx, leaseService.path+first.method, first.clusterID, first.limit, first.grace, first.body, first.response))
		return
	}
	var cancels, acquires []*batchItem
	var limit, grace time.Duration
	callers := make([]context.Context, len(items))
	for i, item := range items {
		if item.method == "Cancel" {
			cancels = append(cancels, item)
		} else {
			acquires = append(acquires, item)
		}
		callers[i], limit, grace = item.ctx, max(limit, item.limit), max(grace, item.grace)
	}
	ctx, stop := untilAllEnd(b.cluster.ctx, callers)
	defer stop()
	var response batchResponse
	fault := first.link.post(ctx, leaseService.path+"Batch", first.clusterID, limit, grace, encodeBatch(cancels, acquires), &response)
	if fault == nil && (len(response.Cancels) != len(cancels) || len(response.Acquires) != len(acquires)) {
		fault = newError("OUTCOME_UNKNOWN", "%s sent the wrong number of results for a batch", first.link.node)
	}
	results := slices.Concat(response.Cancels, response.Acquires)
	for i, item := range slices.Concat(cancels, acquires) {
		if fault == nil {
			item.finish(item.accept(results[i]))
		} else {
			own := *fault // A caller may change its error.
			item.finish(&own)
		}
	}
}

func encodeBatch(cancels, acquires []*batchItem) json.RawMessage {
	join := func(items []*batchItem) []byte {
		bodies := make([][]byte, len(items))
		for i, item := range items {
			bodies[i] = item.body
		}
		return bytes.Join(bodies, []byte(","))
	}
	return slices.Concat([]byte(`{"cancels":[`), join(cancels), []byte(`],"acquires":[`), join(acquires), []byte("]}"))
}

// accept stores the item's response, or returns its error.
func (item *batchItem) accept(result batchResult) *Error {
	acquired, isAcquire := item.response.(*acquireResponse)
	cancelled, isCancel := item.response.(*cancelResponse)
	switch {
	case isAcquire && result.Acquired != nil:
		*acquired = *result.Acquired
	case isAcquire && result.Waiting != nil:
		return errQueued
	case isCancel && result.Cancelled != nil:
		*cancelled = *result.Cancelled
	default:
		return item.link.itemError(result.Failed)
	}
	return nil
}

// A convoy sends the first attempts of several calls together, in the order of their seats. It leaves when its creator
// has called start, and each seat was taken or given up.
type convoy struct {
	batcher *batcher
	left    chan struct{} // closed when the convoy leaves

	mu      sync.Mutex
	seats   []*seat
	missing int // the open seats, and 1 before start
}

// A seat is the place of one call in a convoy. Only that call uses it. A nil seat is never open.
type seat struct {
	convoy *convoy
	isOpen bool
	item   *batchItem
}

func (b *batcher) newConvoy() *convoy {
	return &convoy{batcher: b, left: make(chan struct{}), missing: 1}
}

// reserve returns the next seat, or nil for a nil convoy.
func (v *convoy) reserve() *seat {
	if v == nil {
		return nil
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	reserved := &seat{convoy: v, isOpen: true}
	v.seats, v.missing = append(v.seats, reserved), v.missing+1
	return reserved
}

// start says that no more seats are reserved.
func (v *convoy) start() { v.arrive() }

func (v *convoy) arrive() {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.missing--; v.missing > 0 {
		return
	}
	close(v.left)
	var items []*batchItem
	for _, seat := range v.seats {
		if seat.item != nil {
			items = append(items, seat.item)
		}
	}
	if items != nil {
		v.batcher.cluster.spawn(func() { v.batcher.sendAll(items) })
	}
}

// take adds the item to the convoy. It returns false if the seat is not open.
func (s *seat) take(item *batchItem) bool {
	if s == nil || !s.isOpen {
		return false
	}
	s.isOpen, s.item = false, item
	s.convoy.arrive()
	return true
}

// awaitDeparture waits until the convoy leaves with the item of this seat, if the seat has one.
func (s *seat) awaitDeparture(ctx context.Context, deadline time.Time) {
	if s == nil || s.item == nil {
		return
	}
	select {
	case <-s.convoy.left:
	case <-ctx.Done():
	case <-time.After(time.Until(deadline)):
	}
}

// giveUp lets the convoy leave without this call, unless the seat was taken.
func (s *seat) giveUp() { s.take(nil) }
