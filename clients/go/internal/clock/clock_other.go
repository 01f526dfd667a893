//go:build !linux || portable

package clock

import "time"

// read takes the wall-clock time as the boot clock, because Go's monotonic clock stops while a Mac sleeps. A step of
// the wall-clock time can only add to [Reading.Since], so it can end a lease early. However, a backward step can hide
// part of a system sleep in the same interval.
func read() Reading {
	now := time.Now()
	return Reading{monotonic: now.Sub(start), raw: now.Sub(start), boot: now.Round(0).Sub(start.Round(0))}
}
