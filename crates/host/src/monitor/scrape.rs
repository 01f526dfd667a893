//! Histograms, and the Prometheus text encoding of a scrape.
//!
//! There is no global registry, because a test or a simulator runs many daemons in one process.
//! Each component owns its metrics, and adds them to a [`Scrape`] when Prometheus asks.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::{Metric, Registry};

/// A [`Timer`] keeps this many samples of each minute.
const SAMPLES_MAX: usize = 1_024;

/// A histogram of durations. Clones share it.
///
/// The Prometheus library's histogram takes a lock and 100 instructions per sample, which is too
/// slow, because an acquire and its release record four samples (`benchmarks/cost/README.md`).
#[derive(Clone, Debug)]
pub struct Histogram(Arc<Buckets>);

#[derive(Debug)]
struct Buckets {
    /// The upper bounds, in microseconds.
    bounds: [u64; 11],
    /// The count per bucket. The last bucket has no upper bound.
    counts: [AtomicU64; 12],
    sum_us: AtomicU64,
}

impl Histogram {
    /// Buckets for requests, fsyncs and round trips: from 1 ms to 5 s.
    pub fn short() -> Self {
        Self::new([0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0])
    }

    /// Buckets for wait times and lease durations: from 10 ms to a day.
    pub fn long() -> Self {
        Self::new([0.01, 0.1, 1.0, 5.0, 15.0, 60.0, 300.0, 1800.0, 3600.0, 21600.0, 86400.0])
    }

    fn new(seconds: [f64; 11]) -> Self {
        let bounds = seconds.map(|bound| (bound * 1e6).round() as u64);
        Self(Arc::new(Buckets { bounds, counts: Default::default(), sum_us: AtomicU64::new(0) }))
    }

    /// Adds a sample.
    #[inline]
    pub fn observe(&self, took: Duration) {
        let (Buckets { bounds, counts, sum_us }, us) = (&*self.0, took.as_micros() as u64);
        let bucket = bounds.iter().position(|bound| us <= *bound).unwrap_or(bounds.len());
        counts[bucket].fetch_add(1, Ordering::Relaxed);
        sum_us.fetch_add(us, Ordering::Relaxed);
    }
}

impl TypedMetric for Histogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let (Buckets { bounds, counts, sum_us }, seconds) = (&*self.0, |us| us as f64 / 1e6);
        let counts = counts.iter().map(|count| count.load(Ordering::Relaxed));
        // The Prometheus library encodes `f64::MAX` as `+Inf`.
        let buckets: Vec<_> =
            bounds.map(seconds).into_iter().chain([f64::MAX]).zip(counts).collect();
        let (sum, count) = (sum_us.load(Ordering::Relaxed), buckets.iter().map(|it| it.1).sum());
        encoder.encode_histogram::<NoLabelSet>(seconds(sum), count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

/// A histogram of durations, which also tracks their recent 99th percentile. Clones share it.
#[derive(Clone, Debug)]
pub struct Timer {
    pub(super) histogram: Histogram,
    /// The latest samples of the current and the previous minute, in microseconds.
    recent: Arc<Mutex<[VecDeque<u32>; 2]>>,
}

impl Default for Timer {
    fn default() -> Self {
        let recent = [(); 2].map(|()| VecDeque::with_capacity(SAMPLES_MAX));
        Self { histogram: Histogram::short(), recent: Arc::new(Mutex::new(recent)) }
    }
}

impl Timer {
    /// Adds a sample.
    pub fn observe(&self, took: Duration) {
        self.histogram.observe(took);
        let samples = &mut self.recent.lock()[0];
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(u32::try_from(took.as_micros()).unwrap_or(u32::MAX));
    }

    pub(super) fn begin_minute(&self) {
        let mut recent = self.recent.lock();
        recent.swap(0, 1);
        recent[0].clear();
    }

    /// The rank is rounded down, so that one outlier among a few samples does not count.
    pub(super) fn p99_us(&self) -> u64 {
        let mut samples: Vec<u32> = self.recent.lock().iter().flatten().copied().collect();
        let Some(last) = samples.len().checked_sub(1) else { return 0 };
        (*samples.select_nth_unstable(last * 99 / 100).1).into()
    }
}

/// The metrics of one response to `/metrics`.
///
/// A name gets the prefix `leasehold_`, unless it begins with `process_`. The name of a counter
/// gets the suffix `_total`. Each series has one label value for each name in `labels`.
#[derive(Debug, Default)]
pub struct Scrape(Registry);

impl Scrape {
    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.gauges(name, help, [], [([], value)]);
    }

    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: f64) {
        self.add(name, help, [], [([], ConstCounter::new(value))]);
    }

    /// Adds a histogram without labels.
    pub fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.add(name, help, [], [([], histogram.clone())]);
    }

    /// Adds gauges.
    pub fn gauges<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&'static str; N],
        series: impl IntoIterator<Item = ([&'a str; N], f64)>,
    ) {
        self.add(name, help, labels, series.into_iter().map(|(of, it)| (of, ConstGauge::new(it))));
    }

    /// Adds counters.
    pub fn counters<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&'static str; N],
        series: impl IntoIterator<Item = ([&'a str; N], u64)>,
    ) {
        let series = series.into_iter().map(|(of, count)| (of, ConstCounter::new(count)));
        self.add(name, help, labels, series);
    }

    /// Adds series of any type, such as histograms.
    pub fn add<'a, M: Metric + TypedMetric, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&'static str; N],
        series: impl IntoIterator<Item = ([&'a str; N], M)>,
    ) {
        let named = |values: [&str; N]| labels.into_iter().zip(values.map(String::from)).collect();
        let series: Vec<_> = series.into_iter().map(|(of, metric)| (named(of), metric)).collect();
        let prefix = if name.starts_with("process_") { "" } else { "leasehold_" };
        if !series.is_empty() {
            self.0.register(format!("{prefix}{name}"), help, Family(series));
        }
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.0).expect("writing to a string cannot fail");
        text
    }
}

/// The series of one metric, each with its labels.
#[derive(Debug)]
struct Family<M>(Vec<(Vec<(&'static str, String)>, M)>);

impl<M: EncodeMetric + TypedMetric> EncodeMetric for Family<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(labels, metric)| metric.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}
