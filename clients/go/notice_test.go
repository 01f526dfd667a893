package leasehold_test

// The tests that move the clock run alone, because the whole process has one clock.

import (
	"context"
	"errors"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/internal/clock"
)

// intoNotice is long enough to trigger the stop notice of a lease with a ttl of 1 h.
const intoNotice = 55 * time.Minute

func isClosed(channel <-chan struct{}) bool {
	select {
	case <-channel:
		return true
	default:
		return false
	}
}

func TestEveryContextMethodDetectsAPassedDeadlineWithoutATimer(t *testing.T) {
	client := connect(t, leasehold.Config{})
	for name, hasEnded := range map[string]func(own, derived, nested context.Context) bool{
		"Err":    func(own, _, _ context.Context) bool { return own.Err() != nil },
		"Done":   func(own, _, _ context.Context) bool { return isClosed(own.Done()) },
		"Cause":  func(own, _, _ context.Context) bool { return errors.Is(context.Cause(own), leasehold.ErrNotice) },
		"nested": func(_, _, nested context.Context) bool { return nested.Err() != nil },
		"a new derived context": func(own, _, _ context.Context) bool {
			ctx, cancel := context.WithCancel(own)
			defer cancel()
			return ctx.Err() != nil
		},
		"a request with an old derived context": func(_, derived, _ context.Context) bool {
			_, err := client.Get(derived, "a")
			return errors.Is(err, leasehold.ErrNotice) && errors.Is(err, context.Canceled)
		},
	} {
		err := client.Do(t.Context(), newResource(t), delayed, func(own context.Context, _ *leasehold.Lease) error {
			derived, cancel := context.WithCancel(own)
			defer cancel()
			long := leasehold.Options{TTL: 24 * time.Hour}
			return client.Do(derived, newResource(t), long, func(nested context.Context, _ *leasehold.Lease) error {
				if clock.Suspend(intoNotice); !hasEnded(own, derived, nested) || derived.Err() == nil {
					t.Errorf("%s has missed the notice", name)
				}
				return nil
			})
		})
		matches(t, err, leasehold.ErrNotice, leasehold.ErrLost)
	}
	lease := acquire(t, client, newResource(t), delayed)
	if clock.Suspend(time.Hour); !isClosed(lease.Lost()) {
		t.Error("Lost has missed the loss")
	}
	fails(t, context.Cause(lease.Context()), "LEASE_LOST")
}

func TestCallbackCanSaveStateAfterAStopNoticeAndDoReleasesTheLease(t *testing.T) {
	client, store, resource := connect(t, leasehold.Config{}), openStore(t), newResource(t)
	err := client.Do(t.Context(), resource, delayed, func(ctx context.Context, lease *leasehold.Lease) error {
		clock.Suspend(intoNotice)
		waitFor(t, "a renewal", func() bool { return lease.Remaining() > 30*time.Minute })
		if lease.State() != leasehold.Stopping || isClosed(lease.Lost()) {
			t.Errorf("the lease is %v", lease.State())
		}
		_, err := store.Fenced(lease).Put(context.WithoutCancel(ctx), "state", nil)
		must(t, err)
		return nil
	})
	matches(t, err, leasehold.ErrNotice, leasehold.ErrLost)
	acquire(t, client, resource, leasehold.Options{})
}

func TestAcquireAllRestartsAfterAStopNoticeAndMaxHoldExcludesWaitTime(t *testing.T) {
	client, prefix := connect(t, leasehold.Config{}), newResource(t)
	a, b := prefix+"/a", prefix+"/b"
	blocker := acquire(t, client, b, leasehold.Options{TTL: 24 * time.Hour})
	options := leasehold.Options{TTL: time.Hour, LockDelay: time.Hour, Wait: testTimeout, MaxHold: 10 * time.Minute}
	var set *leasehold.LeaseSet
	acquired := make(chan error)
	go func() {
		var err error
		set, err = client.AcquireAll(t.Context(), []string{a, b}, options)
		acquired <- err
	}()
	waitForWaiter(t, b)
	first, err := client.Get(t.Context(), a)
	must(t, err)
	clock.Suspend(intoNotice)
	must(t, blocker.Release(t.Context()))
	must(t, <-acquired)
	if must(t, set.Context().Err()); set.Get(a).Token() == first[0].Token {
		t.Error("the set has the lease that got notice")
	}
}
