//! A filter that counts repeated log lines instead of writing them all.
//!
//! Two lines count as repeated if they come from the same place in the source code and name the
//! same peer, principal or prefix. In each time window, the first few are written. At its
//! end, one line says how many others were left out. Each window in which lines are left out is
//! followed by one of twice the length.
//!
//! The acts of operators ([`ACT`]) are never left out, because an audit needs each of them.
//!
//! Lines below the level `info` are never left out, because an operator turns them on to see every
//! line.

use std::collections::HashMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::{Clock, MachineClock};
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber, callsite};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// The name of all log lines about acts of operators.
pub(crate) const ACT: &str = "act";
/// The name of the log lines about lost leases and stale tokens. They are left out only in a flood,
/// because no other record of these events survives a crash.
pub const EVIDENCE: &str = "evidence";
/// How many lines of one kind are written in one window.
const LINES_MAX: u32 = 5;
const EVIDENCE_LINES_MAX: u32 = 10_000;
const WINDOW_MIN: Duration = Duration::from_secs(10);
const WINDOW_MAX: Duration = Duration::from_secs(600);
/// Peers that are counted separately, for each place in the source. All others share one count,
/// because an attacker can name any number of peers.
const PEERS_MAX: usize = 16;

/// The filter. Cheap to clone; all clones share one table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Repeats(Arc<Mutex<Table>>);

impl Repeats {
    /// Logs how many lines were left out in the windows that have ended. Returns the time until the
    /// next open window ends.
    pub(crate) fn report(&self) -> Option<Duration> {
        let now = MachineClock.read().monotonic;
        let (sums, next) = self.0.lock().end_windows(now);
        for Sum { lines, over, level, message } in sums {
            let over = over.as_secs();
            match level {
                Level::ERROR => {
                    tracing::error!("{lines} more lines like this in {over} s: {message}");
                }
                _ => tracing::warn!("{lines} more lines like this in {over} s: {message}"),
            }
        }
        next
    }
}

impl<S: Subscriber> Layer<S> for Repeats {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        let is_own = metadata.target() == module_path!();
        if *metadata.level() > Level::INFO || is_own || metadata.name() == ACT {
            return true;
        }
        // Done before the table is locked, because formatting a field may itself log a line.
        let mut line = Line::default();
        event.record(&mut line);
        let lines_max = if metadata.name() == EVIDENCE { EVIDENCE_LINES_MAX } else { LINES_MAX };
        let kind = Kind { callsite: metadata.callsite(), peer: line.peer, lines_max };
        let now = MachineClock.read().monotonic;
        self.0.lock().admit(kind, now, *metadata.level(), line.message)
    }
}

/// The parts of a log line that the filter needs.
#[derive(Default)]
struct Line {
    peer: Option<u64>,
    message: String,
}

impl Visit for Line {
    fn record_u64(&mut self, field: &Field, value: u64) {
        if field.name() == "peer" {
            self.peer = Some(value);
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            "principal" | "prefix" => {
                let mut hasher = DefaultHasher::new();
                format!("{value:?}").hash(&mut hasher);
                self.peer = Some(hasher.finish());
            }
            _ => {}
        }
    }
}

/// What repeated lines have in common.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Kind {
    callsite: callsite::Identifier,
    peer: Option<u64>,
    lines_max: u32,
}

/// The current window of one kind of line.
#[derive(Debug)]
struct Window {
    since: Duration,
    length: Duration,
    written: u32,
    left_out: u64,
    level: Level,
    message: String,
}

/// The number of lines left out in a window, with an example.
#[derive(Debug, PartialEq, Eq)]
struct Sum {
    lines: u64,
    over: Duration,
    level: Level,
    message: String,
}

#[derive(Debug, Default)]
struct Table(HashMap<Kind, Window>);

