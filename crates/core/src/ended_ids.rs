//! The deduplication table: request ids that must not be granted again.
//!
//! A delayed copy of an `Acquire` may arrive long after its claim has ended, or after its own
//! `Cancel`. So ids are remembered, for a limited lease time and up to a limited number. An id that
//! is already remembered is not added again, so a retried `Cancel` evicts no other id.
//!
//! When the table is full, it evicts from the largest [`Share`]: the oldest id of the connection
//! with the most ids. So a client that ends a million claims a minute evicts its own ids, never
//! those of a quieter caller or connection. Ids that were cancelled before their `Acquire` arrived
//! get at most a quarter of a full table, because a client can cancel arbitrary ids.
//!
//! The id of a refused `Acquire` is **not** remembered, because many clients that poll a held
//! resource would evict the ids that matter. So after a refusal, another copy of the same `Acquire`
//! may still succeed. If a client has sent such copies, it must cancel the id before it reports the
//! refusal to the application. The id of a `Cancel` is remembered.

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use leasehold_types::{Caller, ConnectionTag, EndReason, LeaseTime, RequestId};

use crate::index::{Handle, Index, Key, Ranking, Slab};

type Ids = Slab<Link>;

/// A request id whose claim has ended, or that was cancelled before its `Acquire` arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EndedId {
    pub(crate) request: RequestId,
    pub(crate) why: EndReason,
    pub(crate) at: LeaseTime,
    pub(crate) caller: Caller,
    pub(crate) connection: ConnectionTag,
    /// False if the id was cancelled before its `Acquire` arrived.
    pub(crate) was_claim: bool,
}

/// The unit of fair eviction: the ids of one caller. Ids that were cancelled before their `Acquire`
/// arrived form a separate share. Otherwise an attacker with the same address as its victim could
/// evict the victim's ids by cancelling random ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Share {
    caller: Caller,
    was_claim: bool,
}

impl EndedId {
    fn share(&self) -> Share {
        Share { caller: self.caller, was_claim: self.was_claim }
    }
}

/// A node of two linked lists: the list of all ids, and the list of one share and connection. Both
/// are ordered by time.
#[derive(Clone, Debug)]
struct Link {
    id: EndedId,
    before: Option<Handle>,
    after: Option<Handle>,
    after_in_list: Option<Handle>,
}

impl Key<Link> for RequestId {
    fn from_item(link: &Link) -> Option<Self> {
        Some(link.id.request)
    }
}

/// The linked list of the ids of one share and connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct List {
    oldest: Handle,
    youngest: Handle,
    rank: Rank,
}

/// The eviction priority of a list within its share. Eviction starts with the highest rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    len: u32,
    /// The value of [`EndedIds::pushes`] at the last insert. On a tie, the newest list is chosen
    /// for eviction. Otherwise a client could evict all older ids by using a new connection for
    /// each id.
    last_push: u64,
    connection: ConnectionTag,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct EndedIds {
    ids: Ids,
    by_request: Index<RequestId>,
    oldest: Option<Handle>,
    youngest: Option<Handle>,
    /// Counts the inserts. The values differ between nodes, but their order is the same.
    pushes: u64,
    lists: HashMap<(Share, ConnectionTag), List>,
    /// The number of ids of each share, and its lists.
    shares: HashMap<Share, (u32, Ranking<Rank>)>,
    /// The shares of ended claims, ranked by size.
    claims: Ranking<(u32, Share)>,
    /// The shares of ids that were cancelled before their `Acquire` arrived, ranked by size.
    cancelled: Ranking<(u32, Share)>,
    cancelled_len: usize,
}

/// Ids that were cancelled before their `Acquire` arrived get at most 1 / `CANCELLED_DIVISOR` of a
/// full table.
const CANCELLED_DIVISOR: usize = 4;

impl EndedIds {
    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(crate) fn end_reason(&self, request: &RequestId) -> Option<EndReason> {
        let handle = self.by_request.find(&self.ids, request)?;
        Some(self.ids.get(handle).id.why)
    }

    fn largest_share(&self) -> Option<Share> {
        let (first, second) = match self.cancelled_len * CANCELLED_DIVISOR > self.len() {
            true => (&self.cancelled, &self.claims),
            false => (&self.claims, &self.cancelled),
        };
        first.largest().or_else(|| second.largest()).map(|(_, share)| share)
    }

