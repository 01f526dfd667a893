package leasehold

import (
	"log/slog"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
	"example.com/leasehold/clients/go/internal/hooks"
)

const (
	// How long a closed client renews a lease that has no MaxHold.
	renewAfterClose = 2 * time.Minute
	closedReason    = "the client was closed"
)

func init() { hooks.Discard = func(client any) { client.(*Client).discard() } }

// Close sends a stop notice to each lease. Waiting acquires, observers, shard workers and all new calls of the client
// fail with [ErrClosed]. Close waits up to [Config.Timeout] for the cluster to confirm the end of the waiting claims, and
// of the leases that have already ended.
//
// Close never frees a resource whose work may still run, and it does not wait for that work. So the work itself may
// call it. A lease stays valid until the application ends it: [Lease.Check], [Lease.Release], [Lease.Abandon] and fenced
// writes still work. The renewals stop at [Options.MaxHold], or else two minutes after Close, and the lease then
// expires. If the process exits first, the resource stays blocked for the rest of the ttl.
//
// The client's goroutines and connections end after its last lease. Without a lease, they end before Close returns.
//
// If the error is [ErrUnavailable], the remaining claims expire after their ttl. Further calls return the same result.
func (c *Client) Close() error { return c.close() }

func (c *Client) shutDown() error {
	defer c.config.logs.flush()
	c.refuseCalls()
	for _, lease := range c.held() {
		lease.mu.Lock()
		lease.applyClose(clock.Now())
		lease.mu.Unlock()
	}
	hasLeases := !c.kept.wait(0)
	isConfirmed := c.pending.wait(c.config.Timeout)
	if hasLeases {
		go func() {
			c.kept.wait(never)
			c.pending.wait(c.config.Timeout)
			c.cluster.close()
		}()
	} else {
		c.cluster.close()
	}
	if !isConfirmed {
		return newError("OUTCOME_UNKNOWN", "the cluster has not confirmed the end of all claims within %v; "+
			"they expire after their ttl", c.config.Timeout)
	}
	return nil
}

// refuseCalls holds c.mu, so that no acquire and no lease is added after it.
func (c *Client) refuseCalls() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.beginStop()
}

// applyClose ends the lease if no work can run under it. Otherwise it sends the stop notice, and limits the renewals.
// The caller holds l.mu.
func (l *Lease) applyClose(now clock.Reading) {
	switch {
	case l.remainingClaim(now) == 0:
	case !l.isInUse || l.options.isMembership:
		l.finish(closedReason, byRelease)
	default:
		if l.options.MaxHold == 0 {
			l.limitRenewals(now, renewAfterClose, "its work has not stopped within two minutes after "+closedReason)
		}
		l.giveNotice(closedReason, slog.LevelWarn)
	}
}

// discard is [hooks.Discard].
func (c *Client) discard() {
	c.refuseCalls()
	c.cluster.stop()
	for _, lease := range c.held() {
		lease.lose(closedReason, byAbandon)
	}
	c.cluster.close()
	c.config.logs.flush()
}
