package leasehold_test

import (
	"context"
	"iter"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

func TestInvalidConfigErrorExplainsTheCause(t *testing.T) {
	t.Setenv("LEASEHOLD_ENDPOINTS", "")
	one := []string{"127.0.0.1:1"}
	for word, config := range map[string]leasehold.Config{
		"LEASEHOLD_ENDPOINTS": {},
		"host:port":           {Endpoints: []string{"127.0.0.1"}},
		"for https://":        {Endpoints: []string{"https://127.0.0.1:1"}},
		"Config.Timeout":      {Endpoints: one, Timeout: 10},
		"cluster id":          {Endpoints: one, ClusterID: "two\nlines"},
		"needs TLS":           {Endpoints: one, BearerFile: "token"},
	} {
		_, err := leasehold.New(config)
		fails(t, err, "BAD_FIELD", word)
	}
	for _, file := range []string{"missing.pem", "go.mod"} {
		t.Setenv("LEASEHOLD_CA", file)
		_, err := leasehold.New(leasehold.Config{Endpoints: one})
		fails(t, err, "BAD_FIELD", file)
	}
}

func TestAnErrorListsEachUnusableEndpoint(t *testing.T) {
	t.Parallel()
	store := os.Getenv("LEASEHOLD_STORE")
	client := connect(t, leasehold.Config{Endpoints: []string{"127.0.0.1:1", store}, Timeout: time.Second})
	waitFor(t, "the store's answer", func() bool {
		_, err := client.Get(t.Context(), "a")
		matches(t, err, leasehold.ErrUnavailable)
		fails(t, err, "UNREACHABLE", "127.0.0.1:1", store)
		return strings.Contains(err.Error(), "lease node") && strings.Contains(err.Error(), "refused")
	})

	ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
	defer cancel()
	_, err := client.Acquire(ctx, "a", leasehold.Options{Wait: leasehold.Forever})
	if matches(t, err, context.DeadlineExceeded); !strings.Contains(err.Error(), store) {
		t.Errorf("%q does not say why the wait failed", err)
	}
}

func TestAHungDNSLookupDoesNotBlockOtherEndpoints(t *testing.T) {
	t.Parallel()
	_, port, err := net.SplitHostPort(endpoints()[0])
	must(t, err)
	client := connect(t, leasehold.Config{Endpoints: []string{"silent.test:1", "http://localhost:" + port}})
	acquire(t, client, newResource(t), leasehold.Options{})
	waitFor(t, "the lookup", func() bool { return lookups.Load() > 0 })
}

func TestAHolderFailsOverToDiscoveredNodes(t *testing.T) {
	t.Parallel()
	relay := startRelay(t, endpoints()[0])
	lease := acquire(t, connect(t, leasehold.Config{Endpoints: []string{relay.address}}), newResource(t), renewing)
	relay.switchTo("")
	waitForRenewal(t, lease)
}

// This test runs alone, because its short lease can expire while other tests start their clusters.
func TestUnresponsiveLoadBalancerConnectionIsReplaced(t *testing.T) {
	relay := startRelay(t, startCluster(t, ""))
	client := connect(t, leasehold.Config{Endpoints: []string{relay.address}})
	// The ttl is too short for pings to detect the dead connection.
	lease := acquire(t, client, "a", leasehold.Options{TTL: 9500 * time.Millisecond})
	waitForRenewal(t, lease)
	relay.silence()
	acquire(t, client, "b", leasehold.Options{})
	waitForRenewal(t, lease)
	if relay.dropped.Load() == 0 {
		t.Error("no request went to a silent connection")
	}
}

func TestEndpointsOfTwoClustersAreAnError(t *testing.T) {
	own, resource := begin(t)
	id, other := acquire(t, own, resource, leasehold.Options{}).ClusterID(), startCluster(t, "")
	for _, configured := range []string{"", id} {
		client := connect(t, leasehold.Config{Endpoints: []string{endpoints()[0], other}, ClusterID: configured})
		// Retry, because on a busy machine one endpoint can answer too late for the first call to see the conflict.
		waitFor(t, "the conflict", func() bool {
			_, err := client.Acquire(t.Context(), newResource(t), leasehold.Options{})
			return reasonOf(err) == "OTHER_CLUSTER" && strings.Contains(err.Error(), id)
		})
	}
}

func TestClientSwitchesClustersOnlyIfItHasNoLeaseAndNoClusterID(t *testing.T) {
	t.Parallel()
	old, successor := startCluster(t, ""), startCluster(t, "")
	relay := startRelay(t, old)
	config := leasehold.Config{Endpoints: []string{relay.address}}
	holder := connect(t, config)
	lease := acquire(t, holder, "a", leasehold.Options{})
	config.ClusterID = lease.ClusterID()
	pinned := connect(t, config)
	must(t, acquire(t, pinned, "b", leasehold.Options{}).Release(t.Context()))
	t.Cleanup(func() { relay.switchTo(old) }) // The pinned client's Close waits for its Cancels.

	relay.switchTo(successor)
	for _, client := range []*leasehold.Client{holder, pinned} {
		waitFor(t, "the conflict", func() bool {
			_, err := client.Acquire(t.Context(), "c", leasehold.Options{})
			if err == nil {
				t.Fatal("the new cluster has granted a lease")
			}
			return reasonOf(err) == "OTHER_CLUSTER" && strings.Contains(err.Error(), lease.ClusterID())
		})
	}
	matches(t, lease.Release(t.Context()), leasehold.ErrLost)
	if acquire(t, holder, "a", leasehold.Options{}).ClusterID() == lease.ClusterID() {
		t.Error("the old cluster has answered")
	}
}

func TestOutageKeepsWaitersWaiting(t *testing.T) {
	t.Parallel()
	node := startCluster(t, "")
	relay := startRelay(t, node)
	config := leasehold.Config{Endpoints: []string{relay.address}}
	relay.switchTo("")

	var logged syncBuffer
	config.Timeout, config.Logger = time.Second, slog.New(slog.NewTextHandler(&logged, nil))
	waiter, err := leasehold.New(config)
	must(t, err)
	defer waiter.Close()
	granted := make(chan error)
	go func() {
		_, err := waiter.Acquire(t.Context(), "b", leasehold.Options{Wait: leasehold.Forever})
		granted <- err
	}()
	_, err = waiter.Acquire(t.Context(), "b", leasehold.Options{})
	matches(t, err, leasehold.ErrUnavailable)
	waitFor(t, "a warning", func() bool { return logged.contains("the cluster is unavailable") })

	relay.switchTo(node)
	must(t, <-granted)
}

func TestDefaultTTLIsCappedAndAcquireWaitsForTheGracePeriodToEnd(t *testing.T) {
	t.Parallel()
	node := startCluster(t, "[cluster]\nttl_max = '20s'", "--grace-period", "12s")
	client := connect(t, leasehold.Config{Endpoints: []string{node}})
	_, err := client.Acquire(t.Context(), "a", leasehold.Options{})
	fails(t, err, "GRACE_PERIOD")
	_, err = client.Acquire(t.Context(), "a", leasehold.Options{Wait: testTimeout})
	must(t, err)
	_, err = client.Acquire(t.Context(), "b", leasehold.Options{TTL: 30 * time.Second})
	fails(t, err, "TTL_TOO_LONG")
}

func TestCredentialsAreReloadedAndErrorsIdentifyTheBadOne(t *testing.T) {
	node, dir := startSecureCluster(t, strings.Replace(accepting("right"), `, "inspect"`, "", 1), "")
	untrusted := t.TempDir()
	command(t, "certs", untrusted, "--client", "worker")

	address, used := startRelay(t, node).address, t.TempDir()
	plain := connect(t, leasehold.Config{Endpoints: []string{address}, Timeout: 200 * time.Millisecond})
	use := func(from, name string) string { return write(t, used, name, read(t, from, name)) }
	t.Setenv("LEASEHOLD_CA", use(untrusted, "ca.pem"))
	t.Setenv("LEASEHOLD_CERT", use(untrusted, "worker.pem"))
	t.Setenv("LEASEHOLD_KEY", use(untrusted, "worker.key"))
	t.Setenv("LEASEHOLD_BEARER_FILE", write(t, used, "token", "wrong"))
	client := connect(t, leasehold.Config{Endpoints: []string{"https://" + address}})
	expect := func(client *leasehold.Client, reason, word string) {
		waitFor(t, reason+" with "+word, func() bool {
			_, err := client.Get(t.Context(), "a")
			return reasonOf(err) == reason && strings.Contains(err.Error(), word)
		})
	}
	expect(plain, "UNREACHABLE", "LEASEHOLD_CA")
	expect(client, "BAD_CERTIFICATE", "LEASEHOLD_CA")
	use(dir, "ca.pem")
	expect(client, "BAD_CERTIFICATE", "LEASEHOLD_CERT")
	use(dir, "worker.pem")
	use(dir, "worker.key")
	expect(client, "NOT_AUTHENTICATED", "token")
	write(t, used, "token", "right\n")
	expect(client, "NOT_ALLOWED", "inspect")
	acquire(t, client, "a", leasehold.Options{})

	t.Setenv("LEASEHOLD_CERT", dir+"/nobody.pem")
	t.Setenv("LEASEHOLD_KEY", dir+"/nobody.key")
	must(t, os.Unsetenv("LEASEHOLD_BEARER_FILE"))
	_, err := connect(t, leasehold.Config{Endpoints: []string{address}}).Acquire(t.Context(), "a", leasehold.Options{})
	fails(t, err, "NOT_ALLOWED", "cn:nobody has no permissions", "hold")
}

func TestObserverReportsAFailedWatchAndRecovers(t *testing.T) {
	t.Parallel()
	config := leasehold.Config{Endpoints: []string{startCluster(t, "[limits]\nstreams_per_client_max = 1")}}
	client := connect(t, config)
	lease := acquire(t, client, "a", leasehold.Options{})
	occupant, leave := iter.Pull2(client.Observe(t.Context(), "a"))
	defer leave()
	occupant()
	must(t, lease.SetNote(t.Context(), "arrives by the only watch"))
	occupant()

	config.Timeout = 500 * time.Millisecond
	refusals := 0
	for leader, err := range connect(t, config).Observe(t.Context(), "a") {
		if err != nil {
			matches(t, err, leasehold.ErrUnavailable)
		} else if refusals == 1 {
			t.Fatal("the observer has announced a recovery without a watch")
		} else if refusals > 1 && leader.Token == lease.Token() {
			return
		}
		if reasonOf(err) == "QUEUE_FULL" {
			if refusals++; refusals == 2 {
				leave()
			}
		}
	}
	t.Fatal("the error has ended the sequence")
}

func TestWaitersShareConnectionsAndObserversShareAWatch(t *testing.T) {
	t.Parallel()
	const waiters, observers = 30, 1_000
	relay := startRelay(t, startCluster(t, "[limits]\nwatches_max = 8"))
	client := connect(t, leasehold.Config{Endpoints: []string{relay.address}})
	lease, results := acquire(t, client, "a", leasehold.Options{}), make(chan error, waiters+2*observers)
	for range waiters {
		go func() {
			results <- errorOf(client.Acquire(t.Context(), "a", leasehold.Options{Wait: testTimeout, Shared: true}))
		}()
	}
	for range observers {
		go func() {
			for leader, err := range client.Observe(t.Context(), "a") {
				if results <- err; leader == nil {
					return
				}
			}
		}()
		must(t, <-results)
	}
	waitFor(t, "all waiters on few connections", func() bool {
		resources, err := client.List(t.Context(), "")
		must(t, err)
		return resources[0].QueueLength == waiters && relay.open.Load()/2 < waiters/2
	})
	must(t, lease.Release(t.Context()))
	for range waiters + observers {
		must(t, <-results)
	}
}
