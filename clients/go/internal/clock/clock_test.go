package clock

import (
	"testing"
	"time"
)

func TestElapsedTimeUsesTheFasterClockAndIncludesSuspend(t *testing.T) {
	for later, want := range map[Reading]time.Duration{
		{monotonic: 108, raw: 100, boot: 108}: 108,
		{monotonic: 92, raw: 100, boot: 92}:   100,
		{monotonic: 92, raw: 100, boot: 592}:  600,
		{monotonic: 100, raw: 100, boot: -50}: 100,
		{monotonic: -1, raw: -1, boot: -1}:    0,
	} {
		if got := later.Since(Reading{}); got != want {
			t.Errorf("%+v: %d, want %d", later, got, want)
		}
	}
}

func TestEverySystemClockAdvances(t *testing.T) {
	for _, read := range []func() Reading{Now, readPortable} {
		earlier := read()
		time.Sleep(20 * time.Millisecond)
		now := read()
		if now.monotonic <= earlier.monotonic || now.raw <= earlier.raw || now.boot <= earlier.boot {
			t.Errorf("%+v is not after %+v", now, earlier)
		}
	}
}
