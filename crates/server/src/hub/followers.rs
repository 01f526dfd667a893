//! Subscriptions to the events of single claims.
//!
//! A follower is a waiting call or a session that receives events through a queue. The hub never
//! waits for it. The queue has no limit of its own, because it gets at most three events of a
//! claim.
//!
//! If the hub itself has lost events, each follower can see that it missed something. This is safe
//! because events are only hints: the answer to the next renewal has the claim's state.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use leasehold_limits::table::SUBSCRIPTIONS_PER_CLAIM;
use leasehold_types::{Event, EventKind, RequestId, Revision};
use tokio::sync::mpsc;

/// The sending end of a follower's event queue. Clones share the queue. It is a weak reference,
/// because a subscription can outlive its follower.
#[derive(Clone, Debug)]
pub(crate) struct Follower(Weak<Queue>);

#[derive(Debug)]
struct Queue {
    /// Boxed, because even an empty channel has room for 32 items.
    events: mpsc::UnboundedSender<Box<Event>>,
    missed: AtomicBool,
}

/// The receiving end of a follower's event queue.
#[derive(Debug)]
pub(crate) struct Following {
    /// Events of the followed claims. The subscription to a claim ends with the claim.
    pub(crate) events: mpsc::UnboundedReceiver<Box<Event>>,
    queue: Arc<Queue>,
}

impl Following {
    /// Whether events may have been lost since the last call. If so, subscribe again, because
    /// earlier subscriptions may have ended too.
    pub(crate) fn take_missed(&self) -> bool {
        self.queue.missed.swap(false, Ordering::Relaxed)
    }
}

impl Follower {
    pub(crate) fn new() -> (Self, Following) {
        let (sender, events) = mpsc::unbounded_channel();
        let queue = Arc::new(Queue { events: sender, missed: AtomicBool::new(false) });
        (Self(Arc::downgrade(&queue)), Following { events, queue })
    }

    pub(super) fn send(&self, event: &Event) {
        // A client can change its note any number of times, which would fill the queue.
        if matches!(event.kind, EventKind::NoteSet { .. }) {
            return;
        }
        // Fails if the follower is gone.
        let _ = self.0.upgrade().map(|queue| queue.events.send(Box::new(event.clone())));
    }

    pub(super) fn miss(&self) {
        if let Some(queue) = self.0.upgrade() {
            queue.missed.store(true, Ordering::Relaxed);
        }
    }

    fn is_gone(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// Below this number of claims, the index is not searched for followers that are gone.
const SWEEP_MIN: usize = 1_024;

/// The followers of each claim. Each receives only events after the revision that is stored with
/// it.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// A tree, because a large hash table pauses all clients when it grows, and does not shrink.
    by_claim: BTreeMap<u128, Vec<(Follower, Revision)>>,
    sweep_at: usize,
}

/// Numbers compare faster than arrays of bytes.
fn key(request: RequestId) -> u128 {
    u128::from_le_bytes(*request.as_bytes())
}

impl Followers {
    /// Subscribes `follower` to the claim's events after this revision. A repeated call only
    /// replaces the revision.
    pub(super) fn add(&mut self, request: RequestId, after: Revision, follower: &Follower) {
        let followers = self.by_claim.entry(key(request)).or_insert_with(|| Vec::with_capacity(1));
        followers.retain(|(other, _)| !other.is_gone() && !other.0.ptr_eq(&follower.0));
        if followers.len() >= SUBSCRIPTIONS_PER_CLAIM.value {
            followers.remove(0).0.miss();
        }
        followers.push((follower.clone(), after));
        self.sweep_when_due();
    }

    pub(super) fn send(&mut self, event: &Event) {
        let Some(followers) = self.by_claim.get(&key(event.request)) else { return };
        for (follower, after) in followers {
            if event.revision > *after {
                follower.send(event);
            }
        }
        if matches!(event.kind, EventKind::Ended { .. }) {
            self.by_claim.remove(&key(event.request));
        }
    }

