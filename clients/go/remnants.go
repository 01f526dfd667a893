package leasehold

import (
	"cmp"
	"log/slog"
	"math"
	"slices"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

const (
	// The number of resources whose remnants survive a sweep.
	remnantsMax = 50_000
	// The number of unconfirmed Cancels that the client keeps for one resource, and for how long.
	unconfirmedMax       = 16
	unconfirmedRetention = 24 * time.Hour
)

// An ownClaim describes a claim of this client that ends.
type ownClaim struct {
	resource, fencedAs, holder, clusterID string
	token                                 uint64 // 0 if the client has seen no grant
	isExclusive                           bool
	ttl                                   time.Duration
	// delay is how long the claim can block the resource after its end, unless the application has asked for that.
	delay time.Duration
	// livesUntil is the earliest expiry of a claim that the application never got. Its Cancel skips the delay before then.
	livesUntil clock.Moment
	// isUnheard says that the claim went to an endpoint that has never responded. Close does not wait for its Cancel,
	// because the settings are probably wrong.
	isUnheard bool
	// wasRefused says that another lease had the resource. Only a delayed attempt of this claim can get it afterwards.
	wasRefused bool
}

func newOwnClaim(resource, holder, clusterID string, options Options, ttl time.Duration) ownClaim {
	return ownClaim{
		resource: resource, fencedAs: resource, holder: holder, clusterID: clusterID, isExclusive: options.isExclusive(),
		ttl: ttl, delay: max(options.LockDelay, options.HoldAtLeast),
	}
}

func (o ownClaim) logger(c *Client) *slog.Logger {
	if o.token == 0 {
		return c.config.Logger.With("resource", o.fencedAs)
	}
	return c.config.Logger.With("resource", o.fencedAs, "token", o.token)
}

// remnants is a bounded map of what the client's ended claims may have left in the cluster. Client.mu guards it.
type remnants struct {
	byResource map[string]*remnant
	sweepAt    int // the size at which the old entries are next removed
}

type remnant struct {
	delay       *lockDelay // never changed, so a caller can read it without the lock
	unconfirmed []*cancellation
	keepUntil   time.Time
}

// A lockDelay sums up the lock-delays that the client's lost leases and unused grants may have caused on one resource.
type lockDelay struct {
	holder, clusterID string
	tokenMax          uint64
	isExclusive       bool
	until             time.Time
}

// mayBlock reports whether this delay can be the cause of a refusal. state is empty if it is unknown.
func (d *lockDelay) mayBlock(state resourceState) bool {
	isOwn := func(ended wireLease) bool { return ended.Holder == d.holder && ended.Token <= d.tokenMax }
	return state.Lease == nil && (len(state.LockDelays) == 0 || slices.ContainsFunc(state.LockDelays, isOwn))
}

// entry returns the remnant of a resource, and keeps it at least until this time.
func (r *remnants) entry(resource string, until time.Time) *remnant {
	if len(r.byResource) >= r.sweepAt {
		r.sweep()
	}
	entry := cmp.Or(r.byResource[resource], &remnant{})
	if r.byResource[resource] = entry; until.After(entry.keepUntil) {
		entry.keepUntil = until
	}
	return entry
}

func (r *remnants) sweep() {
	kept, now := map[string]*remnant{}, time.Now()
	for resource, entry := range r.byResource {
		if entry.keepUntil.After(now) && (entry.delay != nil || entry.unconfirmed != nil) && len(kept) < remnantsMax {
			kept[resource] = entry
		}
	}
	r.byResource, r.sweepAt = kept, 2*len(kept)+64
}

// addDelay records the delay of a claim whose end the cluster has just confirmed.
func (r *remnants) addDelay(claim ownClaim) {
	if claim.delay == 0 {
		return
	}
	// The margin is for the cluster's clock, which stands still during an election.
	until := time.Now().Add(claim.delay + claim.delay/10 + 2*time.Second)
	delay := &lockDelay{claim.holder, claim.clusterID, cmp.Or(claim.token, math.MaxUint64), claim.isExclusive, until}
	if old := r.delay(claim.resource, claim.clusterID); old != nil {
		delay.tokenMax, delay.isExclusive = max(delay.tokenMax, old.tokenMax), delay.isExclusive && old.isExclusive
		if old.until.After(until) {
			delay.until = old.until
		}
	}
	r.entry(claim.resource, delay.until).delay = delay
}

func (r *remnants) delay(resource, clusterID string) *lockDelay {
	if entry := r.byResource[resource]; entry != nil && entry.delay != nil {
		// The first claim of a client can end before the client knows its cluster.
		if cmp.Or(entry.delay.clusterID, clusterID) == clusterID && time.Now().Before(entry.delay.until) {
			return entry.delay
		}
	}
	return nil
}

// forgetDelay is called when the resource has had a later holder. That proves the end of the delay only if one of the two
// leases is exclusive.
func (r *remnants) forgetDelay(resource string, isExclusive bool) {
	if entry := r.byResource[resource]; entry != nil && entry.delay != nil && (isExclusive || entry.delay.isExclusive) {
		entry.delay = nil
	}
}

// addUnconfirmed keeps the oldest Cancels, because their claims are ahead of the others.
func (r *remnants) addUnconfirmed(cancel *cancellation) {
	entry := r.entry(cancel.claim.resource, time.Now().Add(unconfirmedRetention+cancel.claim.delay))
	if len(entry.unconfirmed) < unconfirmedMax {
		entry.unconfirmed = append(entry.unconfirmed, cancel)
	}
}

func (r *remnants) takeUnconfirmed(resource string) (cancels []*cancellation) {
	if entry := r.byResource[resource]; entry != nil {
		cancels, entry.unconfirmed = entry.unconfirmed, nil
	}
	return cancels
}
