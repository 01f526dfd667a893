package leasehold

// This file explains stop notices and losses, in errors and in the log.

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

const (
	// A longer gap between two of the renewer's clock readings is a pause of the process.
	pauseMin = 2 * clockPollInterval
	// The number of pauses that a client remembers.
	pausesMax = 32
)

// A pauseDetector finds the times in which the process was stopped or the machine was suspended. While the client has a
// lease, the renewer calls tick at least once per clockPollInterval.
type pauseDetector struct {
	mu       sync.Mutex
	lastTick clock.Reading
	pauses   []pause // oldest first
}

type pause struct {
	end    clock.Reading
	length time.Duration
}

// restart ignores the time since the last tick, because the renewer sleeps while there is no lease.
func (d *pauseDetector) restart() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.lastTick, d.pauses = clock.Now(), nil
}

func (d *pauseDetector) tick() {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := clock.Now()
	if gap := now.Since(d.lastTick); gap > pauseMin {
		d.pauses = append(d.pauses[max(len(d.pauses)+1-pausesMax, 0):], pause{now, gap})
	}
	d.lastTick = now
}

// since returns how long the process was paused after this moment. Each pause is overestimated by up to
// clockPollInterval.
func (d *pauseDetector) since(moment clock.Reading) (total time.Duration) {
	d.tick() // After a pause, the application can run before the renewer.
	d.mu.Lock()
	defer d.mu.Unlock()
	now := clock.Now()
	for _, p := range d.pauses {
		// With a shorter overlap, the process may have been running again at that moment.
		if overlap := min(p.length, now.Since(moment)-now.Since(p.end)); overlap > clockPollInterval {
			total += overlap
		}
	}
	return total
}

// recordFailure records that a renewal got an error, or no response in time. The caller holds l.mu.
func (l *Lease) recordFailure(n *node, failure *Error, now clock.Reading) {
	if !strings.Contains(failure.Message, n.String()) {
		failure = &Error{Message: n.quote(failure)}
	}
	l.failures.add(n, failure)
	l.failedAt = now
	l.countFailure()
}

func (l *Lease) countFailure() {
	if l.isInUse {
		l.client.count(func(s *Stats) { s.FailedRenewals++ })
	}
}

// whyNotRenewed returns the reason why the validity runs out. The caller holds l.mu.
func (l *Lease) whyNotRenewed(now clock.Reading) string {
	const unconfirmed = "no renewal was confirmed in time"
	switch causes, latest := l.causes(), l.schedule.latest; {
	case l.isRevoked:
		return "it was revoked" + causes
	case l.renewUntil.Remaining(now) == 0:
		return l.whyLimited + causes
	case causes != "":
		return unconfirmed + causes
	case latest != nil:
		return unconfirmed + "; " + latest.link.node.silence(time.Since(latest.began)).Message
	}
	// No renewal was sent, so there was a pause that is too short for the detector.
	return unconfirmed + describePause(l.ttl*2/3-l.validUntil.Remaining(now))
}

// causes describes what has happened since the last confirmed renewal was sent: the pauses of the process, and the last
// error of each node. The result is a suffix for a reason, and may be empty. The caller holds l.mu.
func (l *Lease) causes() (text string) {
	// A pause that is short in relation to the ttl would only distract from the real cause.
	if paused := l.client.pauses.since(l.confirmedAt); paused >= l.ttl/10 {
		text = describePause(paused)
	}
	for _, failure := range l.failures.last {
		text += "; " + failure.Message
	}
	return text
}

func describePause(length time.Duration) string {
	return fmt.Sprintf("; this process was paused for %.1fs", length.Seconds())
}

func (l *Lease) noticeBecause(why string) *Error {
	return &Error{Reason: "STOP_NOTICE", Message: fmt.Sprintf("the work on %s must stop: %s", l, why), why: why}
}

func (l *Lease) lostBecause(why string) *Error {
	return &Error{Reason: "LEASE_LOST", Message: fmt.Sprintf("the lease on %s is over: %s", l, why), why: why}
}

// recordLoss counts and logs the loss of a lease that the application has. The caller holds l.mu.
func (l *Lease) recordLoss(loss *Error) {
	if l.isInUse && !l.isLossRecorded {
		l.isLossRecorded = true
		l.client.count(func(s *Stats) { s.Losses++ })
		l.log(slog.LevelError, "leasehold: lease lost", loss)
	}
}

// log queues a line about the lease. The caller holds l.mu.
func (l *Lease) log(level slog.Level, message string, cause *Error) {
	config := &l.client.config
	config.Logger.Log(context.Background(), level, message, "resource", l.fencedAs, "token", l.token, "reason", cause.explanation())
	l.logged = config.logs.written()
}

// awaitLog waits until the lease's lines are written, because a program often exits as soon as it learns of a loss.
func (l *Lease) awaitLog() {
	l.mu.Lock()
	logged := l.logged
	l.mu.Unlock()
	if logged != nil {
		<-logged
	}
}
