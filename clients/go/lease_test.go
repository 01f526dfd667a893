package leasehold_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/internal/clock"
)

var (
	delayed = leasehold.Options{TTL: time.Hour, LockDelay: time.Hour}
	// renewing has a ttl that is short enough for an early renewal, but long enough for a busy machine.
	renewing = leasehold.Options{TTL: 12 * time.Second}
	errWork  = errors.New("the work has failed")
)

func forceRelease(t *testing.T, lease *leasehold.Lease) {
	token := fmt.Sprint(lease.Token())
	command(t, "force-release", lease.Resource(), "--token", token, "--reason", "a test", "--work-stopped")
}

func waitForWaiter(t *testing.T, resource string) {
	waitFor(t, "a claim in the queue", func() bool {
		return strings.Contains(command(t, "--output", "json", "get", resource), `"queue_length":1`)
	})
}

func TestDoAbandonsTheLeaseAndReturnsTheCallbackError(t *testing.T) {
	client, resource := begin(t)
	err := client.Do(t.Context(), resource, delayed, func(context.Context, *leasehold.Lease) error { return errWork })
	if err != errWork {
		t.Fatalf("got %v", err)
	}
	_, err = client.Acquire(t.Context(), resource, leasehold.Options{})
	fails(t, err, "IN_LOCK_DELAY")
	matches(t, err, leasehold.ErrHeld)
}

func TestDoCancelsTheContextAndAlwaysReportsALostLease(t *testing.T) {
	client, resource := begin(t)
	for _, result := range []error{nil, errWork} {
		err := client.Do(t.Context(), resource, delayed, func(ctx context.Context, lease *leasehold.Lease) error {
			forceRelease(t, lease)
			matches(t, lease.SetNote(ctx, "finds the loss"), leasehold.ErrLost)
			<-ctx.Done()
			matches(t, context.Cause(ctx), leasehold.ErrLost)
			return result
		})
		fails(t, err, "LEASE_LOST", resource, "forced")
		if result != nil {
			matches(t, err, result)
		}
	}
}

func TestDoSkipsTheCallbackIfAcquireFails(t *testing.T) {
	client, resource := begin(t)
	held := acquire(t, client, resource, leasehold.Options{})
	work := func(context.Context, *leasehold.Lease) error { panic("the work runs") }

	var refusal *leasehold.Error
	err := client.Do(t.Context(), resource, leasehold.Options{}, work)
	if !errors.As(err, &refusal) || refusal.Metadata["token"] != fmt.Sprint(held.Token()) {
		t.Fatalf("%#v does not name %v", err, held)
	}
	matches(t, err, leasehold.ErrHeld)
	matches(t, client.Do(t.Context(), resource, leasehold.Options{Wait: time.Millisecond}, work), leasehold.ErrHeld)

	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	matches(t, client.Do(ctx, resource, leasehold.Options{Wait: leasehold.Forever}, work), context.DeadlineExceeded)
	matches(t, client.Do(ctx, resource+"/free", leasehold.Options{}, work), context.DeadlineExceeded)
}

func TestARefusalReportsTheHolderOrLockDelay(t *testing.T) {
	other, resource := begin(t)
	client := connect(t, leasehold.Config{Holder: "worker"})
	lease := acquire(t, client, resource, leasehold.Options{HoldAtLeast: time.Hour})
	expect := func(client *leasehold.Client, wait time.Duration, words string, isOwn bool) {
		// Retry, because on a busy machine the read of the holder after the wait can time out.
		waitFor(t, words, func() bool {
			_, err := client.Acquire(t.Context(), resource, leasehold.Options{Wait: wait})
			if matches(t, err, leasehold.ErrHeld); strings.HasSuffix(err.Error(), "not reentrant") != isOwn {
				t.Fatal(err)
			}
			return strings.Contains(err.Error(), words)
		})
	}
	expect(other, time.Millisecond, fmt.Sprint("within 1ms: it is held by worker with token ", lease.Token()), false)
	expect(client, time.Millisecond, "worker", true)
	expect(client, 0, "worker", true)
	must(t, lease.Release(t.Context()))
	expect(client, time.Millisecond, "its lock-delay lasts another 5", false)
}

