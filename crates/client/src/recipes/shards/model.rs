//! A model-based test of the [`Balancer`]. Several balancers share a model of the cluster, in steps
//! of one second. `clients/go/balancer_test.go` has the same model.
//!
//! Faults last until a later event ends them. After each second, the test checks that no shard is
//! idle for long beside a healthy worker. At the end, all faults end, and the shares must settle.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use leasehold_sequences::States;
use leasehold_types::{FencingToken, WorkerNote};
use proptest::prelude::*;
use tokio::time::Instant;

use super::balancer::{Balancer, Event};
use super::group::{Change, Member, Rank};

/// All times are in seconds.
const TTL: u64 = 9;
const STOP_TIMEOUT: u64 = 60;
const BACKOFF_MAX: u64 = 30;
/// Longer than the longest limit, and than a stop timeout with its ttl.
const RECOVERY: u64 = 400;
const WORKERS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The application neither starts nor ends any work, as with a blocked event loop.
    Hangs,
    /// Work starts, but makes no progress, and ignores its stop notice.
    Deadlocks,
    /// The work on these slots fails after this time.
    Fails { slots: u16, after: u64 },
    /// A store refuses all tokens.
    RefusedTokens,
    /// The cluster refuses claims above this number.
    Quota(usize),
    /// The worker gets no events, and cannot list the group.
    LostWatch,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Join {
        at_most: Option<u32>,
    },
    Leave,
    Crash,
    Inject(Fault),
    Heal,
    /// An operator revokes the worker's oldest shard.
    Revoke,
}

#[derive(Debug, Default)]
struct Work {
    slot: usize,
    started: Option<u64>,
    noticed: Option<u64>,
    has_returned: bool,
    is_revoked: bool,
}

#[derive(Debug)]
struct Process {
    name: usize,
    balancer: Balancer,
    events: Vec<Event>,
    wake_at: Option<Instant>,
    note: WorkerNote,
    /// The token of its own lease.
    own: Option<FencingToken>,
    claims: usize,
    work: BTreeMap<FencingToken, Work>,
    fault: Option<(Fault, u64)>,
    has_failed: bool,
    is_leaving: bool,
    crashed: Option<u64>,
}

impl Process {
    fn fault(&self) -> Option<Fault> {
        self.fault.map(|(fault, _)| fault)
    }

    fn is_stuck(&self) -> bool {
        matches!(self.fault(), Some(Fault::Hangs | Fault::Deadlocks))
    }

    fn is_active(&self) -> bool {
        !self.is_leaving && self.crashed.is_none()
    }

    /// Whether work on this slot makes progress.
    fn can_run(&self, slot: usize) -> bool {
        match self.fault() {
            Some(Fault::Fails { slots, .. }) => slots >> slot & 1 == 0,
            Some(Fault::Hangs | Fault::Deadlocks | Fault::RefusedTokens) => false,
            Some(Fault::Quota(_) | Fault::LostWatch) | None => self.crashed.is_none(),
        }
    }
}

struct World<'a> {
    states: &'a States,
    start: Instant,
    now: u64,
    next_token: u64,
    /// The process and the token of each slot's lease.
    slots: Vec<Option<(usize, FencingToken)>>,
    queue: VecDeque<usize>,
    members: BTreeMap<Rank, Member>,
    processes: Vec<Process>,
    /// The slots on which all work fails.
    poison: u16,
    starts: usize,
    /// For how long each shard has been idle without an excuse, in one piece and in total.
    idle: Vec<(u64, u64)>,
}

fn rank(name: usize) -> Rank {
    Rank::of(&format!("orders/workers/{name}"))
}

