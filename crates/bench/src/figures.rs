//! Counts operations and their latencies.
//!
//! Each operation belongs to a *measure*, such as `acquire`, and has an *outcome*: [`OK`], or the
//! reason of the failure. Each pair of measure and outcome has its own percentiles, so that fast
//! refusals do not improve the figures of the successes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::Serialize;

use crate::load::Window;

/// The outcome of a successful operation.
pub const OK: &str = "ok";
/// The outcome of an operation that an open loop never started, because all clients were busy until
/// the end.
pub const MISSED: &str = "MISSED";
/// The outcome of an operation that had no answer when the run ended.
pub const UNFINISHED: &str = "UNFINISHED";

/// The largest latency that is recorded. Longer ones are recorded as this value.
const LONGEST: Duration = Duration::from_secs(3_600);
/// Precision of the histograms in decimal digits. Percentiles are at most 0.1 % too large.
const DIGITS: u8 = 3;

/// Counts and latencies. Many clients can record at the same time.
#[derive(Debug)]
pub struct Figures {
    window: Option<Window>,
    rows: Mutex<BTreeMap<(&'static str, &'static str), Row>>,
    counted: AtomicU64,
}

#[derive(Debug)]
struct Row {
    count: u64,
    latency: Option<Histogram<u64>>,
    first: Duration,
    last: Duration,
}

impl Figures {
    /// Records only operations that are due within `window`. `None` records all.
    pub fn new(window: Option<Window>) -> Self {
        Self { window, rows: Mutex::default(), counted: AtomicU64::new(0) }
    }

    /// Records an operation that was due at `due` and ended `latency` later.
    pub fn record(
        &self,
        measure: &'static str,
        outcome: &'static str,
        due: Duration,
        latency: Duration,
    ) {
        self.record_many(measure, outcome, due, latency, 1);
    }

    /// Records `count` operations that were sent in one message.
    pub fn record_many(
        &self,
        measure: &'static str,
        outcome: &'static str,
        due: Duration,
        latency: Duration,
        count: u64,
    ) {
        if count == 0 || self.window.is_some_and(|window| !window.counts(due)) {
            return;
        }
        self.counted.fetch_add(count, Ordering::Relaxed);
        let mut rows = self.rows.lock();
        let row = rows.entry((measure, outcome)).or_insert_with(|| Row::new(due));
        row.count += count;
        row.first = row.first.min(due);
        row.last = row.last.max(due + latency);
        let nanoseconds = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        row.latency.get_or_insert_with(histogram).saturating_record_n(nanoseconds, count);
    }

    /// Adds `count` operations without a latency, also outside the measurement window. The row is
    /// shown even if the count is zero.
    pub fn count(&self, measure: &'static str, outcome: &'static str, count: u64) {
        let mut rows = self.rows.lock();
        rows.entry((measure, outcome)).or_insert_with(|| Row::new(Duration::ZERO)).count += count;
    }

    /// The number of recorded operations that have a latency.
    pub fn counted(&self) -> u64 {
        self.counted.load(Ordering::Relaxed)
    }

    /// All rows, sorted by measure. Within a measure, the successes come first.
    pub fn read(&self) -> Vec<Measured> {
        let rows = self.rows.lock();
        let mut measured: Vec<_> =
            rows.iter().map(|((measure, outcome), row)| self.one(measure, outcome, row)).collect();
        measured.sort_by_key(|row| (row.measure, row.outcome != OK, row.outcome));
        measured
    }

    fn one(&self, measure: &'static str, outcome: &'static str, row: &Row) -> Measured {
        let span = self.window.map_or(row.last.saturating_sub(row.first), |it| it.length());
        let timed = row.latency.is_some() && !span.is_zero();
        Measured {
            measure,
            outcome,
            count: row.count,
            per_second: timed.then(|| row.count as f64 / span.as_secs_f64()),
            latency: row.latency.as_ref().map(Percentiles::of),
            floors: None,
        }
    }
}

impl Row {
    fn new(first: Duration) -> Self {
        Self { count: 0, latency: None, first, last: first }
    }
}

fn histogram() -> Histogram<u64> {
    let longest = u64::try_from(LONGEST.as_nanos()).unwrap_or(u64::MAX);
    Histogram::new_with_max(longest, DIGITS).expect("the bounds are constants that fit")
}

/// One row of a report.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Measured {
    /// The measured step, such as `acquire`.
    pub measure: &'static str,
    /// `ok`, or the reason of the failure.
    pub outcome: &'static str,
    /// Number of operations.
    pub count: u64,
    /// Operations per second of the measured time.
    pub per_second: Option<f64>,
    /// Latency in microseconds.
    #[serde(rename = "latency_us")]
    pub latency: Option<Percentiles>,
    /// Latency as a multiple of the floor (see [`crate::floor`]), if the floor was measured.
    pub floors: Option<Percentiles>,
}

/// Percentiles of a latency, in microseconds or as multiples of the floor.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Percentiles {
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p999: f64,
    /// The maximum.
    pub max: f64,
}

impl Percentiles {
    fn of(latency: &Histogram<u64>) -> Self {
        let at = |quantile| latency.value_at_quantile(quantile) as f64 / 1e3;
        let max = latency.max() as f64 / 1e3;
        Self { p50: at(0.5), p90: at(0.9), p99: at(0.99), p999: at(0.999), max }
    }

    /// All values, from p50 to the maximum.
    pub fn all(&self) -> [f64; 5] {
        let Self { p50, p90, p99, p999, max } = *self;
        [p50, p90, p99, p999, max]
    }

    /// All values as multiples of `floor`.
    pub fn over(&self, floor: f64) -> Self {
        let [p50, p90, p99, p999, max] = self.all().map(|value| value / floor);
        Self { p50, p90, p99, p999, max }
    }
}
