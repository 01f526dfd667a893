//! The decisions of a worker, as a function from events to actions. It does no I/O, and reads no
//! clock. `clients/go/balancer.go` has the same rules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leasehold_types::{FencingToken, WorkerNote};
use tokio::time::Instant;

use super::failures::Failures;
use super::group::{Change, Group, Member, Rank};
use crate::lease::monitor::WorkerStats;

/// Maximum number of queued claims per worker. A larger rebalance takes several rounds.
const CLAIMS_MAX: usize = 1_000;
/// How long a worker announces its capacity after a refused claim. Each retry renews this time.
const REFUSAL_LIMIT: Duration = Duration::from_secs(5);
/// The shards' owners are counted this long after a change of the group, so that moves have ended.
const COUNT_DELAY: Duration = Duration::from_secs(1);
const COUNT_INTERVAL: Duration = Duration::from_secs(10);

/// The problem for which a worker stops its shards. `None` for a normal hand-over.
pub(super) type Trouble = Option<Arc<str>>;

#[derive(Clone, Debug)]
pub(super) enum Event {
    /// The worker holds its own lease with this token and ttl, and has listed its group.
    Listed(FencingToken, Duration, BTreeMap<Rank, Member>),
    /// The watch has reported a change of the group.
    Changed(Rank, Change),
    /// The worker has released its own lease, because it cannot follow the group.
    Detached,
    /// The worker leaves, or has lost its own lease.
    Left(Trouble),
    /// This many shards of the group have an owner.
    Counted(u64),
    /// The cluster has refused a claim, for example because of a quota.
    ClaimRefused,
    /// A claim has got this slot, and the shard is offered to the application.
    Granted(FencingToken, u32),
    /// The application has asked for this shard. The offer may have been withdrawn by now.
    Asked(FencingToken),
    /// The shard's lease has a stop notice.
    Notice(FencingToken),
    /// The shard's lease is lost.
    Lost(FencingToken),
    /// The shard's lease is lost, because a store has refused its token.
    TokenRefused(FencingToken),
    /// The shard's work has ended. The flag says whether it has succeeded.
    Returned(FencingToken, bool),
}

/// What the worker must do after a step.
#[derive(Debug)]
pub(super) struct Actions {
    /// Give these shards a stop notice, or withdraw them if their work has not begun.
    pub(super) stop: Vec<(FencingToken, Trouble)>,
    /// End these leases. The flag says whether the lock-delay is skipped.
    pub(super) end: Vec<(FencingToken, bool)>,
    /// Whether to cancel all claims before these leases end. Otherwise the worker's own claim could
    /// take each failed shard back, ahead of a healthy worker.
    pub(super) requeue: bool,
    /// Keep this many claims in the queue.
    pub(super) claims: usize,
    /// Keep this note on the worker's own lease.
    pub(super) note: WorkerNote,
    /// Whether to count the shards that have an owner.
    pub(super) count_owners: bool,
    pub(super) stats: WorkerStats,
    /// Take the next step at this time, even without an event.
    pub(super) wake_at: Option<Instant>,
}

#[derive(Clone, Debug)]
enum Standing {
    /// The worker follows its group. The token is that of its own lease.
    Member(FencingToken),
    /// The worker keeps its shards, and claims none. The others cover all shards without it.
    Detached,
    /// The worker stops its shards.
    Outside(Trouble),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The application must start the work by this time.
    Offered {
        deadline: Instant,
    },
    Running {
        since: Instant,
    },
    /// The work has failed. The worker keeps the lease, because its next claim would get the same
    /// slot immediately.
    Backoff {
        until: Instant,
    },
    /// The work has a stop notice.
    Stopping {
        overdue_at: Instant,
    },
    /// The work ignores its stop notice.
    Overdue,
    /// The lease is lost, but the work has not ended.
    Lost,
}

#[derive(Debug)]
struct Shard {
    slot: u32,
    phase: Phase,
}

