package leasehold

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"strconv"
	"time"
	"unicode/utf8"

	"example.com/leasehold/clients/go/internal/clock"
)

// Forever is the [Options.Wait] without a limit. It also outlasts an outage of the cluster.
const Forever time.Duration = math.MaxInt64

const (
	ttlDefault = 30 * time.Second
	// The cluster's limits for a claim in a queue: its ttl, and its wait.
	waitingTTLMax = 30 * time.Second
	waitMax       = 24 * time.Hour
)

// Options are the terms of a lease. The zero value asks for an exclusive lease of 30 s, and does not wait.
type Options struct {
	// TTL is how long the lease lasts without a renewal: 1 ms to 24 h. The client renews it after a third of this time.
	// The cluster raises it to its setting ttl_min, and refuses more than its ttl_max. Default: 30 s, or ttl_max if
	// that is less.
	TTL time.Duration

	// Wait is how long to wait if the resource is held: 1 ms to [Forever]. Clients are served in the order in which
	// they came. After each 24 h, a client joins the end of the queue again. Default: no wait.
	Wait time.Duration

	// LockDelay keeps the resource closed for this long after the lease: 1 ms to 24 h, and at most the cluster's
	// lock_delay_max. It gives late writes time to arrive at storage that cannot check tokens. Only [Lease.Release]
	// ends a lease without it. Default: none.
	LockDelay time.Duration

	// Shared asks for a reader's lease. Any number of them can be held at a time, but never beside an exclusive lease.
	Shared bool

	// Slots makes the resource a semaphore with this many holders: 1 to 1,000,000. The lease gets the lowest free
	// [Lease.Slot]. All clients of a resource should name the same number. It excludes Shared.
	Slots int

	// Note is a text for other clients, such as the holder's address: one line of at most 1,024 bytes.
	Note string
}

// check finds the errors that the cluster cannot see. The cluster checks the other limits.
func (o Options) check() error {
	switch {
	case isTooShort(o.TTL):
		return badField("Options.TTL", o.TTL, "1 ms to 24 h, such as 30 * time.Second")
	case isTooShort(o.Wait):
		return badField("Options.Wait", o.Wait, "0, or 1 ms to leasehold.Forever, such as 10 * time.Minute")
	case isTooShort(o.LockDelay):
		return badField("Options.LockDelay", o.LockDelay, "0, or 1 ms to 24 h, such as 60 * time.Second")
	case o.Slots < 0 || o.Slots > 1_000_000:
		return badField("Options.Slots", o.Slots, "0 to 1,000,000")
	case o.Slots > 0 && o.Shared:
		return badField("Options.Slots", o.Slots, "0, because Options.Shared is set")
	}
	return checkText("Options.Note", o.Note)
}

// isTooShort also finds a number without a unit, because Go takes 60 as 60 ns.
func isTooShort(d time.Duration) bool { return d != 0 && d < time.Millisecond }

// checkText refuses bytes that are not UTF-8, because encoding/json would replace them, and so merge two names.
func checkText(field, text string) error {
	if !utf8.ValidString(text) {
		return badField(field, strconv.Quote(text), "UTF-8")
	}
	return nil
}

// Do acquires a lease, runs work under it, and ends it. The context of work ends with ctx, and when the lease is lost.
// The client renews the lease until work has returned, even if ctx has ended.
//
// If work returns nil, Do releases the lease. After an error or a panic it abandons the lease, because a request of
// the work may still be under way. It waits up to [Config.Timeout] for the cluster's answer, and only logs a failure,
// because the work is over.
//
// Do returns the error of [Client.Acquire] or of work. If the lease was lost before work returned, the error also
// matches [ErrLost].
func (c *Client) Do(
	ctx context.Context, resource string, options Options, work func(ctx context.Context, lease *Lease) error,
) (err error) {
	lease, err := c.Acquire(ctx, resource, options)
	if err != nil {
		return err
	}
	workCtx, cancel := context.WithCancelCause(ctx)
	context.AfterFunc(lease.ctx, func() { cancel(context.Cause(lease.ctx)) })
	hasSucceeded := false
	defer func() {
		cancel(nil)
		switch ended := lease.end(context.Background(), hasSucceeded); {
		case ended == nil:
		case !errors.Is(ended, ErrLost):
			slog.Warn("leasehold: the work is over, but its lease was not ended", "resource", resource, "error", ended)
		case err == nil:
			err = ended
		case !errors.Is(err, ended):
			err = fmt.Errorf("%w; the work returned: %w", ended, err)
		}
	}()
	err = work(workCtx, lease)
	hasSucceeded = err == nil
	return err
}