func TestAcquireAllLeavesNoLeaseAndNoLockDelayAfterARefusal(t *testing.T) {
	client, prefix := begin(t)
	a, b := prefix+"/a", prefix+"/b"
	blocker := acquire(t, client, b, leasehold.Options{})
	_, err := client.AcquireAll(t.Context(), []string{b, a}, leasehold.Options{HoldAtLeast: time.Hour})
	fails(t, err, "HELD")
	must(t, blocker.Release(t.Context()))

	set, err := client.AcquireAll(t.Context(), []string{b, a, b}, delayed)
	if must(t, err); !slices.Equal(set.Leases(), []*leasehold.Lease{set.Get(a), set.Get(b)}) {
		t.Fatalf("got %v", set.Leases())
	}
	must(t, errors.Join(set.Check(), set.Context().Err(), set.Get(b).Release(t.Context())))
	matches(t, set.Check(), leasehold.ErrLost)
	matches(t, context.Cause(set.Context()), leasehold.ErrLost)
	must(t, set.Abandon(t.Context()))
	resources, err := client.List(t.Context(), prefix)
	if must(t, err); !slices.Equal(resources, []leasehold.ResourceStatus{{Resource: a}}) {
		t.Fatalf("got %v, want only a lock-delay", resources)
	}
}

func TestInvalidOptionErrorIdentifiesTheOption(t *testing.T) {
	client, resource := begin(t)
	for word, options := range map[string]leasehold.Options{
		"Options.TTL is 30ns": {TTL: 30},
		"ttl":                 {TTL: 25 * time.Hour},
		"Options.Wait":        {Wait: -1},
		"Options.LockDelay":   {LockDelay: -1},
		"Wait is 600ns":       {Wait: 600},
		"LockDelay is 60ns":   {LockDelay: 60},
		"Options.Slots is -1": {Slots: -1},
		"Options.Shared":      {Slots: 2, Shared: true},
		"10s, a third":        {Notice: 11 * time.Second},
		"MaxHold is 60ns":     {MaxHold: 60},
		"HoldAtLeast is 1s":   {HoldAtLeast: time.Second, Wait: time.Second},
		"HoldAtLeast is 2s":   {HoldAtLeast: 2 * time.Second, Shared: true},
		"Options.Note":        {Note: "\xff"},
		"note":                {Note: "two\nlines"},
	} {
		_, err := client.Acquire(t.Context(), resource, options)
		fails(t, err, "BAD_FIELD", word)
	}
	for _, resource := range []string{"", "\xff", "pool#1"} {
		_, err := client.Acquire(t.Context(), resource, leasehold.Options{})
		fails(t, err, "BAD_FIELD", "resource")
	}
}

func TestGetReturnsAllHoldersOldestFirst(t *testing.T) {
	_, resource := begin(t)
	client := connect(t, leasehold.Config{Holder: "worker"})
	var want []leasehold.Holder
	for slot, note := range []string{"", "second", "dritte ✓"} {
		holders, err := client.Get(t.Context(), resource)
		if must(t, err); !slices.Equal(holders, want) {
			t.Fatalf("got %v, want %v", holders, want)
		}
		lease := acquire(t, client, resource, leasehold.Options{Slots: 3, Note: "replaced"})
		must(t, lease.SetNote(t.Context(), note))
		want = append(want, leasehold.Holder{Name: "worker", Token: lease.Token(), Note: note, Slot: slot})
	}
}

func TestTheNextCandidateTakesOverAndTheOldLeaderCampaignsAgain(t *testing.T) {
	client, election := begin(t)
	terms := make(chan *leasehold.Lease)
	lead := func(ctx context.Context, lease *leasehold.Lease) error {
		terms <- lease
		<-ctx.Done()
		return nil
	}
	start := func(address string) (resign func()) {
		ctx, cancel := context.WithCancel(t.Context())
		candidate, ended := connect(t, leasehold.Config{}), make(chan error)
		go func() { ended <- campaign(ctx, candidate, election, address, lead) }()
		return func() {
			cancel()
			must(t, <-ended)
		}
	}
	next, stop := iter.Pull2(client.Observe(t.Context(), election))
	defer stop()
	expectLeader := func(address string) *leasehold.Lease {
		lease := <-terms
		for {
			leader, err, _ := next()
			if must(t, err); leader == nil {
				continue
			}
			if leader.Note != address || leader.Token != lease.Token() {
				t.Fatalf("observed %+v, want %s with %v", leader, address, lease)
			}
			return lease
		}
	}

	resignA := start("a")
	first := expectLeader("a")
	resignB := start("b")
	waitForWaiter(t, election)
	forceRelease(t, first)
	expectLeader("b")
	<-first.Context().Done()
	resignB()
	expectLeader("a")
	resignA()
}