    /// Ends all subscriptions, and tells every follower that it missed events.
    pub(super) fn start_over(&mut self) {
        for (follower, _) in self.by_claim.values().flatten() {
            follower.miss();
        }
        *self = Self::default();
    }

    /// Removes followers that are gone, because their entries would stay until their claims end.
    /// Runs whenever the index has doubled, so the amortized cost of adding a claim is constant.
    fn sweep_when_due(&mut self) {
        if self.by_claim.len() < self.sweep_at.max(SWEEP_MIN) {
            return;
        }
        self.by_claim.retain(|_, followers| {
            followers.retain(|(follower, _)| !follower.is_gone());
            !followers.is_empty()
        });
        self.sweep_at = self.by_claim.len() * 2;
    }
}

#[cfg(test)]
mod tests {
    use super::super::ring::tests::{ended, request};
    use super::*;

    fn received(following: &mut Following) -> Vec<u64> {
        std::iter::from_fn(|| following.events.try_recv().ok())
            .map(|event| event.revision.0)
            .collect()
    }

    #[test]
    fn a_follower_hears_of_its_own_claims_only_and_of_an_end_once() {
        let (follower, mut following) = Follower::new();
        let mut followers = Followers::default();
        followers.add(request(1), Revision(0), &follower);
        followers.send(&ended(1, "a", 2));
        followers.send(&ended(2, "a", 1));
        followers.send(&ended(3, "a", 1));
        assert_eq!(received(&mut following), [2]);
    }

    #[test]
    fn what_the_follower_knew_already_is_not_told() {
        let (follower, mut following) = Follower::new();
        let mut followers = Followers::default();
        followers.add(request(1), Revision(5), &follower);
        followers.send(&ended(5, "a", 1));
        assert_eq!(received(&mut following), Vec::<u64>::new());
    }

    #[test]
    fn asking_twice_does_not_double_the_news() {
        let (follower, mut following) = Follower::new();
        let (other, mut others) = Follower::new();
        let mut followers = Followers::default();
        followers.add(request(1), Revision(0), &follower);
        followers.add(request(1), Revision(0), &other);
        followers.add(request(1), Revision(0), &follower.clone());
        followers.send(&ended(1, "a", 1));
        assert_eq!((received(&mut following), received(&mut others)), (vec![1], vec![1]));
    }

    #[test]
    fn starting_over_forgets_every_claim_and_says_so() {
        let (follower, mut following) = Follower::new();
        let mut followers = Followers::default();
        (0..9).for_each(|number| followers.add(request(number), Revision(0), &follower));
        followers.start_over();
        followers.send(&ended(1, "a", 1));
        assert!(following.take_missed());
        assert_eq!(received(&mut following), Vec::<u64>::new());
    }

    #[test]
    fn followers_that_are_gone_do_not_pile_up() {
        let mut followers = Followers::default();
        let id = |number: u32| {
            let mut bytes = [0; 16];
            bytes[..4].copy_from_slice(&number.to_le_bytes());
            RequestId::from_bytes(bytes)
        };
        for number in 0..100_000 {
            let (follower, _gone) = Follower::new();
            followers.add(id(number), Revision(0), &follower);
            followers.add(id(7), Revision(0), &follower);
        }
        assert!(followers.by_claim.len() <= SWEEP_MIN, "{} entries", followers.by_claim.len());
        assert!(followers.by_claim.values().all(|list| list.len() <= 1));
    }

    #[test]
    fn the_oldest_of_too_many_followers_of_a_claim_learns_that_it_misses_events() {
        let mut all: Vec<_> =
            (0..=SUBSCRIPTIONS_PER_CLAIM.value).map(|_| Follower::new()).collect();
        let mut followers = Followers::default();
        all.iter().for_each(|(follower, _)| followers.add(request(1), Revision(0), follower));
        followers.send(&ended(1, "a", 1));
        for (at, (_, following)) in all.iter_mut().enumerate() {
            assert_eq!(
                (following.take_missed(), received(following).is_empty()),
                (at == 0, at == 0)
            );
        }
    }
}
