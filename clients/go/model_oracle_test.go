//go:build go1.25

package leasehold_test

// The invariants of the model-based test. They come from "How a lease ends" in README.md and docs/clients.md, and from
// docs/reference/client-rules.md. The oracle sees only the time, the messages and the public API.

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

var importantStates = []string{
	"an aged grant is renewed before Acquire returns",
	"a cancelled Acquire withdraws its claim",
	"one request renews several leases",
	"a renewal may be delayed",
	"a renewal succeeds after its hedged request was sent",
	"a renewal arrives after a newer one",
	"a renewal succeeds after a stop notice",
	"a renewal succeeds after the loss",
	"a renewal succeeds after the caller's context has ended",
	"MaxHold ends a lease that was renewed after a stop notice",
	"a method sees a deadline before the timer does",
	"lost: no renewal", "lost: max_hold", "lost: forced", "lost: replaced", "lost: after the client was closed", "lost: revoked",
	"lost: the store refuses",
	"a waiting claim gets a revoked grant",
	"a retried Acquire gets a revoked grant",
	"the renewal of an aged grant finds a revocation",
	"Acquire succeeds after a revoked grant",
	"a revocation causes the stop notice",
	"a revocation follows a stop notice",
	"an earlier renewal extends a revoked lease",
	"a revoked lease uses the store",
	"a revoked lease is released",
	"the store refuses the token of a Get", "the store refuses the token of a List",
	"the store refuses the token of a Write",
	"the store refuses the token of a write with an unknown outcome",
	"the store refuses a sequence number",
	"the application ends a lease with a refused token",
	"a lease with a refused token runs out",
	"SetNote finds a loss",
	"Close finds a valid lease", "a renewal succeeds after Close", "a release after Close",
	"the application's own lock-delay reads as held", "a lease with a refused token reads as an outage",
	"a pending Cancel reads as an outage", "an accidental lock-delay reads as an outage", "a try-lock waits for a Cancel",
	"a release after a stop notice",
	"Do reports a stop notice as a loss",
	"a release with HoldAtLeast",
	"a release finds a loss",
	"a retried release finds a loss",
	"a release times out",
	"a Cancel is retried after the timeout",
	"the work panics under a valid lease",
	"a rotation ends a poll",
	"an old bearer token is refused for Acquire", "an old bearer token is refused for Renew",
	"an old bearer token is refused for Cancel", "an old bearer token is refused for Write",
	"Acquire fails with NOVA", "Acquire fails with NOT_AUTHENTICATED",
	"Acquire succeeds after one node has refused the token",
	"an unknown refusal leaves a live claim",
	"a lease survives a renewal that got NOVA", "a lease survives a renewal that got NOT_AUTHENTICATED",
	"lost: a new reason",
	"a batch has a call of Acquire", "a batch has a call of Cancel", "a batch queues a claim",
	"a batch outlasts one of its calls", "the store refuses the token of a WriteBatch",
	"the log names a pause", "the log names a node", "the log warns of an unconfirmed release",
}

