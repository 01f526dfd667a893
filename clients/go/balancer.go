package leasehold

// The balancer makes the decisions of a worker, as a function from events to actions. It does no I/O, and reads no
// clock. The Rust library has the same rules, and one for work that does not start. Go needs no such rule, because a
// goroutine always starts.

import (
	"cmp"
	"log/slog"
	"slices"
	"time"
)

const (
	// The maximum number of queued claims per worker. A larger rebalance takes several rounds.
	shardClaimsMax = 1_000
	// How long a worker announces its capacity after a refused claim. Each retry renews this time.
	refusalLimit = 5 * time.Second
	// The shards' owners are counted this long after a change of the group, so that moves have ended.
	countDelay    = time.Second
	countInterval = 10 * time.Second
)

type shardEventKind int

// The comments name the fields that an event has.
const (
	groupListed   shardEventKind = iota // members, ttl: the worker holds its own lease, and has listed its group
	workerJoined                        // rank, token, note
	workerChanged                       // rank, token, note: the note is zero after a departure
	workerExpired                       // rank
	groupDetached                       // the worker has released its own lease, because it cannot follow the group
	groupLeft                           // why: the worker leaves, or has lost its own lease
	ownersCounted                       // number: this many shards of the group have an owner
	claimRefused                        // for example because of a quota
	shardGranted                        // token, number
	shardNoticed                        // token: the lease has a stop notice
	shardLost                           // token
	tokenRefused                        // token, err: the lease is lost, because a store has refused its token
	workReturned                        // token, err
)

type shardEvent struct {
	kind    shardEventKind
	members map[rank]workerLease
	ttl     time.Duration
	rank    rank
	note    workerNote
	why     stopReason
	number  int
	token   uint64
	err     error
}

// A stopReason explains a stop notice in the log.
type stopReason struct {
	text  string
	level slog.Level
}

var handOver = stopReason{"the shard moves to another worker", slog.LevelInfo}

// shardActions are what the worker must do after a step. The keys are tokens.
type shardActions struct {
	start []uint64              // start the work on these shards
	stop  map[uint64]stopReason // give these shards a stop notice
	end   map[uint64]bool       // end these leases; true skips the lock-delay
	// requeue cancels all claims before these leases end. Otherwise the worker's own claim could take each failed shard
	// back, ahead of a healthy worker.
	requeue     bool
	claims      int        // keep this many claims in the queue
	note        workerNote // keep this note on the worker's own lease
	countOwners bool
	stats       Stats     // the worker's part of the fields for shards
	wakeAt      time.Time // take the next step at this time, even without an event; zero for never
}

type standing int

const (
	outside  standing = iota // the worker stops its shards
	detached                 // the worker keeps its shards, and claims none; the others cover all shards without it
	member                   // the worker follows its group
)

type shardPhase int

// In the first three phases, the worker has not begun to give the shard up. They are in the order in which it keeps
// shards when its share falls.
const (
	running    shardPhase = iota
	unstarted             // only within a step
	backingOff            // the work has failed; the worker keeps the lease, because its next claim would get the same slot
	stopping              // the work has a stop notice
	overdue               // the work ignores its stop notice
	leaseLost             // the lease is lost, but the work has not ended
	shardPhases
)

type shardState struct {
	slot  int
	phase shardPhase
	at    time.Time // when the work began, when the backoff ends, or when stopping work is overdue
}

type balancer struct {
	logger      *slog.Logger
	own         rank
	note        workerNote // of the last step
	stopTimeout time.Duration

	ttl          time.Duration
	roster       roster
	standing     standing
	whyOutside   stopReason
	shards       map[uint64]*shardState // by token
	inPhase      [shardPhases]int       // the number of shards
	pauses       []time.Time            // the ends of the backoffs of shards whose tokens a store has refused
	failures     workFailures
	refusedUntil time.Time
	unowned      int       // the number of the group's shards without an owner
	countAt      time.Time // when to count them again
	actions      shardActions
}

func newBalancer(logger *slog.Logger, own rank, note workerNote, stopTimeout time.Duration) *balancer {
	return &balancer{
		logger: logger, own: own, note: note, stopTimeout: stopTimeout,
		roster: roster{dampedUntil: map[rank]time.Time{}}, shards: map[uint64]*shardState{},
	}
}

