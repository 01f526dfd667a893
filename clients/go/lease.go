package leasehold

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

// A State says whether the holder of a lease may act.
type State int

const (
	// Lost means that the lease is permanently lost. Stop acting.
	Lost State = iota
	// Stopping means that the lease is valid, but has received a stop notice. Save the state of the work, and release
	// the lease.
	Stopping
	// Uncertain means that the lease is valid, but a renewal has failed or is overdue. Finish the current work, and
	// start nothing new.
	Uncertain
	// Held means that the lease is valid, and the cluster answers renewals.
	Held
)

// String returns "lost", "stopping", "uncertain" or "held".
func (s State) String() string {
	switch s {
	case Held:
		return "held"
	case Stopping:
		return "stopping"
	case Uncertain:
		return "uncertain"
	}
	return "lost"
}

// An ending says how a lease ends.
type ending int

const (
	byLoss ending = iota
	byAbandon
	byRelease
)

// A Lease is the right to use a resource, until it is lost or released. It is safe for concurrent use.
type Lease struct {
	client       *Client
	requestID    []byte
	resource     string
	fencedAs     string
	clusterID    string
	token        uint64
	slot         int
	options      Options
	holder       string
	grantedAt    clock.Reading // when the grant arrived
	ttl          time.Duration // as granted
	noticePeriod time.Duration
	notes        atomic.Uint64 // the number of the last SetNote
	ctx          context.Context
	lost         chan struct{}

	writer writer

	mu             sync.Mutex
	validUntil     clock.Moment
	overdueAt      clock.Moment // when the state becomes Uncertain
	renewUntil     clock.Moment // zero after a revocation or a loss
	whyLimited     string       // the reason for renewUntil
	handedOverAt   time.Time
	hasWaitWarning bool // whether the log has said that a waiter of this client waits for this lease
	isRevoked      bool
	isFinished     bool      // whether the client has begun to cancel the claim
	isInUse        bool      // whether the application has received the lease
	wasAskedToStop bool      // whether the stop notice came from askToStop, and not from a problem of this lease
	set            *LeaseSet // nil unless the lease is from AcquireAll
	convoy         *convoy   // for the Cancel, while endAll ends the lease
	proof          []byte
	schedule       schedule
	cancels        []context.CancelCauseFunc // called on the stop notice
	notice         *Error                    // nil before the notice
	loss           *Error                    // nil while the lease is valid
	release        *cancellation             // set if the application has ended the claim

	// These fields explain a stop notice or a loss. They are also guarded by mu.
	confirmedAt     clock.Reading // when the request that has set validUntil was sent
	failures        faults        // of the renewals since then
	failedAt        clock.Reading // when the latest failure was recorded
	isLossRecorded  bool
	causesAtRelease string          // Later, the idle renewer would look like a pause.
	logged          <-chan struct{} // closed when the latest log line is written, or after logWaitMax
}

func newLease(c *Client, request acquireRequest, options Options, granted *attempt[acquireResponse]) *Lease {
	grant, now := granted.response.Lease, clock.Now()
	l := &Lease{
		client: c, requestID: request.RequestID, resource: request.Resource, clusterID: granted.response.ClusterID,
		fencedAs: cmp.Or(grant.FencedAs, request.Resource), token: grant.Token, slot: grant.Slot, proof: grant.Proof,
		options: options, holder: request.Holder, grantedAt: now, ttl: time.Duration(grant.TTL), renewUntil: now.Add(never),
		lost: make(chan struct{}),
	}
	// Clamp the notice period, because the cluster's ttl_max may have shortened the ttl since it was validated.
	l.noticePeriod = min(cmp.Or(options.Notice, l.ttl/10), l.ttl/3)
	l.ctx = withLeases(context.Background(), l)
	l.extend(granted.sent, grant, now)
	return l
}

// Resource returns the name that was given to [Client.Acquire].
func (l *Lease) Resource() string { return l.resource }

// Token returns the fencing token, which is larger than the tokens of all earlier leases that conflict with this lease.
// Send it with every write. Shared leases that are held together have the same token.
func (l *Lease) Token() uint64 { return l.token }

