//! A model test: random changes go through the hub, and each watch and subscriber is compared with
//! a plain list of all events.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_raft::{AppliedBatch, Change};
use leasehold_types::{
    EndReason, Event, EventKind, FencingToken, Holder, LeaseTime, LeaseTtl, RequestId,
    ResourceName, Revision,
};
use proptest::prelude::*;
use proptest::sample::Index;

use super::{EventReceiver, HubState, Subscriber, is_end};

/// The number of concurrent claims. Each occupies a place, which a new claim takes when the old one
/// ends.
const PLACES: u16 = 2_000;

#[derive(Clone, Debug)]
enum Step {
    /// A batch with the next event of the claim in each of these places. If `is_lost` is set, the
    /// hub does not get the batch.
    Batch { places: Vec<u16>, is_lost: bool },
    /// A snapshot replaces the state.
    Snapshot,
    /// A subscriber subscribes to the claims in these places, from a recent revision.
    Follow { who: usize, places: Vec<u16>, after: Index },
    /// A subscriber is replaced by a new one.
    Leave { who: usize },
    /// A watch of a prefix resumes at a recent revision.
    ///
    /// It reads batches until they have `enough` events, and takes at most `limit` of these events
    /// at once.
    Watch { after: Index, prefix: &'static str, enough: usize, limit: usize },
}

fn places() -> impl Strategy<Value = Vec<u16>> {
    prop_oneof![
        8 => proptest::collection::vec(0..12_u16, 0..6),
        4 => proptest::collection::vec(0..40_u16, 10..60),
        1 => (900..PLACES).prop_map(|count| (0..count).collect()),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let who = 0..4_usize;
    prop_oneof![
        10 => (places(), prop::bool::weighted(0.05))
            .prop_map(|(places, is_lost)| Step::Batch { places, is_lost }),
        1 => Just(Step::Snapshot),
        8 => (who.clone(), places(), any::<Index>())
            .prop_map(|(who, places, after)| Step::Follow { who, places, after }),
        1 => who.prop_map(|who| Step::Leave { who }),
        6 => (any::<Index>(), prop::sample::select(vec!["", "a", "b/"]), 1..40_usize, 1..40_usize)
            .prop_map(|(after, prefix, enough, limit)| {
                Step::Watch { after, prefix, enough, limit }
            }),
    ]
}

/// A subscriber, and the start revision of each of its subscriptions.
struct Listener {
    subscriber: Subscriber,
    event_receiver: EventReceiver,
    claims: BTreeMap<RequestId, Revision>,
    heard: BTreeMap<RequestId, Vec<Revision>>,
    may_miss: bool,
}

impl Listener {
    fn new() -> Self {
        let (subscriber, event_receiver) = Subscriber::new();
        let (claims, heard) = (BTreeMap::new(), BTreeMap::new());
        Self { subscriber, event_receiver, claims, heard, may_miss: false }
    }
}

struct Model {
    hub: HubState,
    events_max: usize,
    /// All events that the hub must know, since the revision `from`.
    events: Vec<Event>,
    from: Revision,
    revision: Revision,
    /// The number of the claim in each place, and how many events it had.
    claims: BTreeMap<u16, (u32, u8)>,
    /// Batches were lost since the last one that the hub got.
    has_gap: bool,
    listeners: Vec<Listener>,
}

impl Model {
    fn new(events_max: usize) -> Self {
        Self {
            hub: HubState::new(events_max),
            events_max,
            events: Vec::new(),
            from: Revision(0),
            revision: Revision(0),
            claims: BTreeMap::new(),
            has_gap: false,
            listeners: (0..4).map(|_| Listener::new()).collect(),
        }
    }

    fn request(&self, place: u16) -> RequestId {
        let (number, _) = self.claims.get(&place).copied().unwrap_or_default();
        let mut bytes = [0; 16];
        bytes[..2].copy_from_slice(&place.to_le_bytes());
        bytes[2..6].copy_from_slice(&number.to_le_bytes());
        RequestId::from_bytes(bytes)
    }

    fn next_event(&mut self, place: u16) -> Event {
        self.revision.0 += 1;
        let request = self.request(place);
        let (number, events) = self.claims.entry(place).or_default();
        let ttl = LeaseTtl::from_ms(9_000).expect("a ttl");
        let token = FencingToken::new(self.revision.0).expect("not zero");
        let deadline = LeaseTime(0);
        let kind = match *events {
            0 => EventKind::Queued { ttl, position: 1 },
            1 => EventKind::Granted { token, ttl, deadline },
            _ => EventKind::Ended { token: None, why: EndReason::Released },
        };
        (*number, *events) = if *events == 2 { (*number + 1, 0) } else { (*number, *events + 1) };
        let name = ["a", "b/1", "b2"][usize::from(place % 3)];
        Event {
            revision: self.revision,
            at: LeaseTime(0),
            resource: ResourceName::new(name).expect("a name"),
            holder: Holder::new("h").expect("a holder"),
            request,
            kind,
            principal: Default::default(),
            lease_kind: Default::default(),
            note: Default::default(),
            slot: None,
            details: Default::default(),
        }
    }

    /// Records that the hub has dropped everything before this revision.
    fn reset(&mut self, from: Revision) {
        self.from = from;
        let events = std::mem::take(&mut self.events);
        for listener in &mut self.listeners {
            // A claim that has ended has no further events.
            for event in events.iter().filter(|event| is_end(event)) {
                listener.claims.remove(&event.request);
                listener.heard.remove(&event.request);
            }
            listener.may_miss = true;
        }
    }

    fn batch(&mut self, places: &[u16], is_lost: bool) {
        let before = self.revision;
        let events: Vec<Event> = places.iter().map(|place| self.next_event(*place)).collect();
        self.revision.0 += u64::from(events.len().is_multiple_of(3));
        if is_lost {
            self.has_gap = true;
            return;
        }
        let after_gap = std::mem::take(&mut self.has_gap);
        if after_gap {
            self.hub.on_lag(1);
            self.reset(if events.is_empty() { self.revision } else { before });
        }
        self.events.extend(events.iter().cloned());
        let batch = AppliedBatch { revision: self.revision, events, ..Default::default() };
        self.hub.on_change(Change::Batch(Arc::new(batch)));
    }

    fn snapshot(&mut self) {
        self.revision.0 += 5;
        let (revision, at) = (self.revision, LeaseTime(0));
        self.has_gap = false;
        self.reset(revision);
        let change = Change::SnapshotInstalled { log_index: 0, revision, at };
        self.hub.on_change(change);
    }

    /// Picks a recent revision, which the hub may no longer retain.
    fn recent(&self, index: &Index) -> Revision {
        let most = self.revision.0.min(2 * self.events_max as u64 + 20);
        Revision(self.revision.0 - index.index(most as usize + 1) as u64)
    }

    fn events_after(&self, after: Revision) -> &[Event] {
        &self.events[self.events.partition_point(|event| event.revision <= after)..]
    }

    /// Whether the hub must still retain all events after this revision.
    fn must_retain(&self, after: Revision) -> bool {
        after >= self.from && self.events_after(after).len() <= self.events_max
    }

    fn follow(&mut self, who: usize, places: &[u16], after: Revision) {
        let must_retain = self.must_retain(after);
        let requests: Vec<_> = places.iter().map(|place| self.request(*place)).collect();
        let (listener, mut claims) = (&mut self.listeners[who], Vec::new());
        for request in requests {
            if let std::collections::btree_map::Entry::Vacant(new) = listener.claims.entry(request)
            {
                new.insert(after);
                listener.may_miss |= !must_retain;
                claims.push((request, after));
            }
        }
        self.hub.follow(claims, &listener.subscriber);
    }

    /// Checks that every subscriber has received each event of its claims once, or was notified of
    /// a gap.
    fn check_subscribers(&mut self) -> Result<(), TestCaseError> {
        for who in 0..self.listeners.len() {
            let listener = &mut self.listeners[who];
            if listener.event_receiver.take_missed() {
                prop_assert!(listener.may_miss, "follower {who} missed something");
                *listener = Listener::new();
                continue;
            }
            while let Ok(event) = listener.event_receiver.events.try_recv() {
                listener.heard.entry(event.request).or_default().push(event.revision);
            }
            let mut happened: BTreeMap<RequestId, Vec<Revision>> = BTreeMap::new();
            for event in &self.events {
                if listener.claims.get(&event.request).is_some_and(|after| event.revision > *after)
                {
                    happened.entry(event.request).or_default().push(event.revision);
                }
            }
            prop_assert_eq!(&listener.heard, &happened, "follower {}", who);
        }
        Ok(())
    }

    fn watch(
        &self,
        start: Revision,
        prefix: &str,
        enough: usize,
        limit: usize,
    ) -> Result<(), TestCaseError> {
        let (mut at, mut delivered) = (start, Vec::new());
        let reached = self.hub.ring.reached();
        loop {
            let Ok(chunk) = self.hub.ring.read_some(at, enough) else {
                prop_assert!(!self.must_retain(at), "{at:?} is not retained");
                return Ok(());
            };
            let (events, covered) = chunk.matching(prefix, limit);
            prop_assert!(events.len() <= limit);
            delivered.extend(events.into_iter().map(|event| event.revision));
            if covered >= reached {
                break;
            }
            prop_assert!(covered > at, "no progress at {at:?}");
            at = covered;
        }
        prop_assert!(start >= self.from, "{start:?} is from before {:?}", self.from);
        let is_meant = |event: &&Event| event.resource.as_str().starts_with(prefix);
        let events = self.events_after(start).iter().filter(is_meant);
        let happened: Vec<Revision> = events.map(|event| event.revision).collect();
        prop_assert_eq!(delivered, happened);
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(150)
    })]

    #[test]
    fn every_watch_and_subscriber_gets_each_event_once_or_learns_of_a_gap(
        events_max in prop_oneof![1..60_usize, 900..3_000_usize],
        steps in proptest::collection::vec(step(), 1..60),
    ) {
        let mut model = Model::new(events_max);
        for step in steps {
            match step {
                Step::Batch { places, is_lost } => model.batch(&places, is_lost),
                Step::Snapshot => model.snapshot(),
                Step::Follow { who, places, after } => {
                    let after = model.recent(&after);
                    model.follow(who, &places, after);
                }
                Step::Leave { who } => model.listeners[who] = Listener::new(),
                Step::Watch { after, prefix, enough, limit } => {
                    let after = model.recent(&after);
                    // The hub detects lost batches only when the next batch arrives.
                    if !model.has_gap {
                        model.watch(after, prefix, enough, limit)?;
                    }
                }
            }
            model.check_subscribers()?;
        }
    }
}