#[derive(Debug)]
pub(super) struct Balancer {
    /// The name of the group, for the log.
    name: String,
    /// The note of the last step.
    note: WorkerNote,
    stop_timeout: Duration,
    ttl: Duration,
    group: Group,
    standing: Standing,
    shards: BTreeMap<FencingToken, Shard>,
    /// The ends of the backoffs of shards whose tokens a store has refused.
    pauses: Vec<Instant>,
    failures: Option<Failures>,
    refused_until: Option<Instant>,
    /// Whether an offer has timed out since the application last asked for a shard.
    is_stalled: bool,
    /// The number of the group's shards without an owner, and when to count them again.
    unowned: u64,
    count_at: Option<Instant>,
    stop: Vec<(FencingToken, Trouble)>,
    end: Vec<(FencingToken, bool)>,
}

impl Balancer {
    pub(super) fn new(name: &str, note: WorkerNote, stop_timeout: Duration) -> Self {
        Self {
            name: name.to_owned(),
            note,
            stop_timeout,
            ttl: Duration::ZERO,
            group: Group::default(),
            standing: Standing::Outside(None),
            shards: BTreeMap::new(),
            pauses: Vec::new(),
            failures: None,
            refused_until: None,
            is_stalled: false,
            unowned: 0,
            count_at: None,
            stop: Vec::new(),
            end: Vec::new(),
        }
    }

    /// Applies the events and the timers that are due. It takes a batch of events, because the cost
    /// of a step grows with the number of shards.
    pub(super) fn step(
        &mut self,
        events: impl IntoIterator<Item = Event>,
        now: Instant,
    ) -> Actions {
        self.failures.take_if(|failures| failures.are_forgotten(now));
        events.into_iter().for_each(|event| self.apply(event, now));
        self.expire_timers(now);
        let share = self.stop_excess_shards(now);
        self.update_capacity(now);
        // Stopping shards count too. Otherwise a worker whose work hangs would collect shards.
        let taken = self.count(|phase| phase != Phase::Lost) + self.pauses.len();
        Actions {
            claims: share.saturating_sub(taken).min(self.claims_max()),
            note: self.note,
            count_owners: self.is_count_due(now),
            stats: self.stats(),
            wake_at: self.next_timer(now),
            stop: std::mem::take(&mut self.stop),
            requeue: self.note.capacity.is_some()
                && self.end.iter().any(|(_, has_succeeded)| !has_succeeded),
            end: std::mem::take(&mut self.end),
        }
    }

    fn apply(&mut self, event: Event, now: Instant) {
        match event {
            Event::Listed(_, ttl, members) if self.is_member() => {
                self.group.poll(members, ttl, now)
            }
            Event::Listed(own, ttl, members) => {
                (self.standing, self.ttl, self.group.members) =
                    (Standing::Member(own), ttl, members);
            }
            Event::Changed(rank, change) => {
                self.group.apply(rank, change, self.ttl, now);
                self.count_at = self.count_at.map(|at| at.min(now + COUNT_DELAY));
            }
            Event::Detached if self.is_member() => self.standing = Standing::Detached,
            Event::Detached => {}
            Event::Left(trouble) => self.standing = Standing::Outside(trouble),
            Event::Counted(owned) => {
                self.set_unowned(u64::from(self.note.count).saturating_sub(owned))
            }
            Event::ClaimRefused => self.refused_until = Some(now + REFUSAL_LIMIT),
            Event::Granted(token, slot) => {
                let phase = Phase::Offered { deadline: now + self.ttl / 3 };
                self.shards.insert(token, Shard { slot, phase });
            }
            Event::Asked(token) => {
                self.is_stalled = false;
                if let Some(Phase::Offered { .. }) = self.phase(token) {
                    self.set_phase(token, Phase::Running { since: now });
                }
            }
            Event::Notice(token) => self.stop_shard(token, None, now),
            Event::Lost(token) | Event::TokenRefused(token) => {
                // Without a pause, the worker would spin if the store also refuses new tokens.
                if let (Event::TokenRefused(_), Some(Phase::Running { since })) =
                    (event, self.phase(token))
                {
                    let until = self.record_failure(token, since, "has a refused token", now);
                    self.pauses.push(until);
                }
                self.stop_shard(token, None, now);
                self.set_phase(token, Phase::Lost);
            }
            Event::Returned(token, has_succeeded) => match self.phase(token) {
                Some(Phase::Running { since }) => {
                    let problem = "failed, or returned before it was asked to stop";
                    let until = self.record_failure(token, since, problem, now);
                    self.set_phase(token, Phase::Backoff { until });
                }
                _ => self.end_lease(token, has_succeeded),
            },
        }
    }

