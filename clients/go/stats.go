package leasehold

import (
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

// Stats is a snapshot of the leases of a [Client], including those of [Client.RunShards].
type Stats struct {
	Held    int // the leases that the application has, and that are valid now
	Waiting int // the acquires in progress
	// MinRemaining is the smallest [Lease.Remaining] of the held leases, or 0 if there is none.
	MinRemaining time.Duration

	// These fields describe the workers of [Client.RunShards].

	RunningShards int // the shards whose work runs, and has no stop notice
	IdleShards    int // the shards whose work has failed and waits for its restart, or ignores its stop notice
	UnownedShards int // the shards of the workers' groups that have no owner; it can be 10 s old
	ReadyWorkers  int // the workers that are members of their groups, and can run a shard; for a readiness probe

	// The counters below only grow.

	Grants uint64 // the leases that the application has received
	Losses uint64 // those that were lost, or whose Do has stopped at a notice; Release and Abandon are no loss
	// FailedRenewals counts the renewals that got an error, or no response in time: one for each lease and attempt.
	FailedRenewals uint64
	WaitTime       time.Duration // the total duration of the acquires that have ended, with any result
}

// Stats returns the client's statistics. It reads the clock and makes no request. It also works after [Client.Close].
func (c *Client) Stats() Stats {
	held, least := 0, time.Duration(0)
	for _, l := range c.held() {
		l.mu.Lock()
		if left := l.remaining(clock.Now()); left > 0 && l.isInUse {
			if held++; held == 1 || left < least {
				least = left
			}
		}
		l.mu.Unlock()
	}
	// The counters are read last, because the loop can find a loss.
	c.mu.Lock()
	defer c.mu.Unlock()
	stats := c.stats
	stats.Held, stats.MinRemaining = held, least
	return stats
}

func (c *Client) count(change func(*Stats)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.stats)
}