// An oracle is what a correct client knows about a claim. Moments of type time.Duration are values of model.now.
// Request timeouts use time.Time, because they stop during a suspension.
type oracle struct {
	ttl        time.Duration
	token      uint64
	proof      []byte
	validUntil time.Duration
	isInUse    bool
	holdUntil  time.Duration // the end of MaxHold, or of the renewals after Close

	renewBy               time.Duration
	renewal               *message // the latest attempt since the last extension
	hasFault              bool
	hasRenewalFailed      bool // whether renewal has got an error
	lastRefusal           string
	confirmation          *message      // the request that has set validUntil
	longSuspended         time.Duration // that of the model at the confirmation, or when the application got the lease
	wasRenewed            bool
	wasRenewedAfterNotice bool

	acquires          int
	unaccepted        map[string]bool // the nodes that have refused the bearer token or have failed
	tokenRefusal      *message        // the latest NOT_AUTHENTICATED before the application got the lease
	interrupted       *message        // a poll that a rotation has ended, until it is retried
	isRevoked         bool
	isRevocationCause bool // whether the revocation has caused the stop notice
	isCloseCause      bool // whether Close has caused it
	followsRevocation bool // whether the holder's previous claim was revoked
	isRefused         bool // whether the lease was lost because the store has refused its token
	isKept            bool // whether the claim of that lost lease must still stay

	hasNotice    bool // whether a stop notice was due while the lease was valid
	isLost       bool
	countsAsLoss bool   // false if the application has ended a valid lease
	lossReason   string // a part of the error's text
	cause        error  // the first cause that the lease's context had

	isComplete              bool // whether the application has released the valid lease before a stop notice
	workStopped             bool
	hasAskedForDelay        bool // whether the application has ended the valid lease without skipping its delay
	firstCancel, lastCancel time.Time
	cancels                 int // the attempts that may have had an effect
	isCancelled             bool
	isReleasing             bool       // whether the result of the release is still open
	mustAsk                 bool       // whether only a Renew can tell why the claim has ended
	questions               []*message // these Renew requests
	releaseErr              error
	wasFoundLost            bool // whether the release has found that the cluster had ended the lease
}

func isLoss(err error) bool { return errors.Is(err, leasehold.ErrLost) }

func (c *claim) isValid() bool { return c != nil && c.isInUse && !c.isLost }

func (c *claim) noticeAt() time.Duration {
	return min(c.validUntil-cmp.Or(c.holder.options.Notice, c.ttl/10), c.holdUntil)
}

// mustRetryCancel reports whether a Cancel has no response, although the claim may still be live.
func (c *claim) mustRetryCancel() bool {
	return !c.isCancelled && time.Since(c.firstCancel) < requestTimeout+c.holder.options.TTL
}

func (h *holder) deadlines() []time.Duration {
	if c := h.claim; c.isValid() {
		return []time.Duration{c.renewBy, c.noticeAt(), c.validUntil}
	} else if c != nil && c.isKept {
		return []time.Duration{c.validUntil}
	}
	return []time.Duration{0}
}

func (m *model) newClaim(h *holder) *claim {
	old := h.claim
	m.require(h, old == nil || old.record.endReason != "" || old.record.wasForced || old.isRevoked && !old.firstCancel.IsZero(),
		"a retry has the same request id (rule 3)")
	h.claim = &claim{holder: h, oracle: oracle{
		unaccepted: map[string]bool{},
		ttl:        max(h.options.TTL, ttlMin), holdUntil: leasehold.Forever, followsRevocation: old != nil && old.isRevoked,
	}}
	h.claims++
	return h.claim
}

func (m *model) lose(c *claim, reason string) {
	if c != nil {
		c.isKept = false
	}
	if c.isValid() {
		c.isLost, c.lossReason, c.releaseErr = true, reason, leasehold.ErrLost
		c.countsAsLoss = reason != "this process"
		m.reach(true, "lost: "+reason)
		if m.now() < m.polledBy {
			c.lossReason = "" // After a suspension, the client can find another true reason first.
		}
	}
}

// onTime applies the deadlines that have passed.
func (m *model) onTime() {
	now := m.now()
	for _, c := range m.claims {
		switch {
		case c.isReleasing && time.Since(c.firstCancel) >= requestTimeout:
			c.isReleasing = false
			m.reach(!c.isCancelled, "a release times out")
		case c.isKept && now >= c.validUntil:
			c.isKept = false
			m.reach(true, "a lease with a refused token runs out")
		case !c.isValid():
		case now >= c.validUntil && c.isRevoked:
			m.lose(c, "revoked")
		case now >= c.validUntil && now >= c.holdUntil && c.holder.options.MaxHold == 0:
			m.lose(c, "after the client was closed")
		case now >= c.validUntil && now >= c.holdUntil:
			m.reach(c.wasRenewedAfterNotice, "MaxHold ends a lease that was renewed after a stop notice")
			m.lose(c, "max_hold")
		case now >= c.validUntil:
			m.lose(c, "no renewal")
		case now >= c.noticeAt():
			c.hasNotice = true
		}
	}
}

