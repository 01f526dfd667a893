// Package clock measures time for a lease holder, which must never underestimate elapsed time.
//
// Go's monotonic clock is not enough. On Linux it stops while the machine is suspended, and a time service can slow it
// by 8 %. So a [Reading] has three clocks: MONOTONIC, MONOTONIC_RAW, which no time service adjusts, and BOOTTIME, which
// is MONOTONIC plus the suspended time. Other systems have fewer clocks, so they use one clock for several fields.
package clock

import (
	"sync/atomic"
	"time"
)

var (
	start      = time.Now()
	suspended  atomic.Int64
	isPortable atomic.Bool
)

// A Reading holds the values of all clocks at one moment.
type Reading struct{ monotonic, raw, boot time.Duration }

// Now reads all clocks.
func Now() Reading {
	var now Reading
	if isPortable.Load() {
		now = readPortable()
	} else {
		now = read()
	}
	now.boot += time.Duration(suspended.Load())
	return now
}

// readPortable takes the wall-clock time as the boot clock, because Go's monotonic clock may stop while the machine
// is suspended. A step of the wall-clock time can only add to [Reading.Since], so it can end a lease early. However, a
// backward step can hide part of a suspension in the same interval.
func readPortable() Reading {
	now := time.Now()
	return Reading{monotonic: now.Sub(start), raw: now.Sub(start), boot: now.Round(0).Sub(start.Round(0))}
}

// SetPortable makes [Now] use only package time. It is for tests, because testing/synctest cannot fake the other clocks.
func SetPortable(on bool) { isPortable.Store(on) }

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
