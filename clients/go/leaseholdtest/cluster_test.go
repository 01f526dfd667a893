package leaseholdtest_test

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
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

func TestATimerMayReconnectAfterTheTest(t *testing.T) {
	t.Parallel()
	var cluster *leaseholdtest.Cluster
	t.Run("ended", func(t *testing.T) { cluster = leaseholdtest.Start(t) })
	cluster.Reconnect() // An error would panic here.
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
	t.Setenv("LEASEHOLD_CLUSTER_ID", "production")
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