func (m *model) onAcquired(h *holder, began time.Time, lease *leasehold.Lease, err error) {
	m.log("    %v gets %v, %v", h, lease, err)
	c := h.claim
	m.stats.WaitTime += time.Since(began)
	if h.hasFailed = lease == nil; h.wasRefused != "" {
		// While Acquire waits for its Cancel, its context can end. It still reports the refusal.
		m.require(h, reasonOf(err) == h.wasRefused && !errors.Is(err, leasehold.ErrUnavailable), "Acquire reports a refusal")
		m.reach(true, "Acquire fails with "+h.wasRefused)
		return
	} else if reasonOf(err) == "NOT_AUTHENTICATED" {
		m.require(h, c.tokenRefusal != nil && len(c.unaccepted) == 2, "one node's refusal of the token is not final (rule 13)")
		return
	} else if h.hasFailed {
		m.require(h, h.ctx.Err() != nil && errors.Is(err, context.Canceled) ||
			m.isClosed && errors.Is(err, leasehold.ErrClosed) ||
			time.Since(began) >= requestTimeout && errors.Is(err, leasehold.ErrUnavailable) ||
			c != nil && c.record.wasForced && err != nil, "Acquire fails only for a reason")
		return
	}
	h.lease, h.done, h.lost, c.isInUse = lease, lease.Context().Done(), lease.Lost(), true
	c.longSuspended = m.longSuspended
	if h.options.MaxHold > 0 {
		c.holdUntil = m.now() + h.options.MaxHold
	}
	m.require(h, lease.Token() == c.token && m.now() < c.noticeAt(), "a new lease has its token, and no stop notice")
	m.require(h, c.wasRenewed || c.validUntil-m.now() >= c.ttl/2, "an aged grant is renewed first (rule 6)")
	m.require(h, !c.isRevoked, "Acquire does not return a revoked lease")
	m.reach(c.tokenRefusal != nil, "Acquire succeeds after one node has refused the token")
	m.reach(c.wasRenewed, "an aged grant is renewed before Acquire returns")
	m.reach(c.followsRevocation, "Acquire succeeds after a revoked grant")
}

func (m *model) onRequest(c *claim, r *message) {
	switch h := c.holder; {
	case r.method == "Acquire":
		is := func(text string, want time.Duration) bool { got, _ := time.ParseDuration(text); return got == want }
		m.require(h, is(r.body.TTL, h.options.TTL) && is(r.body.LockDelay, h.options.LockDelay) &&
			is(r.body.HoldAtLeast, h.options.HoldAtLeast), "the cluster gets the options")
		c.acquires++
	case r.isForStore():
		m.require(h, r.body.Token == fmt.Sprint(c.token), "each read and write has the token")
		m.reach(c.isValid() && c.isRevoked, "a revoked lease uses the store")
	case r.method == "Renew" && c.mustAsk:
		c.questions = append(c.questions, r)
	case r.method == "Renew":
		m.require(h, !c.isLost, "a lost lease is not renewed")
		m.require(h, m.now() < c.holdUntil, "renewals stop after MaxHold")
		m.require(h, !c.isRevoked, "a revoked lease is not renewed")
		m.require(h, c.validUntil-m.now() <= c.ttl*3/4+c.ttl/100, "a fresh lease is not renewed")
		m.require(h, c.renewal == nil || c.renewal.node != r.node, "a retry goes to the next node (rule 7)")
		m.reach(len(r.claims) > 1, "one request renews several leases")
		delay := r.maxCommitDelay()
		m.require(h, delay == 0 || c.renewal == nil && delay <= min(c.ttl/100, c.renewBy-m.now()),
			"only a routine renewal may be delayed, and only until it is due (rule 7)")
		m.reach(delay > 0, "a renewal may be delayed")
		m.require(h, !c.isInUse || c.renewal == nil || c.hasRenewalFailed || m.now() >= c.renewBy,
			"the commit delay causes no hedged request (rule 7)")
		if c.isInUse && c.renewal != nil && !c.hasRenewalFailed {
			m.stats.FailedRenewals++
		}
		if c.renewal == nil { // The timeout begins after the delay that this lease allows.
			delay = min(max(c.renewBy-m.now(), 0), c.ttl/100)
		}
		c.renewal, c.renewBy, c.hasRenewalFailed = r, m.now()+delay+c.ttl/6, false
	case r.method == "Cancel":
		m.require(h, !c.isInUse || c.isLost && isClosed(h.lost), "a lease is invalid before its Cancel (rule 9)")
		m.require(h, !c.isKept, "a refused token does not free the resource")
		m.require(h, r.body.WorkStopped == (c.workStopped || !c.isInUse), "only a release skips the lock-delay (rule 10)")
		m.require(h, r.body.IsAbandoned == (c.isInUse && !c.isComplete), "the history tells complete from abandoned work")
		c.firstCancel, c.lastCancel, c.cancels = cmp.Or(c.firstCancel, time.Now()), time.Now(), c.cancels+1
		m.reach(!c.isInUse && h.ctx.Err() != nil, "a cancelled Acquire withdraws its claim")
		m.reach(time.Since(c.firstCancel) > requestTimeout, "a Cancel is retried after the timeout")
	}
}

