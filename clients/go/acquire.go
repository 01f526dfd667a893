package leasehold

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

// Forever is an unlimited [Options.Wait]. The client keeps waiting even during an outage.
const Forever time.Duration = math.MaxInt64

const (
	ttlDefault = 30 * time.Second
	// The cluster's limits for the ttl and the wait time of a queued claim.
	waitingTTLMax = 30 * time.Second
	waitMax       = 24 * time.Hour
	// The metadata "why" of ENDED, if the claim was not granted within its wait.
	waitOverReason = "wait over"
)

// errRevoked says that a grant was revoked before the application received it. No public function returns it.
var errRevoked = &Error{Message: "the grant was revoked"}

// Options configure a lease. The zero value asks for an exclusive lease of 30 s, and does not wait.
type Options struct {
	// TTL is how long the lease lasts without a renewal: 1 ms to 24 h. The client renews it after a third of this time.
	// The cluster raises it to its setting ttl_min, and refuses more than its ttl_max. Default: 30 s, or ttl_max if
	// that is less.
	TTL time.Duration

	// Wait is how long to wait if the resource is held: 1 ms to [Forever]. Clients are served in FIFO order. A client
	// that is disconnected at its turn is skipped, and keeps its position until its claim expires. A waiting client sends
	// a new acquire every 24 h, which moves it to the back of the queue. Default: no wait.
	Wait time.Duration

	// Notice is the time that the work gets to stop: 1 ms to a third of the ttl. If renewals fail, the lease's context
	// ends this long before the lease does. This stop notice is final, even if a later renewal succeeds. Default: a
	// tenth of the ttl.
	Notice time.Duration

	// MaxHold limits how long hung work can keep the lease: 1 ms or more. It counts from when Acquire returns. After this
	// time, the lease's context ends, and the client stops renewing the lease. The lease stays valid for the rest of its
	// ttl. Default: no limit.
	MaxHold time.Duration

	// HoldAtLeast keeps the resource locked until this long after the grant. So if several hosts start the same short job,
	// only one runs it. If set, both HoldAtLeast and LockDelay apply even after [Lease.Release]. It has the same range as
	// LockDelay, and cannot be combined with Wait or Shared. Default: none.
	HoldAtLeast time.Duration

	// LockDelay keeps the resource locked for this long after the lease ends: 1 ms to 24 h, and at most the cluster's
	// lock_delay_max. It gives late writes time to arrive at storage that cannot check tokens. Only [Lease.Release]
	// ends a lease without this delay. Default: none.
	LockDelay time.Duration

	// Shared requests a read lock. Any number can be held concurrently, but never together with an exclusive lease.
	Shared bool

	// Slots makes the resource a semaphore with this many holders: 1 to 1,000,000. The lease gets the lowest free
	// [Lease.Slot]. All clients of a resource should use the same number. It cannot be combined with Shared.
	Slots int

	// Note is text for other clients, such as the holder's address: one line of at most 1,024 bytes.
	Note string

	worker       string // replaces Config.Holder in the claims of RunShards
	isMembership bool   // whether this is the lease of a worker itself, under which no work runs
}

// check validates the constraints that the cluster does not enforce.
func (o Options) check() error {
	switch noticeMax := cmp.Or(o.TTL, ttlDefault) / 3; {
	case isTooShort(o.TTL):
		return badField("Options.TTL", o.TTL, "1 ms to 24 h, such as 30 * time.Second")
	case isTooShort(o.Wait):
		return badField("Options.Wait", o.Wait, "0, or 1 ms to leasehold.Forever, such as 10 * time.Minute")
	case isTooShort(o.LockDelay):
		return badField("Options.LockDelay", o.LockDelay, "0, or 1 ms to 24 h, such as 60 * time.Second")
	case isTooShort(o.Notice) || o.Notice > noticeMax:
		return badField("Options.Notice", o.Notice,
			fmt.Sprintf("0, or 1 ms to %v, a third of the ttl; for a longer stop notice, raise Options.TTL", noticeMax))
	case isTooShort(o.MaxHold):
		return badField("Options.MaxHold", o.MaxHold, "0, or at least 1 ms, such as 45 * time.Minute")
	case isTooShort(o.HoldAtLeast):
		return badField("Options.HoldAtLeast", o.HoldAtLeast, "0, or 1 ms to 24 h, such as 5 * time.Minute")
	case o.HoldAtLeast > 0 && (o.Wait > 0 || o.Shared):
		return badField("Options.HoldAtLeast", o.HoldAtLeast,
			"0 with Options.Wait or Options.Shared, because each host would run the job; remove one of them")
	case o.Slots < 0 || o.Slots > 1_000_000:
		return badField("Options.Slots", o.Slots, "0 to 1,000,000")
	case o.Slots > 0 && o.Shared:
		return badField("Options.Slots", o.Slots, "0, because Options.Shared is set")
	}
	return checkText("Options.Note", o.Note)
}

