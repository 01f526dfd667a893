package leasehold

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// The maximum number of queued claims per worker. A larger rebalance takes several rounds.
	shardClaimsMax = 64
	// The backoff range for work that returns before its stop notice.
	workBackoffMin = time.Second
	workBackoffMax = 30 * time.Second
	// How long a failure is remembered after its backoff ends.
	failureMemory = 30 * time.Second
)

// ShardOptions configure a worker of [Client.RunShards]. The zero value is valid.
type ShardOptions struct {
	// TTL is the [Options.TTL] of the worker and its shards. The shards of a dead worker are idle for this long.
	TTL time.Duration
	// Notice is the [Options.Notice] of the worker and its shards. It applies only if renewals fail, not when a shard
	// moves.
	Notice time.Duration
	// LockDelay is the [Options.LockDelay] of each shard. It applies after a loss, and after failed work.
	LockDelay time.Duration
	// Note is the [Options.Note] of each shard, such as the worker's address.
	Note string
	// AtMost limits the worker's share. If all workers are at their limits, the other shards stay idle. Default: no
	// limit, so the first worker gets all shards.
	AtMost int
}

// A Shard is one shard of [Client.RunShards] with its lease. Pass Lease to [Store.Fenced]. Do not release it, because
// RunShards does so when the work has returned.
type Shard struct {
	*Lease
	Number int // from 0
}

// RunShards makes this process a worker of a group, until ctx ends. The workers spread count shards evenly among
// themselves, and each calls work in one goroutine for each of its shards. All workers must use the same count.
//
// The name of the worker must be unique in the group, and should stay the same after a restart, as a host name does.
// Shard 7 of "orders" is the slot "orders#7", so [Client.Get] and [Client.Observe] find its worker. A worker needs the
// permissions "hold" and "inspect" on "orders" and under "orders/workers/".
//
// The context of work has the values of ctx. It is cancelled by a stop notice: the shard must move, the worker leaves,
// renewals fail, or an operator revokes the lease of the shard or the worker. The lease stays valid until [Lease.Lost]
// is closed, so work can save its state with [context.WithoutCancel]. The worker never releases a shard whose work
// still runs. But a lost shard can start again immediately, even in this process.
//
//   - If work returns nil after notice, the worker releases the shard without a lock-delay. After an error it abandons
//     the shard, because a request may still be in flight. It logs each error except that of the context.
//   - If work returns without notice, the worker logs that, and abandons the shard after a backoff of 1 to 30 s.
//     If all its work fails, healthy workers take over. The same applies after a store has refused the token.
//   - If work panics, the worker abandons the shard, as [Client.Do] does. Then the panic crashes the process.
//
// When ctx ends, the worker leaves: RunShards sends a stop notice to all shards, waits for their work, and waits up to
// [Config.Timeout] for the releases. Then it returns nil. It logs outages and exceeded quotas, and retries forever.
// After any other error, it leaves and returns the error. If the group uses a different count, the reason is BAD_FIELD.
func (c *Client) RunShards(
	ctx context.Context, group string, count int, worker string, options ShardOptions,
	work func(ctx context.Context, shard *Shard) error,
) error {
	w := &shardWorker{
		client: c, group: group, prefix: group + "/workers/", name: worker, count: count, options: options, work: work,
		logger: c.config.Logger.With("group", group, "worker", worker), failures: map[int]workFailure{},
	}
	if err := w.checkArguments(); err != nil {
		return err
	}
	ctx, w.leave = bind(ctx, c.open)
	defer w.leave()
	for ctx.Err() == nil {
		if lease, err := w.join(ctx); err != nil {
			w.pauseOrLeave(ctx, err)
		} else {
			w.serve(withLeases(ctx, lease), lease)
		}
	}
	w.tasks.Wait()
	if w.err == nil && context.Cause(ctx) == ErrClosed {
		return closed()
	}
	return w.err
}

// A shardWorker is the state of RunShards. The methods in membership.go find its share, and those in this file hold
// that many slots.
type shardWorker struct {
	client              *Client
	group, prefix, name string
	count               int
	options             ShardOptions
	work                func(context.Context, *Shard) error
	logger              *slog.Logger

	leave      context.CancelFunc
	tasks      sync.WaitGroup // the goroutines that RunShards waits for
	hasChecked atomic.Bool    // whether the first shard count check has passed
	hasWarned  atomic.Bool    // limits warnings to one per backoff, because many claims fail together

	mu           sync.Mutex      // is never locked while a Lease's mutex is held
	membership   context.Context // ends when the worker leaves, or its own lease gets a stop notice
	workers      *roster
	share        int
	claims       []*shardClaim       // oldest first
	shards       []*Lease            // shards without a stop notice, oldest first
	failures     map[int]workFailure // by shard
	failingUntil time.Time           // the worker advertises itself as failing until this time
	failed       chan<- struct{}     // signals a change of failingUntil
	err          error               // why the worker leaves
}

