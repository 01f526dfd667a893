//! Counts operations and their latencies.
//!
//! Each operation belongs to a *measure*, such as `acquire`, and has an *outcome*: [`OK`], or the
//! reason for the failure. Each pair of measure and outcome has its own percentiles, so that fast
//! refusals do not skew the latency of successful operations.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::Serialize;

use crate::locks::OpError;

/// The outcome of a successful operation.
pub const OK: &str = "ok";
/// The outcome of an operation that an open loop never started, because all clients were busy until
/// the end.
pub const MISSED: &str = "MISSED";
/// The outcome of an operation that had no response when the run ended.
pub const UNFINISHED: &str = "UNFINISHED";

/// The largest latency that is recorded. Longer ones are recorded as this value.
const LATENCY_MAX: Duration = Duration::from_secs(3_600);
/// Precision of the histograms in decimal digits. Percentiles are at most 0.1 % too large.
const DIGITS: u8 = 3;

/// The measured part of a run, from the end of the warm-up. No operation starts after it.
pub type Window = Range<Duration>;

/// The outcome under which `result` is counted.
pub(crate) fn outcome<T>(result: &Result<T, OpError>) -> &'static str {
    result.as_ref().map_or_else(|failed| failed.0, |_| OK)
}

/// Counts and latencies. Many clients can record at the same time.
#[derive(Debug, Default)]
pub struct Recorder {
    /// Only operations that are due in this window are recorded. `None` records all operations.
    pub(crate) window: Option<Window>,
    counters: Mutex<BTreeMap<(&'static str, &'static str), Counter>>,
}

#[derive(Debug, Default)]
struct Counter {
    count: u64,
    latency: Option<Histogram<u64>>,
    first: Duration,
    last: Duration,
}

impl Recorder {
    /// Records only operations that are due within `window`.
    pub fn within(window: Window) -> Self {
        Self { window: Some(window), counters: Mutex::default() }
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
        if count == 0 || self.window.as_ref().is_some_and(|window| !window.contains(&due)) {
            return;
        }
        let mut counters = self.counters.lock();
        let new = || Counter { first: due, ..Counter::default() };
        let counter = counters.entry((measure, outcome)).or_insert_with(new);
        counter.count += count;
        counter.first = counter.first.min(due);
        counter.last = counter.last.max(due + latency);
        let nanoseconds = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        counter.latency.get_or_insert_with(histogram).saturating_record_n(nanoseconds, count);
    }

    /// Adds `count` operations without a latency, even outside the measurement window. The row is
    /// shown even if the count is zero.
    pub fn count(&self, measure: &'static str, outcome: &'static str, count: u64) {
        self.counters.lock().entry((measure, outcome)).or_default().count += count;
    }

    /// The number of recorded operations that have a latency.
    pub fn recorded_count(&self) -> u64 {
        self.counters.lock().values().flat_map(|it| &it.latency).map(Histogram::len).sum()
    }

    /// All rows, sorted by measure. Within a measure, the successes come first.
    pub fn read(&self) -> Vec<Row> {
        let row = |(&(measure, outcome), counter): (_, &Counter)| {
            let Range { start, end } = self.window.clone().unwrap_or(counter.first..counter.last);
            let (count, seconds) = (counter.count, end.saturating_sub(start).as_secs_f64());
            let latency = counter.latency.as_ref().map(Percentiles::from_histogram);
            let per_second = (latency.is_some() && seconds > 0.0).then(|| count as f64 / seconds);
            Row { measure, outcome, count, per_second, latency, baselines: None }
        };
        let mut rows: Vec<_> = self.counters.lock().iter().map(row).collect();
        rows.sort_by_key(|row| (row.measure, row.outcome != OK, row.outcome));
        rows
    }
}

fn histogram() -> Histogram<u64> {
    let longest = u64::try_from(LATENCY_MAX.as_nanos()).unwrap_or(u64::MAX);
    Histogram::new_with_max(longest, DIGITS).expect("the bounds are constants that fit")
}

/// One row of a report.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Row {
    /// The measured step, such as `acquire`.
    pub measure: &'static str,
    /// `ok`, or the reason for the failure.
    pub outcome: &'static str,
    /// Number of operations.
    pub count: u64,
    /// Operations per second of the measured time.
    pub per_second: Option<f64>,
    /// Latency in microseconds.
    #[serde(rename = "latency_us")]
    pub latency: Option<Percentiles>,
    /// Latency as a multiple of the baseline (see [`crate::baseline`]), if the baseline was measured.
    pub baselines: Option<Percentiles>,
}

/// Percentiles of a latency, in microseconds or as multiples of the baseline.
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
    fn from_histogram(latency: &Histogram<u64>) -> Self {
        let at = |quantile| latency.value_at_quantile(quantile) as f64 / 1e3;
        let max = latency.max() as f64 / 1e3;
        Self { p50: at(0.5), p90: at(0.9), p99: at(0.99), p999: at(0.999), max }
    }

    /// All values, from p50 to the maximum.
    pub fn all(&self) -> [f64; 5] {
        [self.p50, self.p90, self.p99, self.p999, self.max]
    }

    /// All values as multiples of `baseline`.
    pub fn over(&self, baseline: f64) -> Self {
        let [p50, p90, p99, p999, max] = self.all().map(|value| value / baseline);
        Self { p50, p90, p99, p999, max }
    }
}
