//! Receives every applied event and delivers it to watches, sessions and waiting calls.
//!
//! One task owns the [`ring::Ring`] of recent events and the subscriptions ([`Subscribers`]).
//!
//! - Watches *read* the ring at their own pace. A slow watch does not delay other clients. If the
//!   ring has dropped events that a watch still needs, the watch ends with an error.
//! - Events are *pushed* to waiting calls and sessions.
//!
//! No event is lost between the response to a request and the subscription to its claim, because
//! the subscription includes the response's revision. The hub first sends the events that the ring
//! has after that revision.
//!
//! The hub subscribes before the node starts, so that the replayed log fills the ring and watches
//! can resume after a restart. Events before the snapshot that the node starts from are gone.

mod batch;
#[cfg(test)]
mod model;
mod next_events;
mod ring;
mod subscribers;

use std::future::poll_fn;
use std::pin::pin;

use hashbrown::HashSet;
use leasehold_api::Problem;
use leasehold_raft::{AppliedBatch, Change, Publisher, watch_channel};
use leasehold_types::{Event, EventKind, Fault, RequestId, Revision, WatchRefusal};
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::{broadcast, mpsc, oneshot};

pub(crate) use next_events::NextEvent;
use next_events::NextEvents;
pub(crate) use ring::Chunk;
use ring::Ring;
use subscribers::Subscribers;
pub(crate) use subscribers::{EventReceiver, Subscriber};

/// Capacity of the hub's request queue. A short queue is enough, because the hub never blocks.
const REQUESTS_MAX: usize = 1_024;

/// A callback that receives each change before watches and subscribers do. After a gap, it also
/// receives the last missed revision.
pub(crate) type Observer = Box<dyn Fn(&Change, Option<Revision>) + Send>;

/// The hub's state: recent events for watches, and the subscribers of each claim.
struct HubState {
    observer: Observer,
    ring: Ring,
    subscribers: Subscribers,
    next_events: NextEvents,
    /// Whether changes were lost since the last one that arrived.
    has_gap: bool,
}

impl HubState {
    fn new(events_max: usize) -> Self {
        let ring = Ring::new(Revision(0), events_max);
        Self {
            observer: Box::new(|_, _| {}),
            ring,
            subscribers: Subscribers::default(),
            next_events: NextEvents::default(),
            has_gap: false,
        }
    }

    fn on_lag(&mut self, changes: u64) {
        tracing::warn!(
            changes,
            "the event hub fell behind and lost changes; clients must list and watch again"
        );
        self.has_gap = true;
    }

    fn on_change(&mut self, change: Change) {
        let after_gap = std::mem::take(&mut self.has_gap);
        let lost_until =
            if let Change::Batch(batch) = &change { Some(revision_before(batch)) } else { None };
        (self.observer)(&change, lost_until.filter(|_| after_gap));
        let batch = match change {
            Change::Batch(batch) => batch,
            Change::SnapshotInstalled { revision, .. } => return self.reset(revision),
        };
        if after_gap {
            self.reset(revision_before(&batch));
        }
        for event in &batch.events {
            self.subscribers.send(event);
            self.next_events.send(event);
        }
        self.ring.push(batch);
    }

    fn reset(&mut self, revision: Revision) {
        self.ring.restart(revision);
        self.subscribers.reset();
        self.next_events.reset();
    }

    fn on_request(&mut self, request: Request) {
        match request {
            // Sending fails only if the caller has stopped waiting.
            Request::Read { after, answer } => _ = answer.send(self.ring.read(after)),
            Request::NextEvent { resource, answer } => {
                _ = answer.send((self.ring.reached(), self.next_events.subscribe(resource)))
            }
            Request::Follow { claims, subscriber } => self.follow(claims, &subscriber),
        }
    }

    fn follow(&mut self, mut claims: Vec<(RequestId, Revision)>, subscriber: &Subscriber) {
        if claims.extract_if(.., |(_, after)| !self.ring.retains(*after)).count() > 0 {
            subscriber.mark_missed();
        }
        claims.sort_unstable();
        let mut ended = HashSet::new();
        for event in self.ring.events_of(&claims) {
            subscriber.send(event);
            ended.extend(is_end(event).then_some(event.request));
        }
        for (request, after) in claims.into_iter().filter(|(id, _)| !ended.contains(id)) {
            self.subscribers.add(request, after, subscriber);
        }
    }
}

/// The revision just before the first event of a batch. For a batch without events, the batch's own
/// revision.
fn revision_before(batch: &AppliedBatch) -> Revision {
    let first = batch.events.first();
    first.map_or(batch.revision, |event| Revision(event.revision.0.saturating_sub(1)))
}

/// Whether the event is the last of its claim.
pub(crate) fn is_end(event: &Event) -> bool {
    matches!(event.kind, EventKind::Ended { .. })
}

#[derive(Debug)]
enum Request {
    Read { after: Revision, answer: oneshot::Sender<Result<Chunk, WatchRefusal>> },
    NextEvent { resource: String, answer: oneshot::Sender<(Revision, NextEvent)> },
    Follow { claims: Vec<(RequestId, Revision)>, subscriber: Subscriber },
}