func (m *model) onFault(c *claim, r *message) {
	c.unaccepted[r.node] = true
	if r == c.renewal {
		c.hasFault, c.hasRenewalFailed, c.renewBy = true, true, m.now()+c.ttl/6
		if c.isValid() {
			m.stats.FailedRenewals++
		}
	} else if r.method == "Cancel" && r.network == leaderless {
		c.cancels--
	}
}

// onRefusal handles a refusal that does not say that the claim has ended. It is final for Acquire, but a holder retries.
func (m *model) onRefusal(c *claim, r *message) {
	switch {
	case slices.Contains(c.questions, r) && c.isInUse:
		c.isReleasing = false
	case c.isInUse:
		c.lastRefusal = r.refusal()
		m.onFault(c, r)
	case r.refusal() == "NOT_AUTHENTICATED":
		if last := c.tokenRefusal; last != nil && last.method == r.method && last.node != r.node && last.sentAt == r.sentAt {
			c.holder.wasRefused = r.refusal()
		}
		c.tokenRefusal, c.unaccepted[r.node] = r, true
	case !slices.Contains(c.questions, r):
		c.holder.wasRefused = r.refusal()
		m.reach(r.method == "Acquire" && r.network == refusesLate, "an unknown refusal leaves a live claim")
	}
}

func (m *model) onResponse(c *claim, r *message, got result) {
	switch hasEnded := got.endReason != ""; {
	case r.isForStore():
		m.onStoreResponse(c, r, got.refusal)
	case r.method == "Cancel": // rule 9
		c.isCancelled, c.mustAsk = true, hasEnded && c.cancels > 1
		if c.isReleasing {
			c.isReleasing, c.releaseErr = c.mustAsk, nil
			if hasEnded && !c.mustAsk {
				c.releaseErr, c.wasFoundLost = leasehold.ErrLost, true
				m.reach(true, "a release finds a loss")
			}
		}
	case slices.Contains(c.questions, r):
		if c.isReleasing && got.endReason == "forced" {
			c.releaseErr, c.wasFoundLost = leasehold.ErrLost, true
			m.reach(true, "a retried release finds a loss")
		}
		c.isReleasing = false
	case c.isKept && r.method == "Renew":
	case hasEnded:
		m.reach(c.isValid() && r.method == "SetNote", "SetNote finds a loss")
		if c.isValid() && r.method == "Renew" {
			m.stats.FailedRenewals++
		}
		m.lose(c, got.endReason)
	case r.method == "SetNote":
	case c.isLost:
		m.reach(r.sentAt+got.validFor > m.now(), "a renewal succeeds after the loss")
	case r.method == "Renew" && got.token != c.token:
		m.lose(c, "replaced")
	default:
		m.extend(c, r, got)
		if got.isRevoked && !c.isRevoked {
			m.onRevocation(c, r)
		}
	}
}

