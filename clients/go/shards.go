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

const stopTimeoutDefault = 5 * time.Minute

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
	// StopTimeout is how long work may run after its stop notice. The client then stops renewing, so the shard is lost
	// within its ttl, and another worker can take it. [Forever] turns the limit off. Default: 5 minutes.
	StopTimeout time.Duration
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
// still runs. But the shard is lost after [ShardOptions.StopTimeout], and can then start again, even in this process.
//
//   - If work returns nil after notice, the worker releases the shard without a lock-delay. After an error it abandons
//     the shard, because a request may still be in flight. It logs each error except that of the context.
//   - If work returns without notice, the worker logs that, and abandons the shard after a backoff of 1 to 30 s.
//     After repeated failures, healthy workers take over. The same applies after a store has refused the token.
//   - If work panics, the worker abandons the shard, as [Client.Do] does. Then the panic crashes the process.
//
// When ctx ends, the worker leaves: RunShards sends a stop notice to all shards, waits for their work, and waits up to
// [Config.Timeout] for the releases. Then it returns nil. [Client.Stats] counts idle shards, and ready workers.
// After [Client.Close], the worker leaves in the same way, and RunShards returns [ErrClosed].
//
// RunShards logs errors, and retries forever. Only during its first join, it returns an error that needs an operator,
// such as a missing permission. If the group uses a different count, the reason is BAD_FIELD.
func (c *Client) RunShards(
	ctx context.Context, group string, count int, worker string, options ShardOptions,
	work func(ctx context.Context, shard *Shard) error,
) error {
	w := &shardWorker{
		client: c, group: group, prefix: group + "/workers/", name: worker, count: count, options: options, work: work,
		logger: c.config.Logger.With("group", group, "worker", worker), leases: map[uint64]*Lease{},
		posted: make(chan struct{}, 1), noteChanged: make(chan struct{}, 1),
	}
	if err := w.checkArguments(); err != nil {
		return err
	}
	ctx, w.leave = bind(ctx, c.open)
	defer w.leave()
	w.run(ctx)
	w.tasks.Wait()
	c.config.logs.flush()
	if w.err == nil && context.Cause(ctx) == ErrClosed {
		return closed()
	}
	return w.err
}

// A shardWorker is the state of RunShards. Its loop feeds the balancer with events, and performs the actions. The
// methods in membership.go report the other workers.
type shardWorker struct {
	client              *Client
	group, prefix, name string
	count               int
	options             ShardOptions
	work                func(context.Context, *Shard) error
	logger              *slog.Logger

	leave       context.CancelFunc
	tasks       sync.WaitGroup // the goroutines that RunShards waits for after its loop
	hasJoined   atomic.Bool    // whether the worker has been a member of the group
	hasWarned   atomic.Bool    // limits warnings to one per backoff, because many claims fail together
	note        atomic.Value   // the workerNote that the balancer asks for
	noteChanged chan struct{}

	mu     sync.Mutex
	inbox  []func() // for the loop to call
	posted chan struct{}
	err    error // why the worker leaves

	// Only the loop uses these fields.
	events    []shardEvent      // for the next step
	claims    []*shardClaim     // oldest first
	leases    map[uint64]*Lease // by token
	senders   int               // the number of goroutines that can still post a lease or a listing
	hasListed bool
	stats     Stats
}

// A shardClaim is a running Acquire of a slot.
type shardClaim struct {
	cancel context.CancelFunc
	done   chan struct{} // closed when the claim has left the queue
}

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
	case isTooShort(w.options.StopTimeout):
		return badField("ShardOptions.StopTimeout", w.options.StopTimeout, "0, or 1 ms to leasehold.Forever, such as time.Minute")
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

// pauseOrLeave logs the error of a request and pauses, so that the caller can retry. Until the first join, an error
// that needs an operator makes the worker leave, because it is probably misconfigured. That ends ctx.
func (w *shardWorker) pauseOrLeave(ctx context.Context, err error) {
	switch {
	case ctx.Err() != nil, w.client.open.Err() != nil:
		<-ctx.Done() // Closing the client ends ctx a moment later.
	case w.isTransient(err) || w.hasJoined.Load():
		if !w.hasWarned.Swap(true) {
			defer w.hasWarned.Store(false)
			w.logger.Warn("leasehold: a worker request failed; retrying in 1s", "error", err)
		}
		sleep(ctx, time.Second)
	default:
		w.fail(err)
	}
}

