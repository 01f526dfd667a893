//! A hash of all events of a run. The same events in the same order give the same hash.
//!
//! Most events are hashed number by number, because formatting each of them would take longer than
//! simulating it.

use std::time::Duration;

use leasehold_raft::{AppliedBatch, Change};
use leasehold_types::{Event, EventKind, FencingToken, RequestId};

use super::log_on_disk::Kept;
use super::seen::{Seen, StateSeen};

/// The hash of the events so far. It detects differences, but is not safe against an attacker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fingerprint(u64);

/// Hashes these bytes. The result is the same on every machine.
pub(crate) fn digest(bytes: &[u8]) -> u64 {
    let mut fingerprint = Fingerprint::default();
    fingerprint.bytes(bytes);
    fingerprint.number()
}

impl Fingerprint {
    pub(crate) fn number(self) -> u64 {
        self.0
    }

    /// Adds an event to the hash.
    pub(crate) fn see(&mut self, at: Duration, seen: &Seen) {
        self.time(at);
        match seen {
            Seen::Fault(what) => self.text(1, what),
            Seen::Booted { node, outcome: Ok(_) } => self.all([2, *node]),
            Seen::Booted { node, outcome: Err(why) } => self.node(3, *node).text(3, why),
            Seen::Failed { node, why } => self.node(4, *node).text(4, why),
            Seen::DiskHurt { node } => self.all([5, *node]),
            Seen::NewDisk { node } => self.all([27, *node]),
            Seen::Leaves { node } => self.all([28, *node]),
            Seen::ChangeAnswered { change, done, answer } => {
                self.all([29, *change, u64::from(*done)]);
                self.text(29, answer);
            }
            Seen::LeftInOrder { node } => self.all([6, *node]),
            Seen::Applied { node, change } => self.node(7, *node).change(change),
            Seen::State { node, state } => self.node(8, *node).state(state),
            Seen::FellBehind { node } => self.all([26, *node]),
            Seen::Stands { node, term, role, applied, serves } => {
                let applied = applied.map_or(0, |applied| applied + 1);
                self.all([9, *node, *term, *role as u64, applied, u64::from(*serves)]);
            }
            Seen::Leased { .. } => self.mix(10),
            Seen::Recorded { journal, record } => {
                self.node(11, *journal).text(11, &format!("{record:?}"));
            }
            Seen::Calm { is_calm } => self.all([30, u64::from(*is_calm)]),
            Seen::Pruned { deleted, is_held_back } => {
                self.all([31, *deleted, u64::from(*is_held_back)])
            }
            Seen::StoreFailed { why } => self.text(22, why),
            Seen::LogsOnDisk { index, logs } => {
                self.all([25, *index]);
                for (node, kept) in logs.iter().flatten() {
                    self.node(25, *node).kept(*kept);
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
        let mut words = bytes.chunks_exact(8);
        for word in &mut words {
            self.mix(u64::from_le_bytes(word.try_into().expect("a chunk of eight bytes")));
        }
        words.remainder().iter().for_each(|byte| self.mix(u64::from(*byte)));
    }

    fn text(&mut self, kind: u64, text: &str) {
        self.mix(kind);
        self.bytes(text.as_bytes());
    }

    fn request(&mut self, request: RequestId) {
        self.bytes(request.as_bytes());
    }

    fn kept(&mut self, kept: Kept) {
        match kept {
            Kept::Entry(term) => self.all([0, term]),
            Kept::Purged => self.mix(1),
            Kept::Nothing => self.mix(2),
            Kept::Unasked => self.mix(3),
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
            EventKind::Queued { place, ttl } => self.all([2, *place, ttl.as_ms()]),
            EventKind::NoteSet { .. } => self.all([4]),
            EventKind::Ended { token, why } => {
                self.all([3, token.map_or(0, FencingToken::get), *why as u64]);
            }
        }
    }

    fn state(&mut self, state: &StateSeen) {
        // The digest covers `ends_left`.
        let StateSeen { revision, digest, broken, claims, ended, next_token, ends_left: _ } = state;
        self.all([revision.0, *digest, *claims as u64, *ended as u64, next_token.get()]);
        broken.iter().for_each(|what| self.text(0, what));
    }
}
