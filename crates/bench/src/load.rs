//! Schedules the operations of all clients.
//!
//! In a **closed** loop, each client starts its next operation when the last one is answered. So a
//! slow server gets fewer requests, and the figures do not show the requests that were never sent.
//!
//! In an **open** loop, operations are scheduled at fixed times, regardless of server speed. The
//! next free client takes the next operation. The latency is measured from the scheduled start, not
//! the actual start. An operation that no client could start before the end of the run is recorded
//! as missed, with its waiting time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;

use crate::recorder::{MISSED, Recorder, UNFINISHED, Window};
use crate::time::Clock;

/// The schedule that all clients of a run share. Each client repeats [`Load::next`] and an
/// operation.
#[derive(Debug)]
pub struct Load<C> {
    /// The clients record their operations here.
    pub recorder: Arc<Recorder>,
    /// The measure under which missed and unfinished operations are recorded.
    measure: &'static str,
    clock: C,
    /// Operations per second of all clients together. `None`: a closed loop.
    rate: Option<f64>,
    start: Duration,
    end: Duration,
    taken: AtomicU64,
}

impl<C: Clock> Load<C> {
    /// A load that starts now, and lasts until the end of `window`.
    pub fn new(measure: &'static str, clock: C, rate: Option<f64>, window: Window) -> Self {
        let (start, end, recorder) = (clock.now(), window.end, Arc::new(Recorder::within(window)));
        Self { recorder, measure, clock, rate, start, end, taken: AtomicU64::new(0) }
    }

    /// Waits until the next operation is due, and returns that instant. `None` at the end of the
    /// run. A missed operation counts `weight` times, because one message can renew many leases.
    pub async fn next(&self, weight: u64) -> Option<Duration> {
        loop {
            let now = self.clock.now();
            let due = self.rate.map_or(now, |per_second| {
                let number = self.taken.fetch_add(1, Ordering::Relaxed);
                // The conversion is exact up to 2^53 operations.
                self.start + Duration::from_secs_f64(number as f64 / per_second)
            });
            if due >= self.end {
                return None;
            } else if now < self.end {
                self.clock.until(due).await;
                return Some(due);
            }
            self.recorder.record_many(self.measure, MISSED, due, now - due, weight);
        }
    }

    /// Runs each client as a task until the end of the run. Then waits for the last responses, but
    /// at most for `timeout`.
    pub async fn drive(
        &self,
        timeout: Duration,
        clients: impl IntoIterator<Item = impl Future<Output = ()> + Send + 'static>,
    ) {
        let mut working = JoinSet::from_iter(clients);
        let all_end = async {
            while let Some(ended) = working.join_next().await {
                ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
            }
        };
        tokio::select! {
            biased;
            () = all_end => {}
            () = self.clock.until(self.end.saturating_add(timeout)) => {
                self.recorder.count(self.measure, UNFINISHED, working.len() as u64);
            }
        }
    }
}