    /// Records that a list of this share has become longer or shorter.
    #[inline(always)]
    fn rerank(&mut self, share: Share, old: Rank, new: Rank) {
        let (len, lists) = self.shares.entry(share).or_default();
        lists.replace(old, (new.len > 0).then_some(new));
        let (before, after) = (*len, *len + new.len - old.len);
        *len = after;
        let by_len = if share.was_claim { &mut self.claims } else { &mut self.cancelled };
        by_len.replace((before, share), (after > 0).then_some((after, share)));
        if after == 0 {
            self.shares.remove(&share);
        }
    }

    /// Adds an id, unless it is remembered already. If there are `max` ids, first evicts one from
    /// the largest share.
    pub(crate) fn remember(&mut self, id: EndedId, max: u64) {
        // Skip the lookup for a claim that has just ended, because its id cannot be in the table
        // yet (I4).
        if !id.was_claim && self.end_reason(&id.request).is_some() {
            return;
        }
        if self.len() as u64 >= max
            && let Some(share) = self.largest_share()
            && let Some(rank) = self.shares[&share].1.largest()
        {
            self.forget_oldest_of(share, rank.connection);
        }
        self.push(id);
    }

    /// Forgets the ids that were added at `until` or earlier.
    pub(crate) fn forget_until(&mut self, until: LeaseTime) {
        while let Some(oldest) = self.oldest
            && let id = &self.ids.get(oldest).id
            && id.at <= until
        {
            // The oldest of all ids is also the oldest of its list.
            self.forget_oldest_of(id.share(), id.connection);
        }
    }

    pub(crate) fn freeze(&self) -> FrozenEndedIds {
        FrozenEndedIds { ids: self.ids.freeze(), oldest: self.oldest }
    }

    /// All ids, the oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &EndedId> {
        in_order(&self.ids, self.oldest)
    }

    /// Whether the index, the linked lists and the shares contain the same ids, each id once.
    pub(crate) fn is_consistent(&self) -> bool {
        let is_found = |id: &EndedId| self.end_reason(&id.request) == Some(id.why);
        let lists_its_own = |(key, list): (&(Share, ConnectionTag), &List)| {
            let next = |handle: &Handle| self.ids.get(*handle).after_in_list;
            let handles = core::iter::successors(Some(list.oldest), next);
            handles.clone().count() == list.rank.len as usize
                && handles.clone().last() == Some(list.youngest)
                && handles
                    .map(|handle| self.ids.get(handle).id)
                    .all(|id| (id.share(), id.connection) == *key)
                && self.shares.get(&key.0).is_some_and(|(len, lists)| {
                    let by_len = if key.0.was_claim { &self.claims } else { &self.cancelled };
                    lists.contains(list.rank) && by_len.contains((*len, key.0))
                })
        };
        self.iter().count() == self.len()
            && self.by_request.len() == self.len()
            && self.iter().all(is_found)
            && self.shares.values().map(|(len, _)| *len as usize).sum::<usize>() == self.len()
            && self.claims.len() + self.cancelled.len() == self.shares.len()
            && self.iter().filter(|id| !id.was_claim).count() == self.cancelled_len
            && self.lists.iter().all(lists_its_own)
    }

    fn push(&mut self, id: EndedId) {
        let before = self.youngest;
        let handle = self.ids.insert(Link { id, before, after: None, after_in_list: None });
        self.by_request.insert(&self.ids, handle, &id.request);
        self.youngest = Some(handle);
        let share = id.share();
        let rank = Rank { len: 0, last_push: 0, connection: id.connection };
        let new = List { oldest: handle, youngest: handle, rank };
        let list = self.lists.entry((share, id.connection)).or_insert(new);
        // The list of all ids and this list often have the same tail. Then one slab access updates
        // both.
        let is_same_end = before == Some(list.youngest);
        match before.map(|before| self.ids.get_mut(before)) {
            Some(last) => {
                (last.after, last.after_in_list) = (Some(handle), is_same_end.then_some(handle))
            }
            None => self.oldest = Some(handle),
        }
        if list.rank.len > 0 && !is_same_end {
            self.ids.get_mut(list.youngest).after_in_list = Some(handle);
        }
        self.pushes += 1;
        let (old, new) =
            (list.rank, Rank { len: list.rank.len + 1, last_push: self.pushes, ..rank });
        (list.youngest, list.rank) = (handle, new);
        self.cancelled_len += usize::from(!id.was_claim);
        self.rerank(share, old, new);
    }

    fn forget_oldest_of(&mut self, share: Share, connection: ConnectionTag) {
        let Entry::Occupied(mut list) = self.lists.entry((share, connection)) else { return };
        let List { oldest: handle, youngest, rank: old } = *list.get();
        let rank = Rank { len: old.len - 1, ..old };
        let Link { id, before, after, after_in_list } = self.ids.remove(handle);
        self.by_request.remove(&self.ids, handle, &id.request);
        match before {
            Some(before) => self.ids.get_mut(before).after = after,
            None => self.oldest = after,
        }
        match after {
            Some(after) => self.ids.get_mut(after).before = before,
            None => self.youngest = before,
        }
        match after_in_list {
            Some(oldest) => drop(list.insert(List { oldest, youngest, rank })),
            None => drop(list.remove()),
        }
        self.cancelled_len -= usize::from(!id.was_claim);
        self.rerank(share, old, rank);
    }
}