func (o Options) isExclusive() bool { return !o.Shared && o.Slots == 0 }

// isTooShort catches durations without a unit, such as 60, which means 60 ns.
func isTooShort(d time.Duration) bool { return d != 0 && d < time.Millisecond }

// Do acquires a lease, runs work under it, and ends it. The context of work ends with ctx, and with [Lease.Context].
// The client renews the lease until work has returned, even if ctx has ended.
//
// If work returns nil, Do releases the lease. After an error or a panic it abandons the lease, because a write to the
// storage may still be in flight. Do waits up to [Config.Timeout] for the cluster's response. If the release fails, Do
// only logs the error, because the work is over.
//
// Do returns the error of [Client.Acquire] or of work. If the lease got a stop notice or was lost before work returned,
// the work may be incomplete. Then the error matches [ErrLost], even if work returned nil, so a leader loop needs only
// this check. It also matches [ErrNotice] if the notice came before the loss. Work that has stopped at a notice counts
// as a loss in the log and in [Stats].
func (c *Client) Do(
	ctx context.Context, resource string, options Options, work func(ctx context.Context, lease *Lease) error,
) (err error) {
	lease, err := c.Acquire(ctx, resource, options)
	if err != nil {
		return err
	}
	hasSucceeded := false
	defer func() {
		switch loss := lease.noticeAsLoss(lease.endWork(hasSucceeded)); {
		case loss == nil:
		case err == nil || errors.Is(loss, err):
			err = loss
		default:
			err = fmt.Errorf("%w; the work returned: %w", loss, err)
		}
	}()
	err = work(workContext(ctx, lease), lease)
	hasSucceeded = err == nil
	return err
}

// endWork ends the lease of Do or RunShards. It returns an error only if the lease was lost.
func (l *Lease) endWork(hasSucceeded bool) error {
	l.mu.Lock()
	left, ctx := l.remainingClaim(clock.Now()), context.Background()
	l.mu.Unlock()
	if left > 0 {
		// The cluster may be unreachable, and its response is of no use once the lease has expired.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, left)
		defer cancel()
	}
	how := byAbandon
	if hasSucceeded {
		how = byRelease
	}
	loss := l.end(ctx, how)
	if loss != nil && !errors.Is(loss, ErrLost) {
		l.client.config.Logger.Warn("leasehold: the work has ended, but the lease release is not confirmed",
			"resource", l.fencedAs, "token", l.token, "error", loss)
		l.client.config.logs.flush()
		return nil
	}
	return loss
}

// noticeAsLoss records and returns a loss if the lease of Do has ended after a stop notice. Otherwise it returns loss,
// which is the result of endWork.
func (l *Lease) noticeAsLoss(loss error) error {
	defer l.awaitLog()
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.notice.Is(ErrNotice) {
		return loss
	}
	stopped := l.lostBecause(l.notice.why)
	stopped.wrapped = errors.Join(l.notice, loss)
	if later := detailsOf(loss).explanation(); later != "" && later != stopped.why {
		stopped.Message += "; later: " + later
	}
	l.recordLoss(stopped)
	return stopped
}

// Acquire requests a lease on a resource, whose name is 1 to 256 bytes of UTF-8, such as "jobs/report". The client
// renews the lease until [Lease.Release] or [Lease.Abandon]. The garbage collector never ends it.
//
// Leases are not reentrant: a second Acquire waits for the first lease, even in the same process. The client logs a
// warning if that lasts for [Config.Timeout]. If ctx comes from the work of [Client.Do] or [Client.RunShards] on the same
// resource, Acquire does not wait. Neither applies if both leases are slots.
//
// The context limits only this call, and never ends the lease. After an error, the client withdraws its claim in the
// background. If the lease is revoked before this call returns, the client cancels it and acquires again.
//
// The error matches [ErrHeld] if the resource was not free within [Options.Wait]. It then names the holder, if the
// client has the "inspect" permission. It matches [ErrUnavailable] if the cluster gave no definite response within the
// wait plus [Config.Timeout], if this client's own lost lease or unused grant blocks the resource, or if the nodes have
// no room for another waiter (QUEUE_FULL). Other reasons include BAD_FIELD, NOT_ALLOWED and OTHER_CLUSTER.
func (c *Client) Acquire(ctx context.Context, resource string, options Options) (*Lease, error) {
	leases, err := c.acquireAll(ctx, []string{resource}, options)
	if err != nil {
		return nil, err
	}
	return leases[0], nil
}

