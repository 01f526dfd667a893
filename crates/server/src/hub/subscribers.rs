//! Subscriptions to the events of single claims.
//!
//! A subscriber is a waiting call or a session that receives events through a queue. The hub never
//! waits for it. The queue is unbounded, because a claim has few events. Only the marks of a
//! disconnect can repeat, and each of them needs a new call and a log entry.
//!
//! If the hub itself has lost events, each subscriber is notified. This is safe because events are
//! only hints: the response to the next renewal has the claim's state.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use leasehold_limits::table::SUBSCRIPTIONS_PER_CLAIM;
use leasehold_types::{Event, EventKind, RequestId, Revision};
use tokio::sync::mpsc;

/// The sending end of a subscriber's event queue. Clones share the queue. It is a weak reference,
/// because a subscription can outlive its subscriber.
#[derive(Clone, Debug)]
pub(crate) struct Subscriber(Weak<Queue>);

#[derive(Debug)]
struct Queue {
    /// Boxed, because even an empty channel has room for 32 items.
    events: mpsc::UnboundedSender<Box<Event>>,
    missed: AtomicBool,
}

/// The receiving end of a subscriber's event queue.
#[derive(Debug)]
pub(crate) struct EventReceiver {
    /// Events of the subscribed claims. The subscription to a claim ends with the claim.
    pub(crate) events: mpsc::UnboundedReceiver<Box<Event>>,
    queue: Arc<Queue>,
}

impl EventReceiver {
    /// Whether events may have been lost since the last call. If so, subscribe again, because
    /// earlier subscriptions may have ended too.
    pub(crate) fn take_missed(&self) -> bool {
        self.queue.missed.swap(false, Ordering::Relaxed)
    }
}

impl Subscriber {
    pub(crate) fn new() -> (Self, EventReceiver) {
        let (sender, events) = mpsc::unbounded_channel();
        let queue = Arc::new(Queue { events: sender, missed: AtomicBool::new(false) });
        (Self(Arc::downgrade(&queue)), EventReceiver { events, queue })
    }

    pub(super) fn send(&self, event: &Event) {
        // Note changes are not pushed, because a client could fill the unbounded queue with them.
        if matches!(event.kind, EventKind::NoteSet { .. }) {
            return;
        }
        // Fails if the subscriber is gone.
        let _ = self.0.upgrade().map(|queue| queue.events.send(Box::new(event.clone())));
    }

    pub(super) fn mark_missed(&self) {
        if let Some(queue) = self.0.upgrade() {
            queue.missed.store(true, Ordering::Relaxed);
        }
    }

