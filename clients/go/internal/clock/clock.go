// Package clock measures time for a lease holder, which must never underestimate elapsed time.
//
// Go's monotonic clock is not enough. On Linux it stops while the machine is suspended, and a time service can slow it
// by 8 %. So a [Sample] has three clocks: MONOTONIC, MONOTONIC_RAW, which no time service adjusts, and BOOTTIME, which
// is MONOTONIC plus the suspended time. Other systems have fewer clocks, so they use one clock for several fields.
package clock

import (
	"sync/atomic"
	"time"
)

var (
	start       = time.Now()
	suspended   atomic.Int64
	replacement atomic.Pointer[Source]
	failure     atomic.Pointer[error]
)

// A Sample has the values of the clocks of one source.
type Sample struct {
	Monotonic, Raw, Boot time.Duration
	IsSlewable           bool // whether a time service can slow the time that these clocks measure
}

// A Source reads the clocks of the system.
type Source func() (Sample, error)

// A Reading holds the values of all clocks at one moment.
type Reading struct {
	system, portable Sample
	hasFailed        bool // whether system is missing
}

// Now reads all clocks. It never fails: without the system's clocks, a reading has only those of package time.
func Now() Reading {
	source := read
	if replaced := replacement.Load(); replaced != nil {
		source = *replaced
	}
	system, err := source()
	if err != nil {
		cause := err // Only this copy escapes to the heap.
		failure.Store(&cause)
	}
	now, asleep := Reading{system, readPortable(), err != nil}, time.Duration(suspended.Load())
	now.system.Boot += asleep
	now.portable.Boot += asleep
	return now
}

// readPortable takes the wall-clock time as the boot clock, because Go's monotonic clock may stop while the machine
// is suspended. A step of the wall-clock time can only add to [Reading.Since], so it can end a lease early. However, a
// backward step can hide part of a suspension in the same interval.
func readPortable() Sample {
	now := time.Now()
	return Sample{Monotonic: now.Sub(start), Raw: now.Sub(start), Boot: now.Round(0).Sub(start.Round(0)), IsSlewable: true}
}

// Replace makes [Now] use another source until restore is called. It is for tests, because testing/synctest cannot
// fake the system's clocks.
func Replace(source Source) (restore func()) {
	old := replacement.Swap(&source)
	return func() { replacement.Store(old) }
}

// Suspend moves the boot clock forward, as if the machine had slept. It is for tests.
func Suspend(duration time.Duration) { suspended.Add(int64(duration)) }

// Failure returns why the reading lacks the system's clocks, or nil.
func (r Reading) Failure() error {
	if !r.hasFailed {
		return nil
	}
	return *failure.Load()
}

// Trusted returns the part of a validity that a holder may count from this reading. That is nine tenths on a clock that
// can be slewed, because chrony slows a clock by up to a twelfth.
func (r Reading) Trusted(duration time.Duration) time.Duration {
	if r.isSlewable() {
		return duration / 10 * 9
	}
	return duration
}

func (r Reading) isSlewable() bool { return r.hasFailed || r.system.IsSlewable }

// Since returns the elapsed time, including the suspended time.
func (r Reading) Since(earlier Reading) time.Duration {
	elapsed := r.system.since(earlier.system)
	if r.hasFailed || earlier.hasFailed {
		if elapsed = r.portable.since(earlier.portable); !earlier.isSlewable() {
			elapsed += elapsed / 9 // Trusted has left no margin, because it expected the raw clock.
		}
	}
	return elapsed
}

// since returns the larger of the elapsed times of MONOTONIC and MONOTONIC_RAW, plus the suspended time.
func (s Sample) since(earlier Sample) time.Duration {
	monotonic := max(s.Monotonic-earlier.Monotonic, 0)
	asleep := max(s.Boot-earlier.Boot-monotonic, 0)
	return max(monotonic, s.Raw-earlier.Raw) + asleep
}

// Add returns the moment that comes this long after the reading.
func (r Reading) Add(duration time.Duration) Moment { return Moment{r, duration} }

// A Moment is a point in time. The zero Moment has passed.
type Moment struct {
	from  Reading
	after time.Duration
}

// Remaining returns the time until the moment, or 0 if it has passed.
func (m Moment) Remaining(now Reading) time.Duration {
	if m.after <= 0 {
		return 0
	}
	return max(m.after-now.Since(m.from), 0)
}