// isTransient reports whether an error can end without an operator.
func (w *shardWorker) isTransient(err error) bool {
	failure := detailsOf(err)
	return w.client.cluster.isOutage(failure) || failure.Is(ErrHeld) || strings.HasPrefix(failure.Reason, "TOO_MANY_") ||
		failure.Reason == "ENDED" || failure.Reason == "GRACE_PERIOD"
}

func (w *shardWorker) fail(err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.err = cmp.Or(w.err, err)
	w.leave()
}

// post makes the loop call a function. It never blocks.
func (w *shardWorker) post(call func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.inbox = append(w.inbox, call)
	notify(w.posted)
}

func (w *shardWorker) send(event shardEvent) {
	w.post(func() { w.events = append(w.events, event) })
}

func notify(signal chan<- struct{}) {
	select {
	case signal <- struct{}{}:
	default:
	}
}

// run is the loop. It returns when ctx has ended, and so has all work.
func (w *shardWorker) run(ctx context.Context) {
	note := workerNote{count: w.count, atMost: cmp.Or(min(w.options.AtMost, w.count), unlimited), capacity: unlimited}
	w.options.StopTimeout = cmp.Or(w.options.StopTimeout, stopTimeoutDefault)
	balancer := newBalancer(w.logger, rankOf(w.prefix+w.name), note, w.options.StopTimeout)
	w.note.Store(note)
	w.senders++
	w.spawn(func() {
		w.keepMembership(ctx)
		w.post(func() { w.senders-- })
	})
	timer, leaving := time.NewTimer(never), ctx.Done()
	defer timer.Stop()
	for w.senders > 0 || len(w.leases) > 0 {
		select {
		case <-w.posted:
		case <-timer.C:
		case <-leaving:
			leaving = nil
		}
		w.mu.Lock()
		inbox, err := w.inbox, w.err
		w.inbox = nil
		w.mu.Unlock()
		for _, call := range inbox {
			call()
		}
		if cause := context.Cause(ctx); cause != nil {
			why := stopReason{"its worker leaves the group: " + cmp.Or(err, cause).Error(), slog.LevelInfo}
			if err != nil {
				why.level = slog.LevelWarn
			}
			w.events = append(w.events, shardEvent{kind: groupLeft, why: why})
		}
		isFirst := !w.hasListed && slices.ContainsFunc(w.events, func(e shardEvent) bool { return e.kind == groupListed })
		actions := balancer.step(w.events, time.Now())
		w.events, w.hasListed = nil, w.hasListed || isFirst
		w.perform(ctx, actions, isFirst)
		if timer.Stop(); !actions.wakeAt.IsZero() {
			timer.Reset(time.Until(actions.wakeAt))
		}
	}
}

// perform performs the actions of a step. isFirst says whether the step has computed the worker's first share.
func (w *shardWorker) perform(ctx context.Context, actions shardActions, isFirst bool) {
	kept := min(len(w.claims), actions.claims)
	if actions.requeue {
		kept = 0
	}
	cancelled := slices.Clone(w.claims[kept:])
	for _, claim := range cancelled {
		claim.cancel()
	}
	w.claims = w.claims[:kept]
	for len(w.claims) < actions.claims {
		w.startClaim(ctx, isFirst && len(w.claims) == 0)
	}
	for token, why := range actions.stop {
		w.leases[token].askToStop(why.text, why.level, w.options.StopTimeout)
	}
	for token, hasSucceeded := range actions.end {
		lease := w.leases[token]
		delete(w.leases, token)
		w.spawn(func() {
			for i := 0; !hasSucceeded && i < len(cancelled); i++ {
				<-cancelled[i].done
			}
			_ = lease.endWork(hasSucceeded) // The error would only repeat the loss.
		})
	}
	for _, token := range actions.start {
		go w.runShard(ctx, w.leases[token])
	}
	if actions.countOwners {
		w.spawn(func() {
			// The next count follows soon, and other requests log an outage.
			if read, err := w.client.get(ctx, w.group, w.client.config.Timeout, nil); err == nil {
				w.send(shardEvent{kind: ownersCounted, number: read.response.State.HolderCount})
			}
		})
	}
	if w.note.Swap(actions.note) != actions.note {
		notify(w.noteChanged)
	}
	w.client.count(func(sums *Stats) {
		sums.RunningShards += actions.stats.RunningShards - w.stats.RunningShards
		sums.IdleShards += actions.stats.IdleShards - w.stats.IdleShards
		sums.UnownedShards += actions.stats.UnownedShards - w.stats.UnownedShards
		sums.ReadyWorkers += actions.stats.ReadyWorkers - w.stats.ReadyWorkers
	})
	w.stats = actions.stats
}