func TestWorkThatClosesTheClientKeepsItsLeaseUntilItReturns(t *testing.T) {
	client, resource := begin(t)
	rival, store := connect(t, leasehold.Config{}), openStore(t)
	err := client.Do(t.Context(), resource, delayed, func(ctx context.Context, lease *leasehold.Lease) error {
		must(t, errors.Join(store.Close(), client.Close(), lease.Check()))
		must(t, errorOf(store.Fenced(lease).Put(context.WithoutCancel(ctx), "state", nil)))
		fails(t, context.Cause(ctx), "STOP_NOTICE", "the client was closed")
		fails(t, errorOf(rival.Acquire(t.Context(), resource, leasehold.Options{})), "HELD")
		return nil
	})
	matches(t, err, leasehold.ErrNotice)
	acquire(t, rival, resource, leasehold.Options{})
}

func TestWorkDoesNotWaitForItsOwnResourceExceptForAnotherSlot(t *testing.T) {
	client, resource := begin(t)
	nest := func(outer, inner leasehold.Options) error {
		return client.Do(t.Context(), resource, outer, func(ctx context.Context, _ *leasehold.Lease) error {
			ctx, cancel := context.WithTimeout(ctx, testTimeout)
			defer cancel()
			return client.Do(ctx, resource, inner, func(context.Context, *leasehold.Lease) error { return nil })
		})
	}
	type options = leasehold.Options
	must(t, nest(options{Shared: true}, options{Shared: true, Wait: leasehold.Forever}))
	fails(t, nest(options{Shared: true}, options{Wait: leasehold.Forever}), "HELD", "not reentrant")
	fails(t, nest(options{Slots: 1}, options{Wait: leasehold.Forever}), "KIND_MISMATCH", "not reentrant")
	fails(t, nest(options{Slots: 1}, options{Slots: 1, Wait: time.Millisecond}), "WAIT_OVER")
}

// goroutines returns the stacks of the goroutines of the library and of net/http.
func goroutines() (stacks []string) {
	all := make([]byte, 1<<20)
	for stack := range strings.SplitSeq(string(all[:runtime.Stack(all, true)]), "\n\n") {
		if strings.Contains(stack, "clients/go.") || strings.Contains(stack, "net/http.") {
			stacks = append(stacks, stack)
		}
	}
	return stacks
}

// This test runs alone, because it moves the clock and counts the goroutines of the whole process.
func TestCloseEndsAllCallsAndTheGoroutinesEndWithTheLastLease(t *testing.T) {
	client, resource := connect(t, leasehold.Config{}), newResource(t)
	lease := acquire(t, client, resource, leasehold.Options{})
	clock.Suspend(30 * time.Minute)
	waitFor(t, "a renewal", func() bool { return lease.Remaining() > 45*time.Minute })

	command(t, "acquire", resource+"/held", "--ttl", "1h")
	ended := make(chan error)
	go func() {
		_, err := client.Acquire(t.Context(), resource+"/held", leasehold.Options{Wait: leasehold.Forever})
		ended <- err
	}()
	go func() {
		for _, err := range client.Observe(t.Context(), resource+"/held") {
			ended <- err
		}
	}()
	must(t, <-ended)
	waitForWaiter(t, resource+"/held")

	if len(goroutines()) == 0 {
		t.Fatal("this test does not see the library's goroutines")
	}
	must(t, client.Close())
	matches(t, <-ended, leasehold.ErrClosed)
	matches(t, <-ended, leasehold.ErrClosed)
	fails(t, context.Cause(lease.Context()), "STOP_NOTICE", "closed")
	must(t, lease.Release(t.Context()))
	_, err := client.Acquire(t.Context(), resource, leasehold.Options{})
	matches(t, err, leasehold.ErrClosed)
	_, err = client.Get(t.Context(), resource)
	matches(t, err, leasehold.ErrClosed)

	defer func() { t.Log(goroutines()) }()
	waitFor(t, "the end of all goroutines", func() bool { return len(goroutines()) == 0 })
}
