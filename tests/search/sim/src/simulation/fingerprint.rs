//! A hash of all events of a run. The same events in the same order give the same hash.
//!
//! Most events are hashed field by field, because formatting them would take longer than simulating
//! them.

use std::time::Duration;

use leasehold_raft::{AppliedBatch, Change};
use leasehold_types::{Event, EventKind, FencingToken, RequestId};

use super::event::{SimEvent, StateSummary};
use super::log_on_disk::DurableEntry;

/// A non-cryptographic hash of the events so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TraceHasher(u64);

/// Hashes these bytes. The result is the same on every machine.
pub(crate) fn digest(bytes: &[u8]) -> u64 {
    let mut fingerprint = TraceHasher::default();
    fingerprint.bytes(bytes);
    fingerprint.number()
}

impl TraceHasher {
    pub(crate) fn number(self) -> u64 {
        self.0
    }

    /// Adds an event to the hash.
    pub(crate) fn observe(&mut self, at: Duration, sim_event: &SimEvent) {
        self.time(at);
        match sim_event {
            SimEvent::Fault(what) => self.text(1, what),
            SimEvent::Booted { node, outcome: Ok(_) } => self.all([2, *node]),
            SimEvent::Booted { node, outcome: Err(why) } => self.node(3, *node).text(3, why),
            SimEvent::Failed { node, why } => self.node(4, *node).text(4, why),
            SimEvent::DiskFaultInjected { node } => self.all([5, *node]),
            SimEvent::NewDisk { node } => self.all([27, *node]),
            SimEvent::RemovalStarted { node } => self.all([28, *node]),
            SimEvent::ChangeAnswered { change, done, answer } => {
                self.all([29, *change, u64::from(*done)]);
                self.text(29, answer);
            }
            SimEvent::ShutDown { node } => self.all([6, *node]),
            SimEvent::Applied { node, change } => self.node(7, *node).change(change),
            SimEvent::State { node, state } => self.node(8, *node).state(state),
            SimEvent::FellBehind { node } => self.all([26, *node]),
            SimEvent::RoleChanged { node, term, role, applied, serves } => {
                let applied = applied.map_or(0, |applied| applied + 1);
                self.all([9, *node, *term, *role as u64, applied, u64::from(*serves)]);
            }
            SimEvent::Leased { .. } => self.mix(10),
            SimEvent::Recorded { journal, record } => {
                self.node(11, *journal).text(11, &format!("{record:?}"));
            }
            SimEvent::FaultFree { is_fault_free } => self.all([30, u64::from(*is_fault_free)]),
            SimEvent::Pruned { deleted, is_held_back } => {
                self.all([31, *deleted, u64::from(*is_held_back)])
            }
            SimEvent::RaisingFloor { floor } => self.all([32, *floor]),
            SimEvent::StoreFailed { why } => self.text(22, why),
            SimEvent::StoreStarted { .. }
            | SimEvent::StoreState { .. }
            | SimEvent::StoreWentBack
            | SimEvent::StoreCloned
            | SimEvent::Adopting
            | SimEvent::StoreSettled
            | SimEvent::ClusterWentBack
            | SimEvent::ProofKeyRotated
            | SimEvent::Forged { .. } => self.text(33, &format!("{sim_event:?}")),
            SimEvent::LogsOnDisk { index, logs } => {
                self.all([25, *index]);
                for (node, kept) in logs.iter().flatten() {
                    self.node(25, *node).durable_entry(*kept);
                }
            }
        }
    }

    fn mix(&mut self, number: u64) {
        let mixed = (self.0.rotate_left(5) ^ number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        self.0 = mixed ^ (mixed >> 32);
    }

    fn all<const N: usize>(&mut self, numbers: [u64; N]) {
        numbers.into_iter().for_each(|number| self.mix(number));
    }

    fn node(&mut self, kind: u64, id: u64) -> &mut Self {
        self.all([kind, id]);
        self
    }

    fn time(&mut self, at: Duration) {
        self.all([at.as_secs(), u64::from(at.subsec_nanos())]);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.mix(bytes.len() as u64);
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.mix(u64::from_le_bytes(*word));
        }
        rest.iter().for_each(|byte| self.mix(u64::from(*byte)));
    }

    fn text(&mut self, kind: u64, text: &str) {
        self.mix(kind);
        self.bytes(text.as_bytes());
    }

    fn request(&mut self, request: RequestId) {
        self.bytes(request.as_bytes());
    }

    fn durable_entry(&mut self, kept: DurableEntry) {
        match kept {
            DurableEntry::Entry(term) => self.all([0, term]),
            DurableEntry::Purged => self.mix(1),
            DurableEntry::Nothing => self.mix(2),
            DurableEntry::Unchecked => self.mix(3),
        }
    }

    fn change(&mut self, change: &Change) {
        match change {
            Change::Batch(batch) => {
                let AppliedBatch { log_index, revision, at, events, .. } = &**batch;
                self.all([1, *log_index, revision.0, at.0, events.len() as u64]);
                events.iter().for_each(|event| self.event(event));
            }
            Change::SnapshotInstalled { log_index, revision, at } => {
                self.all([2, *log_index, revision.0, at.0]);
            }
        }
    }

    fn event(&mut self, event: &Event) {
        let Event { revision, at, resource, holder, request, lease_kind, slot, note, kind, .. } =
            event;
        self.text(slot.map_or(0, u64::from), lease_kind.name());
        self.bytes(note.as_str().as_bytes());
        self.all([revision.0, at.0]);
        self.bytes(resource.as_str().as_bytes());
        self.bytes(holder.as_str().as_bytes());
        self.request(*request);
        match kind {
            EventKind::Granted { token, ttl, deadline } => {
                self.all([1, token.get(), ttl.as_ms(), deadline.0]);
            }
            EventKind::Queued { position, ttl } => self.all([2, *position, ttl.as_ms()]),
            EventKind::NoteSet { .. } => self.all([4]),
            EventKind::Revoked { token } => self.all([5, token.get()]),
            EventKind::Disconnected => self.all([6]),
            EventKind::Reconnected => self.all([7]),
            EventKind::Ended { token, why } => {
                self.all([3, token.map_or(0, FencingToken::get), *why as u64]);
            }
        }
    }

    fn state(&mut self, state: &StateSummary) {
        // The digest covers `ends_left`.
        let StateSummary { revision, digest, broken, claims, ended, next_token, ends_left: _ } =
            state;
        self.all([revision.0, *digest, *claims as u64, *ended as u64, next_token.get()]);
        broken.iter().for_each(|what| self.text(0, what));
    }
}
