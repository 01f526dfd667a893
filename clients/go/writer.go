package leasehold

// The writes of a lease wait in one queue. Its writer numbers all that are waiting, and sends them in one request. The
// next request starts only after that one has ended, or was given up.
//
// Each attempt sends the writes whose outcome is unknown, in sequence order. The store keeps that order, and refuses a
// sequence that is not above its mark. So each write is applied at most once, and never after a later one. The store
// remembers only its last response for each resource. So if the response to several applied writes is lost, the retry of
// the earlier ones is refused, and their outcome stays unknown.

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// The store's limits for a WriteBatch.
	batchWritesMax    = 256
	batchMutationsMax = 1_000
	// The size of the mutations in a WriteBatch. It is far below the limit of a message, because they share one timeout.
	writeBatchBytesMax = 1 << 20
)

// A writer sends the numbered writes of one lease. Its goroutine exists only while there are writes.
type writer struct {
	lastFault atomic.Pointer[Error] // of the running batch

	mu        sync.Mutex
	queue     []*write
	isRunning bool

	// Only the writer's goroutine uses these fields.
	sequence uint64 // of the last write
	outage   writeOutage
}

// A write is one call of FencedStore.Write. Only the writer's goroutine changes it, until it closes done.
type write struct {
	ctx     context.Context
	handle  *FencedStore
	request storeRequest
	began   time.Time
	done    chan struct{}

	unsettled  int  // the attempts that may have applied it
	isAnswered bool // whether revision and err have a response that is not a fault
	isConsumed bool // whether that response has used up the sequence number, so that each retry gets it again
	revision   uint64
	err        error
}

// write queues a write, and waits for its result.
func (q *writer) write(ctx context.Context, handle *FencedStore, request storeRequest) (uint64, error) {
	if err := handle.check(); err != nil {
		return 0, err
	}
	w := &write{ctx: ctx, handle: handle, request: request, began: time.Now(), done: make(chan struct{})}
	q.mu.Lock()
	if q.queue = append(q.queue, w); !q.isRunning {
		q.isRunning = true
		go q.run()
	}
	q.mu.Unlock()
	select {
	case <-w.done:
		return w.revision, w.err
	case <-ctx.Done():
	}
	q.mu.Lock()
	at := slices.Index(q.queue, w)
	if at >= 0 {
		q.queue = slices.Delete(q.queue, at, at+1)
	}
	q.mu.Unlock()
	if at >= 0 {
		return 0, cmp.Or(handle.check(), interrupted(ctx, nil))
	}
	return 0, interrupted(ctx, q.lastFault.Load())
}

func (q *writer) run() {
	for {
		gather(batchWritesMax, func() int {
			q.mu.Lock()
			defer q.mu.Unlock()
			return len(q.queue)
		})
		batch := q.nextBatch()
		if batch == nil {
			return
		}
		if batch = slices.DeleteFunc(batch, q.failEarly); len(batch) > 0 {
			q.send(batch)
		}
	}
}

// nextBatch takes the oldest writes that fit into one request. Without writes, it returns nil, and the goroutine must end.
func (q *writer) nextBatch() (batch writeBatch) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.isRunning = len(q.queue) > 0; !q.isRunning {
		return nil
	}
	store, mutations, bytes := q.queue[0].handle.store, 0, 0
	// The writes get the earliest of their deadlines. In an outage, that must not cost the later ones much of their time.
	latest := q.outage.deadline(store, q.queue[0].began).Add(store.config.Timeout / 10)
	for _, w := range q.queue[:min(len(q.queue), batchWritesMax)] {
		mutations, bytes = mutations+len(w.request.Mutations), bytes+encodedSizeMax(w.request.Mutations)
		isTooLarge := mutations > batchMutationsMax || bytes > writeBatchBytesMax
		if batch != nil && (isTooLarge || w.handle.store != store || q.outage.deadline(store, w.began).After(latest)) {
			break
		}
		batch = append(batch, w)
	}
	q.queue = slices.Delete(q.queue, 0, len(batch))
	return batch
}

