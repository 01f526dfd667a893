package leasehold

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

const (
	// The range of the hedging delay, after which an unanswered call is also sent to the next node.
	hedgeMin = 200 * time.Millisecond
	hedgeMax = 5 * time.Second
	// The time limit for one attempt, so that attempts do not pile up at an unresponsive node.
	attemptMax = time.Minute
	// How long a call waits for its other attempts, if only they can settle its items.
	lateResponseWait = 200 * time.Millisecond
)

// A call is a request with all its attempts. Retries are safe: claims have request ids, notes and writes have sequence
// numbers, and reads change nothing. A write without a sequence number sets mayRetry.
type call struct {
	method   string
	request  func() any // builds the message for one attempt
	deadline time.Time
	// interval is the timeout for a poll of an Acquire that waits in a queue, and 0 for other calls.
	interval time.Duration
	// If clusterID is set, the call ends with errClusterLeft when the client switches to another cluster.
	clusterID string
	// waitsOutConflict makes a conflict an outage, once the client has confirmed a cluster.
	waitsOutConflict bool
	// If after is set, the first attempt goes to the node that follows it in cluster.ring.
	after *node
	// mayRetry, if set, is called before each retry.
	mayRetry func() bool
	// lastFault, if set, receives each fault while the call runs.
	lastFault *atomic.Pointer[Error]
	// If batcher is set, an attempt may share a request with other calls. The first attempt takes seat, if that is set.
	batcher *batcher
	seat    *seat
	// items is set if the parts of the request have their own results.
	items itemTracker

	// isEarly says that the first attempt does not wait for the first survey. cluster.ready sets it.
	isEarly bool
	// unsettled counts the attempts that have had an effect, or may still have one.
	unsettled int
}

// An itemTracker collects the results of a call's items over all its attempts.
type itemTracker interface {
	// record records the outcome of an attempt. It returns an error only if an item needs a retry.
	record(link *link, request, response any, failure *Error) *Error
	// isSettled reports whether no further response can change a result.
	isSettled() bool
}

// An attempt is one message of a call, and its outcome.
type attempt[T any] struct {
	link         *link
	clusterID    string
	began        time.Time
	sent         clock.Reading
	limit, grace time.Duration // see link.post
	request      any
	response     T
	failure      *Error
}

