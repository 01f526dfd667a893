//! Virtual time: when all tasks wait, the clock jumps to the next timer.
//!
//! Tokio's paused clock does this too, but rounds timers up to a millisecond. Simulated messages
//! and fsyncs take microseconds, so their races would disappear.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;

/// The clock starts at one year, so that subtracting a duration from an early instant cannot
/// underflow.
const START: SimInstant = SimInstant(Duration::from_secs(365 * 24 * 3600));

thread_local! {
    static NOW: Cell<SimInstant> = const { Cell::new(START) };
    static NEXT_TIMER_ID: Cell<u64> = const { Cell::new(0) };
    /// The timers by deadline and id.
    static TIMERS: RefCell<BTreeMap<(SimInstant, u64), Waker>> = RefCell::default();
    static REPLACED_SLEEPS: RefCell<BTreeMap<Duration, Duration>> = RefCell::default();
}

/// The virtual time since the last run on this thread began.
pub fn virtual_now() -> Duration {
    NOW.get() - START
}

/// Makes each later sleep of exactly `requested` last for `actual`. `None` undoes this. A test can
/// slow down a disk in this way, because a simulated fsync is a sleep of a fixed duration.
pub fn replace_sleep(requested: Duration, actual: Option<Duration>) {
    REPLACED_SLEEPS.with_borrow_mut(|sleeps| sleeps.insert(requested, actual.unwrap_or(requested)));
}

pub(crate) fn sleep_duration(requested: Duration) -> Duration {
    REPLACED_SLEEPS.with_borrow(|sleeps| sleeps.get(&requested).copied().unwrap_or(requested))
}

pub(crate) fn reset() {
    NOW.set(START);
    TIMERS.take();
    REPLACED_SLEEPS.take();
}

/// Fires the next timer.
pub(crate) fn advance() {
    let next = TIMERS.with_borrow_mut(BTreeMap::pop_first);
    let ((deadline, _), task) = next.expect("deadlock: all tasks wait, and no timer is set");
    NOW.set(deadline);
    task.wake();
    // Keeps the runtime from parking forever if the timer's task has already finished.
    tokio::spawn(async {});
}

/// A point in virtual time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SimInstant(Duration);

impl openraft_rt::Instant for SimInstant {
    fn now() -> Self {
        NOW.get()
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

impl Add<Duration> for SimInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl Sub<Duration> for SimInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration)
    }
}

impl Sub for SimInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl AddAssign<Duration> for SimInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl SubAssign<Duration> for SimInstant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

/// A timer. Timers with the same deadline fire in the order of their creation.
#[derive(Debug)]
pub struct Sleep {
    deadline: SimInstant,
    id: u64,
}

impl Sleep {
    pub(crate) fn until(deadline: SimInstant) -> Self {
        Self { deadline, id: NEXT_TIMER_ID.replace(NEXT_TIMER_ID.get() + 1) }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.deadline <= NOW.get() {
            return Poll::Ready(());
        }
        let waker = context.waker().clone();
        TIMERS.with_borrow_mut(|timers| timers.insert((self.deadline, self.id), waker));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        // Fails only at thread exit, when the timers have already been dropped.
        let _ = TIMERS.try_with(|timers| timers.borrow_mut().remove(&(self.deadline, self.id)));
    }
}

/// A future with a deadline.
#[derive(Debug)]
pub struct Timeout<F> {
    pub(crate) future: Pin<Box<F>>,
    pub(crate) deadline: Sleep,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, ErrorKind>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match self.future.poll_unpin(context) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => self.deadline.poll_unpin(context).map(|()| Err(ErrorKind::TimedOut)),
        }
    }
}