    /// Returns the end of the shard's backoff.
    fn record_failure(
        &mut self,
        token: FencingToken,
        started: Instant,
        problem: &str,
        now: Instant,
    ) -> Instant {
        let (name, slot) = (&self.name, self.shards[&token].slot);
        let backoff =
            self.failures.get_or_insert(Failures::new(now)).record(slot, token, started, now);
        tracing::warn!("the work on {name}#{slot} {problem}; restarting it in {backoff:?}");
        now + backoff
    }

    fn expire_timers(&mut self, now: Instant) {
        self.pauses.retain(|until| *until > now);
        self.refused_until.take_if(|until| *until <= now);
        let is_due = |shard: &Shard| shard.phase.timer().is_some_and(|at| at <= now);
        let due = self.shards.iter().filter(|(_, shard)| is_due(shard));
        for (token, slot, phase) in Vec::from_iter(due.map(|(at, it)| (*at, it.slot, it.phase))) {
            match phase {
                Phase::Stopping { .. } => {
                    tracing::warn!(
                        "the work on {}#{slot} is still running after its stop notice; the shard \
                         is idle until the work returns, or until stop_timeout ends its lease",
                        self.name
                    );
                    self.set_phase(token, Phase::Overdue);
                }
                _ => {
                    self.is_stalled |= matches!(phase, Phase::Offered { .. });
                    self.stop_shard(token, None, now);
                }
            }
        }
    }

    /// Stops the shards above the share: first the failed ones, and then the newest. Returns how
    /// many shards the worker may claim in total.
    fn stop_excess_shards(&mut self, now: Instant) -> usize {
        let (share, trouble) = match &self.standing {
            Standing::Member(own) => (self.group.share(*own, now), None),
            Standing::Outside(trouble) => (0, trouble.clone()),
            Standing::Detached => return 0,
        };
        if self.count(Phase::is_active) > share {
            let active = self.shards.iter().filter(|(_, shard)| shard.phase.is_active());
            let has_failed = |shard: &Shard| matches!(shard.phase, Phase::Backoff { .. });
            let mut order = Vec::from_iter(active.map(|(token, it)| (has_failed(it), *token)));
            order.sort_unstable();
            for (_, token) in order.drain(share..) {
                self.stop_shard(token, trouble.clone(), now);
            }
        }
        share
    }

    fn stop_shard(&mut self, token: FencingToken, trouble: Trouble, now: Instant) {
        match self.phase(token) {
            Some(Phase::Offered { .. } | Phase::Running { .. }) => {
                let overdue_at = now + self.ttl.min(self.stop_timeout);
                self.set_phase(token, Phase::Stopping { overdue_at });
                self.stop.push((token, trouble));
            }
            Some(Phase::Backoff { .. }) => self.end_lease(token, false),
            Some(Phase::Stopping { .. } | Phase::Overdue | Phase::Lost) | None => {}
        }
    }

    fn end_lease(&mut self, token: FencingToken, work_stopped: bool) {
        self.end.extend(self.shards.remove(&token).map(|_| (token, work_stopped)));
    }

    /// Sets the capacity to the number of working shards, if the worker cannot run more.
    fn update_capacity(&mut self, now: Instant) {
        let causes = [
            (self.is_stalled, "the application has not started a shard within a third of the ttl"),
            (self.has_overdue_work(), "its work ignores a stop notice"),
            (self.refused_until.is_some(), "the cluster refuses its claims"),
            (self.limited_until().is_some_and(|until| until > now), "its work fails repeatedly"),
        ];
        let cause = causes.into_iter().find_map(|(applies, cause)| applies.then_some(cause));
        let working = || self.count(|phase| self.works_from(phase).is_some_and(|at| at <= now));
        let capacity = cause.map(|_| working() as u32);
        match (self.note.capacity, cause.zip(capacity)) {
            (None, Some((cause, capacity))) => tracing::warn!(
                "this worker of {} lowers its capacity to {capacity}, because {cause}; other \
                 workers take the rest of its share",
                self.name
            ),
            (Some(_), None) => tracing::info!("this worker of {} takes its full share", self.name),
            _ => {}
        }
        self.note.capacity = capacity;
    }

