package leasehold

// A model-based test of the balancer. Several balancers share a model of the cluster, in steps of one second. The Rust
// library has the same model.
//
// Faults last until a later event ends them. After each second, the test checks that no shard is idle for long beside a
// healthy worker. At the end, all faults end, and the shares must settle.

import (
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

// All times are in seconds.
const (
	groupTTL         = 9
	groupStopTimeout = 60
	groupBackoffMax  = 30
	groupRecovery    = 400 // longer than the longest limit, and than a stop timeout with its ttl
	groupWorkers     = 4
)

// A workerFault is the lasting fault of a process. The zero value is none.
type workerFault struct {
	hangs         bool // work makes no progress, and ignores its stop notice
	failingSlots  int  // a bit mask
	failsAfter    int
	refusedTokens bool
	quota         int // the cluster refuses a claim that would be this process's nth; 0 for no quota
	lostWatch     bool
}

type modelWork struct {
	slot, started          int
	noticed                int // 0 before the stop notice
	hasReturned, isRevoked bool
}

type modelProcess struct {
	rank                           rank
	balancer                       *balancer
	events                         []shardEvent
	actions                        shardActions
	work                           map[uint64]*modelWork
	fault                          workerFault
	faultSince, crashed            int
	isMember, isLeaving, hasFailed bool
}

func (p *modelProcess) isActive() bool { return !p.isLeaving && p.crashed == 0 }

func (p *modelProcess) send(event shardEvent) { p.events = append(p.events, event) }

type modelSlot struct {
	owner           *modelProcess
	token           uint64
	idle, idleTotal int // for how long it has been idle without an excuse
}

type modelGroup struct {
	t                   *testing.T
	reached             map[string]int
	trace               []string
	now, poison, starts int // all work fails on the slots in the bit mask poison
	lastToken           uint64
	slots               []modelSlot
	queue, processes    []*modelProcess
	members             map[rank]workerLease
}

func (g *modelGroup) expect(isTrue bool, format string, values ...any) {
	if !isTrue {
		g.t.Fatalf("at %d s: %s\n%q", g.now, fmt.Sprintf(format, values...), g.trace)
	}
}

func (g *modelGroup) reachIf(condition bool, state string) {
	if condition {
		g.reached[state]++
	}
}

func (g *modelGroup) active(name int) *modelProcess {
	own := rankOf(fmt.Sprint("orders/workers/", name))
	for _, p := range g.processes {
		if p.rank == own && p.isActive() {
			return p
		}
	}
	return nil
}

func (g *modelGroup) join(name, atMost int) {
	own, note := rankOf(fmt.Sprint("orders/workers/", name)), workerNote{len(g.slots), atMost, unlimited}
	g.processes = append(g.processes, &modelProcess{
		rank: own, balancer: newBalancer(slog.New(slog.DiscardHandler), own, note, groupStopTimeout*time.Second),
		actions: shardActions{note: note}, work: map[uint64]*modelWork{},
	})
}

func (g *modelGroup) leave(p *modelProcess) {
	p.isLeaving = true
	p.send(shardEvent{kind: groupLeft})
}

func (g *modelGroup) inject(p *modelProcess, fault workerFault) {
	if p.fault.lostWatch && p.isMember && p.isActive() {
		g.list(p)
	}
	p.fault, p.faultSince = fault, g.now
}

func (g *modelGroup) list(p *modelProcess) {
	p.send(shardEvent{kind: groupListed, members: maps.Clone(g.members), ttl: groupTTL * time.Second})
}

func (g *modelGroup) broadcast(kind shardEventKind, about rank, note workerNote) {
	token := g.members[about].token
	if kind == workerJoined {
		token = uint64(g.now)
	}
	if g.members[about] = (workerLease{token, note}); note.count == 0 {
		delete(g.members, about)
	}
	for _, p := range g.processes {
		if p.isMember && p.isActive() && !p.fault.lostWatch {
			p.send(shardEvent{kind: kind, rank: about, token: token, note: note})
		}
	}
}

func (g *modelGroup) free(token uint64) (wasHeld bool) {
	at := slices.IndexFunc(g.slots, func(slot modelSlot) bool { return slot.token == token })
	if at >= 0 {
		g.slots[at].owner, g.slots[at].token = nil, 0
	}
	return at >= 0
}

// held returns the number of slots of a process. With nil, those are the free slots.
func (g *modelGroup) held(p *modelProcess) (count int) {
	for _, slot := range g.slots {
		if slot.owner == p {
			count++
		}
	}
	return count
}

// runMembership does what membership.go does, and ends the leases of a dead process.
func (g *modelGroup) runMembership(p *modelProcess) {
	announced, isTaken := g.members[p.rank]
	switch {
	case p.crashed > 0:
		if g.now >= p.crashed+groupTTL && (p.isMember || len(p.work) > 0) {
			maps.DeleteFunc(p.work, func(token uint64, _ *modelWork) bool { g.free(token); return true })
			if p.isMember {
				p.isMember = false
				g.broadcast(workerExpired, p.rank, workerNote{})
			}
		}
	case p.isLeaving || p.fault.lostWatch && g.now >= p.faultSince+groupTTL:
		if p.isMember {
			g.reachIf(!p.isLeaving && len(p.work) > 0, "detached with shards")
			p.isMember = false
			p.send(shardEvent{kind: groupDetached})
			g.broadcast(workerChanged, p.rank, workerNote{})
		}
	case !p.fault.lostWatch && !isTaken:
		g.broadcast(workerJoined, p.rank, p.actions.note)
		p.isMember = true
		g.list(p)
	case p.isMember && announced.workerNote != p.actions.note:
		g.broadcast(workerChanged, p.rank, p.actions.note)
	}
}

var errModelWork = errors.New("the work fails")

// runWork does what the application does, and ends a lease after its stop timeout.
func (g *modelGroup) runWork(p *modelProcess) {
	for _, token := range slices.Sorted(maps.Keys(p.work)) {
		work := p.work[token]
		if work.noticed > 0 && g.now >= work.noticed+groupStopTimeout+groupTTL && g.free(token) {
			g.reachIf(true, "stop timeout")
			p.send(shardEvent{kind: shardLost, token: token})
		}
		fails := g.poison>>work.slot&1 == 1 || p.fault.failingSlots>>work.slot&1 == 1 && g.now >= work.started+p.fault.failsAfter
		if work.started == 0 || work.hasReturned || p.fault.hangs || work.noticed == 0 && !fails && !p.fault.refusedTokens {
			continue
		}
		if p.fault.refusedTokens {
			p.send(shardEvent{kind: tokenRefused, token: token})
		}
		returned := shardEvent{kind: workReturned, token: token}
		if work.hasReturned = true; work.noticed == 0 {
			returned.err, p.hasFailed = errModelWork, true
		}
		p.send(returned)
	}
}

// runBalancer does what the loop in shards.go does.
func (g *modelGroup) runBalancer(p *modelProcess) {
	now := time.Unix(int64(g.now), 0)
	if len(p.events) == 0 && (p.actions.wakeAt.IsZero() || p.actions.wakeAt.After(now)) {
		return
	}
	p.actions, p.events = p.balancer.step(p.events, now), nil
	for token := range p.actions.stop {
		isDetached := p.fault.lostWatch && !p.isMember && !p.isLeaving
		g.expect(!isDetached || p.work[token].isRevoked, "a detached worker has stopped a shard")
		p.work[token].noticed = g.now
	}
	g.queue = slices.DeleteFunc(g.queue, func(other *modelProcess) bool { return other == p && p.actions.requeue })
	for token := range p.actions.end {
		g.expect(p.work[token].hasReturned || p.work[token].started == 0, "a shard was released while its work ran")
		g.free(token)
		delete(p.work, token)
	}
	for _, token := range p.actions.start {
		p.work[token].started = g.now
		g.starts++
	}
	if p.actions.countOwners {
		p.send(shardEvent{kind: ownersCounted, number: len(g.slots) - g.held(nil)})
	}
	g.reachIf(p.actions.stats.UnownedShards > 0, "unowned shards are reported")
	g.reachIf(p.actions.note.capacity > 0, "a partial capacity")
}

func (g *modelGroup) updateClaims(p *modelProcess) {
	wanted := p.actions.claims
	if p.crashed > 0 {
		wanted = 0
	} else if room := max(p.fault.quota-1-g.held(p), 0); p.fault.quota > 0 && wanted > room {
		wanted = room
		p.send(shardEvent{kind: claimRefused})
	}
	g.queue = slices.DeleteFunc(g.queue, func(other *modelProcess) bool {
		if other == p {
			wanted--
		}
		return other == p && wanted < 0
	})
	for range wanted {
		g.queue = append(g.queue, p)
	}
}

func (g *modelGroup) grant() {
	for number := range g.slots {
		if slot := &g.slots[number]; slot.owner == nil && len(g.queue) > 0 {
			g.lastToken++
			slot.owner, slot.token, g.queue = g.queue[0], g.lastToken, g.queue[1:]
			slot.owner.actions.claims--
			slot.owner.work[slot.token] = &modelWork{slot: number}
			slot.owner.send(shardEvent{kind: shardGranted, token: slot.token, number: number})
		}
	}
}

// run advances the time. Messages are fast, so each second has several rounds of them.
func (g *modelGroup) run(seconds int) {
	hasEvents := func(p *modelProcess) bool { return len(p.events) > 0 && p.crashed == 0 }
	for range seconds {
		g.now++
		for round := 0; round == 0 || round < 8 && slices.ContainsFunc(g.processes, hasEvents); round++ {
			for at := range g.processes {
				// The order of the processes changes, because it decides races for the queue.
				p := g.processes[(at+g.now)%len(g.processes)]
				if p.crashed == 0 {
					g.runBalancer(p)
					g.runWork(p)
				}
				g.updateClaims(p)
				g.runMembership(p)
			}
			g.grant()
		}
		g.checkIdleShards()
	}
}

// isServed reports whether a shard makes progress, or is idle for one of the reasons that the guide lists.
func (g *modelGroup) isServed(number int) bool {
	p := g.slots[number].owner
	if isPoison := g.poison>>number&1 == 1; isPoison || p == nil || p.crashed > 0 {
		return isPoison
	}
	// Hung work is not detected before its stop notice, and then has its stop timeout.
	work := p.work[g.slots[number].token]
	return work.started > 0 && !work.hasReturned && p.fault.failingSlots>>number&1 == 0 && !p.fault.refusedTokens
}

func (g *modelGroup) checkIdleShards() {
	hasRoom, failing, round := false, 0, 0
	for _, p := range g.processes {
		atMost := p.actions.note.atMost
		hasRoom = hasRoom || p.isActive() && p.isMember && p.fault == workerFault{} && (atMost == unlimited || g.held(p) < atMost)
		if p.isActive() && (p.hasFailed || p.fault.failingSlots != 0) {
			failing, round = failing+1, round+2*p.fault.failsAfter+groupBackoffMax
		}
	}
	// A shard can wait for a backoff on each failing worker. Several of them can pass it around more than once.
	limit := 2*groupTTL + failing*round
	for number := range g.slots {
		if slot := &g.slots[number]; !hasRoom || g.isServed(number) {
			slot.idle = 0
		} else {
			slot.idle, slot.idleTotal = slot.idle+1, slot.idleTotal+1
			g.expect(slot.idle <= limit, "shard %d is idle for %d s", number, slot.idle)
		}
	}
}

// resetIdleTimes begins the bounds on idle times again.
func (g *modelGroup) resetIdleTimes() {
	for number := range g.slots {
		g.slots[number].idle, g.slots[number].idleTotal = 0, 0
	}
}

// deal returns the share of each worker after a round-robin deal.
func (g *modelGroup) deal() map[*modelProcess]int {
	workers := slices.DeleteFunc(slices.Clone(g.processes), func(p *modelProcess) bool { return !p.isActive() })
	slices.SortFunc(workers, func(one, other *modelProcess) int { return slices.Compare([]byte(one.rank), []byte(other.rank)) })
	dealt, left := map[*modelProcess]int{}, len(g.slots)
	for range g.slots {
		for _, p := range workers {
			if left > 0 && dealt[p] != p.actions.note.atMost {
				dealt[p]++
				left--
			}
		}
	}
	return dealt
}

// checkSettled checks that the shares are even, that no worker is limited, and that work has started this often.
func (g *modelGroup) checkSettled(starts int) {
	dealt := g.deal()
	for _, p := range slices.DeleteFunc(slices.Clone(g.processes), func(p *modelProcess) bool { return !p.isActive() }) {
		g.expect(g.held(p) == dealt[p] && p.actions.stats.RunningShards == dealt[p], "a worker has %d shards, want %d", g.held(p), dealt[p])
		g.expect(p.actions.note.capacity == unlimited, "a worker still announces a capacity")
	}
	g.expect(g.starts == starts, "work has started %d times, want %d", g.starts, starts)
}

func (g *modelGroup) randomStep(random *rand.Rand) {
	name, choice, after := random.IntN(groupWorkers), random.IntN(11), random.IntN(4)/3*random.IntN(50)
	faults := []workerFault{
		{}, {hangs: true}, {hangs: true}, {failingSlots: -1, failsAfter: after}, {failingSlots: random.Int(), failsAfter: after},
		{failingSlots: random.Int()}, {refusedTokens: true}, {quota: 1 + random.IntN(4)}, {lostWatch: true},
	}
	what := "nothing"
	switch p := g.active(name); {
	case p == nil && choice < 8:
		atMost := []int{unlimited, unlimited, unlimited, 1 + random.IntN(4)}[random.IntN(4)]
		what = fmt.Sprint("joins with at_most ", atMost)
		g.join(name, atMost)
	case p == nil:
	case choice < 2:
		what = "leaves"
		g.leave(p)
	case choice < 4:
		what, p.crashed = "crashes", g.now
	case choice < 10:
		g.inject(p, faults[random.IntN(len(faults))])
		what = fmt.Sprintf("%+v", p.fault)
	case len(p.work) > 0:
		what = "has a revoked shard"
		token := slices.Min(slices.Collect(maps.Keys(p.work)))
		p.work[token].isRevoked = true
		p.send(shardEvent{kind: shardNoticed, token: token})
	}
	g.trace = append(g.trace, fmt.Sprintf("%d s: %d %s", g.now, name, what))
	g.resetIdleTimes()
	g.run(random.IntN([]int{3, 30, 150}[random.IntN(3)]))
}

func (g *modelGroup) runSequence(random *rand.Rand) {
	for range 1 + random.IntN(20) {
		g.randomStep(random)
	}

	// Under lasting faults, the failing workers try again ever more rarely.
	g.run(groupRecovery)
	g.resetIdleTimes()
	g.run(3 * groupRecovery)
	limit, isHealthy := 2*groupTTL, map[bool]bool{}
	for _, p := range g.processes {
		if p.isActive() {
			if isHealthy[p.fault == workerFault{}] = true; p.fault.failingSlots != 0 || p.fault.refusedTokens {
				limit += 6 * (2*p.fault.failsAfter + groupTTL)
			}
		}
	}
	g.reachIf(len(isHealthy) == 2, "a lasting fault beside a healthy worker")
	for number, slot := range g.slots {
		g.expect(slot.idleTotal <= limit, "shard %d was idle for %d s in total", number, slot.idleTotal)
	}

	g.poison = 0
	for _, p := range g.processes {
		g.inject(p, workerFault{})
	}
	g.resetIdleTimes()
	g.run(groupRecovery)
	starts := g.starts
	g.run(2 * groupRecovery)
	g.checkSettled(starts)

	// A join and a departure move only that worker's share.
	unowned := g.held(nil)
	g.join(groupWorkers, unlimited)
	g.run(groupTTL)
	share := g.held(g.active(groupWorkers))
	g.checkSettled(starts + share)
	g.leave(g.active(groupWorkers))
	g.run(groupTTL)
	g.checkSettled(starts + 2*share - unowned)

	// A worker whose work hangs collects no shards during a rollout of the others.
	g.join(groupWorkers, unlimited)
	g.run(groupTTL)
	hung := g.active(groupWorkers)
	largestShare := g.held(hung)
	g.inject(hung, workerFault{hangs: true})
	for name := range 2 * groupWorkers {
		if p := g.active(name % groupWorkers); p != nil {
			g.leave(p)
			g.run(2)
			largestShare = max(largestShare, g.deal()[hung])
			g.join(name%groupWorkers, p.actions.note.atMost)
			g.run(2)
		}
	}
	g.run(groupTTL)
	g.expect(g.held(hung) <= largestShare, "the hung worker holds %d shards", g.held(hung))
	g.expect(g.held(hung) <= g.deal()[hung] || hung.actions.note.capacity != unlimited, "the hung worker has not lowered its capacity")
}

func TestNoShardStaysIdleBesideAHealthyWorkerAndTheSharesSettleAfterTheFaults(t *testing.T) {
	reached := map[string]int{}
	seeds := []uint64{802, 1475} // They fail if a worker does not requeue its claims.
	for seed := range uint64(100) {
		seeds = append(seeds, seed)
	}
	for _, seed := range seeds {
		random := rand.New(rand.NewPCG(seed, 0))
		g := &modelGroup{t: t, reached: reached, now: 1, slots: make([]modelSlot, 1+random.IntN(13)), members: map[rank]workerLease{}}
		g.poison = random.IntN(4) / 3 << random.IntN(4)
		g.trace = []string{fmt.Sprintf("seed %d, %d shards, poison %b", seed, len(g.slots), g.poison)}
		g.runSequence(random)
	}
	for _, state := range []string{
		"a partial capacity", "detached with shards", "stop timeout", "unowned shards are reported",
		"a lasting fault beside a healthy worker",
	} {
		if t.Logf("%6d times: %s", reached[state], state); reached[state] == 0 {
			t.Errorf("no sequence has reached this state: %s", state)
		}
	}
}