func (m *model) onRevocation(c *claim, r *message) {
	m.reach(r.method == "Acquire" && r.sentAt < c.holder.freeAt, "a waiting claim gets a revoked grant")
	m.reach(r.method == "Acquire" && c.acquires > 1, "a retried Acquire gets a revoked grant")
	m.reach(r.method == "Renew" && !c.isInUse, "the renewal of an aged grant finds a revocation")
	m.reach(c.isInUse && !c.hasNotice, "a revocation causes the stop notice")
	m.reach(c.hasNotice, "a revocation follows a stop notice")
	c.isRevoked, c.isRevocationCause, c.hasNotice = true, !c.hasNotice, c.isInUse
}

func (m *model) onStoreResponse(c *claim, r *message, refusal string) {
	m.reach(c.isValid() && strings.Contains(refusal, "SEQUENCE"), "the store refuses a sequence number")
	if c.isValid() && (refusal == "STALE_TOKEN" || refusal == "BELOW_FLOOR") {
		m.reach(true, "the store refuses the token of a "+r.method)
		m.lose(c, "the store refuses")
		c.isRefused, c.isKept = true, true
	}
}

func (m *model) onStoreResult(h *holder, err error) {
	m.log("    the store call of %v returns %v", h, err)
	m.require(h, !isLoss(err) || h.claim.isLost, "a store call reports a loss only for a lost lease")
	m.reach(h.claim.isKept && reasonOf(err) == "OUTCOME_UNKNOWN" && strings.Contains(err.Error(), "the store refuses"),
		"the store refuses the token of a write with an unknown outcome")
}

// extend applies rule 1. The margin allows an error of 0.1 % for each of two clocks.
func (m *model) extend(c *claim, r *message, got result) {
	until := r.sentAt + got.validFor/1001*999 - 2*time.Millisecond
	if c.token = got.token; until <= c.validUntil {
		m.reach(true, "a renewal arrives after a newer one")
		return
	}
	m.reach(c.isInUse && r != c.renewal, "a renewal succeeds after its hedged request was sent")
	m.reach(m.isClosed, "a renewal succeeds after Close")
	m.reach(c.hasNotice, "a renewal succeeds after a stop notice")
	m.reach(c.isRevoked && !got.isRevoked, "an earlier renewal extends a revoked lease")
	m.reach(c.holder.ctx.Err() != nil, "a renewal succeeds after the caller's context has ended")
	m.reach(c.lastRefusal != "", "a lease survives a renewal that got "+c.lastRefusal)
	c.confirmation, c.longSuspended = r, max(c.longSuspended, r.longSuspended)
	c.validUntil, c.renewBy, c.renewal, c.hasFault = until, until-c.ttl*2/3, nil, false
	c.wasRenewed, c.wasRenewedAfterNotice = r.method == "Renew", c.hasNotice && m.now() < c.holdUntil
	if got.proof != nil && (until > m.now() || r.method == "Acquire") {
		c.proof = got.proof
	}
}

// expectEnd records that the application ends its lease. Only the first call on a live claim has an effect.
func (m *model) expectEnd(h *holder, isRelease bool, timeout time.Duration, check func(error) bool) *endCall {
	if c := h.claim; c.isValid() || c.isKept {
		m.reach(c.isKept, "the application ends a lease with a refused token")
		m.reach(isRelease && c.isRevoked, "a revoked lease is released")
		m.reach(isRelease && c.hasNotice, "a release after a stop notice")
		m.reach(isRelease && h.options.HoldAtLeast > 0, "a release with HoldAtLeast")
		c.isComplete = isRelease && c.isValid() && !c.hasNotice
		m.reach(m.isClosed, "a release after Close")
		c.hasAskedForDelay = c.isValid() && (!isRelease || h.options.HoldAtLeast > 0)
		m.lose(c, "this process")
		c.isReleasing, c.releaseErr = true, leasehold.ErrUnavailable
		c.workStopped = isRelease && h.options.HoldAtLeast == 0
	}
	call := &endCall{deadline: time.Now().Add(timeout), check: check}
	h.endCalls = append(h.endCalls, call)
	return call
}

