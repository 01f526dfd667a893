package leasehold

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// The kinds of errors that programs usually handle. Test for them with [errors.Is].
var (
	// ErrHeld means that the resource was not free within [Options.Wait]. The reason is HELD, WAIT_OVER or
	// IN_LOCK_DELAY.
	ErrHeld = errors.New("leasehold: the resource is held")
	// ErrLost means that a lease is over: it has expired, the cluster has ended it, or this process has. The reason is
	// LEASE_LOST.
	ErrLost = errors.New("leasehold: the lease is lost")
	// ErrUnavailable means that the cluster gave no definite answer within [Config.Timeout]. A later call may succeed.
	ErrUnavailable = errors.New("leasehold: the cluster is unavailable")
	// ErrClosed means that [Client.Close] was called. The reason is CLOSED.
	ErrClosed = errors.New("leasehold: the client is closed")
)

// An Error describes a failure. Every error of this package wraps an *Error, or the error of the caller's context.
type Error struct {
	// Reason is the stable name of the error, such as HELD, BAD_FIELD, NOT_ALLOWED or OTHER_CLUSTER. The file
	// lease.proto lists the reasons of the cluster. The client adds LEASE_LOST, CLOSED, UNREACHABLE and
	// BAD_CERTIFICATE.
	Reason string
	// Message is an explanation for people.
	Message string
	// Metadata has details for programs, such as "holder" and "token" for HELD. It may be nil.
	Metadata map[string]string

	retryAfter time.Duration
}

// Error returns the message.
func (e *Error) Error() string { return "leasehold: " + e.Message }

// Is reports whether the error is of the kind [ErrHeld], [ErrLost], [ErrUnavailable] or [ErrClosed].
func (e *Error) Is(kind error) bool {
	switch e.Reason {
	case "HELD", "WAIT_OVER", "IN_LOCK_DELAY":
		return kind == ErrHeld
	case "LEASE_LOST":
		return kind == ErrLost
	case "CLOSED":
		return kind == ErrClosed
	case "NO_LEADER", "UNREACHABLE", "QUEUE_FULL", "TOO_MANY_REQUESTS", "SHUTTING_DOWN", "NODE_REMOVED", "OLD_MEMBER",
		"OUTCOME_UNKNOWN", "STORAGE":
		return kind == ErrUnavailable
	}
	return false
}

// isFault reports whether another attempt may get a definite answer. Every other error is a refusal.
func (e *Error) isFault() bool {
	return e.Is(ErrUnavailable) || e.Reason == "OTHER_CLUSTER" || e.Reason == "BAD_CERTIFICATE"
}

// mayBeApplied reports whether the attempt may have had an effect.
func (e *Error) mayBeApplied() bool { return e.Reason == "OUTCOME_UNKNOWN" || e.Reason == "STORAGE" }

func newError(reason, format string, values ...any) *Error {
	return &Error{Reason: reason, Message: fmt.Sprintf(format, values...)}
}

func badField(field string, got any, allowed string) *Error {
	err := newError("BAD_FIELD", "%s is %v; allowed: %s", field, got, allowed)
	err.Metadata = map[string]string{"field": field, "got": fmt.Sprint(got), "allowed": allowed}
	return err
}

func closed() *Error { return newError("CLOSED", "the client is closed") }

// detailsOf returns the *Error in err, or an empty one.
func detailsOf(err error) *Error {
	details := &Error{}
	errors.As(err, &details)
	return details
}

// interrupted returns the error of a call whose context has ended. It names the last fault, if there was one.
func interrupted(ctx context.Context, fault *Error) error {
	switch {
	case context.Cause(ctx) == ErrClosed:
		return closed()
	case fault != nil:
		return fmt.Errorf("leasehold: %w; until then: %s", ctx.Err(), fault.Message)
	}
	return ctx.Err()
}