impl Table {
    /// Counts a line, and returns whether to write it.
    fn admit(&mut self, mut kind: Kind, now: Duration, level: Level, message: String) -> bool {
        if !self.0.contains_key(&kind) {
            let others = self.0.keys().filter(|other| other.callsite == kind.callsite).count();
            kind.peer = kind.peer.filter(|_| others < PEERS_MAX);
        }
        let lines_max = kind.lines_max;
        let window = self.0.entry(kind).or_insert_with(|| Window {
            since: now,
            length: WINDOW_MIN,
            written: 0,
            left_out: 0,
            level,
            message,
        });
        let has_room = window.written < lines_max;
        if has_room {
            window.written += 1;
        } else {
            window.left_out += 1;
        }
        has_room
    }

    /// Ends the windows whose time is over. Returns how many lines each of them left out, and the
    /// time until the next window ends. Starts a new, longer window for each kind of line that was
    /// left out, and forgets the other kinds.
    fn end_windows(&mut self, now: Duration) -> (Vec<Sum>, Option<Duration>) {
        let mut sums = Vec::new();
        self.0.retain(|_, window| {
            let over = now.saturating_sub(window.since);
            if over < window.length {
                return true;
            }
            let lines = std::mem::take(&mut window.left_out);
            if lines > 0 {
                let (level, message) = (window.level, window.message.clone());
                sums.push(Sum { lines, over, level, message });
            }
            (window.since, window.written) = (now, 0);
            window.length = (window.length * 2).min(WINDOW_MAX);
            lines > 0
        });
        let ends = self.0.values().map(|window| (window.since + window.length).saturating_sub(now));
        (sums, ends.min())
    }
}

#[cfg(test)]
mod tests {
    use tracing::callsite::Callsite;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    struct Place;

    impl Callsite for Place {
        fn set_interest(&self, _: tracing::subscriber::Interest) {}

        fn metadata(&self) -> &tracing::Metadata<'_> {
            unreachable!("only its address matters")
        }
    }

    fn kind(peer: Option<u64>) -> Kind {
        static PLACE: Place = Place;
        Kind { callsite: callsite::Identifier(&PLACE), peer, lines_max: LINES_MAX }
    }

    fn written(table: &mut Table, kind: &Kind, at: Duration, lines: usize) -> usize {
        let admit = |_: &usize| table.admit(kind.clone(), at, Level::WARN, "refused".to_owned());
        (0..lines).filter(admit).count()
    }

    #[test]
    fn a_flood_is_written_a_few_times_and_then_summed_up_at_growing_intervals() {
        let mut table = Table::default();
        let mut now = SECOND;
        for window in [10, 20, 40, 80, 160, 320, 600, 600] {
            assert_eq!(written(&mut table, &kind(None), now, 1_000), 5);
            assert_eq!(table.end_windows(now), (vec![], Some(window * SECOND)));
            now += window * SECOND;
            let sum = Sum {
                lines: 995,
                over: window * SECOND,
                level: Level::WARN,
                message: "refused".to_owned(),
            };
            assert_eq!(table.end_windows(now).0, [sum]);
        }
    }

    #[test]
    fn lines_that_come_now_and_then_are_all_written() {
        let mut table = Table::default();
        for minute in 1..100 {
            let now = 60 * minute * SECOND;
            assert_eq!(written(&mut table, &kind(None), now, 5), 5);
            assert_eq!(table.end_windows(now + 10 * SECOND), (vec![], None));
        }
    }

    #[test]
    fn a_noisy_peer_hides_no_other_and_a_stranger_cannot_name_new_ones_for_ever() {
        let mut table = Table::default();
        assert_eq!(written(&mut table, &kind(Some(1)), SECOND, 1_000), 5);
        assert_eq!(written(&mut table, &kind(Some(2)), SECOND, 1_000), 5);
        let all = (3..10_000).map(|peer| written(&mut table, &kind(Some(peer)), SECOND, 1));
        assert_eq!(all.sum::<usize>(), PEERS_MAX - 2 + LINES_MAX as usize);
        assert_eq!(table.0.len(), PEERS_MAX + 1);
    }
}
