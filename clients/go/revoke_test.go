package leasehold_test

// The model-based test covers the revocation of one lease. These tests cover observers, sets and shards.

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/internal/clock"
)

// revoke revokes the oldest lease of a resource, and returns its token.
func revoke(t *testing.T, client *leasehold.Client, resource string) uint64 {
	holders, err := client.Get(t.Context(), resource)
	must(t, err)
	command(t, "revoke", resource, "--token", fmt.Sprint(holders[0].Token), "--reason", "a test", "--no-wait")
	return holders[0].Token
}

func TestListShowsARevocationAndObserversKeepTheHolder(t *testing.T) {
	client, resource := begin(t)
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	lease := acquire(t, client, resource, leasehold.Options{})
	expect := func(next func() (*leasehold.Holder, error, bool), note string) {
		t.Helper()
		holder, err, _ := next()
		if must(t, err); holder == nil || holder.Note != note || holder.Revoked {
			t.Fatalf("got %+v, want the note %q", holder, note)
		}
	}
	early, stop := iter.Pull2(client.Observe(ctx, resource))
	defer stop()
	expect(early, "")
	revoke(t, client, resource)
	late, stop := iter.Pull2(connect(t, leasehold.Config{}).Observe(ctx, resource))
	defer stop()
	expect(late, "")
	must(t, lease.SetNote(ctx, "stopping"))
	expect(early, "stopping")
	if listed, err := client.List(ctx, resource); err != nil || !listed[0].Holder.Revoked {
		t.Errorf("got %+v and %v", listed, err)
	}
}

// This test runs alone, because it moves the clock.
func TestAcquireAllCancelsARevokedLeaseWhileItWaitsAndStartsOver(t *testing.T) {
	client, prefix := connect(t, leasehold.Config{}), newResource(t)
	a, b, options := prefix+"/a", prefix+"/b", delayed
	options.Wait = leasehold.Forever
	blocker := acquire(t, client, b, leasehold.Options{TTL: 24 * time.Hour})
	var set *leasehold.LeaseSet
	acquired := make(chan error)
	go func() {
		var err error
		set, err = client.AcquireAll(t.Context(), []string{a, b}, options)
		acquired <- err
	}()
	waitForWaiter(t, b)
	revoked := revoke(t, client, a)
	clock.Suspend(options.TTL / 3) // The next renewal is due.
	must(t, acquire(t, client, a, leasehold.Options{Wait: testTimeout}).Release(t.Context()))
	must(t, blocker.Release(t.Context()))
	must(t, <-acquired)
	if must(t, set.Context().Err()); set.Get(a).Token() == revoked {
		t.Error("the set has the revoked lease")
	}
}

func TestAShardStopsAndRunsAgainAfterItOrItsWorkerIsRevoked(t *testing.T) {
	client, group := begin(t)
	ctx, leave := context.WithTimeout(t.Context(), testTimeout)
	defer leave()
	store, started, stopped, left := openStore(t), make(chan bool, 10), make(chan error, 10), make(chan error, 1)
	options := leasehold.ShardOptions{TTL: renewing.TTL, LockDelay: delayed.LockDelay}
	go func() {
		defer close(started)
		left <- client.RunShards(ctx, group, 1, "a", options, func(ctx context.Context, shard *leasehold.Shard) error {
			started <- true
			<-ctx.Done()
			_, err := store.Fenced(shard.Lease).Put(context.WithoutCancel(ctx), "state", nil)
			stopped <- cmp.Or(err, context.Cause(ctx))
			return err
		})
	}()
	<-started
	for _, resource := range []string{group, group + "/workers/a"} {
		revoke(t, client, resource)
		fails(t, <-stopped, "STOP_NOTICE", "revoked")
		if !<-started {
			t.Fatalf("after the revocation of %s, the shard has not started again", resource)
		}
	}
	leave()
	must(t, <-left)
}
