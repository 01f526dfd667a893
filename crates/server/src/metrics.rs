//! The metrics of leases and leaders. Requests are counted in the pipeline.
//!
//! Only the leader counts grants, ends and renewals, so that the sum over all nodes is right. Every
//! node knows the numbers of leases and of waiting claims from the events, so a scrape does not
//! scan the claims.

use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::admin::v1::ClaimState;
use leasehold_core::LeaseState;
use leasehold_host::{Histogram, Monitor, Scrape};
use leasehold_raft::{AppliedBatch, Change, Member, Node};
use leasehold_types::{Event, EventKind, NodeId, Revision};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::history::{History, end_of_lease};
use crate::shard_groups::ShardGroups;

/// The reason labels of `claims_ended_total`. The last one is for a claim that left the queue
/// without a lease.
const ENDS: [&str; 6] = ["released", "expired", "forced", "abandoned", "revoked", "gave_up"];

/// The metrics of one resource group.
#[derive(Clone, Debug)]
struct Group {
    leases: i64,
    waiters: i64,
    grants: u64,
    ends: [u64; ENDS.len()],
    waits: Histogram,
    holds: Histogram,
}

#[derive(Clone, Debug)]
struct Counts {
    groups: Vec<Group>,
    /// The leases and waiters were counted in the state at this revision, so only later events
    /// change them. `None` while a count is in progress.
    counted_at: Option<Revision>,
    /// The number of timely and of late renewals.
    renewals: [u64; 2],
    last_leader: Option<NodeId>,
    leader_changes: u64,
    /// The total time without a leader, and the start of the current leaderless period.
    leaderless: (Duration, Option<Instant>),
}

/// Receives every change of the state and of the leader, for the metrics and the history.
#[derive(Debug)]
pub(crate) struct Recorder {
    node: Node,
    monitor: Arc<Monitor>,
    history: Arc<History>,
    counts: Mutex<Counts>,
    /// It follows the same events as the numbers of leases. Lock it after `counts`.
    pub(crate) shard_groups: Mutex<ShardGroups>,
}

impl Recorder {
    pub(crate) fn new(node: Node, monitor: Arc<Monitor>, history: Arc<History>) -> Arc<Self> {
        let groups = monitor.prefixes.labels().map(|_| {
            let (waits, holds) = (Histogram::long(), Histogram::long());
            Group { leases: 0, waiters: 0, grants: 0, ends: [0; ENDS.len()], waits, holds }
        });
        let counts = Mutex::new(Counts {
            groups: groups.collect(),
            counted_at: Some(Revision(0)),
            renewals: [0; 2],
            last_leader: None,
            leader_changes: 0,
            leaderless: (Duration::ZERO, None),
        });
        Arc::new(Self { node, monitor, history, counts, shard_groups: Mutex::default() })
    }

    /// Records a change. If `lost_until` is set, the hub has missed changes up to that revision.
    pub(crate) fn on_change(self: &Arc<Self>, change: &Change, lost_until: Option<Revision>) {
        self.history.on_change(change, lost_until);
        match change {
            Change::SnapshotInstalled { revision, .. } => self.on_gap(*revision),
            Change::Batch(batch) => {
                lost_until.inspect(|revision| self.on_gap(*revision));
                self.count(batch);
            }
        }
    }

    /// Counts the claims again, because their events up to `revision` are missing.
    pub(crate) fn on_gap(self: &Arc<Self>, revision: Revision) {
        if self.counts.lock().counted_at.take_if(|counted| *counted < revision).is_none() {
            return;
        }
        let (this, node) = (self.clone(), self.node.clone());
        // No batch is applied while this closure runs, so no later event can arrive before
        // `counted_at` is set.
        let count = move |state: &LeaseState| {
            let mut found = vec![(0, 0); this.monitor.prefixes.labels().count()];
            for (name, leases, waiters) in state.counts() {
                let group = &mut found[this.monitor.prefixes.group_of(name.as_str())];
                *group = (group.0 + leases as i64, group.1 + waiters as i64);
            }
            let shard_groups = ShardGroups::of(state);
            let counts = &mut *this.counts.lock();
            counts.groups.iter_mut().zip(found).for_each(|(it, n)| (it.leases, it.waiters) = n);
            counts.counted_at = Some(state.revision());
            *this.shard_groups.lock() = shard_groups;
        };
        // The query fails only if the node is stopping.
        self.node.runtime().spawn(Box::pin(async move { drop(node.query(count).await) }));
    }