    fn is_gone(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// Below this number of claims, dropped subscribers are not swept from the index.
const SWEEP_MIN: usize = 1_024;

/// The subscribers of each claim. Each receives only events after the revision that is stored with
/// it.
#[derive(Debug, Default)]
pub(super) struct Subscribers {
    /// A tree, because a large hash table pauses all clients when it grows, and does not shrink.
    by_claim: BTreeMap<u128, Vec<(Subscriber, Revision)>>,
    sweep_at: usize,
}

/// Numbers compare faster than arrays of bytes.
fn key(request: RequestId) -> u128 {
    u128::from_le_bytes(*request.as_bytes())
}

impl Subscribers {
    /// Subscribes `subscriber` to the claim's events after this revision. A repeated call only
    /// replaces the revision.
    pub(super) fn add(&mut self, request: RequestId, after: Revision, subscriber: &Subscriber) {
        let subscribers =
            self.by_claim.entry(key(request)).or_insert_with(|| Vec::with_capacity(1));
        subscribers.retain(|(other, _)| !other.is_gone() && !other.0.ptr_eq(&subscriber.0));
        if subscribers.len() >= SUBSCRIPTIONS_PER_CLAIM.value {
            subscribers.remove(0).0.mark_missed();
        }
        subscribers.push((subscriber.clone(), after));
        self.sweep_when_due();
    }

    pub(super) fn send(&mut self, event: &Event) {
        let Some(subscribers) = self.by_claim.get(&key(event.request)) else { return };
        for (subscriber, after) in subscribers {
            if event.revision > *after {
                subscriber.send(event);
            }
        }
        if matches!(event.kind, EventKind::Ended { .. }) {
            self.by_claim.remove(&key(event.request));
        }
    }

    /// Ends all subscriptions, and tells every subscriber that it missed events.
    pub(super) fn reset(&mut self) {
        for (subscriber, _) in self.by_claim.values().flatten() {
            subscriber.mark_missed();
        }
        *self = Self::default();
    }

    /// Removes subscribers that are gone, because their entries would stay until their claims end.
    /// Runs whenever the index has doubled, so the amortized cost of adding a claim is constant.
    fn sweep_when_due(&mut self) {
        if self.by_claim.len() < self.sweep_at.max(SWEEP_MIN) {
            return;
        }
        self.by_claim.retain(|_, subscribers| {
            subscribers.retain(|(subscriber, _)| !subscriber.is_gone());
            !subscribers.is_empty()
        });
        self.sweep_at = self.by_claim.len() * 2;
    }
}

#[cfg(test)]
mod tests {
    use super::super::ring::tests::{ended, request};
    use super::*;

    fn received(event_receiver: &mut EventReceiver) -> Vec<u64> {
        std::iter::from_fn(|| event_receiver.events.try_recv().ok())
            .map(|event| event.revision.0)
            .collect()
    }

    #[test]
    fn a_subscriber_receives_events_only_for_its_claims_and_each_end_event_once() {
        let (subscriber, mut event_receiver) = Subscriber::new();
        let mut subscribers = Subscribers::default();
        subscribers.add(request(1), Revision(0), &subscriber);
        subscribers.send(&ended(1, "a", 2));
        subscribers.send(&ended(2, "a", 1));
        subscribers.send(&ended(3, "a", 1));
        assert_eq!(received(&mut event_receiver), [2]);
    }

    #[test]
    fn events_up_to_the_subscribed_revision_are_skipped() {
        let (subscriber, mut event_receiver) = Subscriber::new();
        let mut subscribers = Subscribers::default();
        subscribers.add(request(1), Revision(5), &subscriber);
        subscribers.send(&ended(5, "a", 1));
        assert_eq!(received(&mut event_receiver), Vec::<u64>::new());
    }

    #[test]
    fn subscribing_twice_does_not_duplicate_events() {
        let (subscriber, mut event_receiver) = Subscriber::new();
        let (other, mut others) = Subscriber::new();
        let mut subscribers = Subscribers::default();
        subscribers.add(request(1), Revision(0), &subscriber);
        subscribers.add(request(1), Revision(0), &other);
        subscribers.add(request(1), Revision(0), &subscriber.clone());
        subscribers.send(&ended(1, "a", 1));
        assert_eq!((received(&mut event_receiver), received(&mut others)), (vec![1], vec![1]));
    }

    #[test]
    fn a_reset_ends_all_subscriptions_and_reports_missed_events() {
        let (subscriber, mut event_receiver) = Subscriber::new();
        let mut subscribers = Subscribers::default();
        (0..9).for_each(|number| subscribers.add(request(number), Revision(0), &subscriber));
        subscribers.reset();
        subscribers.send(&ended(1, "a", 1));
        assert!(event_receiver.take_missed());
        assert_eq!(received(&mut event_receiver), Vec::<u64>::new());
    }

    #[test]
    fn dropped_subscribers_do_not_accumulate() {
        let mut subscribers = Subscribers::default();
        let id = |number: u32| {
            let mut bytes = [0; 16];
            bytes[..4].copy_from_slice(&number.to_le_bytes());
            RequestId::from_bytes(bytes)
        };
        for number in 0..100_000 {
            let (subscriber, _gone) = Subscriber::new();
            subscribers.add(id(number), Revision(0), &subscriber);
            subscribers.add(id(7), Revision(0), &subscriber);
        }
        assert!(subscribers.by_claim.len() <= SWEEP_MIN, "{} entries", subscribers.by_claim.len());
        assert!(subscribers.by_claim.values().all(|list| list.len() <= 1));
    }

    #[test]
    fn at_the_limit_the_oldest_subscriber_is_evicted_and_notified() {
        let mut all: Vec<_> =
            (0..=SUBSCRIPTIONS_PER_CLAIM.value).map(|_| Subscriber::new()).collect();
        let mut subscribers = Subscribers::default();
        all.iter().for_each(|(subscriber, _)| subscribers.add(request(1), Revision(0), subscriber));
        subscribers.send(&ended(1, "a", 1));
        for (at, (_, event_receiver)) in all.iter_mut().enumerate() {
            assert_eq!(
                (event_receiver.take_missed(), received(event_receiver).is_empty()),
                (at == 0, at == 0)
            );
        }
    }
}
