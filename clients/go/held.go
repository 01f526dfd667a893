package leasehold

// ErrHeld tells an application that somebody runs its job. The cluster gives the same refusals if only this client's
// lost lease, unused grant or pending Cancel blocks the resource. This file tells the two apart.

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

// The timeout for reading the state of a resource after a refusal.
const explainTimeout = time.Second

// A resourceRecord exists while the client has an acquire, a lease or a Cancel for a resource. Client.mu guards it.
type resourceRecord struct {
	users   int
	leases  map[*Lease]struct{}
	cancels map[*cancellation]struct{}
	frees   uint64 // the number of ended Cancels whose claims may have held the resource
	latest  uint64 // the token of the client's latest exclusive lease
}

// use returns the record of a resource, which stays until unuse. The caller holds c.mu.
func (c *Client) use(resource string) *resourceRecord {
	record := c.resources[resource]
	if record == nil {
		record = &resourceRecord{leases: map[*Lease]struct{}{}, cancels: map[*cancellation]struct{}{}}
		c.resources[resource] = record
	}
	record.users++
	return record
}

func (c *Client) unuse(resource string) {
	if c.resources[resource].users--; c.resources[resource].users == 0 {
		delete(c.resources, resource)
	}
}

// useResource keeps the record of a resource during an acquire.
func (c *Client) useResource(resource string) (unuse func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.use(resource)
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.unuse(resource)
	}
}

// recordGrant adds a new lease. The caller holds c.mu.
func (c *Client) recordGrant(lease *Lease) {
	record := c.use(lease.resource)
	record.leases[lease] = struct{}{}
	if lease.options.isExclusive() {
		record.latest = lease.token
	}
	c.remnants.forgetDelay(lease.resource, lease.options.isExclusive())
}

func (c *Client) recordCancel(pending *cancellation) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.use(pending.claim.resource).cancels[pending] = struct{}{}
}

func (c *Client) recordCancelEnd(ended *cancellation, result cancelResult) {
	c.mu.Lock()
	defer c.mu.Unlock()
	claim := ended.claim
	record := c.resources[claim.resource]
	if !result.wasNotHeld {
		record.frees++
	}
	wasInTime := result.wasLive || claim.livesUntil.Remaining(clock.Now()) > 0
	switch hasSkippedDelay := wasInTime && ended.request.WorkStopped; {
	case claim.token != 0 && claim.token < record.latest:
	case !ended.isConfirmed:
		c.remnants.addUnconfirmed(ended)
	case !hasSkippedDelay:
		c.remnants.addDelay(claim)
	}
	delete(record.cancels, ended)
	c.unuse(claim.resource)
}

// recordEnd records a claim that the cluster has ended before the application got it. It may have been granted.
func (c *Client) recordEnd(claim ownClaim, ended *Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if ended.Metadata["why"] != "wait over" {
		c.remnants.addDelay(claim)
	}
}

// frees returns resourceRecord.frees. The caller uses the record.
func (c *Client) frees(resource string) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.resources[resource].frees
}

func (c *Client) leasesOn(resource string) []*Lease {
	c.mu.Lock()
	defer c.mu.Unlock()
	if record := c.resources[resource]; record != nil {
		return slices.Collect(maps.Keys(record.leases))
	}
	return nil
}

// explainRefusal returns the error for HELD, IN_LOCK_DELAY or WAIT_OVER, or nil if the caller must claim again. frees is
// from before the refused claim.
func (c *Client) explainRefusal(
	ctx context.Context, resource string, wait time.Duration, refusal *Error, frees uint64, deadline time.Time,
) error {
	isValid, lost := c.ownLease(resource)
	if !isValid {
		if err := c.awaitCancels(ctx, resource, deadline); err != nil || c.frees(resource) != frees {
			return err
		}
	}
	if !isValid && lost != nil {
		return newError("OUTCOME_UNKNOWN", "%s is blocked by this client's own lost lease with token %d; "+
			"release that lease when its work has stopped", quoteName(resource), lost.token)
	}
	delay := c.ownDelay(resource)
	var state resourceState // stays empty without the "inspect" permission
	if refusal.Reason == "WAIT_OVER" || refusal.Reason == "IN_LOCK_DELAY" && delay != nil {
		if read, err := c.get(ctx, resource, min(explainTimeout, time.Until(deadline)), nil); err == nil {
			state = read.response.State
		}
	}
	if refusal.Reason == "WAIT_OVER" {
		refusal = waitOver(resource, wait, state)
	}
	switch {
	case isValid:
		mentionOwnLease(refusal)
	case delay == nil:
	case refusal.Reason != "HELD" && delay.mayBlock(state):
		return newError("OUTCOME_UNKNOWN", "%s is blocked by the lock-delay or hold_at_least of this client's own lost lease "+
			"or unused grant, so possibly nobody does the work; wait for its end, or use `leasehold force-release`", quoteName(resource))
	default:
		c.mu.Lock()
		defer c.mu.Unlock()
		c.remnants.forgetDelay(resource, false)
	}
	return refusal
}

// ownLease reports whether the client has a valid lease on the resource. Otherwise it returns a lost lease that still has
// its claim, if there is one.
func (c *Client) ownLease(resource string) (isValid bool, lost *Lease) {
	for _, l := range c.leasesOn(resource) {
		if l.Remaining() > 0 {
			return true, nil
		}
		l.mu.Lock()
		if !l.isFinished {
			lost = l
		}
		l.mu.Unlock()
	}
	return false, lost
}

// awaitCancels waits for the client's Cancels for the resource. It first repeats those that were given up, because a
// claim does not expire while its cluster has no leader.
func (c *Client) awaitCancels(ctx context.Context, resource string, deadline time.Time) error {
	c.mu.Lock()
	unconfirmed := c.remnants.takeUnconfirmed(resource)
	pending := slices.Collect(maps.Keys(c.resources[resource].cancels))
	c.mu.Unlock()
	for _, old := range unconfirmed {
		pending = append(pending, c.cancel(old.claim, old.request, nil))
	}
	timeout := time.NewTimer(time.Until(deadline))
	defer timeout.Stop()
	for _, cancel := range pending {
		select {
		case <-cancel.ended:
			if cancel.isConfirmed {
				continue
			}
		case <-ctx.Done():
			return interrupted(ctx, cancel.lastFault.Load())
		case <-timeout.C:
		}
		failure := newError("OUTCOME_UNKNOWN", "%s may be blocked by this client's own claim, whose Cancel is not confirmed", quoteName(resource))
		if fault := cancel.lastFault.Load(); fault != nil {
			failure.Message += ": " + fault.Message
		}
		return failure
	}
	return nil
}

// ownDelay returns the lock-delay that this client may have caused by accident, or nil.
func (c *Client) ownDelay(resource string) *lockDelay {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.remnants.delay(resource, c.cluster.currentID())
}

// waitOver returns the error for a wait that timed out. It includes the holder or lock-delay, if state has one.
func waitOver(resource string, wait time.Duration, state resourceState) *Error {
	failure := newError("WAIT_OVER", "%s was not acquired within %v", quoteName(resource), wait)
	if state.Lease != nil {
		holder, token := state.Lease.Holder, strconv.FormatUint(state.Lease.Token, 10)
		failure.Message += fmt.Sprintf(": it is held by %s with token %s", cmp.Or(quoteName(holder), "an unnamed client"), token)
		failure.Metadata = map[string]string{"holder": holder, "token": token}
	} else if state.LockDelayEndsIn > 0 {
		failure.Message += fmt.Sprintf(": its lock-delay lasts another %v", time.Duration(state.LockDelayEndsIn))
	}
	return failure
}
