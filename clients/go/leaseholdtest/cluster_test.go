package leaseholdtest_test

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"slices"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/leaseholdtest"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func waitFor(t *testing.T, state string, isReached func() bool) {
	t.Helper()
	for began := time.Now(); !isReached(); time.Sleep(20 * time.Millisecond) {
		if time.Since(began) > 2*time.Minute {
			t.Fatalf("timed out waiting for %s", state)
		}
	}
}

func TestTakeOverFencesEveryLeaseKindAndIgnoresEnvironmentVariables(t *testing.T) {
	t.Setenv("LEASEHOLD_CA", "production.pem")
	t.Setenv("LEASEHOLD_CLUSTER_ID", "production")
	cluster := leaseholdtest.Start(t)
	for resource, options := range map[string]leasehold.Options{
		"exclusive": {}, "shared": {Shared: true}, "slot": {Slots: 2},
	} {
		options.TTL, options.LockDelay = time.Hour, time.Hour
		lease, err := cluster.Client.Acquire(t.Context(), resource, options)
		must(t, err)
		cluster.TakeOver(resource)
		if _, err := cluster.Store.Fenced(lease).Get(t.Context(), "a"); !errors.Is(err, leasehold.ErrStaleToken) {
			t.Errorf("%s: got %v", resource, err)
		}
	}
	if first, second := cluster.TakeOver("free"), cluster.TakeOver("free"); second.Token() <= first.Token() {
		t.Errorf("%v follows %v", second, first)
	}
}

func TestParallelTestsEachHaveTheirOwnCluster(t *testing.T) {
	t.Parallel()
	before := os.Environ()
	for i := range 4 {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			if i%2 == 0 {
				t.Parallel()
			}
			cluster := leaseholdtest.Start(t)
			// This lease is held while the other tests acquire the same resource, because t.Parallel waits for them.
			lease, err := cluster.Client.Acquire(t.Context(), "a", leasehold.Options{TTL: time.Hour})
			if must(t, err); i%2 == 1 {
				t.Parallel()
			}
			if !slices.Equal(os.Environ(), before) {
				t.Error("Start has changed the environment")
			}
			own, err := leasehold.New(cluster.Config())
			must(t, err)
			defer own.Close()
			if _, err := own.Acquire(t.Context(), "a", leasehold.Options{}); !errors.Is(err, leasehold.ErrHeld) {
				t.Errorf("a client with Config has got %v", err)
			}
			child := exec.Command(cmp.Or(os.Getenv("LEASEHOLD_BINARY"), "leasehold"), "get", "a")
			child.Env = cluster.Environ()
			if output, err := child.Output(); !bytes.Contains(output, fmt.Appendf(nil, "/%d/", os.Getpid())) {
				t.Errorf("a child process does not see the holder: %s (%v)", output, err)
			}
			cluster.TakeOver("a")
			if _, err := cluster.Store.Fenced(lease).Get(t.Context(), "a"); !errors.Is(err, leasehold.ErrLost) {
				t.Errorf("the old holder has got %v", err)
			}
		})
	}
}

func TestSetenvLeadsTheZeroConfigToTheCluster(t *testing.T) {
	t.Setenv("LEASEHOLD_CA", "production.pem")
	cluster := leaseholdtest.Start(t)
	cluster.Setenv()
	client, err := leasehold.New(leasehold.Config{})
	must(t, err)
	defer client.Close()
	store, err := leasehold.NewStore(leasehold.Config{})
	must(t, err)
	defer store.Close()
	lease, err := client.Acquire(t.Context(), "a", leasehold.Options{TTL: time.Hour})
	must(t, err)
	cluster.TakeOver("a")
	if _, err := store.Fenced(lease).Get(t.Context(), "a"); !errors.Is(err, leasehold.ErrStaleToken) {
		t.Errorf("got %v", err)
	}
}

func TestRevokeMarksEachLeaseOfEveryKindAndEndsNone(t *testing.T) {
	t.Parallel()
	cluster := leaseholdtest.Start(t)
	cluster.Revoke("free")
	for resource, options := range map[string]leasehold.Options{"shared": {Shared: true}, "slot": {Slots: 2}} {
		options.TTL = time.Hour
		for range 2 {
			_, err := cluster.Client.Acquire(t.Context(), resource, options)
			must(t, err)
		}
		cluster.Revoke(resource)
		holders, err := cluster.Client.Get(t.Context(), resource)
		if must(t, err); len(holders) != 2 || !holders[0].Revoked || !holders[1].Revoked {
			t.Errorf("%s: got %+v", resource, holders)
		}
	}
}

func TestTakeOverAndRevokeOfOneShardLeaveTheOthersAlone(t *testing.T) {
	t.Parallel()
	cluster, shards := leaseholdtest.Start(t), make([]*leasehold.Lease, 3)
	for number := range shards {
		var err error
		shards[number], err = cluster.Client.Acquire(t.Context(), "orders", leasehold.Options{Slots: 4, TTL: time.Hour})
		must(t, err)
	}
	must(t, shards[0].Release(t.Context()))
	rival := cluster.TakeOver("orders#2")
	cluster.Revoke("orders#1")
	holders, err := cluster.Client.Get(t.Context(), "orders")
	if must(t, err); rival.FencedAs() != "orders#2" || len(holders) != 2 || !holders[0].Revoked || holders[1].Revoked {
		t.Errorf("the rival has %v, and the holders are %+v", rival, holders)
	}
}

func TestTakeOverBypassesLockDelayAndWaitersWhileTheClientIsCutOff(t *testing.T) {
	t.Parallel()
	cluster := leaseholdtest.Start(t)
	options := leasehold.Options{Wait: leasehold.Forever, LockDelay: time.Hour}
	lease, err := cluster.Client.Acquire(t.Context(), "a", options)
	must(t, err)
	must(t, lease.Abandon(t.Context()))
	acquired := make(chan error, 1)
	go func() {
		_, err := cluster.Client.Acquire(t.Context(), "a", options)
		acquired <- err
	}()
	waitFor(t, "the waiter", func() bool {
		resources, err := cluster.Client.List(t.Context(), "a")
		must(t, err)
		return resources[0].QueueLength == 1
	})

	cluster.CutOff()
	must(t, cluster.TakeOver("a").Release(t.Context()))
	if len(acquired) > 0 {
		t.Fatalf("the waiter has reached the node: %v", <-acquired)
	}
	cluster.Reconnect()
	must(t, <-acquired)
}

func TestTheServersExitWhenTheTestIsKilled(t *testing.T) {
	if os.Getenv("IS_VICTIM") != "" {
		fmt.Println(leaseholdtest.Start(t).Config().Stores[0])
		io.ReadAll(os.Stdin)
		return
	}
	victim := exec.Command(os.Args[0], "-test.run", t.Name())
	victim.Env = append(os.Environ(), "IS_VICTIM=1")
	_, err := victim.StdinPipe()
	must(t, err)
	output, err := victim.StdoutPipe()
	must(t, errors.Join(err, victim.Start()))
	var store string
	_, err = fmt.Fscanln(output, &store)
	must(t, err)
	isGone := func() bool {
		socket, err := net.Dial("tcp", store)
		return err != nil || socket.Close() != nil
	}
	if isGone() {
		t.Fatalf("no store listens at %s", store)
	}
	must(t, victim.Process.Kill())
	t.Log(victim.Wait())
	waitFor(t, "the end of the store", isGone)
}
