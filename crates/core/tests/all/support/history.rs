//! Checks the invariants that span several states, using the outcomes and events that clients
//! receive.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_core::{
    Answer, ApplyResult, ClaimAnswer, Event, EventKind, LeaseState, Outcome, Settings,
};
use leasehold_types::{
    EndReason, FencingToken, LeaseKind, LeaseTime, RequestId, ResourceName, Revision,
};

#[derive(Default)]
pub(crate) struct History {
    revision: Revision,
    last_token: Option<FencingToken>,
    next_token: Option<FencingToken>,
    leases: BTreeMap<ResourceName, Vec<Lease>>,
    /// Resources with a lease that has ended. They may be in lock-delay.
    left: BTreeSet<ResourceName>,
    queues: BTreeMap<ResourceName, Vec<RequestId>>,
    disconnected: BTreeSet<RequestId>,
    granted: BTreeMap<RequestId, LeaseTime>,
    /// The ended ids, each with its end time and the settings in force then.
    ended: Vec<(RequestId, LeaseTime, Settings)>,
    /// The settings after the last batch.
    settings: Option<Settings>,
    /// When the table of ended ids was last full.
    was_full: Option<LeaseTime>,
    /// For each live claim, the latest deadline that a response has promised.
    promised: BTreeMap<RequestId, LeaseTime>,
    /// The revoked tokens, each with the time of its revocation.
    revoked: BTreeMap<FencingToken, LeaseTime>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Lease {
    request: RequestId,
    kind: LeaseKind,
    slot: Option<u32>,
    token: FencingToken,
}

impl Lease {
    /// Whether this lease can be granted while `other` is held.
    fn is_compatible_with(&self, other: &Self) -> bool {
        match (self.kind, other.kind) {
            (LeaseKind::Shared, LeaseKind::Shared) => self.token == other.token,
            (LeaseKind::Slot { .. }, LeaseKind::Slot { .. }) => {
                self.slot != other.slot && self.token > other.token
            }
            _ => false,
        }
    }
}

impl History {
    /// Checks one batch. `state` is the state after this batch.
    pub(crate) fn watch(&mut self, applied: &ApplyResult, state: &LeaseState) {
        self.check_revisions(applied, state);
        // This also counts ids that were cancelled before their Acquire arrived, which have no
        // events.
        let settings = self.settings.as_ref().unwrap_or(state.settings());
        if state.ended_len() as u64 >= settings.request_ids_retained_max {
            self.was_full = Some(state.now());
        }
        let mut outcomes: Vec<&Outcome> = applied.outcomes.iter().collect();
        outcomes.sort_by_key(|outcome| outcome.revision);
        let mut outcomes = outcomes.into_iter().peekable();
        for event in &applied.events {
            while let Some(outcome) = outcomes.next_if(|outcome| outcome.revision < event.revision)
            {
                self.record_deadlines(outcome);
            }
            self.check_event(event, state);
        }
        outcomes.for_each(|outcome| self.record_deadlines(outcome));
        assert!(self.next_token <= Some(state.next_token()), "I2: next_token only grows");
        assert!(self.last_token < Some(state.next_token()), "I2: issued tokens are below it");
        self.next_token = Some(state.next_token());
        self.settings = Some(state.settings().clone());
    }

    fn check_revisions(&mut self, applied: &ApplyResult, state: &LeaseState) {
        let of_events = applied.events.iter().map(|event| event.revision);
        let ordered = std::iter::once(self.revision).chain(of_events.clone());
        assert!(ordered.is_sorted_by(|a, b| a < b), "every event has a revision of its own");
        let of_outcomes = applied.outcomes.iter().map(|outcome| outcome.revision);
        assert!(of_outcomes.chain(of_events).all(|revision| revision <= state.revision()));
        self.revision = state.revision();
    }

    fn record_deadlines(&mut self, outcome: &Outcome) {
        let claims: Vec<&ClaimAnswer> = match &outcome.answer {
            Answer::Claim(claim) => vec![claim],
            Answer::Renewed(items) => items.iter().flatten().collect(),
            _ => Vec::new(),
        };
        for claim in claims {
            let promised = self.promised.entry(claim.request).or_default();
            *promised = outcome.at.plus_ms(claim.valid_for_ms).max(*promised);
        }
    }

