//go:build go1.25

package leasehold_test

// A model-based test of the life of a lease. It runs random sequences of events against the public API, in the fake
// time of testing/synctest. This file has the events, model_cluster_test.go has the fake cluster and network, and
// the other model_*_test.go files have the invariants.
//
// PROPTEST_CASES sets the number of sequences, and PROPTEST_RNG_SEED the first seed, as in the Rust tests. A seed does
// not fix the client's jitter or the order of its goroutines, so a failure prints all events and messages.

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/internal/clock"
	"example.com/leasehold/clients/go/internal/hooks"
)

const (
	defaultSequences  = 250
	eventsPerSequence = 55
	requestTimeout    = 2 * time.Second
	renewAfterClose   = 2 * time.Minute
)

var errPanic = errors.New("the work has panicked")

// An event applies to one of the newest holders, or to the whole client. It does nothing if it is impossible now.
var events = []struct {
	weight int
	apply  func(*model, *holder)
}{
	{12, func(m *model, _ *holder) { m.acquire() }},
	{24, func(m *model, h *holder) { m.sleep(m.pickDuration(h)) }},
	{10, func(m *model, h *holder) { m.suspend(m.pickDuration(h)); m.maybeProbe(h) }},
	{12, func(m *model, _ *holder) { m.changeNetwork() }},
	{12, func(m *model, _ *holder) { m.deliverLate() }},
	{6, (*model).end},
	{2, (*model).forceRelease},
	{2, func(m *model, h *holder) { m.forceRelease(h); m.end(h) }},
	{2, func(m *model, h *holder) { m.forceRelease(h); m.setNote(h) }},
	{2, (*model).replaceClaim},
	{10, (*model).suspendUntilNotice},
	{2, (*model).cancelContext},
	{2, func(m *model, h *holder) { m.cancelContext(h); m.end(h) }},
	{1, (*model).setNote},
	{4, (*model).revoke},
	{4, (*model).revokeNewClaim},
	{2, func(m *model, h *holder) { m.revoke(h); m.suspendUntilNotice(h) }},
	{4, (*model).revokeBetweenRenewals},
	{2, func(m *model, h *holder) { m.revokeBetweenRenewals(h); m.useStore(h); m.settle(); m.end(h) }},
	{4, (*model).useStore},
	{5, (*model).retryStoreCall},
	{3, (*model).refuseRenewal},
	{1, func(m *model, _ *holder) { m.setNetwork(lacksToken); m.acquire() }},
	{4, func(m *model, _ *holder) { m.rotateBearer() }},
	{2, func(m *model, _ *holder) { m.acquire(); m.settle(); m.rotateBearer() }},
	{2, func(m *model, h *holder) { m.useStore(h); m.settle(); m.end(h) }},
	{3, (*model).acquireTogether},
	{3, (*model).endTogether},
	{2, (*model).writeTogether},
	{6, (*model).tryLock},
	{2, (*model).tryLockAfterLostCancel},
	{1, (*model).tryLockBeforeUnusedGrantExpires},
	{2, func(m *model, h *holder) { m.useStore(h); m.settle(); m.tryLock(h) }},
}

// This test runs alone, because the whole process has one clock.
func TestALeaseKeepsItsContractInEverySequenceOfEvents(t *testing.T) {
	first, _ := strconv.ParseUint(os.Getenv("PROPTEST_RNG_SEED"), 10, 64)
	count, _ := strconv.ParseUint(os.Getenv("PROPTEST_CASES"), 10, 64)
	count = cmp.Or(count, defaultSequences)
	reached, bearerFile := map[string]int{}, filepath.Join(t.TempDir(), "token")
	for i := range count {
		inFakeTime(t, func(t *testing.T) { runSequence(t, first+i, reached, bearerFile) })
	}
	for _, state := range importantStates {
		t.Logf("%6d times: %s", reached[state], state)
		if reached[state] == 0 && count >= defaultSequences {
			t.Errorf("no sequence has reached this state: %s", state)
		}
	}
}

// A model is the state of one sequence. Only the test's goroutine uses it. Other goroutines send functions to inbox.
type model struct {
	t       *testing.T
	random  *rand.Rand
	reached map[string]int
	trace   []func() string
	inbox   chan func()

	began         time.Time
	suspended     time.Duration
	longSuspended time.Duration // the part of suspended that the client must be able to measure
	polledBy      time.Duration // when the client must have noticed the latest suspension

	client                     *leasehold.Client
	store                      *leasehold.Store
	isClosed, hasCloseReturned bool
	holders                    []*holder // the index is the name of the resource

	network  network
	inFlight []*message
	claims   map[string]*claim // by request id

	bearerFile string
	bearer     atomic.Int64 // the only token that the servers accept

	stats leasehold.Stats // the expected FailedRenewals and WaitTime
}

