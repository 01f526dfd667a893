//go:build go1.25

package leasehold_test

// These tests break the client's runtime: its clocks and its logger. They run alone, in fake time.

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/internal/clock"
)

// refuseRenewals is a script whose leases expire after 30 s.
func refuseRenewals(_ int, method string, _ *http.Request) (*http.Response, error) {
	if method == "Renew" {
		return nil, io.ErrUnexpectedEOF
	}
	return respond(false)
}

func TestWithoutARawClockALeaseGetsItsNoticeAndEndsAfterNineTenths(t *testing.T) {
	for _, fault := range []string{"can be slewed", "fails from the start", "fails later"} {
		inFakeTime(t, func(t *testing.T) {
			began, logged := time.Now(), new(syncBuffer)
			defer clock.Replace(func() (clock.Sample, error) {
				if fault == "fails from the start" || fault == "fails later" && time.Since(began) > time.Second {
					return clock.Sample{}, errors.New("a sandbox forbids the clock")
				}
				sample := fakeClocks()
				sample.IsSlewable = fault == "can be slewed"
				return sample, nil
			})()
			client := connectTo(t, leasehold.Config{Logger: slog.New(slog.NewTextHandler(logged, nil))}, refuseRenewals)
			lease, acquiredAt := acquire(t, client, "a", leasehold.Options{}), time.Now()
			<-lease.Context().Done()
			notice := lease.Remaining()
			<-lease.Lost()
			if lasted := time.Since(acquiredAt); notice < 2900*time.Millisecond || lasted < 26*time.Second || lasted > 27*time.Second {
				t.Errorf("the clock %s; the notice came with %v left, and the loss after %v", fault, notice, lasted)
			}
			if logged.contains("a sandbox forbids") == (fault == "can be slewed") {
				t.Errorf("the clock %s, but the log does not say so", fault)
			}
		})
	}
}

type writerFunc func()

func (f writerFunc) Write(line []byte) (int, error) {
	f()
	return len(line), nil
}

func TestABrokenLoggerDelaysNoRenewalNoStopNoticeAndNoCall(t *testing.T) {
	for _, fault := range []string{"blocks", "panics", "ends its goroutine"} {
		inFakeTime(t, func(t *testing.T) {
			var lines atomic.Int64
			logger := slog.New(slog.NewTextHandler(writerFunc(func() {
				switch lines.Add(1); fault {
				case "blocks":
					<-t.Context().Done()
				case "panics":
					panic("on purpose")
				default:
					runtime.Goexit()
				}
			}), nil))
			var isDown atomic.Bool
			config := leasehold.Config{Logger: logger, Timeout: time.Second}
			client := connectTo(t, config, func(_ int, method string, _ *http.Request) (*http.Response, error) {
				if method == "Acquire" && isDown.Load() {
					return nil, io.ErrUnexpectedEOF
				}
				return respond(false)
			})
			other := acquire(t, client, "a", leasehold.Options{})
			err := client.Do(t.Context(), "b", leasehold.Options{MaxHold: time.Second}, func(ctx context.Context, _ *leasehold.Lease) error {
				<-ctx.Done()
				time.Sleep(25 * time.Second)
				return nil
			})
			matches(t, err, leasehold.ErrNotice)

			isDown.Store(true) // The waiter warns about the outage.
			began := time.Now()
			matches(t, errorOf(client.Acquire(t.Context(), "c", leasehold.Options{Wait: time.Minute})), leasehold.ErrUnavailable)
			synctest.Wait()
			if must(t, other.Check()); time.Since(began) > time.Minute+2*time.Second || lines.Load() == 0 {
				t.Errorf("the logger %s at %d lines, and Acquire has taken %v", fault, lines.Load(), time.Since(began))
			}
		})
	}
}