// A workFailure is the last failure of a shard's work.
type workFailure struct {
	backoff     time.Duration
	countsUntil time.Time
}

// A shardClaim is a running Acquire of a slot.
type shardClaim struct{ cancel context.CancelFunc }

func (w *shardWorker) slotOptions() Options {
	o := w.options
	return Options{
		TTL: o.TTL, Notice: o.Notice, LockDelay: o.LockDelay, Note: o.Note, Wait: Forever, Slots: w.count, worker: w.name,
	}
}

func (w *shardWorker) checkArguments() error {
	switch {
	case w.count < 1 || w.count > 1_000_000:
		return badField("the number of shards", w.count, "1 to 1,000,000")
	case w.options.AtMost < 0:
		return badField("ShardOptions.AtMost", w.options.AtMost, "1 or more, or 0 for no limit")
	case len(w.options.Note) > 1_024:
		return badField("the length of ShardOptions.Note", len(w.options.Note), "at most 1,024 bytes")
	}
	return cmp.Or(
		checkName("the group", w.group, 200), checkName("the worker", w.name, 256-len(w.prefix)), w.slotOptions().check(),
	)
}

func checkName(field, name string, bytesMax int) error {
	if name == "" || len(name) > bytesMax || slotSuffix.MatchString(name) {
		return badField(field, strconv.Quote(name),
			fmt.Sprintf(`a name of 1 to %d bytes that does not end in "#" and digits`, bytesMax))
	}
	return checkText(field, name)
}

func (w *shardWorker) spawn(task func()) {
	w.tasks.Add(1)
	go func() {
		defer w.tasks.Done()
		task()
	}()
}

// pauseOrLeave handles the error of a request. It pauses if a retry may succeed. Otherwise the worker leaves, which
// ends ctx.
func (w *shardWorker) pauseOrLeave(ctx context.Context, err error) {
	switch failure := detailsOf(err); {
	case ctx.Err() != nil:
	case failure.Is(ErrUnavailable), strings.HasPrefix(failure.Reason, "TOO_MANY_"), failure.Reason == "ENDED",
		failure.isFault() && w.hasChecked.Load(): // At startup, a cluster id or CA mismatch is a configuration error.
		if !w.hasWarned.Swap(true) {
			defer w.hasWarned.Store(false)
			w.logger.Warn("leasehold: a worker request failed; retrying in 1s", "error", err)
		}
		sleep(ctx, time.Second)
	default:
		w.mu.Lock()
		defer w.mu.Unlock()
		w.err = cmp.Or(w.err, err)
		w.leave()
	}
}

// update applies a change under w.mu, recomputes the share, and rebalances.
func (w *shardWorker) update(change func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	change()
	w.share = w.workers.share()
	w.rebalance()
}

// rebalance moves the number of claims and shards towards the share. The caller holds w.mu.
func (w *shardWorker) rebalance() {
	share, why, level := w.share, "the shard moves to another worker", slog.LevelInfo
	switch cause := context.Cause(w.membership); {
	case errors.Is(cause, ErrNotice) || errors.Is(cause, ErrLost):
		share, why, level = 0, "the lease of its worker ends: "+detailsOf(cause).explanation(), slog.LevelWarn
	case w.err != nil:
		share, why, level = 0, "its worker leaves the group: "+w.err.Error(), slog.LevelWarn
	case cause != nil:
		share, why = 0, "its worker leaves the group: "+cause.Error()
	}
	for len(w.claims)+len(w.shards) > share {
		if len(w.claims) > 0 {
			pop(&w.claims).cancel()
		} else {
			pop(&w.shards).askToStop(why, level)
		}
	}
	for len(w.claims) < min(share-len(w.shards), shardClaimsMax) {
		ctx, cancel := context.WithCancel(w.membership)
		claim := &shardClaim{cancel}
		w.claims = append(w.claims, claim)
		w.spawn(func() { w.claimShard(ctx, claim) })
	}
}

