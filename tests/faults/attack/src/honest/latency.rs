//! Latencies of one kind of request, and a percentile that ignores single stalls of the machine.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Number of requests in one window. The 99th percentile of a window is its third largest latency.
const WINDOW: usize = 200;

/// The p99 that is reported if too few requests were answered.
const NEVER: Duration = Duration::from_secs(3_600);

/// The latencies, shared by the clients and the trial.
#[derive(Clone, Debug, Default)]
pub(crate) struct Latencies(Arc<Mutex<Vec<(Instant, Duration)>>>);

impl Latencies {
    /// Records the latency of a request that was scheduled for `due` and has just completed.
    pub(crate) fn answered(&self, due: Instant) {
        let mut all = self.0.lock();
        all.push((due, due.elapsed()));
    }

    /// Returns the median of the per-window p99 latencies in this time range. A stall of the
    /// machine affects only one window, but an attack affects most of them. Returns one hour if too
    /// few requests completed.
    pub(crate) fn p99(&self, time: Range<Instant>) -> Duration {
        let mut all = self.0.lock().clone();
        all.retain(|(due, _)| time.contains(due));
        all.sort();
        let took: Vec<Duration> = all.into_iter().map(|(_, took)| took).collect();
        let windows = took.chunks(WINDOW).filter(|window| 2 * window.len() >= WINDOW);
        let mut percentiles: Vec<Duration> = windows.filter_map(p99_of).collect();
        percentiles.sort();
        percentiles.get(percentiles.len() / 2).copied().unwrap_or(NEVER)
    }
}

fn p99_of(window: &[Duration]) -> Option<Duration> {
    let mut sorted = window.to_vec();
    sorted.sort();
    sorted.get((sorted.len() * 99).div_ceil(100).saturating_sub(1)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn latencies_with_stalls(slow: impl Fn(usize) -> bool) -> (Latencies, Instant) {
        let (latencies, began) = (Latencies::default(), Instant::now());
        let request = |number: usize| {
            let took = if slow(number) { Duration::from_secs(1) } else { Duration::from_millis(1) };
            (began + Duration::from_millis(number as u64), took)
        };
        latencies.0.lock().extend((0..5 * WINDOW).map(request));
        (latencies, began + Duration::from_secs(10))
    }

    #[test]
    fn the_latency_check_ignores_one_stall_but_detects_sustained_slowness() {
        let (stalled, end) = latencies_with_stalls(|number| (300..400).contains(&number));
        let began = end - Duration::from_secs(10);
        assert_eq!(stalled.p99(began..end), Duration::from_millis(1));
        let (slowed, end) = latencies_with_stalls(|number| number % 50 == 0);
        let began = end - Duration::from_secs(10);
        assert_eq!(slowed.p99(began..end), Duration::from_secs(1));
    }
}