func (m *model) expectRelease(h *holder, isRelease bool, timeout time.Duration) *endCall {
	c, began := h.claim, time.Now()
	return m.expectEnd(h, isRelease, timeout, func(err error) bool {
		if c.isRefused {
			return isLoss(err) && errors.Is(err, leasehold.ErrStaleToken)
		}
		return !c.isReleasing && errors.Is(err, c.releaseErr) ||
			time.Since(began) >= timeout && errors.Is(err, context.DeadlineExceeded)
	})
}

func (m *model) expectDo(h *holder, result error) *endCall {
	c := h.claim
	m.reach(c.isValid() && result == errPanic, "the work panics under a valid lease")
	return m.expectEnd(h, result == nil, c.validUntil-m.now(), func(err error) bool {
		if errors.Is(c.cause, leasehold.ErrNotice) {
			m.reach(!c.countsAsLoss, "Do reports a stop notice as a loss")
			c.countsAsLoss = true
			lead := "leasehold: the lease on " + h.lease.String() + " is over: " + h.noticeReason
			m.require(h, result == errPanic || strings.HasPrefix(fmt.Sprint(err), lead), "Do's error leads with the notice")
		}
		if result == errPanic || !c.hasNotice && !c.isRefused && !isLoss(c.releaseErr) {
			return err == result
		}
		return isLoss(err) && (result == nil || errors.Is(err, result)) &&
			errors.Is(err, leasehold.ErrNotice) == errors.Is(c.cause, leasehold.ErrNotice)
	})
}

func (m *model) onClosed(ended []*claim, err error) {
	m.hasCloseReturned = true
	for _, c := range ended {
		m.require(c.holder, err != nil || !c.mustRetryCancel(), "Close succeeds only after each Cancel has a response")
	}
}