// A holder is one call of Acquire or Do, and the application that uses its lease.
type holder struct {
	resource     string
	options      leasehold.Options
	ctx          context.Context // the argument of Acquire or Do
	cancel       context.CancelFunc
	freeAt       time.Duration // until then, the holder waits behind another client
	claim        *claim        // the latest
	claims       int
	hasFailed    bool
	lease        *leasehold.Lease
	wasRefused   string         // the reason of a final refusal of its Acquire
	logLines     map[string]int // by message
	noticeReason string         // as in the log

	// The channels are saved, because each method of a lease reads the clock, which would hide a missing timer.
	done, lost, workDone <-chan struct{}

	workResult chan error // makes the work return; nil without Do
	do         *endCall
	endCalls   []*endCall // not yet checked
}

// An endCall is a call that ends a lease: Release, Abandon, or Do after its work.
type endCall struct {
	hasReturned bool
	err         error
	deadline    time.Time
	check       func(error) bool
}

func runSequence(t *testing.T, seed uint64, reached map[string]int, bearerFile string) {
	m := &model{
		t: t, random: rand.New(rand.NewPCG(seed, 0)), reached: reached, inbox: make(chan func(), 1000),
		began: time.Now(), network: healthy, claims: map[string]*claim{}, bearerFile: bearerFile,
	}
	m.rotateBearer()
	config := leasehold.Config{
		Endpoints: []string{"192.0.2.1:1", "192.0.2.2:1"}, Stores: []string{"192.0.2.3:1"}, ClusterID: fakeClusterID,
		Timeout: requestTimeout, Logger: slog.New(slog.NewJSONHandler(m, nil)), TLS: &tls.Config{}, BearerFile: bearerFile,
	}.WithTransport(m)
	client, err := leasehold.New(config)
	must(t, err)
	m.client = client
	m.store, err = leasehold.NewStore(config)
	must(t, err)
	defer m.store.Close()
	// All goroutines of the client must end, or synctest reports a deadlock.
	t.Cleanup(func() {
		if t.Failed() {
			hooks.Discard(client)
		}
		time.Sleep(requestTimeout + time.Second)
	})

	var weighted []func(*model, *holder)
	for _, event := range events {
		for range event.weight {
			weighted = append(weighted, event.apply)
		}
	}
	m.log("PROPTEST_RNG_SEED=%d", seed)
	m.acquire()
	m.settle()
	closeAt := eventsPerSequence - 1 - pick(m, 0, m.random.IntN(10))
	for i := range eventsPerSequence {
		pick(m, weighted...)(m, pick(m, m.holders[max(len(m.holders)-2, 0):]...))
		if m.settle(); i == closeAt {
			m.sleep(pick(m, 0, 0, 5*time.Second))
			m.closeClient()
		}
	}
	if m.random.IntN(10) == 0 {
		m.setNetwork(healthy)
		m.sleep(renewAfterClose + 6*time.Second)
	}
	m.sleep(requestTimeout)
	m.require(nil, m.hasCloseReturned, "Close returns within the timeout")
	for _, h := range m.holders {
		m.end(h)
		m.settle()
	}
}

func pick[T any](m *model, choices ...T) T { return choices[m.random.IntN(len(choices))] }

// now returns the true time. Unlike time.Now and timers, it includes suspensions.
func (m *model) now() time.Duration { return time.Since(m.began) + m.suspended }

func (m *model) log(format string, values ...any) {
	now := m.now()
	m.trace = append(m.trace, func() string { return fmt.Sprintf("%14v  ", now) + fmt.Sprintf(format, values...) })
}

func (m *model) require(h *holder, isTrue bool, invariant string) {
	if !isTrue {
		m.t.Helper()
		var trace strings.Builder
		for _, line := range m.trace {
			fmt.Fprintln(&trace, line())
		}
		m.t.Fatalf("\n%sat %v, %v violates: %s", &trace, m.now(), h, invariant)
	}
}

func (m *model) reach(isReached bool, state string) {
	if isReached {
		m.reached[state]++
	}
}

func (h *holder) String() string {
	if h == nil {
		return "the client"
	}
	return "holder " + h.resource
}

