// Package clock measures time for a lease holder, which must never underestimate elapsed time.
//
// Go's monotonic clock is not enough. On Linux it stops while the machine is suspended, and a time service can slow it
// by 8 %. So a [Reading] has three clocks: MONOTONIC, MONOTONIC_RAW, which no time service adjusts, and BOOTTIME, which
// is MONOTONIC plus the suspended time.
package clock

import (
	"sync/atomic"
	"time"
)

var (
	start     = time.Now()
	suspended atomic.Int64
)

// A Reading holds the values of all clocks at one moment.
type Reading struct{ monotonic, raw, boot time.Duration }

// Now reads all clocks.
func Now() Reading {
	now := read()
	now.boot += time.Duration(suspended.Load())
	return now
}

// Suspend moves the boot clock forward, as if the machine had slept. It is for tests.
func Suspend(duration time.Duration) { suspended.Add(int64(duration)) }

// Since returns the larger of the elapsed times of MONOTONIC and MONOTONIC_RAW, plus the suspended time.
func (r Reading) Since(earlier Reading) time.Duration {
	monotonic := max(r.monotonic-earlier.monotonic, 0)
	asleep := max(r.boot-earlier.boot-monotonic, 0)
	return max(monotonic, r.raw-earlier.raw) + asleep
}

// Add returns the moment that comes this long after the reading.
func (r Reading) Add(duration time.Duration) Moment { return Moment{r, duration} }

// A Moment is a point in time. The zero Moment has passed.
type Moment struct {
	from  Reading
	after time.Duration
}

// Remaining returns the time until the moment, or 0 if it has passed.
func (m Moment) Remaining(now Reading) time.Duration { return max(m.after-now.Since(m.from), 0) }