    /// A worker that fails queues only as many claims as it has working shards. So the healthy
    /// workers get most of the free shards, even if one bad shard has lowered all capacities.
    fn claims_max(&self) -> usize {
        match self.note.capacity {
            None => CLAIMS_MAX,
            Some(_) if self.is_stalled => 0,
            // Work that hangs looks as if it works, and more claims would only be refused.
            Some(_) if self.has_overdue_work() || self.refused_until.is_some() => 1,
            Some(capacity) => (capacity as usize).clamp(1, CLAIMS_MAX),
        }
    }

    /// A healthy group is not counted, because that would cost a request for each worker.
    fn is_count_due(&mut self, now: Instant) -> bool {
        if !self.is_member() || !self.group.may_lack_owners(self.note.count) {
            self.count_at = None;
            self.set_unowned(0);
            return false;
        }
        let at = self.count_at.get_or_insert(now + COUNT_DELAY);
        let is_due = *at <= now;
        if is_due {
            *at = now + COUNT_INTERVAL;
        }
        is_due
    }

    fn set_unowned(&mut self, unowned: u64) {
        let (name, count) = (&self.name, self.note.count);
        match (std::mem::replace(&mut self.unowned, unowned), unowned) {
            (old, new) if old == new || !self.is_member() => {}
            (_, 0) => tracing::info!("all shards of {name} have an owner again"),
            _ => tracing::warn!(
                "{unowned} of the {count} shards of {name} have no owner; add workers, raise \
                 at_most, or repair the workers that have lowered their capacity"
            ),
        }
    }

    fn stats(&self) -> WorkerStats {
        let is_idle = |phase| matches!(phase, Phase::Backoff { .. } | Phase::Overdue);
        let is_ready = self.is_member() && !self.is_stalled && self.note.capacity != Some(0);
        WorkerStats {
            running: self.count(|phase| matches!(phase, Phase::Running { .. })) as u64,
            idle: (self.count(is_idle) + self.pauses.len()) as u64,
            unowned: self.unowned,
            ready: is_ready.into(),
        }
    }

    fn next_timer(&self, now: Instant) -> Option<Instant> {
        let phases = self.shards.values().map(|shard| shard.phase);
        let of_shards = phases.filter_map(|phase| phase.timer().or(self.works_from(phase)));
        let others =
            [self.limited_until(), self.refused_until, self.count_at, self.group.next_change(now)];
        let all = of_shards.chain(self.pauses.iter().copied()).chain(others.into_iter().flatten());
        all.filter(|at| *at > now).min()
    }

    /// From when a running shard counts towards the capacity.
    fn works_from(&self, phase: Phase) -> Option<Instant> {
        let Phase::Running { since } = phase else { return None };
        Some(self.failures.as_ref().map_or(since, |failures| failures.works_from(since)))
    }

    fn limited_until(&self) -> Option<Instant> {
        self.failures.as_ref().map(Failures::limited_until)
    }

    fn has_overdue_work(&self) -> bool {
        self.count(|phase| phase == Phase::Overdue) > 0
    }

    const fn is_member(&self) -> bool {
        matches!(self.standing, Standing::Member(_))
    }

    fn count(&self, matches: impl Fn(Phase) -> bool) -> usize {
        self.shards.values().filter(|shard| matches(shard.phase)).count()
    }

    fn phase(&self, token: FencingToken) -> Option<Phase> {
        self.shards.get(&token).map(|shard| shard.phase)
    }

    fn set_phase(&mut self, token: FencingToken, phase: Phase) {
        self.shards.entry(token).and_modify(|shard| shard.phase = phase);
    }
}

impl Phase {
    /// Whether the worker has not begun to give the shard up.
    const fn is_active(self) -> bool {
        matches!(self, Self::Offered { .. } | Self::Running { .. } | Self::Backoff { .. })
    }

    const fn timer(self) -> Option<Instant> {
        match self {
            Self::Offered { deadline: at }
            | Self::Backoff { until: at }
            | Self::Stopping { overdue_at: at } => Some(at),
            Self::Running { .. } | Self::Overdue | Self::Lost => None,
        }
    }
}
