package leasehold

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"
)

// The kinds of errors that programs usually handle. Test for them with [errors.Is].
var (
	// ErrHeld means that the resource was not free within [Options.Wait]: another client has it, this application has
	// a valid lease on it, or has itself ended a lease with a lock-delay. The reason is HELD, WAIT_OVER or IN_LOCK_DELAY.
	ErrHeld = errors.New("leasehold: the resource is held")
	// ErrNotice means a stop notice. It is the [context.Cause] if a lease's context was cancelled while the lease was
	// still valid: see [Options.Notice], [Options.MaxHold], [Client.Close] and [Client.RunShards]. "leasehold revoke"
	// also causes it. The reason is STOP_NOTICE.
	ErrNotice = errors.New("leasehold: the lease ends soon")
	// ErrLost means that a lease is over: it has expired, the cluster or this process has ended it, or a store or a
	// database has refused its token. The reason is LEASE_LOST, or a reason listed for [ErrStaleToken].
	ErrLost = errors.New("leasehold: the lease is lost")
	// ErrStaleToken means that the store has refused the token, because it has seen a newer one, was restored, or has
	// learned that the token does not hold the resource. The lease is then lost, so such an error also matches [ErrLost].
	// [Lease.Fence] returns it if the database refuses the token. The reason is STALE_TOKEN or BELOW_FLOOR.
	ErrStaleToken = errors.New("leasehold: the token is stale")
	// ErrVersionMismatch means that the condition of [Mutation.Expecting] is false. The reason is VERSION_MISMATCH.
	ErrVersionMismatch = errors.New("leasehold: the key version does not match")
	// ErrUnavailable means that the cluster or the store gave no definite response within [Config.Timeout], or
	// that this client's own lost lease or unused grant blocks the resource. A later call may succeed.
	ErrUnavailable = errors.New("leasehold: the service is unavailable")
	// ErrClosed means that [Client.Close] or [Store.Close] was called. The reason is CLOSED.
	ErrClosed = errors.New("leasehold: the client is closed")
)

// An Error describes a failure. Every error of this package wraps an *Error, or the error of the caller's context.
// [Lease.Fence] can also return the error of the database driver.
type Error struct {
	// Reason is the stable name of the error, such as HELD, BAD_FIELD, NOT_ALLOWED or OTHER_CLUSTER. The files
	// lease.proto and store.proto list the reasons of the servers. The client adds STOP_NOTICE, LEASE_LOST, CLOSED,
	// UNREACHABLE, BAD_CERTIFICATE and FENCE_NOT_INSTALLED. A newer server can send further reasons.
	Reason string
	// Message is a human-readable description.
	Message string
	// Metadata has machine-readable details, such as "holder", "token" and "same_client" for HELD and WAIT_OVER. It may
	// be nil.
	Metadata map[string]string

	retryAfter  time.Duration
	isTransient bool   // whether a server's error matches ErrUnavailable, even if this client does not know its reason
	isUnsettled bool   // whether a server's error leaves open that the attempt had an effect
	isTimeout   bool   // whether the attempt has reached its deadline
	why         string // for a stop notice or a loss, except a store's refusal: the message without the lease's name
	wrapped     error
}

// Error returns the message.
func (e *Error) Error() string { return "leasehold: " + e.Message }

// Unwrap returns the stop notice and the later loss behind an error of [Client.Do], the driver's error behind an error of
// [Lease.Fence], and nil for other errors.
func (e *Error) Unwrap() error { return e.wrapped }

// Is reports whether the error is of a kind such as [ErrHeld].
func (e *Error) Is(kind error) bool {
	switch e.Reason {
	case "HELD", "WAIT_OVER", "IN_LOCK_DELAY":
		return kind == ErrHeld
	case "LEASE_LOST":
		return kind == ErrLost
	case "STOP_NOTICE":
		return kind == ErrNotice
	case "STALE_TOKEN", "BELOW_FLOOR":
		return kind == ErrStaleToken || kind == ErrLost
	case "VERSION_MISMATCH":
		return kind == ErrVersionMismatch
	case "CLOSED":
		return kind == ErrClosed
	case "NO_LEADER", "UNREACHABLE", "QUEUE_FULL", "TOO_MANY_REQUESTS", "SHUTTING_DOWN", "NODE_REMOVED", "OUTDATED_MEMBER",
		"OUTCOME_UNKNOWN", "STORAGE_FAILED", "DATABASE_UNAVAILABLE", "CLUSTER_UNAVAILABLE":
		return kind == ErrUnavailable
	}
	return e.isTransient && kind == ErrUnavailable
}

// explanation returns why a lease has got a stop notice or was lost.
func (e *Error) explanation() string {
	if e.Is(ErrStaleToken) && e.why == "" {
		return "the store has refused its token: " + e.Message
	}
	return e.why
}

// isFault reports whether another attempt may get a definite response. Every other error is a refusal.
func (e *Error) isFault() bool {
	return e.Is(ErrUnavailable) || e.isConflict() || e.Reason == "BAD_CERTIFICATE"
}

func (e *Error) isUnauthenticated() bool { return e.Reason == "NOT_AUTHENTICATED" }

// isConflict reports whether a server of another cluster or database has answered.
func (e *Error) isConflict() bool {
	return e.Reason == leaseService.conflict || e.Reason == storeService.conflict
}

// isWaitLimit reports whether a node has refused a poll, because it has too many waiting calls.
func (e *Error) isWaitLimit() bool {
	limit := e.Metadata["name"]
	return e.Reason == "QUEUE_FULL" && (strings.Contains(limit, "waiting_calls") || strings.Contains(limit, "streams_per_client"))
}

// consumesSequence reports whether a refused write has used up its sequence number, so that all attempts get this response.
func (e *Error) consumesSequence() bool {
	return e.Reason == "VERSION_MISMATCH" || e.Reason == "VALUE_TOO_LARGE"
}

// asOutage returns a copy that keeps the reason, and matches ErrUnavailable.
func (e *Error) asOutage() *Error {
	outage := *e
	outage.isTransient = true
	return &outage
}

// mayBeApplied reports whether the attempt may have had an effect.
func (e *Error) mayBeApplied() bool { return e.Reason == "OUTCOME_UNKNOWN" || e.isUnsettled }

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

// interrupted returns the error of a call whose context has ended. It includes the last fault, if there was one.
func interrupted(ctx context.Context, fault *Error) error {
	err, cause := ctx.Err(), context.Cause(ctx)
	if errors.Is(cause, ErrNotice) || errors.Is(cause, ErrLost) {
		err = fmt.Errorf("%w: %w", err, cause)
	}
	switch {
	case cause == ErrClosed:
		return closed()
	case fault != nil:
		return fmt.Errorf("leasehold: %w; last fault: %s", err, fault.Message)
	}
	return err
}