// failEarly ends a write that must not be sent, and reports whether it has done so.
func (q *writer) failEarly(w *write) bool {
	readClocks(w.ctx)
	if w.err = w.handle.check(); w.err == nil && w.ctx.Err() != nil {
		w.err = interrupted(w.ctx, nil)
	} else if store := w.handle.store; w.err == nil && !store.hasTimeToSend(q.outage.deadline(store, w.began)) {
		w.err = notSent()
	}
	if w.err != nil {
		close(w.done)
	}
	return w.err != nil
}

// send retries the writes until each has a definite response, the deadline has passed, or the lease is lost. A single
// write is a plain Write call.
func (q *writer) send(batch writeBatch) {
	callers := make([]context.Context, len(batch))
	for i, w := range batch {
		q.sequence++
		w.request.Sequence, callers[i] = q.sequence, w.ctx
	}
	ctx, stop := untilAllEnd(context.Background(), callers)
	defer stop()
	handle := batch[0].handle
	call := &call{
		method: "WriteBatch", deadline: q.outage.deadline(handle.store, batch[0].began), lastFault: &q.lastFault,
		mayRetry: func() bool { return handle.check() == nil }, items: batch,
	}
	if len(batch) == 1 {
		call.method = "Write"
	}
	q.lastFault.Store(nil)
	_, err := handle.store.run(ctx, call, batch.request)
	q.outage.record(err)
	failure, isOwn := err.(*Error)
	for _, w := range batch {
		switch {
		case w.isAnswered:
		case isOwn:
			own := *failure // A caller may change its error.
			w.err = &own
		default:
			w.err = interrupted(w.ctx, q.lastFault.Load())
		}
		w.revision, w.err = w.handle.outcome(w.unsettled, w.revision, w.err)
		close(w.done)
	}
}

// A writeBatch is the writes of one call to the store.
type writeBatch []*write

// request returns the message for a new attempt.
func (b writeBatch) request(databaseID string) any {
	var request writeBatchRequest
	for _, w := range b {
		if !w.isSettled() {
			w.unsettled++
			w.request.DatabaseID = databaseID
			request.Writes, request.batch = append(request.Writes, w.request), append(request.batch, w)
		}
	}
	if len(b) == 1 {
		return b[0].request
	}
	return request
}

// record implements [itemTracker]. Of several faults, it returns one with an unknown outcome, if there is one.
func (b writeBatch) record(link *link, request, response any, failure *Error) (fault *Error) {
	answer, sent := response.(*storeResponse), b
	several, isBatch := request.(writeBatchRequest)
	if isBatch {
		if sent = several.batch; failure == nil && len(answer.Results) != len(sent) {
			failure = newError("OUTCOME_UNKNOWN", "%s sent %d results for %d writes", link.node, len(answer.Results), len(sent))
		}
	}
	for i, w := range sent {
		revision, failure := answer.Revision, failure
		if isBatch && failure == nil {
			if result := answer.Results[i]; result.Written != nil {
				revision = result.Written.Revision
			} else {
				failure = link.itemError(result.Failed)
			}
		}
		if !w.record(revision, failure) && (fault == nil || !fault.mayBeApplied() && failure.mayBeApplied()) {
			fault = failure
		}
	}
	if b.isSettled() {
		return nil
	}
	return fault
}

func (b writeBatch) isSettled() bool {
	return !slices.ContainsFunc(b, func(w *write) bool { return !w.isSettled() })
}

// record records the outcome of one attempt. It returns false if a retry may get another one.
func (w *write) record(revision uint64, failure *Error) (isDefinite bool) {
	if failure == nil {
		w.isAnswered, w.isConsumed, w.revision, w.err = true, true, revision, nil
		return true
	}
	if !failure.mayBeApplied() {
		w.unsettled--
	}
	if failure.isFault() || failure.isUnauthenticated() {
		return false
	}
	w.handle.reportLoss(failure)
	if own := *failure; failure.consumesSequence() || !w.isAnswered {
		w.isAnswered, w.isConsumed, w.err = true, failure.consumesSequence(), &own
	}
	return true
}

func (w *write) isSettled() bool { return w.isConsumed || w.isAnswered && w.unsettled == 0 }