// step applies the events and the timers that are due. It takes a batch of events, because the cost of a step grows
// with the number of shards.
func (b *balancer) step(events []shardEvent, now time.Time) shardActions {
	b.actions = shardActions{stop: map[uint64]stopReason{}, end: map[uint64]bool{}}
	b.failures.forgetIfOld(now)
	for _, event := range events {
		b.apply(event, now)
	}
	b.expireTimers(now)
	share := b.stopExcessShards(now)
	for token, shard := range b.shards {
		if shard.phase == unstarted {
			b.setPhase(shard, running, now)
			b.actions.start = append(b.actions.start, token)
		}
	}
	b.updateCapacity(now)
	// Stopping shards count too. Otherwise a worker whose work hangs would collect shards.
	taken := len(b.shards) - b.inPhase[leaseLost] + len(b.pauses)
	b.actions.claims, b.actions.note = min(max(share-taken, 0), b.claimsMax(now)), b.note
	b.actions.requeue = b.actions.requeue && b.note.capacity != unlimited
	b.actions.countOwners = b.isCountDue(now)
	b.actions.stats, b.actions.wakeAt = b.stats(), b.nextTimer(now)
	return b.actions
}

func (b *balancer) apply(event shardEvent, now time.Time) {
	switch event.kind {
	case groupListed:
		if b.standing == member {
			b.roster.poll(event.members, event.ttl, now)
		}
		b.standing, b.ttl, b.roster.members = member, event.ttl, event.members
	case workerJoined, workerChanged, workerExpired:
		b.roster.apply(event, b.ttl, now)
		if soon := now.Add(countDelay); b.countAt.After(soon) {
			b.countAt = soon
		}
	case groupDetached:
		b.standing = min(b.standing, detached)
	case groupLeft:
		b.standing, b.whyOutside = outside, event.why
	case ownersCounted:
		b.setUnowned(max(b.note.count-event.number, 0))
	case claimRefused:
		b.refusedUntil = now.Add(refusalLimit)
	case shardGranted:
		b.shards[event.token] = &shardState{slot: event.number, phase: unstarted}
		b.inPhase[unstarted]++
	default:
		if shard := b.shards[event.token]; shard != nil {
			b.applyToShard(event, shard, now)
		}
	}
}

func (b *balancer) applyToShard(event shardEvent, shard *shardState, now time.Time) {
	backOff := func(problem string) time.Time {
		backoff := b.failures.record(shard.slot, event.token, shard.at, now)
		b.logger.Warn("leasehold: "+problem+"; restarting it after a backoff", "shard", shard.slot, "backoff", backoff, "error", event.err)
		return now.Add(backoff)
	}
	switch {
	case event.kind == workReturned && shard.phase == running:
		b.setPhase(shard, backingOff, backOff("the work on a shard ended before it was asked to stop"))
	case event.kind == workReturned:
		b.endLease(event.token, event.err == nil)
	default:
		// Without a pause, the worker would spin if the store also refuses new tokens.
		if event.kind == tokenRefused && shard.phase == running {
			b.pauses = append(b.pauses, backOff("the store has refused the token of a shard"))
		}
		if b.stopShard(event.token, handOver, now); event.kind != shardNoticed && b.shards[event.token] != nil {
			b.setPhase(shard, leaseLost, now)
		}
	}
}

func (b *balancer) expireTimers(now time.Time) {
	b.pauses = slices.DeleteFunc(b.pauses, func(until time.Time) bool { return !until.After(now) })
	for token, shard := range b.shards {
		switch {
		case shard.at.After(now):
		case shard.phase == backingOff:
			b.endLease(token, false)
		case shard.phase == stopping:
			b.logger.Warn("leasehold: the work on a shard is still running after its stop notice; "+
				"the shard is idle until the work returns, or until ShardOptions.StopTimeout ends its lease", "shard", shard.slot)
			b.setPhase(shard, overdue, now)
		}
	}
}

// stopExcessShards stops the shards above the share: first the failed ones, and then the newest. It returns how many
// shards the worker may claim in total.
func (b *balancer) stopExcessShards(now time.Time) int {
	share, why := 0, b.whyOutside
	switch b.standing {
	case detached:
		return 0
	case member:
		share, why = b.roster.share(b.own, now), handOver
	}
	if b.inPhase[running]+b.inPhase[unstarted]+b.inPhase[backingOff] > share {
		var active []uint64
		for token, shard := range b.shards {
			if shard.phase <= backingOff {
				active = append(active, token)
			}
		}
		slices.SortFunc(active, func(one, other uint64) int {
			return cmp.Or(cmp.Compare(b.shards[one].phase, b.shards[other].phase), cmp.Compare(one, other))
		})
		for _, token := range active[share:] {
			b.stopShard(token, why, now)
		}
	}
	return share
}

