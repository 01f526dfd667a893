//! The workers of a group, and their shares.
//!
//! Workers need not agree on the shares. Each one applies the capacities and the damping only to
//! the others. That can only raise its own share, so all shards remain covered.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_types::{FencingToken, WorkerNote};
use ring::digest::{SHA256, digest};
use tokio::time::Instant;

/// A worker flaps if its lease has expired twice within this many ttls.
const FLAP_WINDOW_TTLS: u32 = 10;
/// Other workers ignore a flapping worker for this many ttls after it has joined.
const DAMPING_TTLS: u32 = 4;

/// The SHA-256 of `GROUP/workers/NAME`. The smallest ranks get the remainder of the shards. Each
/// group has another order, so that the shards of many small groups spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank([u8; 32]);

impl Rank {
    pub(super) fn of(resource: &str) -> Self {
        let hash = digest(&SHA256, resource.as_bytes());
        Self(hash.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

/// The lease of a worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub(super) token: FencingToken,
    pub(super) note: WorkerNote,
}

/// An event of a worker's lease.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Joined(Member),
    NoteSet(Member),
    Left,
    Expired,
}

/// A group, as one of its workers sees it.
///
/// Flapping workers are temporarily ignored. Otherwise a worker in a crash loop would keep getting
/// its shards back, and they would never be processed.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) members: BTreeMap<Rank, Member>,
    expiries: Vec<(Rank, Instant)>,
    damped_until: BTreeMap<Rank, Instant>,
}

impl Group {
    pub(super) fn apply(&mut self, rank: Rank, change: Change, ttl: Duration, now: Instant) {
        self.expiries.retain(|(_, at)| now - *at < ttl * FLAP_WINDOW_TTLS);
        self.damped_until.retain(|_, until| *until > now);
        match change {
            Change::Joined(member) => {
                if self.expiries.iter().filter(|(other, _)| *other == rank).count() >= 2 {
                    self.damped_until.insert(rank, now + ttl * DAMPING_TTLS);
                }
                self.members.insert(rank, member);
            }
            Change::NoteSet(member) => _ = self.members.insert(rank, member),
            Change::Left => _ = self.members.remove(&rank),
            Change::Expired => {
                self.expiries.push((rank, now));
                self.members.remove(&rank);
            }
        }
    }

    /// Applies a new listing, as a worker without a watch must. It does not show how a lease has
    /// ended, so each end counts as an expiry.
    pub(super) fn poll(&mut self, members: BTreeMap<Rank, Member>, ttl: Duration, now: Instant) {
        let old = self.members.clone();
        let is_in = |all: &BTreeMap<Rank, Member>, rank, member: &Member| {
            all.get(rank).is_some_and(|other| other.token == member.token)
        };
        for (rank, _) in old.iter().filter(|(rank, it)| !is_in(&members, *rank, it)) {
            self.apply(*rank, Change::Expired, ttl, now);
        }
        for (rank, member) in members.iter().filter(|(rank, it)| !is_in(&old, *rank, it)) {
            self.apply(*rank, Change::Joined(*member), ttl, now);
        }
        self.members = members;
    }

    /// When a share can next change without an event.
    pub(super) fn next_change(&self, now: Instant) -> Option<Instant> {
        self.damped_until.values().copied().filter(|until| *until > now).min()
    }

    /// Whether some of the `count` shards may have no owner, because of the workers' limits.
    pub(super) fn may_lack_owners(&self, count: u32) -> bool {
        let notes = || self.members.values().map(|it| it.note).filter(|it| it.count == count);
        notes().any(|note| note.capacity.is_some())
            || notes().map(|note| u64::from(note.limit())).sum::<u64>() < count.into()
    }

    /// The max-min fair share of the worker whose lease has this token. A join never raises the
    /// share of another worker, and a departure never lowers it.
    ///
    /// The worker ignores its own capacity. Otherwise one bad shard could stop all, because each
    /// new claim gets the lowest free slot.
    pub(super) fn share(&self, own: FencingToken, now: Instant) -> usize {
        let Some((own, member)) = self.members.iter().find(|(_, it)| it.token == own) else {
            return 0;
        };
        let own_note = WorkerNote { capacity: None, ..member.note };
        let others = self.members.iter().filter(|(rank, other)| {
            let is_damped = self.damped_until.get(rank).is_some_and(|until| *until > now);
            other.note.count == own_note.count && !is_damped
        });
        let mut open = BTreeMap::from_iter(others.map(|(at, it)| (at, it.note.limit() as usize)));
        open.insert(own, own_note.limit() as usize);
        let mut left = own_note.count as usize;
        while let Some(position) = open.keys().position(|rank| *rank == own) {
            let (workers, even) = (open.len(), left / open.len());
            left -= open.values().filter(|limit| **limit <= even).sum::<usize>();
            open.retain(|_, limit| *limit > even);
            if open.len() == workers {
                return even + usize::from(position < left % workers);
            }
        }
        own_note.limit() as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(token: u64, note: &str) -> Option<Member> {
        Some(Member { token: FencingToken::new(token)?, note: WorkerNote::parse(note)? })
    }

    #[test]
    fn the_shares_match_the_examples_for_all_languages() {
        let examples = include_str!("../../../../../tests/conformance/shares.json");
        let examples: Vec<serde_json::Value> = serde_json::from_str(examples).unwrap();
        assert!(examples.len() >= 50);
        for example in examples {
            let (mut group, name) = (Group::default(), example["group"].as_str().unwrap());
            let workers = || (1..).zip(example["workers"].as_object().unwrap());
            for (token, (worker, note)) in workers() {
                let rank = Rank::of(&format!("{name}/workers/{worker}"));
                group.members.extend(member(token, note.as_str().unwrap()).map(|it| (rank, it)));
            }
            for (token, (worker, _)) in workers() {
                let share = group.share(FencingToken::new(token).unwrap(), Instant::now());
                assert_eq!(example["shares"][worker], share, "{worker} in {example}");
            }
        }
    }

    #[test]
    fn a_worker_that_polls_ignores_a_worker_whose_token_has_changed_twice() {
        let (mut group, now) = (Group::default(), Instant::now());
        for (token, share) in [(2, 1), (3, 1), (3, 1), (4, 2)] {
            let [own, other] = [1, token].map(|token| member(token, "shards=2").unwrap());
            group.poll(
                [(Rank::of("a"), own), (Rank::of("b"), other)].into(),
                Duration::from_secs(1),
                now,
            );
            assert_eq!(group.share(own.token, now), share, "{token}");
        }
    }

    #[test]
    fn a_worker_is_ignored_temporarily_only_if_its_own_lease_expired_twice_recently() {
        let (start, ttl) = (Instant::now(), Duration::from_secs(1));
        let [own, other] = [1, 2].map(|token| member(token, "shards=2").unwrap());
        for (worker, end, ttls_ago, share) in [
            ("b", Change::Expired, 9, 2),
            ("b", Change::Expired, 10, 1),
            ("c", Change::Expired, 9, 1),
            ("b", Change::Left, 9, 1),
        ] {
            let (mut group, now) = (Group::default(), start + ttl * ttls_ago);
            group.apply(Rank::of("a"), Change::Joined(own), ttl, start);
            group.apply(Rank::of(worker), end, ttl, start);
            group.apply(Rank::of("b"), Change::Expired, ttl, now);
            group.apply(Rank::of("b"), Change::Joined(other), ttl, now);
            assert_eq!(group.share(own.token, now), share, "{worker} {end:?} {ttls_ago}");
            assert_eq!(group.share(own.token, group.next_change(now).unwrap_or(now)), 1);
        }
    }
}
