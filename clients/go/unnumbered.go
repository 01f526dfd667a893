package leasehold

import (
	"context"
	"strconv"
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
	// turn is a lock that admits one write at a time, because concurrent ones would refuse each other.
	turn chan struct{}
	// failedAt is when the last fault has ended a write. It is protected by turn.
	failedAt time.Time
}

func newUnnumberedWrites() *unnumberedWrites { return &unnumberedWrites{turn: make(chan struct{}, 1)} }

// observe records a revision of the handle's resource, or the version of one of its keys.
func (u *unnumberedWrites) observe(revision uint64) {
	for known := u.revision.Load(); revision > known && !u.revision.CompareAndSwap(known, revision); {
		known = u.revision.Load()
	}
}

// send waits for its turn, and then runs the call again after each CONCURRENT_WRITE, until the timeout has passed.
func (u *unnumberedWrites) send(ctx context.Context, s *Store, write *call, request storeRequest) (storeResponse, error) {
	began := time.Now()
	select {
	case u.turn <- struct{}{}:
		defer func() { <-u.turn }()
	case <-ctx.Done():
		return storeResponse{}, interrupted(ctx, nil)
	}
	// The wait for the turn counts only in an outage, so that a long queue is no error.
	if !u.failedAt.After(began) {
		began = time.Now()
	}
	write.deadline = began.Add(s.config.Timeout)
	// No write is sent in the last tenth, because a timeout would make its outcome unknown.
	hasTime := func() bool { return time.Until(write.deadline) > s.config.Timeout/10 }
	if !hasTime() {
		return storeResponse{}, newError("UNREACHABLE", "the write was not sent, because an earlier one got no definite answer")
	}
	for {
		request.UnchangedSince = strconv.FormatUint(u.revision.Load(), 10)
		response, err := s.send(ctx, write, request)
		u.observe(response.Revision)
		// The error of an interrupted call is not an *Error.
		failure, isOwn := err.(*Error)
		if isOwn && failure.isFault() {
			u.failedAt = time.Now()
		}
		if !isOwn || failure.Reason != "CONCURRENT_WRITE" {
			return response, err
		}
		revision, unreadable := strconv.ParseUint(failure.Metadata["revision"], 10, 64)
		if unreadable != nil || !hasTime() || write.mayRetry != nil && !write.mayRetry() {
			return response, err
		}
		u.observe(revision)
	}
}
