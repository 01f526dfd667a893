package leasehold

import (
	"maps"
	"math"
	"slices"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

const (
	// The renewer reads the clock at least this often, because Go's timers stop while the machine is suspended.
	clockPollInterval = 200 * time.Millisecond
	// The renewer's sleep time when there are no leases.
	never time.Duration = math.MaxInt64
	// The maximum number of leases in one Renew call. The cluster allows 5,000.
	renewalLeasesMax = 1_000
	// The longest time for which a node delays a renewal.
	commitDelayMax = 250 * time.Millisecond
)

// routineCommitDelay returns how long a node may delay a routine renewal, so that many renewals share a log entry.
func routineCommitDelay(ttl time.Duration) time.Duration { return min(ttl/100, commitDelayMax) }

// A schedule says when and where a lease is renewed next. A response that extends the lease resets it.
type schedule struct {
	sendAt clock.Moment
	// The first attempt is sent early, and the node may delay it until dueAt. Retries and late renewals have no delay.
	dueAt     clock.Moment
	latest    *renewal // nil before the first attempt
	faults    int
	hasFailed bool // whether the latest attempt has got an error
}

// A renewal is one attempt to renew some leases.
type renewal struct {
	link           *link
	clusterID      string
	isRetry        bool
	began          time.Time
	leases         []*Lease
	maxCommitDelay time.Duration // the shortest that one of the leases allows
	backoff        time.Duration // after a failure; the same for all leases, so that they are retried together
}

// keep registers a new lease with the renewer.
func (c *Client) keep(lease *Lease) error {
	defer c.visitBy(lease.schedule.sendAt) // after the unlock
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open.Err() != nil {
		return closed()
	}
	if !c.cluster.addLease(lease.clusterID) {
		return errClusterLeft
	}
	if len(c.leases) == 0 {
		c.pauses.restart()
	}
	c.kept.add()
	c.leases[lease] = struct{}{}
	c.recordGrant(lease)
	processLeases.add(lease)
	return nil
}

// forget removes a lease from the renewer.
func (c *Client) forget(lease *Lease) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.leases, lease)
	delete(c.resources[lease.resource].leases, lease)
	c.unuse(lease.resource)
	c.kept.done()
}

func (c *Client) held() []*Lease {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.AppendSeq(make([]*Lease, 0, len(c.leases)), maps.Keys(c.leases))
}

// visitBy makes the renewer scan all leases no later than this moment.
func (c *Client) visitBy(moment clock.Moment) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if now := clock.Now(); moment.Remaining(now) < c.visitAt.Remaining(now) {
		c.visitAt = moment
		notify(c.wake)
	}
}

// renewer is the goroutine that renews all leases, sends stop notices, and ends the leases whose validity has run out.
// It never waits for a response.
func (c *Client) renewer() {
	for timer := time.NewTimer(never); ; {
		select {
		case <-c.cluster.ctx.Done():
			return
		case <-c.wake:
		case <-timer.C:
		}
		c.pauses.tick()
		c.mu.Lock()
		now := clock.Now()
		wait := c.visitAt.Remaining(now)
		if wait == 0 {
			c.visitAt = now.Add(never)
		}
		c.mu.Unlock()
		if wait == 0 {
			c.visitBy(now.Add(c.visit(now)))
		} else if wait < never/2 {
			timer.Reset(min(wait, clockPollInterval))
		}
	}
}