// settle delivers the messages that are due, one at a time. It checks the invariants whenever the client is idle.
func (m *model) settle() {
	for isBusy := true; isBusy; isBusy = m.deliverNext() {
		synctest.Wait()
		for len(m.inbox) > 0 {
			(<-m.inbox)()
		}
		for _, h := range m.holders {
			m.checkHolder(h)
		}
		m.checkReports()
	}
}

// pickDuration often returns the exact time until a deadline of the holder.
func (m *model) pickDuration(h *holder) time.Duration {
	if left := pick(m, h.deadlines()...) - m.now(); pick(m, true, false) && 0 < left && left < time.Minute {
		return left
	}
	return time.Duration(1+m.random.IntN(pick(m, 200, 1500))) * time.Millisecond
}

// sleep stops at each deadline, and 1 ns before it, so that an early or late timer fails a check.
func (m *model) sleep(duration time.Duration) {
	m.log("%v pass", duration)
	for end := m.now() + duration; m.now() < end; m.settle() {
		now, next := m.now(), end
		stopAt := func(moment time.Duration) {
			if moment > now {
				next = min(next, moment)
			}
		}
		stopAt(m.polledBy)
		for _, message := range m.inFlight {
			stopAt(message.dueAt)
		}
		for _, h := range m.holders {
			for _, deadline := range h.deadlines() {
				stopAt(deadline - 1)
				stopAt(deadline)
			}
		}
		select {
		case <-time.After(next - now):
			m.onTime()
		case receive := <-m.inbox:
			m.onTime()
			receive()
		}
	}
}

// suspend lets time pass while no goroutine runs and no timer fires. It also stands for a pause of the process, after
// which the application or a response can run before the overdue timers.
func (m *model) suspend(duration time.Duration) {
	m.log("the machine is suspended for %v", duration)
	clock.Suspend(duration)
	if m.suspended += duration; duration > 400*time.Millisecond {
		m.longSuspended += duration
	}
	m.polledBy = m.now() + 200*time.Millisecond
	m.onTime()
}

// suspendUntilNotice causes a stop notice that the lease can survive.
func (m *model) suspendUntilNotice(h *holder) {
	if c := h.claim; c.isValid() && !c.hasNotice {
		m.suspend(c.noticeAt() - m.now())
		m.sleep(c.ttl / 3)
	}
}

// revokeBetweenRenewals makes the response of an earlier renewal arrive after the news of a revocation.
func (m *model) revokeBetweenRenewals(h *holder) {
	if c := h.claim; c.isValid() && !c.isRevoked {
		m.setNetwork(holdsResponses)
		m.sleep(c.renewBy - m.now())
		earlier := c.renewal
		m.revoke(h)
		m.setNetwork(holdsRequests) // The later renewal arrives late, so it proves less validity than the earlier one.
		m.sleep(c.ttl / 5)
		m.setNetwork(healthy)
		for _, r := range []*message{c.renewal, earlier} {
			if r != nil {
				r.dueAt = m.now()
				m.settle()
			}
		}
	}
}

// revokeNewClaim revokes a lease before its first response, or between that response and its first renewal.
func (m *model) revokeNewClaim(*holder) {
	m.setNetwork(pick(m, m.network, slow))
	m.acquire()
	m.settle()
	m.revoke(m.holders[len(m.holders)-1])
	m.sleep(pick(m, 0, time.Second))
}

// refuseRenewal refuses one renewal, so that the lease can survive.
func (m *model) refuseRenewal(h *holder) {
	if c := h.claim; c.isValid() {
		m.setNetwork(refuses)
		m.sleep(c.renewBy - m.now())
		m.setNetwork(healthy)
		m.sleep(c.ttl / 12)
	}
}

// retryStoreCall loses the first response of the store.
func (m *model) retryStoreCall(h *holder) {
	m.setNetwork(resets)
	m.useStore(h)
	m.settle()
	m.setNetwork(healthy)
}

