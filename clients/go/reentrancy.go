package leasehold

// Leases are not reentrant. This file keeps a caller from waiting for its own lease in silence.

import (
	"context"
	"maps"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

const notReentrant = "this client already holds it, and leases are not reentrant"

// A workKey is the context key for the lease under which the caller works.
type workKey struct {
	client   *Client
	resource string
}

// workContext returns the context for the work of Do or of a shard.
func workContext(parent context.Context, lease *Lease) context.Context {
	return withLeases(context.WithValue(parent, workKey{lease.client, lease.resource}, lease), lease)
}

// isNested reports whether the caller works under a valid lease that its new claim could wait for.
func (c *Client) isNested(ctx context.Context, resource string, options Options) bool {
	outer, isWork := ctx.Value(workKey{c, resource}).(*Lease)
	return isWork && outer.Remaining() > 0 && (outer.options.Slots == 0 || options.Slots == 0)
}

// acquireNested is like acquire, but does not wait, because the outer lease ends only after this call.
func (c *Client) acquireNested(ctx context.Context, request *acquireRequest, options Options, waitEnds time.Time) (*Lease, error) {
	options, waitEnds = withoutWait(options, waitEnds)
	lease, err := c.acquire(ctx, request, options, waitEnds)
	refusal := detailsOf(err)
	if refusal.Reason == "KIND_MISMATCH" {
		mentionOwnLease(refusal)
	}
	if refusal.Metadata["same_client"] != "" {
		c.config.Logger.Warn("leasehold: work cannot acquire its own resource; "+notReentrant, "resource", request.Resource)
	}
	return lease, err
}

func mentionOwnLease(refusal *Error) {
	metadata := map[string]string{"same_client": "true"}
	maps.Copy(metadata, refusal.Metadata)
	refusal.Metadata = metadata
	refusal.Message += "; " + notReentrant
}

// warnAboutWaitForSelf watches a waiter until stop is called. It logs a warning if one lease of this client has held the
// resource for Config.Timeout of the wait.
func (c *Client) warnAboutWaitForSelf(ctx context.Context, resource string) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	timer := time.AfterFunc(c.config.Timeout, func() {
		for ctx.Err() == nil {
			sleep(ctx, c.warnAboutOldLease(resource))
		}
	})
	return func() {
		timer.Stop()
		cancel()
	}
}

// warnAboutOldLease warns once about each lease that is older than Config.Timeout, but about only one in each call. It
// returns the time until the next call.
func (c *Client) warnAboutOldLease(resource string) time.Duration {
	next := c.config.Timeout
	for _, l := range c.leasesOn(resource) {
		l.mu.Lock()
		left := c.config.Timeout - time.Since(l.handedOverAt)
		mayWarn := l.isInUse && !l.hasWaitWarning && l.remaining(clock.Now()) > 0
		l.hasWaitWarning = l.hasWaitWarning || mayWarn && left <= 0
		l.mu.Unlock()
		if mayWarn && left <= 0 {
			c.config.Logger.Warn("leasehold: a waiter may be waiting for itself; "+notReentrant, "resource", resource, "token", l.token)
			break
		} else if mayWarn {
			next = min(next, left)
		}
	}
	return next
}
