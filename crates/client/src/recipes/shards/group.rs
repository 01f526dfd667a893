//! The workers of a group, and their shares.
//!
//! A worker may exclude failing or flapping workers when it computes its share. Workers need not
//! agree on the exclusions: an exclusion only raises a share, so all shards remain covered.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use leasehold_types::{FencingToken, ResourceName};
use tokio::time::Instant;

use crate::lease::watch::{WatchEvent, WatchEventKind};

/// The number of shards that a worker should have, or the problem for which it must stop all.
pub(super) type Share = Result<usize, std::sync::Arc<str>>;

/// A worker flaps if its lease has expired twice within this many ttls.
const FLAP_WINDOW_TTLS: u32 = 10;
/// Other workers ignore the next lease of a flapping worker for this many ttls.
const DAMPING_TTLS: u32 = 4;

/// The note of a worker's lease, such as `shards=64 at_most=8 failing`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WorkerNote {
    pub(super) count: u32,
    pub(super) at_most: Option<u32>,
    /// Whether the worker cannot use its share, because all its work fails or its quota is full.
    pub(super) is_failing: bool,
}

impl WorkerNote {
    /// Parses a note. Returns `None` if it has no shard count. Ignores unknown words.
    pub(super) fn parse(note: &str) -> Option<Self> {
        let number = |key| note.split(' ').find_map(|word| word.strip_prefix(key)?.parse().ok());
        let is_failing = note.split(' ').any(|word| word == "failing");
        Some(Self { count: number("shards=")?, at_most: number("at_most="), is_failing })
    }
}

impl fmt::Display for WorkerNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shards={}", self.count)?;
        if let Some(at_most) = self.at_most {
            write!(f, " at_most={at_most}")?;
        }
        f.write_str(if self.is_failing { " failing" } else { "" })
    }
}

/// A group, as one of its workers sees it.
///
/// Flapping workers are temporarily ignored. Otherwise a worker in a crash loop would keep getting
/// its shards back, and they would never be processed.
pub(super) struct Group {
    own: FencingToken,
    ttl: Duration,
    /// Each worker's note, keyed by the token of its lease.
    pub(super) workers: BTreeMap<FencingToken, WorkerNote>,
    expiries: Vec<(ResourceName, Instant)>,
    damped_until: BTreeMap<FencingToken, Instant>,
}

impl Group {
    pub(super) fn new(own: FencingToken, ttl: Duration) -> Self {
        let (workers, expiries, damped_until) = Default::default();
        Self { own, ttl, workers, expiries, damped_until }
    }

    pub(super) fn apply(&mut self, event: WatchEvent, now: Instant) {
        self.expiries.retain(|(_, at)| now - *at < self.ttl * FLAP_WINDOW_TTLS);
        self.damped_until.retain(|_, until| *until > now);
        let (token, note) = match event.kind {
            WatchEventKind::Granted { token, .. } => {
                if self.expiries.iter().filter(|(name, _)| *name == event.resource).count() >= 2 {
                    self.damped_until.insert(token, now + self.ttl * DAMPING_TTLS);
                }
                (token, WorkerNote::parse(event.note.as_str()))
            }
            WatchEventKind::NoteSet { token: Some(token) } => {
                (token, WorkerNote::parse(event.note.as_str()))
            }
            WatchEventKind::Released { token: Some(token) } => (token, None),
            WatchEventKind::Expired { token: Some(token) } => {
                self.expiries.push((event.resource, now));
                (token, None)
            }
            // Ignore events of queued claims.
            _ => return,
        };
        self.workers.remove(&token);
        self.workers.extend(note.map(|note| (token, note)));
    }

    /// When the share can next change without an event.
    pub(super) fn next_change(&self, now: Instant) -> Option<Instant> {
        self.damped_until.values().copied().find(|until| *until > now)
    }