func (m *model) acquire() {
	ttl := pick(m, ttlMin/2, 3*time.Second, 3*time.Second, 6*time.Second)
	h := &holder{resource: strconv.Itoa(len(m.holders)), logLines: map[string]int{}, options: leasehold.Options{
		TTL: ttl, Notice: pick(m, 0, ttl/5, ttl/3), MaxHold: pick(m, 0, 0, ttl/30, ttl/2, ttl, ttl*5/4, 2*ttl),
		HoldAtLeast: pick(m, 0, 0, time.Minute), LockDelay: pick(m, 0, time.Hour),
	}}
	if h.options.HoldAtLeast == 0 && pick(m, true, false, false) {
		h.options.Wait, h.freeAt = leasehold.Forever, m.now()+pick(m, ttl/10, ttl*3/5)
	}
	h.ctx, h.cancel = context.WithCancel(m.t.Context())
	m.holders = append(m.holders, h)
	began, method := time.Now(), pick(m, "Acquire", "Do")
	m.log("%v calls %s with %+v", h, method, h.options)
	if method == "Acquire" {
		go func() {
			lease, err := m.client.Acquire(h.ctx, h.resource, h.options)
			m.inbox <- func() { m.onAcquired(h, began, lease, err) }
		}()
		return
	}
	h.workResult = make(chan error, 1)
	work := func(ctx context.Context, lease *leasehold.Lease) (err error) {
		m.inbox <- func() { h.workDone = ctx.Done(); m.onAcquired(h, began, lease, nil) }
		select { // The work hangs: it ignores its context.
		case err = <-h.workResult:
		case <-m.t.Context().Done():
		}
		if err == errPanic {
			panic(err)
		}
		return err
	}
	go func() {
		var err error
		defer func() {
			if value := recover(); value != nil {
				err = value.(error)
			}
			m.inbox <- func() {
				if h.do == nil {
					m.onAcquired(h, began, nil, err)
				} else {
					h.do.hasReturned, h.do.err = true, err
				}
			}
		}()
		err = m.client.Do(h.ctx, h.resource, h.options, work)
	}()
}

// end lets the work of Do return. Without running work, it calls Release or Abandon, perhaps not for the first time.
func (m *model) end(h *holder) {
	if h.lease == nil {
		return
	}
	if h.workResult != nil && h.do == nil {
		result := pick(m, nil, nil, errWork, errPanic)
		m.log("the work of %v ends with %v", h, result)
		h.do = m.expectDo(h, result)
		h.workResult <- result
		return
	}
	method, end := "Release", h.lease.Release
	if pick(m, true, false, false) {
		method, end = "Abandon", h.lease.Abandon
	}
	timeout := pick(m, 0, requestTimeout/4, time.Hour, time.Hour)
	m.log("%v calls %s with a timeout of %v", h, method, timeout)
	call := m.expectRelease(h, method == "Release", timeout)
	go func() {
		ctx, cancel := context.WithTimeout(m.t.Context(), timeout)
		defer cancel()
		err := end(ctx)
		m.inbox <- func() { call.hasReturned, call.err = true, err }
	}()
}

func (m *model) cancelContext(h *holder) {
	m.log("%v cancels the context of Acquire or Do", h)
	h.cancel()
}

func (m *model) setNote(h *holder) {
	if h.lease == nil {
		return
	}
	m.log("%v calls SetNote", h)
	wasLost := h.claim.isLost
	go func() {
		err := h.lease.SetNote(m.t.Context(), "note")
		m.inbox <- func() {
			isOutage := errors.Is(err, leasehold.ErrUnavailable) || errors.Is(err, leasehold.ErrClosed)
			m.require(h, h.claim.isLost && isLoss(err) || !wasLost && (err == nil || isOutage), "SetNote reports a loss")
		}
	}()
}

func (m *model) useStore(h *holder) { m.callStore(h, pick(m, "Get", "List", "Put", "Put", "Once")) }

func (m *model) callStore(h *holder, method string) {
	if h.lease == nil {
		return
	}
	ctx, data := m.t.Context(), m.store.Fenced(h.lease)
	m.log("%v calls %s of the store", h, method)
	go func() {
		var err error
		switch method {
		case "Get":
			_, err = data.Get(ctx, "key")
		case "List":
			_, err = data.List(ctx, "")
		case "Put":
			_, err = data.Put(ctx, "key", nil)
		case "Once":
			_, err = data.Once(ctx, "run", func(context.Context) error { return nil })
		}
		m.inbox <- func() { m.onStoreResult(h, err) }
	}()
}

func (m *model) closeClient() {
	m.log("the client is closed")
	m.isClosed = true
	var ended []*claim
	for _, c := range m.claims {
		if c.isValid() {
			if m.reach(true, "Close finds a valid lease"); c.holder.options.MaxHold == 0 {
				c.holdUntil = m.now() + renewAfterClose
			}
			c.isCloseCause, c.hasNotice = !c.hasNotice, true
		} else if !c.isKept {
			ended = append(ended, c)
		}
	}
	go func() {
		err := m.client.Close()
		m.inbox <- func() { m.onClosed(ended, err) }
	}()
	m.settle()
}
