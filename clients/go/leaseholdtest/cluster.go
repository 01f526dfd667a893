// Package leaseholdtest tests an application against a real Leasehold node and store. A test can revoke a lease, take it
// over by force, and cut the application off from the node.
//
// It needs Linux or macOS, and the leasehold binary: in the PATH, or named by LEASEHOLD_BINARY. The section "Test your
// application" of the library's README has examples.
package leaseholdtest

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	leasehold "example.com/leasehold/clients/go"
)

// A Cluster is one node and one store, which end with their test.
type Cluster struct {
	// Client and Store are for the application. It may also create its own, with the zero [leasehold.Config].
	Client *leasehold.Client
	Store  *leasehold.Store

	t      testing.TB
	binary string
	node   string // the address that bypasses the relay
	relay  *relay
}

// Start runs "leasehold dev --nodes 1" until the test ends, or its process dies. That takes about a second.
//
// For the duration of the test, Start replaces all LEASEHOLD_* variables with the addresses of this cluster. So the
// application and its child processes find it, and cannot connect to production by accident. As with
// [testing.T.Setenv], the test must not be parallel. Its subtests may be.
func Start(t testing.TB) *Cluster {
	t.Helper()
	c := &Cluster{t: t}
	binary, err := exec.LookPath(cmp.Or(os.Getenv("LEASEHOLD_BINARY"), "leasehold"))
	if err != nil {
		t.Fatalf("leaseholdtest: %v; install leasehold in the PATH, or set LEASEHOLD_BINARY to its absolute path", err)
	}
	c.binary, err = filepath.Abs(binary)
	c.must(err)
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		if strings.HasPrefix(name, "LEASEHOLD_") && name != "LEASEHOLD_BINARY" {
			t.Setenv(name, "") // This restores the variable after the test.
			c.must(os.Unsetenv(name))
		}
	}
	c.relay, err = startRelay()
	c.must(err)
	t.Cleanup(c.relay.close)
	endpoint := c.relay.listener.Addr().String()
	node, store := c.startServers(endpoint)
	c.node = node
	c.Reconnect()
	t.Setenv("LEASEHOLD_ENDPOINTS", endpoint)
	t.Setenv("LEASEHOLD_STORE", store)

	c.Client = c.newClient(leasehold.Config{})
	c.Store, err = leasehold.NewStore(leasehold.Config{})
	c.must(err)
	t.Cleanup(func() { c.must(c.Store.Close()) })
	return c
}

// startServers returns the addresses of the servers. The node advertises only endpoint to its clients, because they
// would otherwise bypass the relay.
func (c *Cluster) startServers(endpoint string) (node, store string) {
	c.t.Helper()
	// The servers exit when the script's stdin closes. The kernel closes that pipe even if this process is killed.
	const script = `echo "$LEASEHOLD_ENDPOINTS $LEASEHOLD_STORE"; read -r _ || true`
	dev := exec.Command(c.binary, "dev", "--nodes", "1", "--advertise", endpoint, "--", "/bin/sh", "-c", script)
	var log bytes.Buffer
	dev.Stderr = &log
	input, err := dev.StdinPipe()
	c.must(err)
	output, err := dev.StdoutPipe()
	c.must(err)
	c.must(dev.Start())
	c.t.Cleanup(func() {
		if err := errors.Join(input.Close(), dev.Wait()); err != nil {
			c.t.Errorf("leaseholdtest: `%s dev` failed: %v\n%s", c.binary, err, &log)
		}
	})
	if _, err := fmt.Fscanln(output, &node, &store); err != nil {
		c.t.Fatalf("leaseholdtest: `%s dev` printed no addresses: %v", c.binary, err)
	}
	return node, store
}

func (c *Cluster) newClient(config leasehold.Config) *leasehold.Client {
	c.t.Helper()
	client, err := leasehold.New(config)
	c.must(err)
	c.t.Cleanup(func() {
		c.Reconnect() // Close would otherwise wait for its timeout.
		c.must(client.Close())
	})
	return client
}

// CutOff closes the connections of all the application's clients to the node, and refuses new ones until
// [Cluster.Reconnect]. Their leases get a stop notice and expire, so give them a short ttl. The store stays reachable,
// and [Cluster.TakeOver] and [Cluster.Revoke] still work.
func (c *Cluster) CutOff() { c.relay.disconnect() }

// Reconnect ends [Cluster.CutOff].
func (c *Cluster) Reconnect() { c.relay.connect(c.node) }

func (c *Cluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatalf("leaseholdtest: %v", err)
	}
}
