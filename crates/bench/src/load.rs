//! Schedules the operations of all clients.
//!
//! In a **closed** loop, each client starts its next operation when the last one is answered. So a
//! slow server gets fewer requests, and the figures do not show the requests that were never sent.
//!
//! In an **open** loop, operations are due at fixed instants, however slow the server is. The next
//! free client takes the next instant. The latency counts from the instant at which the operation
//! was due, not from its start. An operation that no client could start before the end of the run
//! is recorded as missed, with its waiting time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;

use crate::time::Clock;

/// When the next operation is due.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// When the client's last operation is answered.
    Closed,
    /// At a fixed rate: operations per second of all clients together.
    Open(f64),
}

/// The measured part of a run. An operation counts if it is due in `from..until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The end of the warm-up.
    pub from: Duration,
    /// The end of the measurement. No operation starts from here on.
    pub until: Duration,
}

impl Window {
    /// The duration of the measurement.
    pub fn length(&self) -> Duration {
        self.until.saturating_sub(self.from)
    }

    /// Whether an operation due at this instant counts.
    pub fn counts(&self, due: Duration) -> bool {
        (self.from..self.until).contains(&due)
    }
}

/// A client, which executes one operation at a time.
pub trait Client: Send + 'static {
    /// Executes one operation that was due at `due`, and records its latency.
    fn operate(&mut self, due: Duration) -> impl Future<Output = ()> + Send;

    /// Records an operation that was due at `due` and that no client could start before the end of
    /// the run. `waited` is the time since `due`.
    fn missed(&mut self, due: Duration, waited: Duration);
}

/// Runs the clients until the end of `window`. Then waits for the last answers, but at most for
/// `timeout`. Returns the number of operations without an answer.
pub async fn drive<C: Clock>(
    clock: &C,
    pace: Pace,
    window: Window,
    timeout: Duration,
    clients: impl IntoIterator<Item = impl Client>,
) -> u64 {
    let instants = Arc::new(Instants {
        pace,
        begun: clock.now(),
        until: window.until,
        taken: AtomicU64::new(0),
    });
    let mut working = JoinSet::new();
    for mut client in clients {
        let (clock, instants) = (clock.clone(), Arc::clone(&instants));
        working.spawn(async move {
            loop {
                let now = clock.now();
                let Some(due) = instants.take(now) else { break };
                if now >= window.until {
                    client.missed(due, now.saturating_sub(due));
                } else {
                    clock.until(due).await;
                    client.operate(due).await;
                }
            }
        });
    }
    let too_late = clock.until(window.until.saturating_add(timeout));
    tokio::pin!(too_late);
    loop {
        tokio::select! {
            ended = working.join_next() => match ended {
                Some(Ok(())) => {}
                Some(Err(panic)) => std::panic::resume_unwind(panic.into_panic()),
                None => return 0,
            },
            () = &mut too_late => return u64::try_from(working.len()).unwrap_or(u64::MAX),
        }
    }
}

struct Instants {
    pace: Pace,
    begun: Duration,
    until: Duration,
    taken: AtomicU64,
}

impl Instants {
    /// Returns the instant at which the next operation is due. `None` if that is not before the end
    /// of the run.
    fn take(&self, now: Duration) -> Option<Duration> {
        let due = match self.pace {
            Pace::Closed => now,
            Pace::Open(per_second) => {
                let number = self.taken.fetch_add(1, Ordering::Relaxed);
                // The conversion is exact up to 2^53 operations.
                self.begun + Duration::from_secs_f64(number as f64 / per_second)
            }
        };
        (due < self.until).then_some(due)
    }
}