// Acquire requests a lease on a resource, whose name is 1 to 256 bytes of UTF-8, such as "jobs/report". The client
// renews the lease until [Lease.Release], [Lease.Abandon] or [Client.Close]. The garbage collector never ends it.
// Leases are not reentrant: a second Acquire waits for the first lease, also in the same process.
//
// The context limits only this call, and never ends the lease. After an error, the client withdraws its claim in the
// background.
//
// The error matches [ErrHeld] if the resource was not free within [Options.Wait]. It matches [ErrUnavailable] if the
// cluster gave no definite answer within the wait plus [Config.Timeout]. Other reasons include BAD_FIELD, NOT_ALLOWED
// and OTHER_CLUSTER.
func (c *Client) Acquire(ctx context.Context, resource string, options Options) (*Lease, error) {
	if err := cmp.Or(checkText("the resource", resource), options.check()); err != nil {
		return nil, err
	}
	c.mu.Lock()
	isOpen := c.open.Err() == nil
	if isOpen {
		c.claims.Add(1)
		defer c.claims.Done()
	}
	c.mu.Unlock()
	if !isOpen {
		return nil, closed()
	}
	ctx, unbind := c.bind(ctx)
	defer unbind()

	request := acquireRequest{
		Resource: resource, Holder: c.config.Holder, TTL: duration(cmp.Or(options.TTL, ttlDefault)),
		Slots: options.Slots, LockDelay: duration(options.LockDelay), Note: options.Note,
	}
	if options.Shared {
		request.Kind = "LEASE_KIND_SHARED"
	} else if options.Slots > 0 {
		request.Kind = "LEASE_KIND_SLOT"
	}
	for began := time.Now(); ; {
		left := options.Wait - time.Since(began)
		lease, err := c.claim(ctx, request, options.Wait > 0, time.Now().Add(min(left, waitMax)))
		if err == nil {
			return lease, nil
		}
		failure, overdue := detailsOf(err), time.Since(began)-options.Wait
		why := failure.Metadata["why"] // of the reason ENDED
		hasExpired, isWaitOver := why == "expired", why == "wait over" || failure.Reason == "WAIT_OVER"
		ttlMax, _ := time.ParseDuration(failure.Metadata["ttl_max_ms"] + "ms") // 0 for other errors
		switch {
		case left > waitMax && (isWaitOver || failure.Is(ErrUnavailable)):
		case isWaitOver || hasExpired && options.Wait > 0 && overdue >= 0:
			return nil, newError("WAIT_OVER", "%s was not acquired within %v", resource, options.Wait)
		case hasExpired && overdue < c.config.Timeout:
		case hasExpired:
			return nil, newError("OUTCOME_UNKNOWN", "the grant of %s expired before it arrived", resource)
		case failure.Reason == "GRACE_PERIOD" && overdue < 0:
			sleep(ctx, min(-overdue, time.Second))
		case options.TTL == 0 && 0 < ttlMax && ttlMax < time.Duration(request.TTL):
			request.TTL = duration(ttlMax)
		default:
			return nil, err
		}
	}
}

// claim tries to get a lease with one request id. If it fails, it sees to it that the claim ends.
func (c *Client) claim(ctx context.Context, request acquireRequest, waits bool, waitEnds time.Time) (*Lease, error) {
	ttl, deadline := time.Duration(request.TTL), waitEnds.Add(c.config.Timeout)
	if err := c.cluster.ready(ctx, deadline, true); err != nil {
		return nil, err
	}
	request.RequestID = newRequestID()
	acquire := call{method: "Acquire", deadline: deadline, request: func() any {
		if waits {
			request.Wait = duration(max(time.Until(waitEnds), time.Millisecond))
		}
		return request
	}}
	if waits {
		acquire.interval = max(min(ttl, waitingTTLMax)/3, hedgeMin)
	}
	granted, err := run[acquireResponse](ctx, c.cluster, &acquire)
	if err == nil {
		lease := newLease(c, request, granted)
		if err = c.refresh(ctx, lease, deadline); err == nil {
			err = c.keep(lease)
		}
		if err == nil {
			return lease, nil
		}
	}
	failure := detailsOf(err)
	if acquire.unsettled > 0 && failure.Reason != "ENDED" && failure.Reason != "WAIT_OVER" {
		// The application never got the lease, so no work runs under it.
		cancellation := c.cancel(request.RequestID, ttl, true)
		if failure.Reason != "" && !failure.isFault() {
			// After a refusal no attempt may be granted. If the Cancel fails, it goes on in the background.
			_ = cancellation.wait(ctx)
		}
	}
	return nil, err
}

// refresh renews a grant of which less than half is left, because it has waited or its answer was late.
func (c *Client) refresh(ctx context.Context, lease *Lease, deadline time.Time) error {
	for least := lease.ttl / 2; lease.validUntil.Remaining(clock.Now()) <= least; least = 0 {
		renewed, err := run[renewResponse](ctx, c.cluster, &call{
			method: "Renew", deadline: deadline,
			request: func() any { return renewRequest{[][]byte{lease.requestID}} },
		})
		if err != nil {
			return err
		}
		results := renewed.response.Results
		switch {
		case len(results) == 1 && results[0].Refused != nil:
			return results[0].Refused.decode()
		case len(results) != 1 || results[0].Claim.Lease.Token != lease.token:
			return newError("OUTCOME_UNKNOWN", "the grant of %s ended before it arrived", lease.resource)
		}
		lease.extend(renewed.sent, results[0].Claim.Lease, clock.Now())
	}
	return nil
}

func newRequestID() []byte {
	id := make([]byte, 16)
	rand.Read(id) // It never fails.
	return id
}