/// A handle to the hub.
#[derive(Clone, Debug)]
pub(crate) struct Hub {
    requests: mpsc::Sender<Request>,
    reached: leasehold_raft::Subscriber<Revision>,
}

/// The hub of a node that is still replaying its log.
pub(crate) struct Replay {
    state: HubState,
    feed: broadcast::Receiver<Change>,
}

impl Replay {
    pub(crate) fn new(
        feed: broadcast::Receiver<Change>,
        events_max: usize,
        observer: Observer,
    ) -> Self {
        Self { state: HubState { observer, ..HubState::new(events_max) }, feed }
    }

    /// Runs `start`, which starts the node, and processes the replayed changes whenever it yields.
    /// Buffering all replayed events would take several times the memory of the log itself.
    pub(crate) async fn follow<T>(&mut self, start: impl Future<Output = T>) -> T {
        let mut start = pin!(start);
        poll_fn(|context| {
            self.catch_up();
            start.as_mut().poll(context)
        })
        .await
    }

    fn catch_up(&mut self) {
        loop {
            match self.feed.try_recv() {
                Ok(change) => self.state.on_change(change),
                Err(TryRecvError::Lagged(changes)) => self.state.on_lag(changes),
                Err(TryRecvError::Empty | TryRecvError::Closed) => return,
            }
        }
    }
}

impl Hub {
    /// Creates the hub and its task, which the caller must run with [`Task::run`]. `observer` gets
    /// the changes after the replay.
    pub(crate) fn new(mut replay: Replay, observer: Observer) -> (Self, Task) {
        replay.catch_up();
        let (state, feed) = (HubState { observer, ..replay.state }, replay.feed);
        let (requests, inbox) = mpsc::channel(REQUESTS_MAX);
        let (progress, reached) = watch_channel(state.ring.reached());
        (Self { requests, reached }, Task { state, feed, inbox, progress })
    }

    /// Reads the next events after this revision. The chunk is empty if there are none yet.
    pub(crate) async fn read(&self, after: Revision) -> Result<Chunk, Problem> {
        let (answer, answered) = oneshot::channel();
        self.send(Request::Read { after, answer }).await?;
        Ok(answered.await.map_err(|_| Fault::ShuttingDown)??)
    }

    /// Subscribes to the first event of a resource after the returned revision.
    pub(crate) async fn next_event(
        &self,
        resource: String,
    ) -> Result<(Revision, NextEvent), Fault> {
        let (answer, answered) = oneshot::channel();
        self.send(Request::NextEvent { resource, answer }).await?;
        answered.await.map_err(|_| Fault::ShuttingDown)
    }

    /// Subscribes `subscriber` to the events of each claim after the given revision.
    pub(crate) async fn follow(
        &self,
        claims: Vec<(RequestId, Revision)>,
        subscriber: &Subscriber,
    ) -> Result<(), Fault> {
        self.send(Request::Follow { claims, subscriber: subscriber.clone() }).await
    }

    async fn send(&self, request: Request) -> Result<(), Fault> {
        self.requests.send(request).await.map_err(|_| Fault::ShuttingDown)
    }

    /// The latest revision that the hub has received. Changes with every batch.
    pub(crate) fn reached(&self) -> leasehold_raft::Subscriber<Revision> {
        self.reached.clone()
    }
}

pub(crate) struct Task {
    state: HubState,
    feed: broadcast::Receiver<Change>,
    inbox: mpsc::Receiver<Request>,
    progress: Publisher<Revision>,
}

