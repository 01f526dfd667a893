package leasehold

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"
)

// A LeaseSet has the leases of [Client.AcquireAll]. It is safe for concurrent use.
type LeaseSet struct {
	leases []*Lease
	ctx    context.Context
	// isInterrupted says that a lease has got a stop notice or was lost, so the work under all may be incomplete.
	isInterrupted atomic.Bool
}

// AcquireAll is like [Client.Acquire] for several resources: it returns all leases or none. [Options.Wait] applies to
// all of them together, and so does [Config.Timeout]. A repeated name counts once.
//
// One request claims up to 1,000 free resources. The client holds the first leases while it waits for the next. Two calls
// never deadlock, because all clients acquire their resources in byte order of the names. After an error, the unused
// leases end without a lock-delay.
func (c *Client) AcquireAll(ctx context.Context, resources []string, options Options) (*LeaseSet, error) {
	if len(resources) == 0 {
		return nil, badField("the number of resources", 0, "at least 1")
	}
	leases, err := c.acquireAll(ctx, slices.Compact(slices.Sorted(slices.Values(resources))), options)
	if err != nil {
		return nil, err
	}
	set := &LeaseSet{leases: leases, ctx: withLeases(context.Background(), leases...)}
	for _, l := range leases {
		l.mu.Lock()
		if l.set = set; l.notice != nil {
			l.interruptSet()
		}
		l.mu.Unlock()
	}
	return set, nil
}

// interruptSet records a stop notice or a loss in the lease's set, if it has one. The caller holds l.mu.
func (l *Lease) interruptSet() {
	if l.set != nil {
		l.set.isInterrupted.Store(true)
	}
}

// acquireAll returns a lease for each resource. None of them has a stop notice.
func (c *Client) acquireAll(ctx context.Context, resources []string, options Options) (granted []*Lease, err error) {
	err = options.check()
	for _, resource := range resources {
		err = cmp.Or(err, checkText("the resource", resource))
	}
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	isOpen := c.open.Err() == nil
	if isOpen {
		c.pending.add()
		defer c.pending.done()
		c.stats.Waiting++
	}
	c.mu.Unlock()
	if !isOpen {
		return nil, closed()
	}
	ctx, unbind := bind(ctx, c.open)
	defer unbind()

	began := time.Now()
	defer c.count(func(s *Stats) {
		s.Waiting, s.Grants, s.WaitTime = s.Waiting-1, s.Grants+uint64(len(granted)), s.WaitTime+time.Since(began)
	})
	for waitEnds := began.Add(options.Wait); ; {
		leases, err := c.acquireEach(ctx, resources, options, waitEnds)
		if err == nil && handOverAll(leases) {
			return leases, nil
		}
		if c.discardAll(ctx, leases, waitEnds); err != nil {
			c.config.logs.flush()
			return nil, err
		}
		// A lease got a stop notice while the client waited for another. Start over to preserve the lock order.
		if !time.Now().Before(waitEnds.Add(c.config.Timeout)) {
			return nil, newError("OUTCOME_UNKNOWN", "%q were not held together in time, because one lease ended early", resources)
		}
	}
}

func handOverAll(leases []*Lease) bool {
	for _, lease := range leases {
		if !lease.handOver() {
			return false
		}
	}
	return true
}

// discardAll ends leases that the application never received. It skips nil.
func (c *Client) discardAll(ctx context.Context, leases []*Lease, waitEnds time.Time) {
	leases = slices.DeleteFunc(slices.Clone(leases), func(l *Lease) bool { return l == nil })
	for _, l := range leases {
		l.mu.Lock()
		l.isInUse = false
		l.mu.Unlock()
	}
	deadline := waitEnds.Add(c.config.Timeout)
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	_ = c.endAll(ctx, leases, byRelease) // Without a response, the releases continue in the background.
}

// endAll ends the leases together, so that they share a request and a timeout.
func (c *Client) endAll(ctx context.Context, leases []*Lease, how ending) error {
	convoy := c.batcher.newConvoy()
	for _, l := range leases {
		l.beginEnd(how, convoy)
	}
	convoy.start()
	failures := make([]error, len(leases))
	for i, l := range leases {
		failures[i] = l.end(ctx, how)
	}
	return errors.Join(failures...)
}

// Leases returns the leases, in byte order of their resources.
func (s *LeaseSet) Leases() []*Lease { return slices.Clone(s.leases) }

// Get returns the lease on a resource, or nil if the set has none.
func (s *LeaseSet) Get(resource string) *Lease {
	for _, lease := range s.leases {
		if lease.resource == resource {
			return lease
		}
	}
	return nil
}

// Check returns nil if all leases are valid now, and otherwise the first error of [Lease.Check].
func (s *LeaseSet) Check() error {
	for _, lease := range s.leases {
		if err := lease.Check(); err != nil {
			return err
		}
	}
	return nil
}

// Context returns a context that ends as soon as the [Lease.Context] of one lease does, with the same cause.
func (s *LeaseSet) Context() context.Context { return s.ctx }

// Release calls [Lease.Release] for all leases, and joins their errors. If one lease has got a stop notice or was lost,
// the cluster's history says "abandoned" for all.
func (s *LeaseSet) Release(ctx context.Context) error {
	for _, l := range s.leases {
		l.readClock()
	}
	return s.leases[0].client.endAll(ctx, s.leases, byRelease)
}

// Abandon calls [Lease.Abandon] for all leases, and joins their errors.
func (s *LeaseSet) Abandon(ctx context.Context) error {
	return s.leases[0].client.endAll(ctx, s.leases, byAbandon)
}