func (b *balancer) stopShard(token uint64, why stopReason, now time.Time) {
	switch shard := b.shards[token]; shard.phase {
	case running:
		b.setPhase(shard, stopping, now.Add(min(b.ttl, b.stopTimeout)))
		b.actions.stop[token] = why
	case unstarted, backingOff:
		b.endLease(token, shard.phase == unstarted)
	}
}

func (b *balancer) setPhase(shard *shardState, phase shardPhase, at time.Time) {
	b.inPhase[shard.phase]--
	b.inPhase[phase]++
	shard.phase, shard.at = phase, at
}

func (b *balancer) endLease(token uint64, hasSucceeded bool) {
	b.inPhase[b.shards[token].phase]--
	delete(b.shards, token)
	b.actions.end[token], b.actions.requeue = hasSucceeded, b.actions.requeue || !hasSucceeded
}

// updateCapacity sets the capacity to the number of working shards, if the worker cannot run more.
func (b *balancer) updateCapacity(now time.Time) {
	wasLimited, cause := b.note.capacity != unlimited, ""
	switch {
	case b.inPhase[overdue] > 0:
		cause = "its work ignores a stop notice"
	case b.refusedUntil.After(now):
		cause = "the cluster refuses its claims"
	case b.failures.limitedUntil.After(now):
		cause = "its work fails repeatedly"
	default:
		if b.note.capacity = unlimited; wasLimited {
			b.logger.Info("leasehold: the worker takes its full share")
		}
		return
	}
	b.note.capacity = 0
	for _, shard := range b.shards {
		if shard.phase == running && !b.failures.worksFrom(shard.at).After(now) {
			b.note.capacity++
		}
	}
	if !wasLimited {
		b.logger.Warn("leasehold: the worker lowers its capacity; other workers take the rest of its share",
			"capacity", b.note.capacity, "reason", cause)
	}
}

// claimsMax returns how many claims the worker may queue. A worker that fails queues only as many as it has working
// shards. So the healthy workers get most of the free shards, even if one bad shard has lowered all capacities.
func (b *balancer) claimsMax(now time.Time) int {
	switch {
	case b.note.capacity == unlimited:
		return shardClaimsMax
	case b.inPhase[overdue] > 0 || b.refusedUntil.After(now):
		return 1 // Work that hangs looks as if it works, and more claims would only be refused.
	}
	return min(max(b.note.capacity, 1), shardClaimsMax)
}

// isCountDue is false in a healthy group, because a count costs a request for each worker.
func (b *balancer) isCountDue(now time.Time) bool {
	switch {
	case b.standing != member || !b.roster.mayLackOwners(b.note.count):
		b.countAt = time.Time{}
		b.setUnowned(0)
	case b.countAt.IsZero():
		b.countAt = now.Add(countDelay)
	case !b.countAt.After(now):
		b.countAt = now.Add(countInterval)
		return true
	}
	return false
}

func (b *balancer) setUnowned(unowned int) {
	switch {
	case unowned == b.unowned || b.standing != member:
	case unowned == 0:
		b.logger.Info("leasehold: all shards have an owner again")
	default:
		b.logger.Warn("leasehold: shards have no owner; add workers, raise ShardOptions.AtMost, "+
			"or repair the workers that have lowered their capacity", "unowned", unowned, "shards", b.note.count)
	}
	b.unowned = unowned
}

func (b *balancer) stats() Stats {
	stats := Stats{
		RunningShards: b.inPhase[running], UnownedShards: b.unowned,
		IdleShards: b.inPhase[backingOff] + b.inPhase[overdue] + len(b.pauses),
	}
	if b.standing == member && b.note.capacity != 0 {
		stats.ReadyWorkers = 1
	}
	return stats
}

func (b *balancer) nextTimer(now time.Time) (next time.Time) {
	consider := func(times ...time.Time) {
		for _, at := range times {
			if at.After(now) && (next.IsZero() || at.Before(next)) {
				next = at
			}
		}
	}
	consider(b.failures.limitedUntil, b.refusedUntil, b.countAt)
	consider(b.pauses...)
	for _, until := range b.roster.dampedUntil {
		consider(until)
	}
	for _, shard := range b.shards {
		if consider(shard.at); shard.phase == running {
			consider(b.failures.worksFrom(shard.at))
		}
	}
	return next
}