impl Task {
    /// Runs until every [`Hub`] is dropped or the node ends.
    pub(crate) async fn run(mut self) {
        loop {
            tokio::select! {
                biased;
                change = self.feed.recv() => match change {
                    Ok(change) => self.state.on_change(change),
                    Err(RecvError::Lagged(changes)) => self.state.on_lag(changes),
                    Err(RecvError::Closed) => return,
                },
                request = self.inbox.recv() => match request {
                    Some(request) => self.state.on_request(request),
                    None => return,
                },
            }
            let reached = self.state.ring.reached();
            self.progress.send_if_modified(|last| std::mem::replace(last, reached) != reached);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ring::tests::{ended, request};
    use super::*;
    use leasehold_types::LeaseTime;

    fn batch(revision: u64, events: Vec<Event>) -> Change {
        let revision = Revision(revision);
        Change::Batch(AppliedBatch { revision, events, ..Default::default() }.into())
    }

    fn count(event_receiver: &mut EventReceiver) -> usize {
        std::iter::from_fn(|| event_receiver.events.try_recv().ok()).count()
    }

    #[test]
    fn an_end_event_between_the_response_and_the_subscription_is_delivered() {
        let mut state = HubState::new(100);
        state.on_change(batch(2, vec![ended(1, "a", 1), ended(2, "a", 2)]));
        let (subscriber, mut event_receiver) = Subscriber::new();
        state.follow(vec![(request(2), Revision(1))], &subscriber);
        assert_eq!(count(&mut event_receiver), 1);
        state.on_change(batch(3, vec![ended(3, "a", 2)]));
        assert_eq!(count(&mut event_receiver), 0, "no event follows the end of a claim");
    }

    #[test]
    fn a_subscription_ahead_of_the_feed_gets_events_once_it_catches_up() {
        let mut state = HubState::new(100);
        let (subscriber, mut event_receiver) = Subscriber::new();
        state.follow(vec![(request(1), Revision(5))], &subscriber);
        state.on_change(batch(5, vec![ended(5, "a", 1)]));
        assert_eq!(count(&mut event_receiver), 0, "the answer had this event already");
        state.follow(vec![(request(2), Revision(5))], &subscriber);
        state.on_change(batch(6, vec![ended(6, "a", 2)]));
        assert_eq!(count(&mut event_receiver), 1);
    }

    #[test]
    fn subscribing_before_the_start_of_the_ring_reports_missed_events() {
        let mut state = HubState::new(100);
        state.reset(Revision(10));
        let (subscriber, mut event_receiver) = Subscriber::new();
        state.follow(vec![(request(1), Revision(9))], &subscriber);
        state.on_change(batch(11, vec![ended(11, "a", 1)]));
        assert!(event_receiver.take_missed());
        assert_eq!(count(&mut event_receiver), 0);
    }

    #[test]
    fn a_snapshot_resets_the_ring_and_the_subscribers() {
        let mut state = HubState::new(100);
        let (subscriber, event_receiver) = Subscriber::new();
        state.follow(vec![(request(1), Revision(0))], &subscriber);
        state.on_change(snapshot(50));
        assert!(event_receiver.take_missed());
        assert!(state.ring.read(Revision(49)).is_err() && state.ring.read(Revision(50)).is_ok());
    }

    /// The state of a new hub that has received these changes through a channel of capacity `room`.
    fn replayed(room: usize, changes: Vec<Change>) -> HubState {
        let (feed, heard) = tokio::sync::broadcast::channel(room);
        for change in changes {
            feed.send(change).expect("there is a receiver");
        }
        let (_, task) = Hub::new(Replay::new(heard, 100, Box::new(|_, _| {})), Box::new(|_, _| {}));
        task.state
    }

    fn snapshot(revision: u64) -> Change {
        let (revision, at) = (Revision(revision), LeaseTime(0));
        Change::SnapshotInstalled { log_index: 9, revision, at }
    }

    fn refused(state: &HubState, after: u64) -> bool {
        state.ring.read(Revision(after)).is_err()
    }

    #[test]
    fn a_fully_replayed_log_can_be_watched_from_the_beginning() {
        let changes = vec![batch(2, vec![ended(2, "a", 1)]), batch(9, vec![])];
        let state = replayed(8, changes);
        assert!((0..=9).all(|after| !refused(&state, after)));
        assert_eq!(state.ring.reached(), Revision(9));
    }

    #[test]
    fn events_replayed_after_a_snapshot_can_be_watched() {
        let state =
            replayed(8, vec![snapshot(50), batch(55, vec![]), batch(60, vec![ended(60, "a", 1)])]);
        assert!(refused(&state, 49) && !refused(&state, 50));
    }

    #[test]
    fn watches_of_single_resources_wake_at_their_own_event_and_learn_of_a_gap() {
        for after_gap in [snapshot(50), batch(50, vec![])] {
            let mut state = HubState::new(100);
            // This many resources trigger a sweep of the index.
            let watches: Vec<_> =
                (0..2_000).map(|name| state.next_events.subscribe(name.to_string())).collect();
            state.on_change(batch(9, vec![ended(7, "0", 1), ended(9, "0", 2)]));
            assert_eq!((*watches[0].borrow(), *watches[1].borrow()), (Some(Revision(6)), None));
            state.on_lag(1);
            state.on_change(after_gap);
            assert!(watches.iter().all(|it| it.borrow().is_some_and(|at| refused(&state, at.0))));
        }
    }

    #[test]
    fn events_after_a_gap_can_be_watched() {
        let changes = |last: Vec<Event>| vec![batch(3, vec![ended(2, "a", 1)]), batch(9, last)];
        let state = replayed(1, changes(vec![ended(6, "a", 1), ended(8, "a", 2)]));
        assert!(refused(&state, 4) && !refused(&state, 5));
        let state = replayed(1, changes(vec![]));
        assert!(refused(&state, 8) && !refused(&state, 9));
    }

    #[tokio::test]
    async fn a_running_hub_that_has_lost_changes_refuses_to_read_across_the_gap() {
        let (feed, heard) = broadcast::channel(1);
        let replay = Replay::new(heard, 100, Box::new(|_, _| {}));
        let (hub, task) = Hub::new(replay, Box::new(|_, _| {}));
        for revision in [1, 2] {
            feed.send(batch(revision, vec![ended(revision, "a", 1)])).expect("there is a receiver");
        }
        tokio::spawn(task.run());
        assert!(hub.read(Revision(0)).await.is_err() && hub.read(Revision(1)).await.is_ok());
    }
}