// FencedAs returns the name under which storage must compare tokens: "jobs/pool#3" for slot 3 of "jobs/pool", and
// the resource for other leases.
func (l *Lease) FencedAs() string { return l.fencedAs }

// Slot returns the number of the slot, from 0, and whether the lease was acquired with [Options.Slots].
func (l *Lease) Slot() (int, bool) { return l.slot, l.options.Slots > 0 }

// ClusterID returns the id of the cluster that granted the lease. A store refuses the tokens of other clusters.
func (l *Lease) ClusterID() string { return l.clusterID }

// Proof returns the proof of the grant, with which the store accepts the token without asking the cluster. A renewal
// can replace the proof.
func (l *Lease) Proof() []byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	return bytes.Clone(l.proof)
}

// String describes the lease for logs. It hides the request id, because any client that knows it can end the lease.
func (l *Lease) String() string {
	return fmt.Sprintf("%s with token %d", quoteName(l.fencedAs), l.token)
}

// Check returns nil if the lease is valid now, even after a stop notice. Otherwise its error matches [ErrLost], and
// says why. It reads the clock and makes no request, so it is cheap, and correct even after a pause of the process.
//
// The process can still pause after Check has returned. Only storage that checks [Lease.Token] stops a late write.
func (l *Lease) Check() error {
	if l.Remaining() > 0 {
		return nil
	}
	l.awaitLog()
	return l.loss // It never changes once it is set.
}

// Remaining returns how long the lease stays valid if no further renewal succeeds, or 0 if it is lost.
func (l *Lease) Remaining() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.remaining(clock.Now())
}

// State returns the state of the lease now.
func (l *Lease) State() State {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch now := clock.Now(); {
	case l.remaining(now) == 0:
		return Lost
	case l.notice != nil:
		return Stopping
	case l.schedule.faults > 0 || l.overdueAt.Remaining(now) == 0:
		return Uncertain
	}
	return Held
}

// Context returns a context that ends when the work must stop. Its [context.Cause] matches [ErrNotice], or [ErrLost] if
// the lease was lost or released first. To save the state of the work after a stop notice, use [context.WithoutCancel].
//
// Each use of the context reads the clock, so it is correct even after a pause of the process. The package's
// documentation covers derived contexts.
func (l *Lease) Context() context.Context { return l.ctx }

// Lost returns a channel that is closed when the lease is lost or released. From then on, another client may hold the
// resource, so stop the work earlier: when [Lease.Context] ends. Each call reads the clock.
func (l *Lease) Lost() <-chan struct{} {
	l.readClock()
	return l.lost
}

// SetNote replaces the [Options.Note] of the lease. An empty note removes it. A delayed request never replaces the note
// of a later call. If the lease is over, the error matches [ErrLost].
func (l *Lease) SetNote(ctx context.Context, note string) error {
	if err := cmp.Or(checkText("the note", note), l.Check()); err != nil {
		return err
	}
	c, request := l.client, setNoteRequest{l.requestID, note, l.notes.Add(1)}
	ctx, unbind := bind(ctx, c.open)
	defer unbind()
	_, err := run[struct{}](ctx, c.cluster, &call{
		method: "SetNote", deadline: time.Now().Add(c.config.Timeout), request: func() any { return request },
	})
	if failure := detailsOf(err); failure.Reason == "ENDED" {
		l.lose(endedBy(failure), byLoss)
		return l.Check()
	}
	return err
}

// Release ends the lease, and asserts that the work under it has stopped. So the lock-delay does not apply, unless
// [Options.HoldAtLeast] is set. From this call on, [Lease.Check] fails, regardless of the cluster's response.
//
// Release waits for the response until ctx ends or [Config.Timeout] has passed. After that, the release continues in
// the background. If the lease was lost before this call, according to the local clock or the cluster's response, the
// error matches [ErrLost], and the lock-delay applies. A stop notice alone does not cause this error.
//
// After a store or a database has refused the token, Release frees the resource as usual, and its error matches
// [ErrStaleToken].
//
// The cluster's history says "released". After a stop notice or a loss it says "abandoned", because the work may be
// incomplete.
//
// Only the first call of Release or [Lease.Abandon] has an effect. Later calls wait for the same result.
func (l *Lease) Release(ctx context.Context) error { return l.end(ctx, byRelease) }

