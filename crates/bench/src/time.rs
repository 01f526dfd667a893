//! A timer with a precision of some tens of microseconds.
//!
//! Async timers have a resolution of 1 ms, which is longer than a commit takes. With them, an open
//! loop would measure the timers instead of the server. Therefore one thread sleeps on behalf of
//! all clients and wakes them.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

/// The time since the start of the run, and a timer.
pub trait Clock: Clone + Send + Sync + 'static {
    /// The time since the start of the run.
    fn now(&self) -> Duration;

    /// Sleeps until `at`, measured from the start of the run. Completes immediately if that time
    /// has passed.
    fn until(&self, at: Duration) -> impl Future<Output = ()> + Send;
}

/// The machine's clock.
#[derive(Clone, Debug)]
pub struct MachineClock {
    started: Instant,
    alarms: mpsc::Sender<Alarm>,
}

/// A wake-up time, and the channel that wakes the client.
type Alarm = (Duration, oneshot::Sender<()>);

impl MachineClock {
    /// Starts the clock at zero, with a timer thread that ends when the last clone is dropped.
    pub fn start() -> std::io::Result<Self> {
        let started = Instant::now();
        let (alarms, set) = mpsc::channel();
        std::thread::Builder::new()
            .name("alarms".into())
            .spawn(move || run_timers(&set, started))?;
        Ok(Self { started, alarms })
    }
}

impl Clock for MachineClock {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    async fn until(&self, at: Duration) {
        if at <= self.now() {
            return;
        }
        let (ring, rings) = oneshot::channel();
        // The send cannot fail, because the thread lives as long as this end of the channel.
        if self.alarms.send((at, ring)).is_ok() {
            let _ = rings.await;
        }
    }
}

fn run_timers(set: &Receiver<Alarm>, started: Instant) {
    // The counter in the key distinguishes timers with the same deadline.
    let mut waiting: BTreeMap<(Duration, u64), oneshot::Sender<()>> = BTreeMap::new();
    for number in 0.. {
        let now = started.elapsed();
        while let Some(first) = waiting.first_entry().filter(|first| first.key().0 <= now) {
            // The send fails if the client is no longer waiting.
            let _ = first.remove().send(());
        }
        let next = match waiting.keys().next() {
            Some((at, _)) => set.recv_timeout(*at - now),
            None => set.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match next {
            Ok((at, ring)) => drop(waiting.insert((at, number), ring)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn timers_fire_in_deadline_order_and_never_early() {
        let clock = MachineClock::start().expect("a thread");
        let early = clock.now() + Duration::from_millis(4);
        let late = early + Duration::from_secs(60);
        tokio::select! {
            biased;
            () = clock.until(late) => panic!("the later alarm rang first"),
            () = clock.until(early) => assert!(clock.now() >= early),
        }
        clock.until(Duration::ZERO).await;
    }
}
