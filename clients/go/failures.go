package leasehold

import "time"

const (
	// How long a failed shard waits for its restart.
	workBackoffMin = time.Second
	workBackoffMax = 30 * time.Second
	// A shard counts as working once it has run for this long after a failure.
	probation = 30 * time.Second
	// How long a worker announces its capacity after repeated failures.
	limitMin = 30 * time.Second
	limitMax = 5 * time.Minute
	// How long failures are remembered after the last one, and after the limit. It is long, because work can take
	// minutes to fail.
	failureRetention = 10 * time.Minute
)

// workFailures are a series of failures without a long pause between them. The zero value has none.
type workFailures struct {
	first, last  time.Time
	limit        time.Duration // the length of the last limit
	limitedUntil time.Time     // until when the worker must announce its capacity
	backoffs     map[int]workBackoff
}

// A workBackoff is the last backoff of a slot.
type workBackoff struct {
	length time.Duration
	end    time.Time
}

func (f *workFailures) forgetIfOld(now time.Time) {
	if min(now.Sub(f.last), now.Sub(f.limitedUntil)) >= failureRetention {
		*f = workFailures{}
	}
}

// record records the failure of work that began at started, and returns the shard's backoff.
//
// Only work that began after the first failure starts a limit. So a short outage of the storage moves no shard,
// although it ends the work on all.
func (f *workFailures) record(slot int, token uint64, started, now time.Time) time.Duration {
	if f.first.IsZero() {
		f.first, f.backoffs = now, map[int]workBackoff{}
	}
	f.last = now
	backoff := workBackoffMin
	if last := f.backoffs[slot]; now.Sub(last.end) < probation {
		// The jitter keeps failing workers from passing a shard to each other in lockstep.
		backoff = min(2*last.length, workBackoffMax-time.Duration(token%11)*time.Second)
	}
	f.backoffs[slot] = workBackoff{backoff, now.Add(backoff)}
	if started.After(f.first) {
		if !f.limitedUntil.After(now) {
			f.limit = min(max(2*f.limit, limitMin), limitMax)
			f.limitedUntil = now.Add(f.limit)
		}
		// The others must still be in the queue when the shard becomes free.
		f.limitedUntil = now.Add(max(f.limitedUntil.Sub(now), backoff+workBackoffMin))
	}
	return backoff
}

// worksFrom returns from when a shard counts as working, if its work began at started.
func (f *workFailures) worksFrom(started time.Time) time.Time {
	if !f.first.IsZero() && started.After(f.first) {
		return started.Add(probation)
	}
	return started
}
