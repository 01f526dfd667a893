package leaseholdtest_test

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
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

func TestRevokeMarksEachLeaseOfEveryKindAndEndsNone(t *testing.T) {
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

func TestTakeOverBypassesLockDelayAndWaitersWhileTheClientIsCutOff(t *testing.T) {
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
		leaseholdtest.Start(t)
		fmt.Println(os.Getenv("LEASEHOLD_STORE"))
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
