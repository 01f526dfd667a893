package leaseholdtest

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

const (
	takeOverTimeout = time.Minute
	pollInterval    = 10 * time.Millisecond
	// The exit code of "leasehold revoke" if the lease has already ended.
	exitLeaseEnded = 76
)

var slotName = regexp.MustCompile(`^(.*)#([0-9]{1,6})$`)

// A resourceState is the output of "leasehold get".
type resourceState struct {
	claim       // the oldest lease
	Slots       int
	OtherLeases []claim `json:"other_leases"`
	LockDelays  []claim `json:"lock_delays"`
	Queue       []claim
	QueueLength int `json:"queue_length"`
}

type claim struct {
	Holder string
	Token  json.Number
}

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
	whole, slot := resource, -1
	if parts := slotName.FindStringSubmatch(resource); parts != nil {
		whole = parts[1]
		slot, _ = strconv.Atoi(parts[2]) // The pattern allows only small numbers.
	}
	// With another count, a worker could not join beside the rival.
	slots := cmp.Or(c.read(whole).Slots, slot+1)
	if slot >= slots {
		c.must(fmt.Errorf("cannot take over %q: it has only %d slots", resource, slots))
	}
	for {
		lease := c.acquireByForce(rival, name, whole, resource, slots)
		if got, _ := lease.Slot(); slot < 0 || got == slot {
			_, err := c.Store.Fenced(lease).Write(c.t.Context())
			c.must(err)
			return lease
		}
		// A claim gets the lowest free slot, so the rival holds the other free ones until it has the right one.
		defer func() { c.must(lease.Release(c.t.Context())) }()
	}
}

// acquireByForce acquires the resource whole for the rival, and ends the leases of target until that succeeds.
func (c *Cluster) acquireByForce(rival *leasehold.Client, name, whole, target string, slots int) (lease *leasehold.Lease) {
	c.t.Helper()
	// A lease can end by itself before it is forced. So this error matters only if the rival gets no lease.
	var forceErr error
	if slots > 0 {
		forceErr = c.forceRelease(target, name) // The rival could get a free slot without a wait.
	}
	acquired := make(chan error, 1)
	go func() {
		var err error
		lease, err = rival.Acquire(c.t.Context(), whole, leasehold.Options{Wait: takeOverTimeout, Slots: slots})
		acquired <- err
	}()
	for {
		select {
		case err := <-acquired:
			if err != nil {
				c.must(errors.Join(err, forceErr))
			}
			return lease
		case <-time.After(pollInterval):
		}
		// The rival queues before the forced release, so that the old holder cannot reacquire the lease. The output
		// truncates long queues, so it may omit the rival.
		state, isRival := c.read(whole), func(waiter claim) bool { return waiter.Holder == name }
		if slices.ContainsFunc(state.Queue, isRival) || state.QueueLength > len(state.Queue) {
			forceErr = c.forceRelease(target, name)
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
	state, whole := c.read(resource), slotName.ReplaceAllString(resource, "$1")
	for _, lease := range append(state.OtherLeases, state.claim) {
		if lease.Token == "" {
			continue
		}
		_, err := c.run("revoke", "--token", lease.Token.String(), "--reason", "a test revokes", "--no-wait", "--", whole)
		if exit := (*exec.ExitError)(nil); !errors.As(err, &exit) || exit.ExitCode() != exitLeaseEnded {
			c.must(err)
		}
	}
}

func (c *Cluster) read(resource string) (state resourceState) {
	c.t.Helper()
	output, err := c.run("get", "--", resource)
	c.must(err)
	c.must(json.Unmarshal(output, &state))
	return state
}

// forceRelease ends the leases and lock-delays of a resource or slot, except the rival's.
func (c *Cluster) forceRelease(resource, rival string) (failures error) {
	c.t.Helper()
	state, whole := c.read(resource), slotName.ReplaceAllString(resource, "$1")
	for _, lease := range slices.Concat([]claim{state.claim}, state.OtherLeases, state.LockDelays) {
		if lease.Token != "" && lease.Holder != rival {
			_, err := c.run("force-release", "--token", lease.Token.String(), "--work-stopped",
				"--reason", "a test takes over", "--", whole)
			failures = errors.Join(failures, err)
		}
	}
	return failures
}

// run returns the JSON output of a CLI command, which bypasses the relay.
func (c *Cluster) run(arguments ...string) ([]byte, error) {
	command := exec.Command(c.binary, append([]string{"--output", "json"}, arguments...)...)
	var log bytes.Buffer
	command.Env, command.Stderr = append(cleanEnviron(), "LEASEHOLD_ENDPOINTS="+c.node), &log
	output, err := command.Output()
	if err != nil {
		return nil, fmt.Errorf("%v: %w: %s%s", command, err, output, &log)
	}
	return output, nil
}