// visit starts the renewals that are due, and returns the time until the next visit. Leases that are due within a
// twelfth of their ttl are renewed early, so that many leases need few calls and few visits.
func (c *Client) visit(now clock.Reading) time.Duration {
	if err := now.Failure(); err != nil {
		c.clockWarning.Do(func() {
			c.config.Logger.Warn("leasehold: cannot read the system's clocks; using the wall clock to notice a suspension, "+
				"and counting nine tenths of each lease", "error", err)
		})
	}
	next := never
	var soon []*Lease
	for _, l := range c.held() {
		l.mu.Lock()
		if left := l.remainingClaim(now); left > 0 {
			next = min(next, left)
			if l.notice == nil {
				next = min(next, left-l.noticePeriod, l.renewUntil.Remaining(now))
			}
			switch wait := l.schedule.sendAt.Remaining(now); {
			case l.renewUntil.Remaining(now) == 0:
			case wait == 0 || wait < l.ttl/12 && l.schedule.latest == nil:
				soon = append(soon, l)
			default:
				next = min(next, wait)
			}
		}
		l.mu.Unlock()
	}
	// Each retry goes to the next node in the ring.
	open := map[*node]*renewal{}
	var renewals []*renewal
	for _, l := range soon {
		l.mu.Lock()
		timeout, delay := min(l.ttl/6, hedgeMax), min(routineCommitDelay(l.ttl), l.schedule.dueAt.Remaining(now))
		var previous *node
		if latest := l.schedule.latest; latest != nil {
			previous, delay = latest.link.node, 0
			if !l.schedule.hasFailed {
				latest.link.timedOut(timeout)
				l.recordFailure(previous, previous.silence(timeout), now)
			}
		}
		r := open[previous]
		if r == nil || len(r.leases) == renewalLeasesMax {
			n, clusterID := c.cluster.pick(previous)
			r = &renewal{
				link: n.link(renewalLane), clusterID: clusterID, isRetry: previous != nil, began: time.Now(),
				maxCommitDelay: delay,
			}
			open[previous], renewals = r, append(renewals, r)
		}
		r.leases, r.maxCommitDelay = append(r.leases, l), min(r.maxCommitDelay, delay)
		l.schedule.latest, l.schedule.hasFailed, l.schedule.sendAt = r, false, now.Add(delay+timeout)
		next = min(next, delay+timeout)
		l.mu.Unlock()
	}
	for _, r := range renewals {
		c.cluster.spawn(func() { c.renew(r) })
	}
	return next
}

// renew makes one attempt. Its response is applied even if later attempts have begun, but it never revives a lost
// lease.
func (c *Client) renew(r *renewal) {
	request := renewRequest{MaxCommitDelay: duration(r.maxCommitDelay)}
	var response renewResponse
	var limit time.Duration
	for _, l := range r.leases {
		request.RequestIDs, limit = append(request.RequestIDs, l.requestID), max(limit, min(l.ttl, attemptMax))
	}
	sent := clock.Now()
	fault := r.link.post(c.cluster.ctx, leaseService.path+"Renew", r.clusterID, limit, 0, request, &response)
	if fault == nil && len(response.Results) != len(r.leases) {
		fault = newError("OUTCOME_UNKNOWN", "%s sent %d results for %d leases",
			r.link.node, len(response.Results), len(r.leases))
	}
	if c.cluster.ctx.Err() != nil {
		return
	} else if fault != nil {
		c.cluster.surveySoon()
		response.Results = make([]renewResult, len(r.leases))
	}
	now, next, isConfirmed := clock.Now(), never, false
	for i, l := range r.leases {
		result, failure := &response.Results[i], fault
		if failure == nil {
			failure = result.failure()
		}
		l.mu.Lock()
		switch {
		case l.remaining(now) == 0:
		case fault == nil && failure != nil && failure.Reason == "ENDED":
			l.countFailure()
			l.finish(endedBy(failure)+l.causes(), byLoss)
		case failure != nil:
			next = min(next, l.retry(r, failure, now))
		case result.Claim.Lease.Token != l.token:
			// The cluster had forgotten the request id, and a late Acquire has made a new claim with it.
			l.finish("another claim has replaced it", byLoss)
		case result.Claim.Lease.IsRevoked && !l.isInUse:
			// AcquireAll still waits for another resource. It starts over when it finds this lease lost.
			l.finish("it was revoked", byLoss)
		case l.extend(sent, result.Claim.Lease, now):
			next, isConfirmed = min(next, l.schedule.sendAt.Remaining(now)), true
		}
		l.mu.Unlock()
	}
	if isConfirmed && r.isRetry {
		c.cluster.prefer(r.link.node)
	}
	r.link.followHint()
	c.visitBy(now.Add(next))
}

// retry schedules the next attempt after a failed one, unless it has already begun. It returns the time until that
// attempt. The caller holds l.mu.
func (l *Lease) retry(r *renewal, failure *Error, now clock.Reading) time.Duration {
	s := &l.schedule
	if s.latest != r {
		return never
	}
	l.recordFailure(r.link.node, failure, now)
	if s.faults++; r.backoff == 0 {
		r.backoff = backoff(s.faults, failure)
	}
	wait := min(r.backoff, l.ttl/12)
	s.hasFailed, s.sendAt = true, now.Add(wait)
	return wait
}
