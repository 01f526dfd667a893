//! A rate limiter for repeated log lines.
//!
//! Lines count as repeats if they have the same call site and the same peer, principal or prefix.
//! The first few in each time window are written, and a summary at its end counts the rest. The
//! window doubles in length for as long as lines are suppressed.
//!
//! Audit lines of admin operations ([`ADMIN_OPERATION`]) are never suppressed.
//!
//! Lines below the level `info` are never suppressed, because an operator turns them on to see
//! every line.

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

/// The event name of audit lines for admin operations.
pub(crate) const ADMIN_OPERATION: &str = "act";
/// The event name of log lines about lost leases and stale tokens. They are suppressed only in a
/// flood, because no other record of these events survives a crash.
pub const INCIDENT: &str = "incident";
/// How many lines of one kind are written in one window.
const LINES_MAX: u32 = 5;
const INCIDENT_LINES_MAX: u32 = 10_000;
const WINDOW_MIN: Duration = Duration::from_secs(10);
const WINDOW_MAX: Duration = Duration::from_secs(600);
/// How many peers, principals or prefixes are counted separately per call site. All others share
/// one count, because an attacker can forge any number of peer ids.
const PEERS_MAX: usize = 16;

/// Suppresses repeated log lines. Cheap to clone; all clones share one table.
#[derive(Clone, Debug, Default)]
pub(crate) struct RepeatFilter(Arc<Mutex<Table>>);

impl RepeatFilter {
    /// Logs how many lines were suppressed in the windows that have ended. Returns the time until
    /// the next open window ends.
    pub(crate) fn report(&self) -> Option<Duration> {
        let now = MachineClock.read().monotonic;
        let (sums, next) = self.0.lock().end_windows(now);
        for Summary { lines, over, level, message } in sums {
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

impl<S: Subscriber> Layer<S> for RepeatFilter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        let is_own = metadata.target() == module_path!();
        if *metadata.level() > Level::INFO || is_own || metadata.name() == ADMIN_OPERATION {
            return true;
        }
        // Done before the table is locked, because formatting a field may itself log a line.
        let mut line = Line::default();
        event.record(&mut line);
        let lines_max = if metadata.name() == INCIDENT { INCIDENT_LINES_MAX } else { LINES_MAX };
        let kind = LineKey { callsite: metadata.callsite(), peer: line.peer, lines_max };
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

/// The key by which repeated lines are grouped.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LineKey {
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

/// The number of lines suppressed in a window, with an example.
#[derive(Debug, PartialEq, Eq)]
struct Summary {
    lines: u64,
    over: Duration,
    level: Level,
    message: String,
}

#[derive(Debug, Default)]
struct Table(HashMap<LineKey, Window>);

impl Table {
    /// Counts a line, and returns whether to write it.
    fn admit(&mut self, mut kind: LineKey, now: Duration, level: Level, message: String) -> bool {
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

    /// Closes expired windows. Returns a summary for each, and the time until the next window
    /// expires. A kind of line that was suppressed gets a longer window; other kinds are forgotten.
    fn end_windows(&mut self, now: Duration) -> (Vec<Summary>, Option<Duration>) {
        let mut sums = Vec::new();
        self.0.retain(|_, window| {
            let over = now.saturating_sub(window.since);
            if over < window.length {
                return true;
            }
            let lines = std::mem::take(&mut window.left_out);
            if lines > 0 {
                let (level, message) = (window.level, window.message.clone());
                sums.push(Summary { lines, over, level, message });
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

    struct TestCallsite;

    impl Callsite for TestCallsite {
        fn set_interest(&self, _: tracing::subscriber::Interest) {}

        fn metadata(&self) -> &tracing::Metadata<'_> {
            unreachable!("only its address matters")
        }
    }

    fn kind(peer: Option<u64>) -> LineKey {
        static PLACE: TestCallsite = TestCallsite;
        LineKey { callsite: callsite::Identifier(&PLACE), peer, lines_max: LINES_MAX }
    }

    fn written(table: &mut Table, kind: &LineKey, at: Duration, lines: usize) -> usize {
        let admit = |_: &usize| table.admit(kind.clone(), at, Level::WARN, "refused".to_owned());
        (0..lines).filter(admit).count()
    }

    #[test]
    fn repeated_log_lines_are_suppressed_and_summarised_at_growing_intervals() {
        let mut table = Table::default();
        let mut now = SECOND;
        for window in [10, 20, 40, 80, 160, 320, 600, 600] {
            assert_eq!(written(&mut table, &kind(None), now, 1_000), 5);
            assert_eq!(table.end_windows(now), (vec![], Some(window * SECOND)));
            now += window * SECOND;
            let sum = Summary {
                lines: 995,
                over: window * SECOND,
                level: Level::WARN,
                message: "refused".to_owned(),
            };
            assert_eq!(table.end_windows(now).0, [sum]);
        }
    }

    #[test]
    fn infrequent_log_lines_are_never_suppressed() {
        let mut table = Table::default();
        for minute in 1..100 {
            let now = 60 * minute * SECOND;
            assert_eq!(written(&mut table, &kind(None), now, 5), 5);
            assert_eq!(table.end_windows(now + 10 * SECOND), (vec![], None));
        }
    }

    #[test]
    fn logs_are_rate_limited_per_peer_for_a_bounded_number_of_peers() {
        let mut table = Table::default();
        assert_eq!(written(&mut table, &kind(Some(1)), SECOND, 1_000), 5);
        assert_eq!(written(&mut table, &kind(Some(2)), SECOND, 1_000), 5);
        let all = (3..10_000).map(|peer| written(&mut table, &kind(Some(peer)), SECOND, 1));
        assert_eq!(all.sum::<usize>(), PEERS_MAX - 2 + LINES_MAX as usize);
        assert_eq!(table.0.len(), PEERS_MAX + 1);
    }
}