    /// The max-min fair share of this worker. The oldest workers get the remainder. So a join never
    /// raises the share of another worker, and a departure never lowers it.
    pub(super) fn share(&self, now: Instant) -> usize {
        let Some(own) = self.workers.get(&self.own) else { return 0 };
        // A failing worker counts the other failing workers, so that shares remain balanced when
        // all workers fail.
        let counted = self.workers.iter().filter(|(token, note)| {
            let is_damped = self.damped_until.get(token).is_some_and(|until| *until > now);
            note.count == own.count && !is_damped && (own.is_failing || !note.is_failing)
        });
        let limit = |note: &WorkerNote| note.at_most.unwrap_or(note.count) as usize;
        let mut open = BTreeMap::from_iter(counted.map(|(token, note)| (*token, limit(note))));
        let mut left = own.count as usize;
        while let Some(rank) = open.keys().position(|token| *token == self.own) {
            let (workers, even) = (open.len(), left / open.len());
            left -= open.values().filter(|limit| **limit <= even).sum::<usize>();
            open.retain(|_, limit| *limit > even);
            if open.len() == workers {
                return even + usize::from(rank < left % workers);
            }
        }
        limit(own)
    }
}

#[cfg(test)]
mod tests {
    use leasehold_types::{Holder, LeaseKind, Note, Revision};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn shard_counts_per_worker_match_round_robin(
            count in 1..80_u32,
            workers in prop::collection::vec((prop::option::of(1..20_u32), 0..6), 1..9),
            own: prop::sample::Index,
        ) {
            let token = |rank| FencingToken::new(rank as u64 + 1).expect("not zero");
            let own = own.index(workers.len());
            let (mut group, mut limits) = (Group::new(token(own), Duration::ZERO), Vec::new());
            for (rank, &(at_most, kind)) in workers.iter().enumerate() {
                let (is_wrong, is_failing) = (kind == 0 && rank != own, kind == 1);
                let note = WorkerNote { count: count + u32::from(is_wrong), at_most, is_failing };
                prop_assert_eq!(WorkerNote::parse(&format!("{note} unknown=1")), Some(note));
                group.workers.insert(token(rank), note);
                let is_skipped = is_wrong || is_failing && workers[own].1 != 1;
                limits.push(if is_skipped { 0 } else { at_most.unwrap_or(count) });
            }
            let turns = (0..count).flat_map(|round| (0..limits.len()).map(move |it| (round, it)));
            let dealt = turns.filter(|&(round, rank)| round < limits[rank]).take(count as usize);
            prop_assert_eq!(group.share(Instant::now()), dealt.filter(|it| it.1 == own).count());
        }
    }

    #[test]
    fn a_worker_is_ignored_temporarily_only_if_its_own_lease_expired_twice_recently() {
        let (start, ttl) = (Instant::now(), Duration::from_secs(1));
        let [own, old, new] = [1, 2, 3].map(|token| FencingToken::new(token).unwrap());
        let event = |worker: &str, kind| WatchEvent {
            revision: Revision(1),
            kind,
            resource: ResourceName::new(worker).unwrap(),
            holder: Holder::new(worker).unwrap(),
            claim: 1,
            lease_kind: LeaseKind::Exclusive,
            slot: None,
            note: Note::new("shards=2").unwrap(),
            time_ms: 0,
            is_forced: false,
        };
        let expired = WatchEventKind::Expired { token: Some(old) };
        let released = WatchEventKind::Released { token: Some(old) };
        for (worker, end, ttls_ago, share) in [
            ("b", expired, 9, 2),
            ("b", expired, 10, 1),
            ("c", expired, 9, 1),
            ("b", released, 9, 1),
        ] {
            let (mut group, now) = (Group::new(own, ttl), start + ttl * ttls_ago);
            group.apply(event("a", WatchEventKind::Granted { token: own, ttl }), start);
            group.apply(event(worker, end), start);
            group.apply(event("b", expired), now);
            group.apply(event("b", WatchEventKind::Granted { token: new, ttl }), now);
            assert_eq!(group.share(now), share, "{worker} {end:?} {ttls_ago}");
            assert_eq!(group.share(group.next_change(now).unwrap_or(now)), 1);
        }
    }
}
