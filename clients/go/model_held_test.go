//go:build go1.25

package leasehold_test

// The model-based test's check of "held" (rule 19). The application tries to lock a resource that it has claimed before.
// No other client exists, so ErrHeld is right only for a valid lease, or for a delay that the application has asked for.

import (
	"errors"
	"net/http"
	"testing/synctest"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

// tryLockNote marks the Acquire of tryLock, which the network never delays, and the cluster never grants.
const tryLockNote = "try-lock"

func (m *model) tryLock(h *holder) {
	c := h.claim
	if m.isClosed || c == nil || c.record.wasForced || h.lease == nil && !h.hasFailed {
		return
	}
	m.log("%v tries to lock its resource again", h)
	began, wasValid := time.Now(), c.isValid()
	m.stats.Waiting++
	go func() {
		_, err := m.client.Acquire(m.t.Context(), h.resource, leasehold.Options{Note: tryLockNote})
		took := time.Since(began)
		m.inbox <- func() {
			m.log("    the try-lock of %v returns %v", h, err)
			m.stats.Waiting, m.stats.WaitTime = m.stats.Waiting-1, m.stats.WaitTime+took
			isHeld, isOutage := errors.Is(err, leasehold.ErrHeld), errors.Is(err, leasehold.ErrUnavailable)
			m.require(h, took <= requestTimeout, "a try-lock ends within the timeout (rule 20)")
			m.require(h, isHeld || !c.isValid(), "a valid lease reads as held")
			m.require(h, !isHeld || wasValid || c.hasAskedForDelay && reasonOf(err) == "IN_LOCK_DELAY",
				"a lost lease, an unused grant or a pending Cancel does not read as held (rule 19)")
			m.reach(isHeld && !wasValid, "the application's own lock-delay reads as held")
			m.reach(isOutage && c.isKept, "a lease with a refused token reads as an outage")
			m.reach(isOutage && !c.isKept && m.isLive(c), "a pending Cancel reads as an outage")
			m.reach(isOutage && m.isInLockDelay(c), "an accidental lock-delay reads as an outage")
			m.reach(reasonOf(err) == "FREE" && took > 0, "a try-lock waits for a Cancel")
		}
	}()
}

// tryLockAfterLostCancel lets the lease's Cancel fail at first.
func (m *model) tryLockAfterLostCancel(h *holder) {
	m.setNetwork(leaderless)
	m.end(h)
	m.settle()
	m.tryLock(h)
	m.settle()
	m.sleep(pick(m, 0, requestTimeout))
	m.setNetwork(healthy)
}

// tryLockBeforeUnusedGrantExpires lets a grant expire between the refusal of a try-lock and the grant's own Cancel.
func (m *model) tryLockBeforeUnusedGrantExpires(*holder) {
	m.setNetwork(resets)
	m.acquire()
	m.settle()
	h := m.holders[len(m.holders)-1]
	m.setNetwork(leaderless)
	m.cancelContext(h)
	m.settle()
	m.tryLock(h)
	m.settle()
	m.setNetwork(healthy)
	m.suspend(h.options.TTL)
}

func (m *model) answerTryLock(r *message) {
	reason := "FREE"
	if c := m.holderOf(r).claim; m.isLive(c) {
		reason = "HELD"
	} else if m.isInLockDelay(c) {
		reason = "IN_LOCK_DELAY"
	}
	r.answerNow(jsonResponse(http.StatusConflict, object{"code": "aborted", "reason": reason, "metadata": notApplied}))
}

// answerNow bypasses the network, and waits until the client has reacted.
func (r *message) answerNow(response *http.Response) {
	r.response <- response
	synctest.Wait()
}

func (m *model) isInLockDelay(c *claim) bool {
	record, options := c.record, c.holder.options
	return record.token != 0 && !m.isLive(c) && !record.skipsDelay && !record.wasForced &&
		m.now() < max(record.expiresAt+options.LockDelay, record.grantedAt+options.HoldAtLeast)
}