// run retries a call on one node after another, until an attempt has a definite response or the deadline has passed. A
// timeout starts another attempt and does not cancel the earlier attempt, because the node may only be slow.
func run[T any](ctx context.Context, c *cluster, call *call) (*attempt[T], error) {
	if ctx.Err() != nil {
		return nil, interrupted(ctx, nil)
	}
	if call.hasLeft(c) {
		return nil, errClusterLeft
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	r := &retrier[T]{call: call, cluster: c, outcomes: make(chan *attempt[T], 1), mayBeSkipped: true}
	timeout := r.send(ctx, call.after)
	// The timeout starts when the attempt is sent, because a hedged request would otherwise overtake its convoy.
	call.seat.awaitDeparture(ctx, call.deadline)
	timer := time.NewTimer(min(timeout, time.Until(call.deadline)))
	defer timer.Stop()
	if call.isEarly {
		if err := r.awaitSurvey(ctx); err != nil {
			return nil, err
		}
	}
	for {
		var next time.Duration
		var err error
		select {
		case <-ctx.Done():
			return nil, interrupted(ctx, r.faults.summary(call))
		case <-timer.C:
			next, err = r.onTimer(ctx)
		case a := <-r.outcomes:
			if r.record(a); a.failure == errQueued {
				if r.isQueuedByBatch = true; a != r.latest {
					continue
				}
				next = r.onQueued(ctx, a)
			} else if a.failure == nil || r.isFinal(a) {
				defer r.awaitLateResponses(ctx)
				return r.onResponse(a)
			} else if r.recordPoll(a); a != r.latest || ctx.Err() != nil {
				continue // The timeout of an earlier attempt has already caused a retry.
			} else if call.interval > 0 {
				next, err = r.onPollEnd(ctx, a)
			} else {
				next, err = r.onFault(ctx, a.link.node, a.failure)
			}
		}
		if err != nil {
			return nil, err
		}
		if call.lastFault != nil {
			call.lastFault.Store(r.faults.summary(call))
		}
		timer.Reset(min(next, time.Until(call.deadline)))
	}
}

func (call *call) hasLeft(c *cluster) bool {
	return call.clusterID != "" && call.clusterID != c.currentID()
}

// runWhenReady waits until the cluster id is known, and then calls [run].
func runWhenReady[T any](ctx context.Context, c *cluster, call *call) (*attempt[T], error) {
	if err := c.ready(ctx, call, false); err != nil {
		return nil, err
	}
	return run[T](ctx, c, call)
}

// A retrier is the state of run. Its methods return the time until onTimer is due.
type retrier[T any] struct {
	*call
	cluster       *cluster
	outcomes      chan *attempt[T]
	first, latest *attempt[T]
	inFlight      int           // the attempts without an outcome
	timeout       time.Duration // timeout of the latest attempt; 0 after it has failed
	faults        faults
	// mayBeSkipped says that the claim may not be queued yet, or may be marked as disconnected.
	mayBeSkipped    bool
	wasQueued       bool // whether a poll has probably reached the queue
	isQueuedByBatch bool // whether a Batch has queued the claim, which takes no room for a waiting call
	// unaccepted has the nodes that have refused the token in bearer, or have failed, since its first refusal. It is
	// emptied when a node accepts the token.
	unaccepted []*node
	bearer     string
}

// record counts the outcome of an attempt.
func (r *retrier[T]) record(a *attempt[T]) {
	if r.inFlight--; r.items != nil {
		a.failure = r.items.record(a.link, a.request, &a.response, a.failure)
	}
	if a.failure != nil && !a.failure.mayBeApplied() {
		r.unsettled--
	}
}

// awaitSurvey waits until the client knows its cluster, so that the early attempt changes no result. After an error, it
// briefly waits for that attempt, which then needs no Cancel if it was refused too.
func (r *retrier[T]) awaitSurvey(ctx context.Context) error {
	err := r.cluster.ready(ctx, r.call, true)
	if err != nil {
		r.awaitOutcome(ctx, r.first.began.Add(r.cluster.hedge()))
	}
	return err
}

// awaitLateResponses lets the other attempts settle the items whose retry was refused.
func (r *retrier[T]) awaitLateResponses(ctx context.Context) {
	if r.items != nil {
		for until := time.Now().Add(lateResponseWait); r.inFlight > 0 && !r.items.isSettled() && r.awaitOutcome(ctx, until); {
		}
	}
}

// awaitOutcome records the next outcome. It returns false if none arrives in time.
func (r *retrier[T]) awaitOutcome(ctx context.Context, until time.Time) bool {
	if len(r.outcomes) > 0 {
		r.record(<-r.outcomes)
		return true
	}
	select {
	case a := <-r.outcomes:
		r.record(a)
		return true
	case <-ctx.Done():
	case <-time.After(min(time.Until(until), time.Until(r.deadline))):
	}
	return false
}

// isFinal records a failed attempt, and reports whether its error ends the call. The nodes reload their access files at
// different times, so NOT_AUTHENTICATED is final only if no node accepts the token.
func (r *retrier[T]) isFinal(a *attempt[T]) bool {
	n, failure := a.link.node, a.failure
	if !failure.isFault() && !failure.isUnauthenticated() {
		return true
	}
	if failure.isTimeout {
		r.recordSilence(n)
		return false
	}
	hasWaited := r.interval > 0 && time.Since(a.began) >= shortPoll && n.isHealthy()
	if bearer := *r.cluster.credentials.bearer.Load(); bearer != r.bearer || hasWaited {
		r.bearer, r.unaccepted = bearer, nil
	}
	if r.recordUnaccepted(n, failure.isUnauthenticated()); failure.Reason == "NO_LEADER" {
		r.unaccepted = nil // A node checks the token before it looks for the leader.
	}
	return failure.isUnauthenticated() && r.cluster.hasOnly(r.unaccepted)
}

// recordSilence records that an attempt has no response yet. A healthy node would have refused a bad token at once.
func (r *retrier[T]) recordSilence(n *node) {
	if r.recordUnaccepted(n, false); n.isHealthy() {
		r.unaccepted = nil
	}
}

// recordUnaccepted ignores a failure before the first refusal, because that node may have recovered since.
func (r *retrier[T]) recordUnaccepted(n *node, hasRefused bool) {
	if hasRefused || len(r.unaccepted) > 0 {
		r.unaccepted = append(slices.DeleteFunc(r.unaccepted, func(other *node) bool { return other == n }), n)
	}
}

// send starts an attempt at the node after previous, or else at the preferred node.
func (r *retrier[T]) send(ctx context.Context, previous *node) time.Duration {
	n, clusterID := r.cluster.pick(previous)
	a := &attempt[T]{
		link: n.link(callLane), clusterID: cmp.Or(r.clusterID, clusterID), began: time.Now(), sent: clock.Now(),
		limit: min(r.cluster.timeout, attemptMax), request: r.request(),
	}
	if r.timeout = r.cluster.hedge(); r.interval > 0 {
		// The client never closes a poll early, because the node would mark the claim as disconnected.
		a.limit, a.grace = r.pollTimeout(), pollGrace+max(r.timeout, pollGrace)
		r.timeout = a.limit + pollGrace
	}
	isPoll := r.interval > 0 && r.latest != nil // A Batch can queue a claim, but does not wait for its grant.
	r.first, r.latest = cmp.Or(r.first, a), a
	r.unsettled, r.inFlight = r.unsettled+1, r.inFlight+1
	finish := func(failure *Error) { r.deliver(ctx, a, failure) }
	if r.batcher == nil || isPoll {
		r.cluster.spawn(func() {
			finish(a.link.post(ctx, r.cluster.service.path+r.method, a.clusterID, a.limit, a.grace, a.request, &a.response))
		})
		return r.timeout
	}
	item := &batchItem{
		ctx: ctx, route: route{a.link, a.clusterID}, method: r.method, limit: a.limit, grace: a.grace,
		body: encode(a.request), response: &a.response, finish: finish,
	}
	if !r.seat.take(item) {
		r.batcher.add(item)
	}
	return r.timeout
}

// deliver passes the outcome of an attempt to run. It never blocks, because the other calls of a Batch would wait.
func (r *retrier[T]) deliver(ctx context.Context, a *attempt[T], failure *Error) {
	a.failure = failure
	select {
	case r.outcomes <- a:
	default:
		r.cluster.spawn(func() {
			select {
			case r.outcomes <- a:
			case <-ctx.Done():
			}
		})
	}
}

func (r *retrier[T]) onResponse(a *attempt[T]) (*attempt[T], error) {
	took := time.Since(a.began)
	if r.interval == 0 {
		r.cluster.recordRoundTrip(took)
	}
	// Time spent in the queue does not indicate a slow node.
	if a != r.first && (r.interval == 0 || took < hedgeMin) {
		r.cluster.prefer(a.link.node)
	}
	a.link.followHint()
	if a.failure != nil {
		return nil, a.failure
	}
	return a, nil
}

func (r *retrier[T]) onFault(ctx context.Context, n *node, fault *Error) (time.Duration, error) {
	r.timeout = 0
	r.cluster.surveySoon()
	if fault.isUnauthenticated() {
		r.faults.add(n, newError("UNREACHABLE", "%s", n.quote(fault)))
		return 0, nil
	}
	r.faults.add(n, fault)
	if fault.isConflict() || fault.Reason == "DATABASE_UNAVAILABLE" {
		if err := r.cluster.ready(ctx, r.call, false); err != nil {
			return 0, err
		}
	}
	r.warnAboutLongOutage()
	return backoff(r.faults.count, fault), nil
}

func (r *retrier[T]) warnAboutLongOutage() {
	if time.Since(r.faults.since) > r.cluster.timeout {
		r.cluster.warn(r.faults.summary(r.call))
	}
}

func (r *retrier[T]) onTimer(ctx context.Context) (time.Duration, error) {
	link, waited, isOver := r.latest.link, time.Since(r.latest.began), !time.Now().Before(r.deadline)
	switch quiet := link.quietFor(); {
	case r.timeout == 0:
	case r.interval > 0 && !isOver:
		r.onSilentPoll(waited)
	case quiet < r.timeout && waited < min(hedgeMax, r.cluster.timeout/3) && !isOver:
		// The node answers other calls, so it is only busy. Another attempt would add to its load.
		return r.timeout - quiet, nil
	default:
		r.cluster.timedOut(r.timeout)
		link.timedOut(r.timeout)
		r.faults.add(link.node, link.node.silence(waited))
		r.recordSilence(link.node)
	}
	if r.hasLeft(r.cluster) {
		return 0, errClusterLeft
	} else if isOver {
		return 0, r.faults.summary(r.call)
	}
	if r.mayRetry == nil || r.mayRetry() {
		return r.send(ctx, link.node), nil
	}
	// This call cannot be retried, but the next call should use another node.
	next, _ := r.cluster.pick(link.node)
	r.cluster.prefer(next)
	if r.timeout == 0 {
		return 0, r.faults.summary(r.call)
	}
	return time.Until(r.deadline), nil
}

// faults keeps the last fault of each node during a call.
type faults struct {
	count int
	since time.Time
	nodes []*node
	last  []*Error // parallel to nodes; the most recent fault is last
}

func (f *faults) add(n *node, fault *Error) {
	if f.count++; f.count == 1 {
		f.since = time.Now()
	}
	if at := slices.Index(f.nodes, n); at >= 0 {
		f.nodes, f.last = slices.Delete(f.nodes, at, at+1), slices.Delete(f.last, at, at+1)
	}
	f.nodes, f.last = append(f.nodes, n), append(f.last, fault)
}

// summary returns the error of a call that ends without a definite response, or nil if there was no fault.
func (f *faults) summary(call *call) *Error {
	if len(f.last) == 0 {
		return nil
	}
	latest := f.last[len(f.last)-1]
	summary := join(latest.Reason, call.method+" got no definite answer", f.last)
	summary.Metadata, summary.isTransient = latest.Metadata, latest.isTransient || call.waitsOutConflict && latest.isConflict()
	if call.unsettled > 0 {
		summary.Reason, summary.Metadata = "OUTCOME_UNKNOWN", nil
	}
	return summary
}

// hedge returns the timeout for an attempt. It leaves time for the other nodes.
func (c *cluster) hedge() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return max(min(c.hedgeAfter, c.timeout/3), hedgeMin)
}

// recordRoundTrip adapts the hedging delay to the round trip of a definite response.
func (c *cluster) recordRoundTrip(roundTrip time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.hedgeAfter = min(max(3*roundTrip, c.hedgeAfter/2, hedgeMin), hedgeMax)
}

// timedOut doubles the hedging delay. Attempts that time out together double it only once.
func (c *cluster) timedOut(timeout time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.hedgeAfter, c.surveyGap = min(max(c.hedgeAfter, 2*timeout), hedgeMax), min(c.surveyGap, surveyGapMin)
}

// backoff returns the delay after this many consecutive faults: exponential from 20 ms to 500 ms, with jitter. The
// node's retry-after hint can raise it to 1 s.
func backoff(faults int, last *Error) time.Duration {
	pause := min(10*time.Millisecond<<min(faults, 6), 500*time.Millisecond)
	return max(pause-rand.N(pause/2), min(last.retryAfter, time.Second))
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}