    fn count(&self, batch: &AppliedBatch) {
        let counts = &mut *self.counts.lock();
        let step = i64::from(counts.counted_at.is_some_and(|at| at < batch.revision));
        if step == 1 {
            let shard_groups = &mut *self.shard_groups.lock();
            batch.events.iter().for_each(|event| shard_groups.apply(event));
        }
        for event in &batch.events {
            let group = &mut counts.groups[self.monitor.prefixes.group_of(event.resource.as_str())];
            let (leases, waiters) = match event.kind {
                EventKind::Queued { .. } => (0, 1),
                EventKind::Granted { .. } => (1, -i64::from(event.details.lasted_ms.is_some())),
                EventKind::Ended { token: Some(_), .. } => (-1, 0),
                EventKind::Ended { token: None, .. } => (0, -1),
                EventKind::Disconnected
                | EventKind::Reconnected
                | EventKind::NoteSet { .. }
                | EventKind::Revoked { .. } => (0, 0),
            };
            group.leases += leases * step;
            group.waiters += waiters * step;
            if batch.is_proposed_here {
                count_on_leader(group, event);
            }
        }
        if batch.is_proposed_here {
            counts.renewals[0] += batch.renewals.timely;
            counts.renewals[1] += batch.renewals.late.len() as u64;
        }
    }

    /// Records a leader change, or the loss of the leader.
    pub(crate) fn on_leader(&self, leader: Option<&Member>, term: u64) {
        self.history.on_leader(leader, term);
        let (counts, now) = (&mut *self.counts.lock(), self.node.runtime().now());
        let (total, since) = &mut counts.leaderless;
        *total += since.take().map_or(Duration::ZERO, |since| now - since);
        match leader.map(Member::node_id) {
            None => *since = Some(now),
            new => {
                let old = std::mem::replace(&mut counts.last_leader, new);
                counts.leader_changes += u64::from(old.is_some() && old != new);
            }
        }
    }

    pub(crate) fn export(&self, scrape: &mut Scrape) {
        let counts = self.counts.lock().clone();
        let groups = || self.monitor.prefixes.labels().map(|it| [it]).zip(&counts.groups);
        let known = || groups().filter(|_| counts.counted_at.is_some());
        let by = ["prefix"];
        let leases = known().map(|(prefix, it)| (prefix, it.leases as f64));
        scrape.gauges("leases", "Leases currently held", by, leases);
        let waiters = known().map(|(prefix, it)| (prefix, it.waiters as f64));
        scrape.gauges("waiters", "Claims currently waiting in a queue", by, waiters);
        let mut degraded = vec![(0, 0); counts.groups.len()];
        for (name, group) in self.shard_groups.lock().degraded() {
            let (unowned, limited) = &mut degraded[self.monitor.prefixes.group_of(name)];
            (*unowned, *limited) = (*unowned + group.unowned(), *limited + group.limited_workers());
        }
        let unowned = known().zip(&degraded).map(|((prefix, _), it)| (prefix, it.0 as f64));
        let help = "Shards without an owner, in the groups that have a live worker";
        scrape.gauges("unowned_shards", help, by, unowned);
        let limited = known().zip(&degraded).map(|((prefix, _), it)| (prefix, it.1 as f64));
        let help = "Shard workers that have lowered their capacity, because they cannot run more";
        scrape.gauges("limited_shard_workers", help, by, limited);
        let grants = groups().map(|(prefix, it)| (prefix, it.grants));
        scrape.counters("grants", "Leases granted while this node was the leader", by, grants);
        let ends = groups().flat_map(|([prefix], it)| {
            ENDS.map(|reason| [prefix, reason]).into_iter().zip(it.ends)
        });
        let help = "Claims that ended while this node was the leader, by reason";
        scrape.counters("claims_ended", help, ["prefix", "reason"], ends);
        let waits = groups().map(|(prefix, it)| (prefix, it.waits.clone()));
        scrape.add(
            "wait_duration_seconds",
            "Time spent waiting for a grant, in lease time",
            by,
            waits,
        );
        let holds = groups().map(|(prefix, it)| (prefix, it.holds.clone()));
        scrape.add("hold_duration_seconds", "How long leases were held, in lease time", by, holds);
        let renewals = [["false"], ["true"]].into_iter().zip(counts.renewals);
        let help = "Lease renewals; a renewal is late if less than a third of the ttl was left";
        scrape.counters("renewals", help, ["late"], renewals);
        let changes = counts.leader_changes as f64;
        scrape.counter("leader_changes", "Leader changes seen by this node", changes);
        let (total, since) = counts.leaderless;
        let total = total + since.map_or(Duration::ZERO, |since| self.node.runtime().now() - since);
        let help = "Total time during which this node had no known leader";
        scrape.counter("leaderless_seconds", help, total.as_secs_f64());
    }
}

fn count_on_leader(group: &mut Group, event: &Event) {
    let lasted = Duration::from_millis(event.details.lasted_ms.unwrap_or(0));
    match (&event.kind, end_of_lease(event)) {
        (EventKind::Granted { .. }, _) => {
            group.grants += 1;
            group.waits.observe(lasted);
        }
        (_, Some((_, end))) => {
            group.holds.observe(lasted);
            // A revoked lease does not count as expired, because its holder may be healthy.
            let reason = match event.details.was_revoked && end != ClaimState::Forced {
                true => ENDS.len() - 2,
                false => end as usize - ClaimState::Released as usize,
            };
            group.ends[reason] += 1;
        }
        (EventKind::Ended { .. }, None) => group.ends[ENDS.len() - 1] += 1,
        _ => {}
    }
}