impl World<'_> {
    fn token(&mut self) -> FencingToken {
        self.next_token += 1;
        FencingToken::new(self.next_token).unwrap()
    }

    fn perform(&mut self, name: usize, step: Step) {
        let (now, count) = (self.now, self.slots.len() as u32);
        match (self.processes.iter_mut().find(|it| it.name == name && it.is_active()), step) {
            (None, Step::Join { at_most }) => {
                let note = WorkerNote { count, at_most, capacity: None };
                self.processes.push(Process {
                    name,
                    balancer: Balancer::new("orders", note, Duration::from_secs(STOP_TIMEOUT)),
                    events: Vec::new(),
                    wake_at: None,
                    note,
                    own: None,
                    claims: 0,
                    work: BTreeMap::new(),
                    fault: None,
                    has_failed: false,
                    is_leaving: false,
                    crashed: None,
                });
            }
            (Some(process), Step::Leave) => {
                process.is_leaving = true;
                process.events.push(Event::Left(None));
            }
            (Some(process), Step::Crash) => process.crashed = Some(now),
            (Some(process), Step::Inject(fault)) => process.fault = Some((fault, now)),
            (Some(process), Step::Heal) => process.fault = None,
            (Some(process), Step::Revoke) => {
                if let Some((token, work)) = process.work.iter_mut().next() {
                    work.is_revoked = true;
                    process.events.push(Event::Notice(*token));
                }
            }
            (None, _) | (Some(_), Step::Join { .. }) => {}
        }
    }

    fn broadcast(&mut self, rank: Rank, change: Change) {
        match change {
            Change::Joined(it) | Change::NoteSet(it) => _ = self.members.insert(rank, it),
            Change::Left | Change::Expired => _ = self.members.remove(&rank),
        }
        for process in self.processes.iter_mut().filter(|it| it.own.is_some() && it.is_active()) {
            if process.fault() != Some(Fault::LostWatch) {
                process.events.push(Event::Changed(rank, change));
            }
        }
    }

    /// What `membership.rs` does, and the expiry of a dead process's leases.
    fn run_membership(&mut self, at: usize) {
        let process = &mut self.processes[at];
        let (rank, note) = (rank(process.name), process.note);
        let is_blind = process.fault() == Some(Fault::LostWatch);
        let has_lasted = |since: u64| self.now >= since + TTL;
        if let Some(crashed) = process.crashed {
            self.queue.retain(|it| *it != at);
            if has_lasted(crashed) {
                self.slots.iter_mut().for_each(|slot| _ = slot.take_if(|(owner, _)| *owner == at));
                process.work.clear();
                process.own.take().inspect(|_| self.broadcast(rank, Change::Expired));
            }
        } else if process.is_leaving || is_blind && process.fault.is_some_and(|it| has_lasted(it.1))
        {
            if process.own.take().is_some() {
                self.states.reach_if(is_blind && !process.work.is_empty(), "detached with shards");
                process.events.push(Event::Detached);
                self.broadcast(rank, Change::Left);
            }
        } else if !is_blind && process.own.is_none() && !self.members.contains_key(&rank) {
            let token = self.token();
            self.broadcast(rank, Change::Joined(Member { token, note }));
            self.processes[at].own = Some(token);
            self.list(at);
        } else if let Some(token) = process.own.filter(|_| self.members[&rank].note != note) {
            self.broadcast(rank, Change::NoteSet(Member { token, note }));
        }
    }

    fn list(&mut self, at: usize) {
        let process = &mut self.processes[at];
        let listed = |own| Event::Listed(own, Duration::from_secs(TTL), self.members.clone());
        process.events.extend(process.own.filter(|_| !process.is_leaving).map(listed));
    }

    /// What the application does, and the end of a lease after its stop timeout.
    fn run_work(&mut self, at: usize) {
        let (now, process) = (self.now, &mut self.processes[at]);
        let (fault, is_stuck) = (process.fault(), process.is_stuck());
        for (&token, work) in &mut process.work {
            let slot = &mut self.slots[work.slot];
            if work.noticed.is_some_and(|noticed| now >= noticed + STOP_TIMEOUT + TTL)
                && slot.take_if(|it| it.1 == token).is_some()
            {
                self.states.reach("stop timeout");
                process.events.push(Event::Lost(token));
            }
            let Some(started) = work.started else {
                if fault != Some(Fault::Hangs) {
                    process.events.push(Event::Asked(token));
                    work.started = Some(now);
                    self.starts += usize::from(!work.has_returned);
                }
                continue;
            };
            let fails = self.poison >> work.slot & 1 == 1
                || matches!(fault, Some(Fault::Fails { slots, after })
                    if slots >> work.slot & 1 == 1 && now >= started + after);
            if is_stuck || work.has_returned {
                continue;
            }
            if fault == Some(Fault::RefusedTokens) {
                process.events.push(Event::TokenRefused(token));
            }
            if work.noticed.is_some() || fails || fault == Some(Fault::RefusedTokens) {
                work.has_returned = true;
                process.has_failed |= work.noticed.is_none();
                process.events.push(Event::Returned(token, work.noticed.is_some()));
            }
        }
        // A withdrawn offer stays until the application asks for it.
        let holds = |token| self.slots.contains(&Some((at, token)));
        process.work.retain(|token, it| holds(*token) || !it.has_returned || it.started.is_none());
    }

    /// What `worker.rs` does.
    fn run_balancer(&mut self, at: usize) {
        let (now, process) = (self.start + Duration::from_secs(self.now), &mut self.processes[at]);
        if process.events.is_empty() && process.wake_at.is_none_or(|time| time > now) {
            return;
        }
        let actions = process.balancer.step(process.events.drain(..), now);
        let is_blind = process.fault() == Some(Fault::LostWatch);
        let is_detached = is_blind && process.own.is_none() && !process.is_leaving;
        for (token, _) in actions.stop {
            let work = process.work.get_mut(&token).expect("a stopped shard was granted");
            assert!(!is_detached || work.is_revoked, "a detached worker has stopped a shard");
            work.noticed = Some(self.now);
            if work.started.is_none() {
                self.states.reach_if(process.fault.is_some(), "an offer is withdrawn");
                work.has_returned = true;
                process.events.push(Event::Returned(token, true));
            }
        }
        self.queue.retain(|it| *it != at || !actions.requeue);
        for (token, _) in actions.end {
            let has_returned = process.work.get(&token).is_none_or(|work| work.has_returned);
            assert!(has_returned, "a shard was released while its work ran");
            self.slots.iter_mut().for_each(|slot| _ = slot.take_if(|it| it.1 == token));
        }
        if actions.count_owners {
            let owned = self.slots.iter().flatten().count() as u64;
            process.events.push(Event::Counted(owned));
        }
        self.states.reach_if(actions.stats.unowned > 0, "unowned shards are reported");
        self.states.reach_if(actions.note.capacity.is_some_and(|it| it > 0), "a partial capacity");
        (process.claims, process.note, process.wake_at) =
            (actions.claims, actions.note, actions.wake_at);
    }

    fn held(&self, at: usize) -> usize {
        self.slots.iter().flatten().filter(|(owner, _)| *owner == at).count()
    }

    fn update_claims(&mut self, at: usize) {
        let (held, process) = (self.held(at), &mut self.processes[at]);
        let mut wanted = process.claims;
        if let Some(Fault::Quota(quota)) = process.fault()
            && held + wanted > quota
        {
            wanted = quota.saturating_sub(held);
            process.events.push(Event::ClaimRefused);
        }
        self.queue
            .retain(|it| *it != at || wanted.checked_sub(1).inspect(|it| wanted = *it).is_some());
        self.queue.extend(std::iter::repeat_n(at, wanted));
    }

    fn grant(&mut self) {
        while let Some(slot) = self.slots.iter().position(Option::is_none)
            && let Some(at) = self.queue.pop_front()
        {
            let token = self.token();
            self.slots[slot] = Some((at, token));
            let process = &mut self.processes[at];
            process.claims -= 1;
            process.events.push(Event::Granted(token, slot as u32));
            let work = Work { slot, ..Work::default() };
            process.work.insert(token, work);
        }
    }

    /// Runs one second. Messages are fast, so the second has several rounds of them.
    fn tick(&mut self) {
        self.now += 1;
        for round in 0..8 {
            if round > 0
                && self.processes.iter().all(|it| it.events.is_empty() || it.crashed.is_some())
            {
                break;
            }
            // The order of the processes changes, because it decides races for the queue.
            let (count, first) = (self.processes.len(), self.now as usize);
            for at in (0..count).map(|at| (at + first) % count) {
                if self.processes[at].crashed.is_none() {
                    self.run_balancer(at);
                    self.update_claims(at);
                    self.run_work(at);
                }
                self.run_membership(at);
            }
            self.grant();
        }
        self.check_idle_shards();
    }

    /// Whether a shard makes progress, or is idle for one of the reasons that the guide lists.
    fn is_served(&self, slot: usize) -> bool {
        let Some((at, token)) = self.slots[slot] else { return self.poison >> slot & 1 == 1 };
        let (process, work) = (&self.processes[at], &self.processes[at].work[&token]);
        let is_running = work.started.is_some() && !work.has_returned;
        // Hung work is not detected before its stop notice, and then has its stop timeout.
        self.poison >> slot & 1 == 1 || is_running && (process.can_run(slot) || process.is_stuck())
    }

    fn check_idle_shards(&mut self) {
        let has_room = self.processes.iter().enumerate().any(|(at, it)| {
            let is_healthy = it.is_active() && it.fault.is_none() && it.own.is_some();
            is_healthy && it.note.at_most.is_none_or(|limit| self.held(at) < limit as usize)
        });
        // A shard can wait for a backoff on each failing worker. Several of them can pass it around
        // more than once.
        let failing =
            self.processes.iter().filter(|it| it.is_active()).map(|it| match it.fault() {
                Some(Fault::Fails { after, .. }) => 2 * after + BACKOFF_MAX,
                _ if it.has_failed => BACKOFF_MAX,
                _ => 0,
            });
        let limit =
            2 * TTL + failing.clone().filter(|it| *it > 0).count() as u64 * failing.sum::<u64>();
        for slot in 0..self.slots.len() {
            let is_idle = has_room && !self.is_served(slot);
            let (current, total) = &mut self.idle[slot];
            *current = if is_idle { *current + 1 } else { 0 };
            *total += u64::from(is_idle);
            assert!(*current <= limit, "shard {slot} is idle for {current} s at {} s", self.now);
        }
    }

    fn run(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.tick());
    }

    /// Performs a step, and runs for a while. The bounds on idle times begin again.
    fn step(&mut self, name: usize, step: Step, seconds: u64) {
        let is_blind = |it: &Process| it.fault() == Some(Fault::LostWatch);
        let was_blind =
            self.processes.iter().position(|it| it.name == name && it.is_active() && is_blind(it));
        self.perform(name, step);
        was_blind.into_iter().for_each(|at| self.list(at));
        self.idle.fill((0, 0));
        self.run(seconds);
    }

    /// The number of shards of each worker, and the numbers that a round-robin deal gives.
    fn shares(&self) -> [BTreeMap<Rank, usize>; 2] {
        let active = || self.processes.iter().enumerate().filter(|(_, it)| it.is_active());
        let limits = BTreeMap::from_iter(active().map(|(_, it)| (rank(it.name), it.note.at_most)));
        let mut dealt = BTreeMap::from_iter(limits.keys().map(|rank| (*rank, 0)));
        let turns = (0..self.slots.len() as u32).flat_map(|round| {
            limits.iter().filter(move |(_, limit)| limit.is_none_or(|limit| round < limit))
        });
        turns.take(self.slots.len()).for_each(|(rank, _)| *dealt.entry(*rank).or_default() += 1);
        [active().map(|(at, it)| (rank(it.name), self.held(at))).collect(), dealt]
    }

    /// Checks that the shares are even, that no worker is limited, and that work has started
    /// `starts` times in total.
    fn check_settled(&self, starts: usize) {
        let [held, dealt] = self.shares();
        assert_eq!((held, self.starts), (dealt, starts), "at {} s", self.now);
        assert!(self.processes.iter().all(|it| !it.is_active() || it.note.capacity.is_none()));
        assert!((0..self.slots.len()).all(|it| self.slots[it].is_none() || self.is_served(it)));
    }
}