func (w *shardWorker) startClaim(ctx context.Context, isFirst bool) {
	ctx, cancel := context.WithCancel(ctx)
	claim := &shardClaim{cancel, make(chan struct{})}
	w.claims = append(w.claims, claim)
	w.senders++
	go func() {
		defer cancel()
		lease := w.claimSlot(ctx, isFirst)
		close(claim.done)
		w.post(func() {
			w.senders--
			w.claims = slices.DeleteFunc(w.claims, func(other *shardClaim) bool { return other == claim })
			// If the claim was cancelled too late, the balancer ends the lease before any work starts.
			if lease != nil {
				w.leases[lease.token] = lease
				w.events = append(w.events, shardEvent{kind: shardGranted, token: lease.token, number: lease.slot})
				w.reportState(lease)
			}
		})
	}()
}

// claimSlot waits for a slot, and retries after each error. It returns nil if ctx ends.
//
// The first claim of a worker completes its first join, so a refusal of it is final. That claim begins without a wait,
// because the cluster could refuse a waiting claim hours later.
func (w *shardWorker) claimSlot(ctx context.Context, isFirst bool) *Lease {
	for options := w.slotOptions(); ctx.Err() == nil; isFirst = false {
		if options.Wait = Forever; isFirst {
			options.Wait = 0
		}
		switch lease, err := w.client.Acquire(ctx, w.group, options); {
		case err == nil:
			return lease
		case ctx.Err() != nil, isFirst && w.isTransient(err):
		case isFirst:
			w.fail(err)
		default:
			if detailsOf(err).Reason != "ENDED" {
				w.send(shardEvent{kind: claimRefused})
			}
			w.pauseOrLeave(ctx, err)
		}
	}
	return nil
}

// reportState tells the balancer about a shard's stop notice or loss. Only the loop calls it.
func (w *shardWorker) reportState(lease *Lease) {
	event := shardEvent{token: lease.token}
	switch notice := lease.readClock(); {
	case notice == nil:
		return
	case notice.Is(ErrStaleToken):
		event.kind, event.err = tokenRefused, notice
	case lease.Remaining() == 0:
		event.kind = shardLost
	default:
		event.kind = shardNoticed
	}
	w.events = append(w.events, event)
}

func (w *shardWorker) runShard(ctx context.Context, lease *Lease) {
	ctx = workContext(context.WithoutCancel(ctx), lease)
	context.AfterFunc(ctx, func() {
		w.post(func() { w.reportState(lease) })
		<-lease.Lost()
		w.post(func() { w.reportState(lease) })
	})
	err := errWorkExited
	defer func() {
		if err == errWorkExited { // A panic ends the process before the loop could do this.
			_ = lease.endWork(false)
		}
		w.post(func() {
			w.reportState(lease) // The work can see a stop notice before the loop does.
			w.events = append(w.events, shardEvent{kind: workReturned, token: lease.token, err: err})
		})
	}()
	err = w.work(ctx, &Shard{lease, lease.slot})
	if cause := context.Cause(ctx); err != nil && cause != nil && !errors.Is(cause, ErrStaleToken) &&
		!errors.Is(err, ctx.Err()) && !errors.Is(err, cause) {
		w.logger.Warn("leasehold: the work on a shard failed after it was asked to stop", "shard", lease.slot, "error", err)
	}
}

var errWorkExited = errors.New("the work has panicked, or has ended its goroutine")