// newAcquireRequest returns a request without a resource and a request id.
func (c *Client) newAcquireRequest(options Options) acquireRequest {
	request := acquireRequest{
		Holder: cmp.Or(options.worker, c.config.Holder), Slots: options.Slots, Note: options.Note,
		TTL: duration(cmp.Or(options.TTL, ttlDefault)), LockDelay: duration(options.LockDelay),
		HoldAtLeast: duration(options.HoldAtLeast),
	}
	if options.Shared {
		request.Kind = "LEASE_KIND_SHARED"
	} else if options.Slots > 0 {
		request.Kind = "LEASE_KIND_SLOT"
	}
	return request
}

// withoutWait returns the arguments for a try-lock within a call that may wait.
func withoutWait(options Options, waitEnds time.Time) (Options, time.Time) {
	if options.Wait = 0; time.Until(waitEnds) > 0 {
		waitEnds = time.Now()
	}
	return options, waitEnds
}

// acquire claims one resource, and retries until it is granted or refused. It returns within Config.Timeout after
// waitEnds, which is the end of options.Wait. It lowers the ttl in request if the cluster does not allow the default.
func (c *Client) acquire(ctx context.Context, request *acquireRequest, options Options, waitEnds time.Time) (*Lease, error) {
	resource := request.Resource
	defer c.useResource(resource)()
	if options.Wait > 0 && options.Slots == 0 {
		if _, isFound := c.config.inheritedGrant(resource); isFound {
			c.config.Logger.Warn("leasehold: this process runs under `leasehold lock` for the resource; leases are not "+
				"reentrant, so its acquire waits until that lease ends", "resource", resource)
		}
		defer c.warnAboutWaitForSelf(ctx, resource)()
	}
	for {
		claimEnds, frees := waitEnds, c.frees(resource)
		isLastClaim := time.Until(waitEnds) <= waitMax
		if !isLastClaim {
			claimEnds = time.Now().Add(waitMax)
		}
		request.RequestID = newRequestID()
		lease, err := c.claim(ctx, *request, options, claimEnds, nil)
		if err == nil {
			return lease, nil
		}
		switch failure := detailsOf(err); {
		case !isLastClaim && (failure.Metadata["why"] == waitOverReason || failure.Reason == "WAIT_OVER"):
			c.warnAboutLostPlace(resource, "a claim can wait for at most 24 h")
		case !isLastClaim && failure.Is(ErrUnavailable) && !failure.isWaitLimit():
		default:
			if err := c.afterFailedClaim(ctx, request, options, waitEnds, frees, err); err != nil {
				return nil, err
			}
		}
	}
}

// afterFailedClaim returns the error of the call, or nil if the caller must claim the resource again. frees is from before
// the claim that has failed with err.
func (c *Client) afterFailedClaim(
	ctx context.Context, request *acquireRequest, options Options, waitEnds time.Time, frees uint64, err error,
) error {
	resource, deadline := request.Resource, waitEnds.Add(c.config.Timeout)
	failure, left := detailsOf(err), time.Until(waitEnds)
	why := failure.Metadata["why"] // set if the reason is ENDED
	hasExpired, wasWaitOver := why == "expired", why == waitOverReason
	ttlMax, _ := time.ParseDuration(failure.Metadata["ttl_max_ms"] + "ms") // 0 for other errors
	switch {
	case failure.Is(ErrHeld):
		if err := c.explainRefusal(ctx, resource, options.Wait, failure, frees, deadline); err != nil {
			return err
		}
	case hasExpired && left > 0:
		c.warnAboutLostPlace(resource, "its claim has expired")
	case hasExpired, wasWaitOver, failure == errRevoked, failure == errClusterLeft:
		// Only a new claim can show whether the resource is held. Grants skip a waiter that is cut off.
	case failure.Reason == "ENDED" && why != "cancelled" && left > 0:
		// An operator has already ended the new lease, or a newer server has.
	case failure.Reason == "GRACE_PERIOD" && left > 0:
		sleep(ctx, min(left, time.Second))
	case options.TTL == 0 && 0 < ttlMax && ttlMax < time.Duration(request.TTL):
		request.TTL = duration(ttlMax)
	default:
		return err
	}
	if !time.Now().Before(deadline) {
		return newError("OUTCOME_UNKNOWN", "%s needs a new claim, but no time is left; the last one ended with: %s",
			quoteName(resource), failure.Message)
	}
	return nil
}

