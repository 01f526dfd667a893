package leasehold

import (
	"context"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

// unnumberedWrites sends the writes of one handle that have no sequence number.
//
// Such a write is conditional: it carries the newest revision of its resource that the handle has seen, and the store
// refuses it if one of its keys may have changed since. Only a call that is still running sends its write again, with
// the refusal's revision. So a write that was given up never undoes a later one.
type unnumberedWrites struct {
	revision atomic.Uint64
}

// A writeQueue admits one write of a token at a time, because concurrent ones would refuse each other.
type writeQueue struct {
	writes int // protected by writeQueues.mu

	turn     chan struct{} // a lock for the fields below
	outage   writeOutage
	revision uint64
}

type queueName struct {
	resource string
	token    uint64
}

// writeQueues has the queues of a Store. A queue exists only while it has writes.
type writeQueues struct {
	mu     sync.Mutex
	byName map[queueName]*writeQueue
}

func (q *writeQueues) join(name queueName) (queue *writeQueue, leave func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if queue = q.byName[name]; queue == nil {
		queue = &writeQueue{turn: make(chan struct{}, 1)}
		q.byName[name] = queue
	}
	queue.writes++
	return queue, func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		if queue.writes--; queue.writes == 0 {
			delete(q.byName, name)
		}
	}
}

// observe records a revision of the handle's resource, or the version of one of its keys.
func (u *unnumberedWrites) observe(revision uint64) {
	for known := u.revision.Load(); revision > known && !u.revision.CompareAndSwap(known, revision); {
		known = u.revision.Load()
	}
}

// send runs the call after the earlier writes of its token.
func (u *unnumberedWrites) send(ctx context.Context, s *Store, write *call, request storeRequest) (storeResponse, error) {
	queue, leave := s.queues.join(queueName{request.Resource, request.Token})
	defer leave()
	began := time.Now()
	select {
	case queue.turn <- struct{}{}:
		defer func() { <-queue.turn }()
	case <-ctx.Done():
		return storeResponse{}, interrupted(ctx, nil)
	}
	if write.deadline = queue.outage.deadline(s, began); !s.hasTimeToSend(write.deadline) {
		return storeResponse{}, notSent()
	}
	u.observe(queue.revision)
	response, err := u.sendUntilUnchanged(ctx, s, write, request)
	queue.revision = u.revision.Load()
	queue.outage.record(err)
	return response, err
}

// sendUntilUnchanged runs the call again after each CONCURRENT_WRITE, until the timeout has passed.
func (u *unnumberedWrites) sendUntilUnchanged(ctx context.Context, s *Store, write *call, request storeRequest) (storeResponse, error) {
	for {
		request.UnchangedSince = strconv.FormatUint(u.revision.Load(), 10)
		response, err := s.send(ctx, write, request)
		u.observe(response.Revision)
		// The error of an interrupted call is not an *Error.
		failure, isOwn := err.(*Error)
		if !isOwn || failure.Reason != "CONCURRENT_WRITE" {
			return response, err
		}
		revision, unreadable := strconv.ParseUint(failure.Metadata["revision"], 10, 64)
		if unreadable != nil || !s.hasTimeToSend(write.deadline) || write.mayRetry != nil && !write.mayRetry() {
			return response, err
		}
		u.observe(revision)
	}
}
