//! A timer with a precision of some tens of microseconds.
//!
//! The timers of the async runtime have a precision of a millisecond, which is longer than a commit
//! takes. With them, an open loop would measure the timers instead of the server. Therefore one
//! thread sleeps on behalf of all clients and wakes them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

/// The time since the start of the run, and a timer.
pub trait Clock: Clone + Send + Sync + 'static {
    /// The time since the start of the run.
    fn now(&self) -> Duration;

    /// Completes when the run has lasted for `at`. Completes at once if it already has.
    fn until(&self, at: Duration) -> impl Future<Output = ()> + Send;
}

/// The machine's clock.
#[derive(Clone, Debug)]
pub struct MachineClock {
    started: Instant,
    alarms: mpsc::Sender<Alarm>,
}

#[derive(Debug)]
struct Alarm {
    at: Duration,
    ring: oneshot::Sender<()>,
}

impl MachineClock {
    /// Starts the clock at zero, with a timer thread that ends when the last clone is dropped.
    ///
    /// # Errors
    /// If the thread cannot be created.
    pub fn start() -> std::io::Result<Self> {
        let started = Instant::now();
        let (alarms, set) = mpsc::channel();
        std::thread::Builder::new()
            .name("alarms".into())
            .spawn(move || ring_in_time(&set, started))?;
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
        if self.alarms.send(Alarm { at, ring }).is_ok() {
            let _ = rings.await;
        }
    }
}

fn ring_in_time(set: &Receiver<Alarm>, started: Instant) {
    let mut waiting: BinaryHeap<Reverse<Alarm>> = BinaryHeap::new();
    loop {
        let now = started.elapsed();
        while let Some(first) = waiting.peek_mut()
            && first.0.at <= now
        {
            // The send fails if the client does not wait any more.
            let _ = PeekMut::pop(first).0.ring.send(());
        }
        let next = match waiting.peek() {
            Some(first) => set.recv_timeout(first.0.at - now),
            None => set.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match next {
            Ok(alarm) => waiting.push(Reverse(alarm)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

impl PartialEq for Alarm {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}

impl Eq for Alarm {}

impl PartialOrd for Alarm {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Alarm {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.at.cmp(&other.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn alarms_ring_in_the_order_of_their_times_and_never_early() {
        let clock = MachineClock::start().expect("a thread");
        let early = clock.now() + Duration::from_millis(4);
        tokio::select! {
            biased;
            () = clock.until(early + Duration::from_secs(60)) => panic!("the later alarm rang first"),
            () = clock.until(early) => assert!(clock.now() >= early),
        }
        clock.until(Duration::ZERO).await;
    }
}
