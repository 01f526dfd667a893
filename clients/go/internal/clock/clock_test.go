package clock

import (
	"testing"
	"time"
)

func TestElapsedTimeUsesTheFasterClockAndIncludesSuspend(t *testing.T) {
	for later, want := range map[Sample]time.Duration{
		{Monotonic: 108, Raw: 100, Boot: 108}: 108,
		{Monotonic: 92, Raw: 100, Boot: 92}:   100,
		{Monotonic: 92, Raw: 100, Boot: 592}:  600,
		{Monotonic: 100, Raw: 100, Boot: -50}: 100,
		{Monotonic: -1, Raw: -1, Boot: -1}:    0,
	} {
		if got := later.since(Sample{}); got != want {
			t.Errorf("%+v: %d, want %d", later, got, want)
		}
	}
}

func TestEverySystemClockAdvances(t *testing.T) {
	for _, read := range []func() Sample{func() Sample { return Now().system }, readPortable} {
		earlier := read()
		time.Sleep(20 * time.Millisecond)
		now := read()
		if now.Monotonic <= earlier.Monotonic || now.Raw <= earlier.Raw || now.Boot <= earlier.Boot {
			t.Errorf("%+v is not after %+v", now, earlier)
		}
	}
}
