// Package leasehold is the Go client of Leasehold: distributed locks, semaphores and leader elections with fencing
// tokens. It needs only the standard library.
//
//	client, err := leasehold.New(leasehold.Config{}) // reads LEASEHOLD_ENDPOINTS
//	if err != nil {
//		return err
//	}
//	defer client.Close()
//
//	return client.Do(ctx, "jobs/report", leasehold.Options{Wait: 10 * time.Minute},
//		func(ctx context.Context, lease *leasehold.Lease) error {
//			return write(ctx, lease.Token()) // ctx ends before the lease does
//		})
//
// # Leases
//
// A lease is a lock with a time to live (ttl). The client renews it in the background, so the ttl limits only how long
// others wait for a dead holder. If renewals fail, the holder first gets a stop notice: the lease's context ends, and
// the work has [Options.Notice] to stop. Then the lease is permanently lost. [Lease.Check] and [Lease.Lost] report the
// loss before the cluster can grant the resource to another client. If the lease is revoked, the holder gets
// a stop notice, and keeps the lease for the rest of its validity. If a [Store] refuses the token, the lease is lost.
//
// [Client.Do] runs a function under a lease. [Client.Acquire] is for a lease that outlives a function. For an election,
// acquire a lease with [Options.Note] and a wait of [Forever]. [Client.Observe] then reports the leader.
// [Client.RunShards] spreads shards over workers, with a lease for each shard.
//
// [Client.Close] sends a stop notice to each lease, and ends none, because its work may still run. So release each lease
// before the process exits.
//
// # Contexts after a pause
//
// A timer can fire late after a pause of the process. So the contexts of [Lease.Context], [LeaseSet.Context],
// [Client.Do] and [Client.RunShards] read the clock in Err, Done and Value. If the stop notice is due, they are
// cancelled immediately, with all derived contexts.
//
// The clock is not read in two cases. One is a select that is already waiting. The other is Err or Done of a context
// that was derived before the pause, for example by [context.WithTimeout] or errgroup. In these cases, the context ends
// when the client's timer fires, up to 200 ms after the process runs again. So call Err of the lease's own context
// before each step. The requests of this package read the clock through any derived context.
//
// # Fencing
//
// A process can pause right after a check, and write when its lease has ended. No lock can prevent that. So send
// [Lease.Token] with every write, and let the storage refuse a token that is smaller than the largest it has seen. A
// [Store] does so, and so does your own PostgreSQL database after [Lease.Fence]. For storage that cannot check tokens,
// set [Options.LockDelay].
//
// If the work reads before it writes, it must also send the token before the read, as [FencedStore.Get] does. Otherwise
// the old holder can write between that read and the write. docs/databases.md shows this for your own database.
//
// # Failures
//
// The client retries each request on the other nodes until [Config.Timeout] has passed. Test the errors for [ErrHeld],
// [ErrLost], [ErrUnavailable] and [ErrClosed] with [errors.Is]. An [*Error] has the details. Each stop notice and each
// loss is logged to [Config.Logger] with its cause, and so are the failures that no call can return. [Client.Stats] has
// the numbers for monitoring. The package leaseholdtest injects failures in your tests.
//
// # Clocks
//
// On Linux, the validity of a lease follows the clocks MONOTONIC, MONOTONIC_RAW and BOOTTIME. So it stays correct after
// the machine was suspended, and while a time service slows the clock. On macOS and Windows, the client also reads a
// clock that counts suspended time, and that setting the date does not change. On other systems, it measures elapsed
// time with both Go's monotonic clock and the wall clock, and uses the larger value. There, setting the wall clock
// forward can end a lease early, and setting it back can hide an equal amount of suspended time. The same applies if a
// sandbox forbids the system's clocks, and the client then logs a warning.
//
// Without a raw clock, the client counts only nine tenths of a lease's validity, because a time service can slow the
// other clocks. That is the case on all systems except Linux and Windows.
package leasehold