// Abandon is like [Lease.Release], but the lock-delay applies, and the cluster's history says "abandoned". Use it if the
// work has failed, or if a write to the storage may still be in flight.
func (l *Lease) Abandon(ctx context.Context) error { return l.end(ctx, byAbandon) }

func (l *Lease) end(ctx context.Context, how ending) error {
	defer l.awaitLog()
	release, loss := l.beginEnd(how, nil)
	if release == nil {
		return loss
	}
	switch err := release.wait(ctx); {
	case loss.Is(ErrStaleToken):
		return loss
	case err != nil || !release.hadEnded:
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	loss = l.lostBecause("the cluster had ended it before the release" + l.causesAtRelease)
	l.recordLoss(loss)
	return loss
}

// beginEnd starts the Cancel, unless the claim has already ended. It returns no Cancel after a loss. convoy may be nil.
func (l *Lease) beginEnd(how ending, convoy *convoy) (release *cancellation, loss *Error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.remainingClaim(clock.Now()) > 0 {
		l.causesAtRelease, l.convoy = l.causes(), convoy
		l.release, l.convoy = l.finish("this process has ended it", how), nil
	}
	return l.release, l.loss
}

// handOver marks the lease as delivered to the application, and starts Options.MaxHold. It returns false after a stop
// notice.
func (l *Lease) handOver() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := clock.Now()
	if l.remaining(now); l.notice != nil {
		return false
	}
	l.isInUse, l.handedOverAt = true, time.Now()
	if limit := l.options.MaxHold; limit > 0 {
		l.limitRenewals(now, limit, fmt.Sprintf("its max_hold of %v has passed (Options.MaxHold)", limit))
	}
	return true
}

// limitRenewals stops the renewals after this time, unless they stop earlier. The caller holds l.mu.
func (l *Lease) limitRenewals(now clock.Reading, limit time.Duration, why string) {
	if limit < l.renewUntil.Remaining(now) {
		l.renewUntil, l.whyLimited = now.Add(limit), why
		l.client.visitBy(l.renewUntil)
	}
}

// lose invalidates the lease and cancels its claim, unless that has already happened.
func (l *Lease) lose(why string, how ending) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.remainingClaim(clock.Now()) > 0 {
		l.finish(why+l.causes(), how)
	}
}

// loseToken marks the lease as lost, because a store or a database has refused its token. The claim stays until the
// application ends it or its validity runs out, because other goroutines may still work.
func (l *Lease) loseToken(refusal *Error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.remaining(clock.Now())
	l.invalidate(refusal, byLoss)
}

// askToStop sends the stop notice. The renewals continue for stopTimeout.
func (l *Lease) askToStop(why string, level slog.Level, stopTimeout time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := clock.Now()
	l.remaining(now) // If the lease's own notice is due, its reason says more.
	if l.client.open.Err() != nil {
		l.applyClose(now) // The worker can get here before Close does.
	}
	l.limitRenewals(now, stopTimeout,
		fmt.Sprintf("its work has not stopped within the stop_timeout of %v (ShardOptions.StopTimeout)", stopTimeout))
	l.wasAskedToStop = l.wasAskedToStop || l.notice == nil
	l.giveNotice(why, level)
}

// readClock triggers the stop notice or the expiry, if either is due. It returns the notice, or nil.
func (l *Lease) readClock() *Error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.remaining(clock.Now())
	return l.notice
}

// remaining is like remainingClaim, but returns 0 for every lost lease.
func (l *Lease) remaining(now clock.Reading) time.Duration {
	if left := l.remainingClaim(now); l.loss == nil {
		return left
	}
	return 0
}

// remainingClaim returns how long the client keeps the claim without a further renewal. It triggers the stop notice or
// the expiry, if either is due. The caller holds l.mu.
func (l *Lease) remainingClaim(now clock.Reading) time.Duration {
	if l.isFinished {
		return 0
	}
	left := l.validUntil.Remaining(now)
	if left == 0 {
		l.finish(l.whyNotRenewed(now), byLoss)
	} else if l.notice == nil && (left <= l.noticePeriod || l.renewUntil.Remaining(now) == 0) {
		l.giveNotice(l.whyNotRenewed(now), slog.LevelWarn)
	}
	return left
}

