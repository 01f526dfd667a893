//! The last events of a run as text for people, and the hash of all events for comparing two runs.

use std::collections::VecDeque;
use std::time::Duration;

use leasehold_raft::Change;

use super::fingerprint::Fingerprint;
use super::seen::Seen;

/// Number of events that are kept for the report of a failure.
const KEPT: usize = 60;

/// Prints, hashes and keeps the events of a run.
#[derive(Debug, Default)]
pub(crate) struct Story {
    print: bool,
    fingerprint: Fingerprint,
    last: VecDeque<(Duration, Line)>,
}

/// A kept event. An event with a handle to a node is kept as text, because the node's state changes
/// later.
#[derive(Debug)]
enum Line {
    Event(Box<Seen>),
    Words(String),
}

impl Story {
    /// If `print` is true, each event goes to standard output as it happens.
    pub(crate) fn new(print: bool) -> Self {
        Self { print, ..Self::default() }
    }

    pub(crate) fn tell(&mut self, at: Duration, seen: &Seen) {
        self.fingerprint.see(at, seen);
        if self.print {
            println!("{}", line(at, &format!("{seen:?}")));
        }
        if is_worth_telling(seen) {
            if self.last.len() == KEPT {
                self.last.pop_front();
            }
            self.last.push_back((at, keep(seen)));
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.fingerprint.number()
    }

    pub(crate) fn shortened(&self) -> Vec<String> {
        let told = self.last.iter().map(|(at, told)| match told {
            Line::Event(seen) => line(*at, &format!("{seen:?}")),
            Line::Words(words) => line(*at, words),
        });
        told.collect()
    }
}

fn line(at: Duration, what: &str) -> String {
    format!("{:>12.6} {what}", at.as_secs_f64())
}

fn keep(seen: &Seen) -> Line {
    match seen {
        Seen::Booted { .. } => Line::Words(format!("{seen:?}")),
        _ => Line::Event(Box::new(seen.clone())),
    }
}

/// Whether the event helps to understand a failure. Batches without lease events do not, nor do
/// events that only the checks need.
fn is_worth_telling(seen: &Seen) -> bool {
    match seen {
        Seen::State { .. }
        | Seen::LogsOnDisk { .. }
        | Seen::Leased { .. }
        | Seen::Recorded { .. } => false,
        Seen::Applied { change, .. } => {
            !matches!(change, Change::Batch(batch) if batch.events.is_empty())
        }
        _ => true,
    }
}
