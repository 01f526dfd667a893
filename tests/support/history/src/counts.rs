//! Coverage counts of a history. A clean report means nothing if the history has too few events.

use std::collections::{HashMap, HashSet};
use std::fmt;

use super::index::IndexedHistory;
use super::record::{EventKind, OutcomeKind, Record, Token};

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counts of the relevant events in a history.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counts {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Counts {
            /// The names of all counts.
            pub const NAMES: &'static [&'static str] = &[$(stringify!($name)),*];

            /// The count with this name.
            pub fn get(&self, name: &str) -> Option<u64> {
                match name {
                    $(stringify!($name) => Some(self.$name),)*
                    _ => None,
                }
            }
        }
    };
}

counts! {
    /// Lines in the history.
    lines,
    /// Calls, of all kinds.
    calls,
    /// Refused calls.
    refusals,
    /// Calls whose outcome is unknown.
    unknowns,
    /// Tokens that appear in the history.
    grants,
    /// Claims that joined a queue, as seen by a watch.
    waits,
    /// Successful renewals.
    renewals,
    /// Leases released by their token.
    releases,
    /// Claims cancelled by their request id.
    cancels,
    /// Claims that expired, as seen by a watch.
    expiries,
    /// Successful reads of the lease cluster.
    reads,
    /// Distinct watch events.
    events,
    /// Intervals in which a client relied on a lease.
    beliefs,
    /// Writes that a store accepted, each counted once.
    writes,
    /// Writes and reads that a store refused as stale.
    stale_refused,
    /// Retries that got a response.
    duplicates_answered,
    /// Acknowledged increments.
    increments,
}

impl Counts {
    pub(crate) fn of(index: &IndexedHistory<'_>) -> Self {
        let mut counts = Self { grants: index.grants.len() as u64, ..Self::default() };
        let mut tracker = DuplicateTracker::default();
        for line in &index.history.lines {
            counts.lines += 1;
            counts.add_outcome(&line.record);
            counts.add(&line.record, &mut tracker);
        }
        counts.duplicates_answered = tracker.duplicates_answered();
        counts
    }

    fn add_outcome(&mut self, record: &Record) {
        match record.outcome_kind() {
            None => return,
            Some(OutcomeKind::Ok) => {}
            Some(OutcomeKind::Refused) => self.refusals += 1,
            Some(OutcomeKind::Unknown) => self.unknowns += 1,
        }
        self.calls += 1;
    }

    fn add<'a>(&mut self, record: &'a Record, tracker: &mut DuplicateTracker<'a>) {
        let ok = record.outcome_kind() == Some(OutcomeKind::Ok);
        let answered = record.outcome_kind() != Some(OutcomeKind::Unknown);
        let is_stale = |reason: &str| matches!(reason, "STALE_TOKEN" | "STALE_SEQUENCE");
        match record {
            Record::Acquire(call) => {
                let name = RequestKey::Claim(&call.request_id);
                tracker.sent.entry(name).or_default().push((call.invoked_ns, answered));
            }
            Record::Renew(_) => self.renewals += u64::from(ok),
            Record::Release(call) => {
                self.releases += u64::from(call.outcome.ok().is_some_and(|answer| answer.was_held));
            }
            Record::Cancel(call) => {
                self.cancels += u64::from(call.outcome.ok().is_some_and(|answer| answer.was_live));
            }
            Record::Get(_) | Record::List(_) => self.reads += u64::from(ok),
            Record::Event(event) if tracker.events.insert(event.revision) => {
                self.events += 1;
                self.waits += u64::from(event.event == EventKind::Queued);
                self.expiries += u64::from(event.event == EventKind::Expired);
            }
            Record::Belief(_) => self.beliefs += 1,
            Record::Write(call) => {
                let unrepeated = if call.sequence == 0 { tracker.sent.len() } else { 0 };
                let name = (&*call.store, &*call.resource, call.token, call.sequence, unrepeated);
                self.writes += u64::from(ok && tracker.accepted.insert(name));
                let sent = tracker.sent.entry(RequestKey::Write(name)).or_default();
                sent.push((call.invoked_ns, answered));
                let refused = call.outcome.refused();
                self.stale_refused += u64::from(refused.is_some_and(|no| is_stale(&no.reason)));
            }
            Record::Read(call) => {
                let refused = call.outcome.refused();
                self.stale_refused += u64::from(refused.is_some_and(|no| is_stale(&no.reason)));
            }
            Record::Increment(_) => self.increments += u64::from(ok),
            Record::Event(_) | Record::Watched(_) | Record::Total(_) => {}
        }
    }
}

/// The identity of a write: store, resource, token and sequence. If the sequence is 0, the last
/// field makes the key unique.
type WriteKey<'a> = (&'a str, &'a str, Token, u64, usize);

#[derive(PartialEq, Eq, Hash)]
enum RequestKey<'a> {
    Claim(&'a str),
    Write(WriteKey<'a>),
}

#[derive(Default)]
struct DuplicateTracker<'a> {
    /// For each request, the times at which its messages were sent, and whether each was answered.
    sent: HashMap<RequestKey<'a>, Vec<(u64, bool)>>,
    accepted: HashSet<WriteKey<'a>>,
    events: HashSet<u64>,
}

impl DuplicateTracker<'_> {
    fn duplicates_answered(&self) -> u64 {
        let repeats = |messages: &Vec<(u64, bool)>| {
            let first = messages.iter().min().map_or(0, |message| message.0);
            let is_first_spared =
                messages.iter().any(|(sent, answered)| *sent == first && *answered);
            let answered = messages.iter().filter(|(_, answered)| *answered).count();
            (answered - usize::from(is_first_spared)) as u64
        };
        self.sent.values().map(repeats).sum()
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for name in Self::NAMES {
            let count = self.get(name).unwrap_or_default();
            writeln!(f, "{count:>9} {}", name.replace('_', " "))?;
        }
        Ok(())
    }
}