fn steps() -> impl Strategy<Value = Vec<(usize, Step, u64)>> {
    let after = || prop_oneof![3 => Just(0), 1 => 1..50_u64];
    let fault = prop_oneof![
        2 => Just(Fault::Hangs),
        2 => Just(Fault::Deadlocks),
        2 => after().prop_map(|after| Fault::Fails { slots: u16::MAX, after }),
        3 => (any::<u16>(), after()).prop_map(|(slots, after)| Fault::Fails { slots, after }),
        1 => Just(Fault::RefusedTokens),
        1 => (0..4_usize).prop_map(Fault::Quota),
        2 => Just(Fault::LostWatch),
    ];
    let step = prop_oneof![
        6 => prop::option::weighted(0.25, 1..5_u32).prop_map(|at_most| Step::Join { at_most }),
        2 => Just(Step::Leave),
        2 => Just(Step::Crash),
        5 => fault.prop_map(Step::Inject),
        1 => Just(Step::Heal),
        1 => Just(Step::Revoke),
    ];
    prop::collection::vec((0..WORKERS, step, prop_oneof![0..3_u64, 0..30_u64, 0..150_u64]), 1..20)
}

/// Takes the number of shards, the slots on which all work fails, and the steps.
fn run_sequence((count, poison, steps): (usize, u16, Vec<(usize, Step, u64)>), states: &States) {
    let mut world = World {
        states,
        start: Instant::now(),
        now: 0,
        next_token: 0,
        slots: vec![None; count],
        queue: VecDeque::new(),
        members: BTreeMap::new(),
        processes: Vec::new(),
        poison,
        starts: 0,
        idle: vec![(0, 0); count],
    };
    for (name, step, seconds) in steps {
        world.step(name, step, seconds);
    }

    // Under lasting faults, the failing workers try again ever more rarely.
    world.run(RECOVERY);
    world.idle.iter_mut().for_each(|(_, total)| *total = 0);
    world.run(3 * RECOVERY);
    let worst = world.idle.iter().map(|(_, total)| *total).max().unwrap_or(0);
    let active = || world.processes.iter().filter(|it| it.is_active());
    let cost = active().map(|it| match it.fault() {
        Some(Fault::Fails { after, .. }) => 2 * after + TTL,
        Some(Fault::RefusedTokens) => TTL,
        _ => 0,
    });
    assert!(worst <= 6 * cost.sum::<u64>() + 2 * TTL, "a shard was idle for {worst} s");
    let is_mixed = active().any(|it| it.fault.is_some()) && active().any(|it| it.fault.is_none());
    states.reach_if(is_mixed, "a lasting fault beside a healthy worker");

    world.poison = 0;
    (0..WORKERS).for_each(|name| world.step(name, Step::Heal, 0));
    world.processes.iter_mut().for_each(|process| process.fault = None);
    world.run(RECOVERY);
    let starts = world.starts;
    world.run(2 * RECOVERY);
    world.check_settled(starts);

    // A join and a departure move only that worker's share.
    let owned = world.slots.iter().flatten().count();
    world.step(WORKERS, Step::Join { at_most: None }, TTL);
    let share = world.shares()[1][&rank(WORKERS)];
    world.check_settled(starts + share);
    world.step(WORKERS, Step::Leave, TTL);
    world.check_settled(starts + 2 * share - (count - owned));

    // A worker whose work hangs collects no shards during a rollout of the others.
    world.step(WORKERS, Step::Join { at_most: None }, TTL);
    world.step(WORKERS, Step::Inject(Fault::Deadlocks), 0);
    let others = world.processes.iter().filter(|it| it.is_active() && it.name != WORKERS);
    let others = Vec::from_iter(others.map(|it| (it.name, it.note.at_most)));
    let (hung, mut largest_share) = (world.processes.len() - 1, share);
    for (name, at_most) in others.repeat(2) {
        world.step(name, Step::Leave, 2);
        largest_share = largest_share.max(world.shares()[1][&rank(WORKERS)]);
        world.step(name, Step::Join { at_most }, 2);
    }
    world.run(TTL);
    assert!(world.held(hung) <= largest_share, "the hung worker has collected shards");
    assert!(world.held(hung) <= share || world.processes[hung].note.capacity.is_some());
}

#[test]
fn no_shard_stays_idle_beside_a_healthy_worker_and_the_shares_settle_after_the_faults() {
    let required = [
        "a partial capacity",
        "an offer is withdrawn",
        "detached with shards",
        "stop timeout",
        "unowned shards are reported",
        "a lasting fault beside a healthy worker",
    ];
    let poison = prop_oneof![3 => Just(0), 1 => (0..4).prop_map(|slot| 1_u16 << slot)];
    let cases = (1..=13_usize, poison, steps());
    leasehold_sequences::check(300, cases, &required, run_sequence);
}

/// Random sequences find this too rarely.
#[test]
fn the_queued_claims_of_failing_workers_do_not_take_their_failed_shards_back() {
    let join = Step::Join { at_most: None };
    let fails_late = Step::Inject(Fault::Fails { slots: u16::MAX, after: 31 });
    let steps = vec![
        (3, join, 0),
        (3, Step::Inject(Fault::RefusedTokens), 0),
        (0, join, 0),
        (1, join, 0),
        (1, fails_late, 0),
    ];
    run_sequence((3, 0, steps), &States::default());
}