// claimShard acquires a slot, and runs its work.
func (w *shardWorker) claimShard(ctx context.Context, claim *shardClaim) {
	defer claim.cancel()
	for ctx.Err() == nil {
		lease, err := w.client.Acquire(ctx, w.group, w.slotOptions())
		if err != nil {
			// A claim waits through outages, so it fails only for a cause such as a full quota.
			if ctx.Err() == nil {
				w.update(func() { w.markFailing(time.Now().Add(failureMemory)) })
			}
			w.pauseOrLeave(ctx, err)
			continue
		}
		if w.accept(ctx, claim, lease) {
			w.runShard(ctx, lease)
		} else {
			_ = lease.endWork(true) // No work has run, so a lost lease does not matter.
		}
		return
	}
}

// accept replaces a claim with its lease. It returns false if the claim was cancelled in the meantime.
func (w *shardWorker) accept(ctx context.Context, claim *shardClaim, lease *Lease) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if readClocks(ctx); ctx.Err() != nil {
		return false
	}
	w.claims, w.shards = remove(w.claims, claim), append(w.shards, lease)
	w.rebalance()
	return true
}

// runShard runs the work, and ends the lease.
func (w *shardWorker) runShard(membership context.Context, lease *Lease) {
	ctx := withLeases(context.WithoutCancel(membership), lease)
	running, markReturned := context.WithCancel(context.Background())
	defer markReturned()
	context.AfterFunc(ctx, func() { w.onNotice(running, lease) })
	hasSucceeded := false
	defer func() { _ = lease.endWork(hasSucceeded) }() // The error would only repeat the stop notice or lease loss.

	err := w.work(ctx, &Shard{lease, lease.slot})
	markReturned()
	switch {
	case ctx.Err() == nil:
		// The worker keeps the lease during the backoff, because its next claim would get the same slot immediately.
		pause := w.recordFailure(lease.slot)
		w.logger.Warn("leasehold: the work on a shard ended before it was asked to stop; restarting it after a backoff",
			"shard", lease.slot, "backoff", pause, "error", err)
		sleep(ctx, pause)
	case errors.Is(context.Cause(ctx), ErrStaleToken):
		// Without a backoff, the worker would spin if the store also refuses new tokens.
		pause := w.recordFailure(lease.slot)
		w.logger.Warn("leasehold: the store has refused the token of a shard; restarting it after a backoff",
			"shard", lease.slot, "backoff", pause, "error", context.Cause(ctx))
		sleep(membership, pause)
	case err == nil:
		hasSucceeded = true
	case !errors.Is(err, ctx.Err()) && !errors.Is(err, context.Cause(ctx)):
		w.logger.Warn("leasehold: the work on a shard failed after it was asked to stop", "shard", lease.slot, "error", err)
	}
}

// onNotice stops counting a shard towards the share, and warns if its work hangs.
func (w *shardWorker) onNotice(running context.Context, lease *Lease) {
	w.mu.Lock()
	w.shards = remove(w.shards, lease)
	w.rebalance()
	w.mu.Unlock()
	if sleep(running, lease.ttl) {
		w.logger.Warn("leasehold: the work on a shard is still running one ttl after its notice; it must return when its context ends",
			"shard", lease.slot)
	}
}

// recordFailure records that the work of a shard has failed, and returns the backoff.
func (w *shardWorker) recordFailure(number int) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	now := time.Now()
	hasFailed := func(number int) bool { return w.failures[number].countsUntil.After(now) }
	backoff := workBackoffMin
	if hasFailed(number) {
		backoff = min(2*w.failures[number].backoff, workBackoffMax)
	}
	w.failures[number] = workFailure{backoff, now.Add(backoff + failureMemory)}
	// One shard can fail because of its input. If all fail, the cause is probably this worker.
	if !slices.ContainsFunc(w.shards, func(shard *Lease) bool { return !hasFailed(shard.slot) }) {
		w.markFailing(w.failures[number].countsUntil)
	}
	return backoff
}

// markFailing wakes announceFailures. The caller holds w.mu.
func (w *shardWorker) markFailing(until time.Time) {
	if until.After(w.failingUntil) {
		w.failingUntil = until
	}
	select {
	case w.failed <- struct{}{}:
	default:
	}
}

func pop[T any](items *[]T) T {
	at := len(*items) - 1
	last := (*items)[at]
	*items = slices.Delete(*items, at, at+1)
	return last
}

func remove[T comparable](items []T, item T) []T {
	return slices.DeleteFunc(items, func(other T) bool { return other == item })
}
