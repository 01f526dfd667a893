package leaseholdtest

import (
	"crypto/rand"
	"strconv"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

const (
	takeOverTimeout = time.Minute
	pollInterval    = 10 * time.Millisecond
)

// TakeOver ends the leases and lock-delays of a resource by force, and returns the lease of a competing client (the
// rival). The store has seen the rival's token, so it refuses the old one. Release the lease to let the application
// continue.
//
// As after a long pause, the old holder does not know that it has lost the lease. It finds out with its next request
// to the store, or with its next renewal, within a third of its ttl. Each connected client in the queue gets the lease
// and then loses it, because the rival cannot skip it. For a semaphore, the rival gets the lowest free slot. With the
// name of a shard or slot, such as "orders#2", it ends and gets only that one.
//
// TakeOver calls [testing.T.Fatal] if it fails.
func (c *Cluster) TakeOver(resource string) *leasehold.Lease {
	c.t.Helper()
	name := "rival/" + rand.Text()
	rival := c.newClient(leasehold.Config{Endpoints: []string{c.node}, Holder: name, IgnoreEnv: true})
	for {
		lease, slot := c.acquireByForce(rival, name, resource)
		if slot == "" || lease.FencedAs() == slot {
			_, err := c.Store.Fenced(lease).Write(c.t.Context())
			c.must(err)
			return lease
		}
		// A claim gets the lowest free slot, so the rival holds the other free ones until it has the right one.
		defer func() { c.must(lease.Release(c.t.Context())) }()
	}
}

// acquireByForce ends the other leases of target until the rival has a lease. It also returns the name of the slot that
// the rival must get, if any.
func (c *Cluster) acquireByForce(rival *leasehold.Client, name, target string) (lease *leasehold.Lease, slot string) {
	c.t.Helper()
	reply := c.call("end-others", target, name)
	slots, err := strconv.Atoi(reply[1])
	c.must(err)
	acquired := make(chan error, 1)
	go func() {
		lease, err = rival.Acquire(c.t.Context(), reply[0], leasehold.Options{Wait: takeOverTimeout, Slots: slots})
		acquired <- err
	}()
	for {
		select {
		case err := <-acquired:
			c.must(err)
			return lease, reply[2]
		case <-time.After(pollInterval):
			c.call("end-others", target, name)
		}
	}
}

// Revoke revokes each lease of a resource, as "leasehold revoke" does, and does not wait for their end. Each holder
// gets its stop notice with its next renewal, within a third of its ttl. Its lease stays valid until it is released or
// expires. With the name of a slot, such as "orders#7", Revoke revokes only that lease.
//
// Revoke calls [testing.T.Fatal] if it fails.
func (c *Cluster) Revoke(resource string) {
	c.t.Helper()
	c.call("revoke", resource)
}
