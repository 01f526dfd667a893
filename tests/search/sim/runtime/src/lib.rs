//! A deterministic runtime for the simulator and for the tests of `raft`: single-threaded tokio,
//! with virtual time and seeded random numbers.
//!
//! Tasks, channels and locks are tokio's. Only its timers and the wake-up order of its watch
//! channel are replaced. The modules `time` and `watch` say why.

mod time;
mod watch;

use std::cell::RefCell;
use std::io;
use std::time::Duration;

use futures_util::FutureExt;
use openraft_rt::{AsyncRuntime, Instant, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::{JoinError, JoinHandle, unconstrained};

pub use time::{SimInstant, replace_sleep, virtual_now};

thread_local! {
    static RANDOM: RefCell<SmallRng> = RefCell::new(SmallRng::seed_from_u64(0));
}

/// The runtime. Each `block_on` begins at time zero, and drops all tasks at its end.
#[derive(Debug)]
pub struct SimRuntime {
    seed: u64,
}

impl SimRuntime {
    /// Creates a runtime. The same seed gives the same run.
    pub fn with_seed(seed: u64) -> Self {
        Self { seed }
    }
}

impl AsyncRuntime for SimRuntime {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = time::Sleep;
    type Instant = SimInstant;
    type TimeoutError = io::ErrorKind;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = time::Timeout<T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = watch::OrderedWatch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn new(_threads: usize) -> Self {
        Self::with_seed(0)
    }

    /// # Panics
    /// If all tasks wait and no timer is set.
    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        time::reset();
        RANDOM.set(SmallRng::seed_from_u64(self.seed));
        let mut builder = tokio::runtime::Builder::new_current_thread();
        // Disable tokio's event interval and cooperative task budgets. Both count polls, and an
        // unbiased `select!` makes that count random.
        builder.event_interval(u32::MAX).on_thread_park(time::advance);
        // With one thread, a caller can wait for all earlier blocking work by queueing behind it.
        builder.max_blocking_threads(1);
        builder.build().expect("a runtime without drivers builds").block_on(unconstrained(future))
    }

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // Boxed, because tokio's code for a task is compiled again for each type of future.
        tokio::spawn(unconstrained(future.boxed()))
    }

    async fn spawn_blocking<F, T>(work: F) -> io::Result<T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        Ok(work())
    }

    fn is_panic(error: &JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> SmallRng {
        RANDOM.with_borrow_mut(SmallRng::from_rng)
    }

    fn sleep(duration: Duration) -> time::Sleep {
        Self::sleep_until(SimInstant::now() + time::sleep_duration(duration))
    }

    fn sleep_until(deadline: SimInstant) -> time::Sleep {
        time::Sleep::until(deadline)
    }

    fn timeout<R, F>(duration: Duration, future: F) -> time::Timeout<F>
    where
        F: Future<Output = R> + OptionalSend,
    {
        Self::timeout_at(SimInstant::now() + duration, future)
    }

    fn timeout_at<R, F>(deadline: SimInstant, future: F) -> time::Timeout<F>
    where
        F: Future<Output = R> + OptionalSend,
    {
        time::Timeout { future: Box::pin(future), deadline: Self::sleep_until(deadline) }
    }
}

#[cfg(test)]
mod tests {
    use openraft_rt::{Watch, WatchReceiver, WatchSender};

    use super::*;

    #[test]
    fn simulated_time_jumps_to_the_next_timer_only_when_all_tasks_are_idle() {
        let short = Duration::from_nanos(7);
        SimRuntime::with_seed(1).block_on(async {
            let later = SimRuntime::spawn(SimRuntime::sleep(short * 3));
            SimRuntime::spawn(SimRuntime::sleep(short)).await.expect("no panic");
            assert_eq!(virtual_now(), short);
            assert!(SimRuntime::timeout(short, later).await.is_err());
            assert_eq!(virtual_now(), short * 2);
        });
    }

    #[test]
    fn watch_receivers_wake_in_fifo_order() {
        let (report, woken) = std::sync::mpsc::channel();
        SimRuntime::with_seed(1).block_on(async move {
            let (sender, receiver) = watch::OrderedWatch::channel(());
            for number in 0..20 {
                let (mut receiver, report) = (receiver.clone(), report.clone());
                SimRuntime::spawn(
                    async move { receiver.changed().await.map(|()| report.send(number)) },
                );
            }
            SimRuntime::sleep(Duration::from_secs(1)).await;
            sender.send(()).expect("it has receivers");
            SimRuntime::sleep(Duration::from_secs(1)).await;
        });
        assert_eq!(Vec::from_iter(woken), Vec::from_iter(0..20));
    }
}