func (c *Client) warnAboutLostPlace(resource, why string) {
	c.config.Logger.Warn("leasehold: a waiter has lost its place, and queues again", "resource", resource, "reason", why)
}

// claim tries to get a lease with one request id. On failure, it cancels the claim. seat may be nil.
func (c *Client) claim(
	ctx context.Context, request acquireRequest, options Options, waitEnds time.Time, seat *seat,
) (*Lease, error) {
	waits, ttl, deadline := options.Wait > 0, time.Duration(request.TTL), waitEnds.Add(c.config.Timeout)
	acquire := call{method: "Acquire", deadline: deadline, waitsOutConflict: waits, request: func() any {
		if waits {
			request.Wait = duration(max(time.Until(waitEnds), time.Millisecond))
		}
		return request
	}}
	// A short wait can end between a Batch and the first poll. Then the client would need a new claim, again and again.
	if !waits || time.Until(waitEnds) > shortPoll {
		acquire.batcher, acquire.seat = &c.batcher, seat
	}
	if waits {
		acquire.interval = max(min(ttl, waitingTTLMax)/3, hedgeMin)
	}
	if err := c.cluster.ready(ctx, &acquire, true); err != nil {
		return nil, err
	}
	began := clock.Now()
	granted, err := run[acquireResponse](ctx, c.cluster, &acquire)
	claim := newOwnClaim(request.Resource, request.Holder, c.cluster.currentID(), options, ttl)
	claim.livesUntil = began.Add(min(ttl, waitingTTLMax) / 10 * 9)
	claim.isUnheard = !c.cluster.hasResponded.Load() && clock.Now().Since(began) > c.cluster.hedge()
	if err == nil {
		lease := newLease(c, request, options, granted)
		claim.token, claim.clusterID = lease.token, lease.clusterID
		if err = c.refresh(ctx, lease, deadline); err == nil {
			err = c.keep(lease)
		}
		if err == nil {
			return lease, nil
		}
	}
	failure := detailsOf(err)
	claim.wasRefused = failure.Is(ErrHeld)
	if failure.Reason == "ENDED" {
		c.recordEnd(claim, failure)
	}
	if acquire.unsettled > 0 && failure.Reason != "ENDED" && failure.Reason != "WAIT_OVER" {
		// The application never received the lease, so no work runs under it.
		cancellation := c.cancel(claim, cancelRequest{RequestID: request.RequestID, WorkStopped: true}, nil)
		if options.worker != "" {
			// A shard worker waits even if ctx is cancelled, because its process may exit right after it leaves the
			// group.
			if err := cancellation.wait(context.Background()); err != nil {
				claim.logger(c).Warn("leasehold: the release or cancellation of a claim is not confirmed", "error", err)
			}
		} else if failure == errRevoked || failure.Reason != "" && !failure.isFault() {
			// Wait for the Cancel, so that no attempt is granted after the refusal. A failed Cancel is retried in the
			// background.
			ctx, cancel := context.WithDeadline(ctx, deadline)
			defer cancel()
			_ = cancellation.wait(ctx)
		}
	}
	return nil, err
}

// refresh renews a new lease that has less than half its ttl left, for example after queueing or a slow response. It
// returns errRevoked if the grant or a renewal is revoked.
func (c *Client) refresh(ctx context.Context, lease *Lease, deadline time.Time) error {
	for least := lease.ttl / 2; !lease.isRevoked; least = lease.noticePeriod {
		if lease.validUntil.Remaining(clock.Now()) > least {
			return nil
		}
		renewed, err := run[renewResponse](ctx, c.cluster, &call{
			method: "Renew", deadline: deadline, clusterID: lease.clusterID, waitsOutConflict: lease.options.Wait > 0,
			request: func() any { return renewRequest{RequestIDs: [][]byte{lease.requestID}} },
		})
		if err != nil {
			return err
		}
		results := renewed.response.Results
		switch {
		case len(results) == 1 && results[0].failure() != nil:
			return results[0].failure()
		case len(results) != 1 || results[0].Claim.Lease.Token != lease.token:
			return newError("OUTCOME_UNKNOWN", "the grant of %s ended before it arrived", quoteName(lease.resource))
		}
		lease.extend(renewed.sent, results[0].Claim.Lease, clock.Now())
	}
	return errRevoked
}

func newRequestID() []byte {
	id := make([]byte, 16)
	rand.Read(id) // It never fails.
	return id
}
