package leasehold

// The writes of a token wait for their turn. That wait counts towards the deadline of a write only if a fault has ended an
// earlier one, so that a long queue is no error.

import "time"

// A writeOutage remembers when a fault has last ended a write of one queue.
type writeOutage struct{ failedAt time.Time }

// record records the result of a write.
func (o *writeOutage) record(err error) {
	// The error of an interrupted call is not an *Error.
	if failure, isOwn := err.(*Error); isOwn && failure.isFault() {
		o.failedAt = time.Now()
	}
}

// deadline returns the deadline of a write whose turn has come, and which has waited since began.
func (o *writeOutage) deadline(s *Store, began time.Time) time.Time {
	if o.failedAt.After(began) {
		return began.Add(s.config.Timeout)
	}
	return s.deadline()
}

// hasTimeToSend is false in the last tenth of the timeout, because a timeout would make the outcome of the write unknown.
func (s *Store) hasTimeToSend(deadline time.Time) bool {
	return time.Until(deadline) > s.config.Timeout/10
}

func notSent() *Error {
	return newError("UNREACHABLE", "the write was not sent, because an earlier one got no definite response")
}