    fn check_event(&mut self, event: &Event, state: &LeaseState) {
        let queue = self.queues.entry(event.resource.clone()).or_default();
        match &event.kind {
            EventKind::Queued { position, .. } => {
                queue.push(event.request);
                assert_eq!(*position, queue.len() as u64, "a claim joins at the end");
                let is_held = self.leases.get(&event.resource).is_some_and(|held| !held.is_empty());
                assert!(
                    is_held || self.left.contains(&event.resource),
                    "no claim waits for a free resource"
                );
            }
            EventKind::Granted { token, deadline, .. } => {
                assert!(!self.disconnected.contains(&event.request), "I7: it is disconnected");
                let first = queue.iter().find(|request| !self.disconnected.contains(request));
                assert!(first.is_none_or(|it| *it == event.request), "I7: in order of arrival");
                queue.retain(|request| *request != event.request);
                assert!(*deadline > event.at, "no overdue claim is granted");
                assert!(!self.revoked.contains_key(token), "I9: a reader inherits a revoked token");
                let (request, kind, slot) = (event.request, event.lease_kind, event.slot);
                let lease = Lease { request, kind, slot, token: *token };
                let held = self.leases.entry(event.resource.clone()).or_default();
                assert!(
                    held.iter().all(|other| lease.is_compatible_with(other)),
                    "I6: {lease:?} {held:?}"
                );
                let joins = kind == LeaseKind::Shared && !held.is_empty();
                assert!(
                    joins || self.last_token < Some(*token),
                    "I2: a later grant has a larger token"
                );
                if let LeaseKind::Slot { of } = kind {
                    assert!(
                        held.len() < of.get() as usize && slot < Some(of.get()),
                        "at most {of}"
                    );
                }
                self.last_token = self.last_token.max(Some(*token));
                held.push(lease);
                self.check_granted_once(event);
            }
            EventKind::Disconnected => assert!(self.disconnected.insert(event.request)),
            EventKind::Reconnected => assert!(self.disconnected.remove(&event.request)),
            EventKind::NoteSet { .. } => {}
            EventKind::Revoked { token } => _ = self.revoked.insert(*token, event.at),
            EventKind::Ended { token, why } => {
                match token {
                    Some(_) => {
                        let held = self.leases.entry(event.resource.clone()).or_default();
                        let index = held.iter().position(|lease| lease.request == event.request);
                        held.remove(index.expect("the ended lease was held"));
                        self.left.insert(event.resource.clone());
                    }
                    None => queue.retain(|request| *request != event.request),
                }
                if let Some(revoked_at) = token.and_then(|token| self.revoked.get(&token)) {
                    let unrenewed_ms = u64::from(event.details.unrenewed_ms);
                    assert!(
                        unrenewed_ms >= event.at.since_ms(*revoked_at),
                        "I9: a revoked lease is renewed"
                    );
                }
                let promised = self.promised.remove(&event.request).unwrap_or_default();
                self.disconnected.remove(&event.request);
                if *why == EndReason::Expired {
                    assert!(
                        promised <= event.at,
                        "C1: no claim expires before its promised deadline"
                    );
                }
                let settings = self.settings.as_ref().unwrap_or(state.settings()).clone();
                self.ended.push((event.request, event.at, settings));
            }
        }
    }

    fn check_granted_once(&mut self, event: &Event) {
        if self.granted.insert(event.request, event.at).is_none() {
            return;
        }
        let ended = self.ended.iter().rfind(|(request, ..)| *request == event.request);
        let (_, at, settings) =
            ended.expect("I4: an id is granted again only after its claim has ended");
        let forgotten_by_time = event.at.since_ms(*at) >= settings.request_id_retention_ms;
        let forgotten_by_number = self.was_full >= Some(*at);
        assert!(
            forgotten_by_time || forgotten_by_number,
            "I4: a remembered id is not granted again"
        );
    }
}