// checkHolder checks what the client must do on its own, while the application calls nothing.
func (m *model) checkHolder(h *holder) {
	c, now := h.claim, m.now()
	if c != nil && !m.isClosed && c.mustRetryCancel() {
		m.require(h, time.Since(c.lastCancel) < requestTimeout, "a Cancel is retried until it has a response")
	}
	if h.lease == nil {
		m.require(h, h.hasFailed || h.ctx.Err() == nil && !m.isClosed, "Acquire ends with its context or client")
		m.require(h, c == nil || !c.isRevoked || !c.firstCancel.IsZero(), "Acquire cancels a revoked grant")
		if h.hasFailed && c != nil && m.isLive(c) {
			m.require(h, !c.firstCancel.IsZero(), "a failed Acquire withdraws its claim (rule 8)")
		}
		return
	}
	isDone, isLost, mustStop := isClosed(h.done), isClosed(h.lost), c.hasNotice || c.isLost
	m.require(h, c.isLost || c.record.wasForced || m.isLive(c), "the cluster reserves the resource of a valid lease (C1)")
	m.require(h, !isDone || mustStop, "the context does not end early")
	m.require(h, !isLost || c.isLost, "the lease is not lost early")
	mayKeep := c.isKept || c.isRefused && now < m.polledBy
	m.require(h, !isLost || isDone && (mayKeep || !c.firstCancel.IsZero()),
		"a loss ends the context, and sends a Cancel (rule 8)")
	m.require(h, !c.isRefused || isLost, "a refused token is a loss at once")
	if now >= m.polledBy {
		m.require(h, isDone == mustStop, "the context ends on time")
		m.require(h, isLost == c.isLost, "the lease is lost on time")
		sendBy := c.renewBy
		if c.renewal == nil { // The first attempt is early by its commit delay.
			sendBy -= c.ttl / 100
		}
		m.require(h, c.isLost || c.isRevoked || now >= c.holdUntil || now < sendBy,
			"the lease is renewed on time (rule 7)")
		// No deadline is pending now, so these calls hide nothing.
		state, left := m.expectedState(c)
		m.require(h, h.lease.State() == state && h.lease.Remaining() == left, "State and Remaining are correct")
		m.require(h, bytes.Equal(h.lease.Proof(), c.proof), "the lease has the newest proof")
		m.require(h, !c.isLost || strings.Contains(h.lease.Check().Error(), c.lossReason), "the error explains the loss")
	}
	if h.workDone != nil {
		m.require(h, isClosed(h.workDone) == (isDone || h.ctx.Err() != nil), "the work stops with its lease or its caller")
	}
	if isDone && c.cause == nil {
		c.cause = context.Cause(h.lease.Context())
		m.require(h, c.hasNotice && errors.Is(c.cause, leasehold.ErrNotice) || c.isLost && isLoss(c.cause),
			"the cause is the stop notice or the loss")
		m.require(h, c.isLost || strings.Contains(c.cause.Error(), "max_hold") == (now >= c.holdUntil),
			"the cause explains the stop notice")
		m.require(h, c.isLost || strings.Contains(c.cause.Error(), "closed") == c.isCloseCause, "the cause names Close")
		m.require(h, strings.Contains(c.cause.Error(), "revoked") == c.isRevocationCause, "the cause names a revocation")
	}
	h.endCalls = slices.DeleteFunc(h.endCalls, func(call *endCall) bool {
		mustWait := c.isReleasing && time.Now().Before(call.deadline)
		m.require(h, call.hasReturned != mustWait, "Release, Abandon and Do wait for the response or a timeout")
		if call.hasReturned {
			m.log("    the call of %v returns %v", h, call.err)
			m.require(h, call.check(call.err), "Release, Abandon and Do report how the lease has ended")
			// A call that has reached its timeout may or may not have seen the response.
			hasSeenResponse := time.Now().Before(call.deadline) || h.logLines[lossLine] > 0
			c.countsAsLoss = c.countsAsLoss || c.wasFoundLost && hasSeenResponse
		}
		return call.hasReturned
	})
}

// maybeProbe calls the methods of a lease in random order, because each must read the clock itself (rule 2).
func (m *model) maybeProbe(h *holder) {
	if h.lease == nil || pick(m, true, false) {
		return
	}
	c, lease, ctx := h.claim, h.lease, h.lease.Context()
	state, left := m.expectedState(c)
	mustStop := c.hasNotice || c.isLost
	m.log("%v checks that its lease is %v for %v", h, state, left)
	m.reach(mustStop && !isClosed(h.done), "a method sees a deadline before the timer does")
	probes := []func(){
		func() { m.require(h, lease.State() == state, "State is correct") },
		func() { m.require(h, lease.Remaining() == left, "Remaining is correct") },
		func() { m.require(h, isLoss(lease.Check()) == c.isLost, "Check fails only after a loss") },
		func() { m.require(h, isClosed(lease.Lost()) == c.isLost, "Lost is closed only after a loss") },
		func() { m.require(h, (ctx.Err() != nil) == mustStop, "the context's Err is correct") },
		func() { m.require(h, isClosed(ctx.Done()) == mustStop, "the context's Done is correct") },
	}
	for _, i := range m.random.Perm(len(probes)) {
		probes[i]()
	}
}

func (m *model) expectedState(c *claim) (state leasehold.State, left time.Duration) {
	switch left = c.validUntil - m.now(); {
	case c.isLost:
		return leasehold.Lost, 0
	case c.hasNotice:
		return leasehold.Stopping, left
	case c.hasFault || left <= c.ttl/2:
		return leasehold.Uncertain, left
	}
	return leasehold.Held, left
}