// giveNotice sends and logs the stop notice, unless the contexts have already ended. The caller holds l.mu.
func (l *Lease) giveNotice(why string, level slog.Level) {
	if l.notice != nil {
		return
	}
	l.interruptSet()
	l.endContexts(l.noticeBecause(why))
	if l.isInUse {
		l.log(level, "leasehold: stop notice", l.notice)
	}
}

// endContexts ends the contexts of the lease. The first cause wins. The caller holds l.mu.
func (l *Lease) endContexts(cause *Error) {
	l.notice = cmp.Or(l.notice, cause)
	for _, cancel := range l.cancels {
		cancel(l.notice)
	}
	l.cancels = nil
}

// invalidate makes the lease permanently invalid, and stops its renewals. The first cause wins. The caller holds l.mu.
func (l *Lease) invalidate(cause *Error, how ending) {
	if l.loss != nil {
		return
	}
	if how == byLoss {
		l.interruptSet()
		l.recordLoss(cause)
	}
	l.loss, l.renewUntil = cause, clock.Moment{}
	l.client.cluster.removeLease()
	processLeases.remove(l)
	l.endContexts(cause)
	close(l.lost)
}

// finish invalidates the lease, and only then tells the cluster. The caller holds l.mu.
func (l *Lease) finish(why string, how ending) *cancellation {
	isComplete := how == byRelease && l.loss == nil && (l.notice == nil || l.wasAskedToStop)
	isComplete = isComplete && (l.set == nil || !l.set.isInterrupted.Load())
	isVoluntary := how != byLoss && l.loss == nil
	l.invalidate(l.lostBecause(why), how)
	l.isFinished = true
	skipsLockDelay := !l.isInUse || how == byRelease && l.options.HoldAtLeast == 0
	claim := newOwnClaim(l.resource, l.holder, l.clusterID, l.options, l.ttl)
	claim.token, claim.fencedAs = l.token, l.fencedAs
	claim.delay = max(l.options.LockDelay, l.options.HoldAtLeast-l.confirmedAt.Since(l.grantedAt))
	if isVoluntary && !skipsLockDelay {
		claim.delay = 0 // The application has asked for this delay, so the resource counts as held.
	}
	defer l.client.forget(l) // Last, so that Close and Acquire always find the lease or its Cancel.
	request := cancelRequest{RequestID: l.requestID, WorkStopped: skipsLockDelay, IsAbandoned: l.isInUse && !isComplete}
	return l.client.cancel(claim, request, l.convoy.reserve())
}

// extend applies a response, and reports whether it extends the lease. sent is the request's send time. The caller
// holds l.mu, or has the only reference to l.
//
// The cluster applied the request after it was sent, so the lease lasts at least ValidFor from then. The clocks of the
// leader and the client may each be wrong by 0.1 %, and the cluster's rounding can add 2 ms.
func (l *Lease) extend(sent clock.Reading, answer wireLease, now clock.Reading) bool {
	if answer.IsRevoked {
		l.isRevoked, l.renewUntil = true, clock.Moment{}
		l.giveNotice("it was revoked", slog.LevelWarn)
	}
	validFor := time.Duration(answer.ValidFor)/1001*999 - 2*time.Millisecond
	validUntil := sent.Add(sent.Trusted(validFor))
	if validUntil.Remaining(now) <= l.validUntil.Remaining(now) {
		return false
	}
	renewAfter := validFor - l.ttl*2/3
	l.validUntil, l.overdueAt = validUntil, sent.Add(renewAfter+l.ttl/6)
	l.schedule = schedule{sendAt: sent.Add(renewAfter - routineCommitDelay(l.ttl)), dueAt: sent.Add(renewAfter)}
	if l.confirmedAt = sent; now.Since(l.failedAt) >= now.Since(sent) {
		l.failures = faults{}
	}
	if answer.Proof != nil {
		l.proof = answer.Proof
	}
	return true
}

func endedBy(refusal *Error) string {
	return "the cluster has ended it (" + cmp.Or(refusal.Metadata["why"], refusal.Message) + ")"
}
