package leasehold

import (
	"context"
	"time"
)

// A writeTurn admits one write of a token at a time.
type writeTurn struct {
	lock     chan struct{} // protects failedAt
	failedAt time.Time     // when the last fault has ended a write
}

func newWriteTurn() *writeTurn { return &writeTurn{lock: make(chan struct{}, 1)} }

// inTurn calls send after the earlier writes have ended. That wait counts towards the deadline of the write only if a fault
// has ended one of them, so that a long queue is no error.
func (s *Store) inTurn(ctx context.Context, turn *writeTurn, write *call, send func() (storeResponse, error)) (storeResponse, error) {
	began := time.Now()
	select {
	case turn.lock <- struct{}{}:
		defer func() { <-turn.lock }()
	case <-ctx.Done():
		return storeResponse{}, interrupted(ctx, nil)
	}
	if !turn.failedAt.After(began) {
		began = time.Now()
	}
	if write.deadline = began.Add(s.config.Timeout); !s.hasTimeToSend(write) {
		return storeResponse{}, newError("UNREACHABLE", "the write was not sent, because an earlier one got no definite response")
	}
	response, err := send()
	// The error of an interrupted call is not an *Error.
	if failure, isOwn := err.(*Error); isOwn && failure.isFault() {
		turn.failedAt = time.Now()
	}
	return response, err
}

// hasTimeToSend is false in the last tenth of the timeout, because a timeout would make the outcome of the write unknown.
func (s *Store) hasTimeToSend(write *call) bool {
	return time.Until(write.deadline) > s.config.Timeout/10
}
