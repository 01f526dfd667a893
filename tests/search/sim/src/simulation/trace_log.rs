//! The trace of a run: the last events for failure reports, and a hash of all events for
//! determinism checks.

use std::collections::VecDeque;
use std::time::Duration;

use leasehold_raft::Change;

use super::event::SimEvent;
use super::fingerprint::TraceHasher;

/// Number of events that are kept for failure reports.
const TAIL_LEN: usize = 60;

/// Prints, hashes and keeps the events of a run.
#[derive(Debug, Default)]
pub(crate) struct TraceLog {
    print: bool,
    fingerprint: TraceHasher,
    last: VecDeque<(Duration, TraceLine)>,
}

/// A kept event. An event with a handle to a node is kept as text, because the node's state changes
/// later.
#[derive(Debug)]
enum TraceLine {
    Event(Box<SimEvent>),
    Text(String),
}

impl TraceLog {
    /// If `print` is true, each event goes to standard output as it happens.
    pub(crate) fn new(print: bool) -> Self {
        Self { print, ..Self::default() }
    }

    pub(crate) fn record(&mut self, at: Duration, sim_event: &SimEvent) {
        self.fingerprint.observe(at, sim_event);
        if self.print {
            println!("{}", line(at, &format!("{sim_event:?}")));
        }
        if is_relevant(sim_event) {
            if self.last.len() == TAIL_LEN {
                self.last.pop_front();
            }
            self.last.push_back((at, keep(sim_event)));
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.fingerprint.number()
    }

    pub(crate) fn tail(&self) -> Vec<String> {
        let recorded = self.last.iter().map(|(at, recorded)| match recorded {
            TraceLine::Event(sim_event) => line(*at, &format!("{sim_event:?}")),
            TraceLine::Text(words) => line(*at, words),
        });
        recorded.collect()
    }
}

fn line(at: Duration, what: &str) -> String {
    format!("{:>12.6} {what}", at.as_secs_f64())
}

fn keep(sim_event: &SimEvent) -> TraceLine {
    match sim_event {
        SimEvent::Booted { .. } => TraceLine::Text(format!("{sim_event:?}")),
        _ => TraceLine::Event(Box::new(sim_event.clone())),
    }
}

/// Whether the event helps to understand a failure. Returns false for batches without lease events,
/// and for events that only the checks need.
fn is_relevant(sim_event: &SimEvent) -> bool {
    match sim_event {
        SimEvent::State { .. }
        | SimEvent::LogsOnDisk { .. }
        | SimEvent::Leased { .. }
        | SimEvent::Recorded { .. } => false,
        SimEvent::Applied { change, .. } => {
            !matches!(change, Change::Batch(batch) if batch.events.is_empty())
        }
        _ => true,
    }
}
