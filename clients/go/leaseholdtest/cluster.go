// Package leaseholdtest tests an application against a real Leasehold node and store. A test can revoke a lease, take it
// over by force, and cut the application off from the node.
//
// It needs Linux or macOS, and the leasehold binary: in the PATH, or named by LEASEHOLD_BINARY. The section "Test your
// application" of the library's README has examples.
package leaseholdtest

import (
	"os"
	"slices"
	"strings"
	"testing"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/internal/hooks"
)

// A Cluster is one node and one store, which end with their test.
type Cluster struct {
	// Client and Store are for the application. It may also create its own, with [Cluster.Config].
	Client *leasehold.Client
	Store  *leasehold.Store

	t        testing.TB
	dev      *dev
	endpoint string // the address of the relay
	node     string // the address that bypasses the relay
	store    string
}

// Start runs "leasehold dev --control" until the test ends, or its process dies. That takes about a second.
//
// Start changes no state of the process, so parallel tests can each have a cluster. If the application reads the
// LEASEHOLD_* variables, call [Cluster.Setenv].
func Start(t testing.TB) *Cluster {
	t.Helper()
	c := &Cluster{t: t}
	var err error
	c.dev, err = startDev(t)
	c.must(err)
	addresses, err := c.dev.readReply()
	c.must(err)
	c.endpoint, c.node, c.store = addresses[0], addresses[1], addresses[2]

	c.Client = c.newClient(c.Config())
	c.Store, err = leasehold.NewStore(c.Config())
	c.must(err)
	t.Cleanup(func() { c.must(c.Store.Close()) })
	return c
}

// Config returns the configuration for further clients and stores of the application. It ignores the LEASEHOLD_*
// variables, so it cannot connect to production by accident.
func (c *Cluster) Config() leasehold.Config {
	return leasehold.Config{Endpoints: []string{c.endpoint}, Stores: []string{c.store}, IgnoreEnv: true}
}

// Environ returns the environment for a child process, for [os/exec.Cmd.Env]. It is that of this process, with the addresses
// of this cluster in place of the LEASEHOLD_* variables.
func (c *Cluster) Environ() []string {
	return append(cleanEnviron(), "LEASEHOLD_ENDPOINTS="+c.endpoint, "LEASEHOLD_STORE="+c.store)
}

// Setenv gives this process the environment of [Cluster.Environ] until the test ends. So the zero [leasehold.Config] and
// all child processes reach only this cluster. As with [testing.T.Setenv], the test must not be parallel.
func (c *Cluster) Setenv() {
	c.t.Helper()
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); isSetting(variable) {
			c.t.Setenv(name, "") // This restores the variable after the test.
			c.must(os.Unsetenv(name))
		}
	}
	c.t.Setenv("LEASEHOLD_ENDPOINTS", c.endpoint)
	c.t.Setenv("LEASEHOLD_STORE", c.store)
}

func cleanEnviron() []string { return slices.DeleteFunc(os.Environ(), isSetting) }

// isSetting reports whether a variable, as "NAME=value", configures Leasehold's clients or servers.
func isSetting(variable string) bool {
	return strings.HasPrefix(variable, "LEASEHOLD_") && !strings.HasPrefix(variable, "LEASEHOLD_BINARY=")
}

func (c *Cluster) newClient(config leasehold.Config) *leasehold.Client {
	c.t.Helper()
	client, err := leasehold.New(config)
	c.must(err)
	c.t.Cleanup(func() { hooks.Discard(client) }) // Close would keep renewing the leases that the test still holds.
	return client
}

// CutOff closes the connections of all the application's clients to the node, and refuses new ones until
// [Cluster.Reconnect]. Their leases get a stop notice and expire, so give them a short ttl. The store stays reachable,
// and [Cluster.TakeOver] and [Cluster.Revoke] still work.
func (c *Cluster) CutOff() { c.setRelay("cut-off") }

// Reconnect ends [Cluster.CutOff].
func (c *Cluster) Reconnect() { c.setRelay("reconnect") }

// setRelay may run in any goroutine, even after the test, because a timer often calls it.
func (c *Cluster) setRelay(command string) {
	if _, err := c.dev.call(command); err != nil && err != errClosed {
		c.t.Errorf("leaseholdtest: %v", err)
	}
}

func (c *Cluster) call(command ...string) []string {
	c.t.Helper()
	values, err := c.dev.call(command...)
	c.must(err)
	return values
}

func (c *Cluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatalf("leaseholdtest: %v", err)
	}
}