/// A copy-on-write snapshot of the remembered ids.
#[derive(Clone, Debug)]
pub(crate) struct FrozenEndedIds {
    ids: Ids,
    oldest: Option<Handle>,
}

impl FrozenEndedIds {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &EndedId> {
        in_order(&self.ids, self.oldest)
    }
}

fn in_order(ids: &Ids, oldest: Option<Handle>) -> impl Iterator<Item = &EndedId> {
    let handles = core::iter::successors(oldest, |handle| ids.get(*handle).after);
    handles.map(|handle| &ids.get(handle).id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    impl EndedIds {
        /// Corrupts the index.
        pub(crate) fn lose_an_id(&mut self, request: &RequestId) {
            let handle = self.by_request.find(&self.ids, request).expect("it is remembered");
            self.by_request.remove(&self.ids, handle, request);
        }

        /// Corrupts the list of a share.
        pub(crate) fn change_a_caller(&mut self, request: &RequestId) {
            let handle = self.by_request.find(&self.ids, request).expect("it is remembered");
            self.ids.get_mut(handle).id.caller = Caller::from_number(u64::MAX);
        }

        /// Corrupts the ranking.
        pub(crate) fn clear_ranking(&mut self) {
            self.claims = Ranking::default();
        }
    }

    fn id(number: u32, caller: u64) -> EndedId {
        let mut bytes = [0; 16];
        bytes[..4].copy_from_slice(&number.to_le_bytes());
        EndedId {
            request: RequestId::from_bytes(bytes),
            why: EndReason::Released,
            at: LeaseTime(number.into()),
            caller: Caller::from_number(caller),
            connection: ConnectionTag(0),
            was_claim: true,
        }
    }

    #[test]
    fn ended_request_ids_are_ordered_by_time_across_callers() {
        let mut ended_ids = EndedIds::default();
        let ids: Vec<EndedId> =
            (0..2_000).map(|number| id(number, u64::from(number % 7))).collect();
        ids.iter().for_each(|id| ended_ids.remember(*id, 10_000));
        assert_eq!(ended_ids.iter().copied().collect::<Vec<_>>(), ids);
        ended_ids.forget_until(LeaseTime(999));
        assert_eq!(ended_ids.iter().copied().collect::<Vec<_>>(), ids[1_000..]);
        assert!(ended_ids.is_consistent());
        ended_ids.forget_until(LeaseTime(5_000));
        assert_eq!(
            (
                ended_ids.len(),
                ended_ids.shares.len(),
                ended_ids.claims.len() + ended_ids.cancelled.len()
            ),
            (0, 0, 0)
        );
    }

    #[test]
    fn a_full_table_evicts_the_oldest_id_from_the_caller_with_the_most_ids() {
        let mut ended_ids = EndedIds::default();
        let few: Vec<EndedId> = (0..10).map(|number| id(number, 1)).collect();
        few.iter().for_each(|id| ended_ids.remember(*id, 100));
        (10..5_000).for_each(|number| ended_ids.remember(id(number, 2), 100));
        assert!(ended_ids.is_consistent());
        let left: Vec<EndedId> = ended_ids.iter().copied().collect();
        assert_eq!((&left[..10], left.len()), (&few[..], 100));
        assert_eq!(left[10], id(4_910, 2));
    }
}
