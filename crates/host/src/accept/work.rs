//! Estimates the CPU time that clients cause, so that a port can schedule them fairly.
//!
//! The unit of *work* is the CPU cost of one received byte. After [`ROUND_WORK`] units, a
//! connection yields for one *round*, that is, until all ready tasks have run. The connections of a
//! caller also share the budget [`BURST_WORK`], because a caller can open thousands of them.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;

use leasehold_limits::table::BURST_ITEMS;
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::accept::frames::FrameCounts;

const CALL_WORK: usize = 1 << 10;
/// An HTTP/1.1 call costs more, because it needs its own system calls and is not charged per frame.
const HTTP1_CALL_WORK: usize = 4 * CALL_WORK;
/// The work for parsing a token and checking its signature.
pub(crate) const VERIFY_WORK: usize = 32 * CALL_WORK;
const FRAME_WORK: usize = 64;
const HEADER_BYTE_WORK: usize = 4;
/// The work for one command of a session or one claim of a renewal.
pub(crate) const ITEM_WORK: usize = CALL_WORK / 4;
/// Iterating over all streams costs one unit of work per this many bytes of stream memory. The
/// number of open calls would underestimate the cost, because HTTP/2 keeps a stream until its
/// response has been read.
const BYTES_PER_VISIT_WORK: usize = 512;
pub(crate) const DECODED_BYTES_PER_WORK: usize = 4;

/// The work that a connection may cause before other tasks run.
pub(crate) const ROUND_WORK: usize = 32 * CALL_WORK;
/// The work that all connections of a caller may cause before other tasks run. Above it, the caller
/// is *bursting*.
pub(crate) const BURST_WORK: usize = 512 * CALL_WORK;
/// The work per second that a connection may cause without being throttled. So other connections
/// from the same address cannot delay a client that only renews. This is also a connection's budget
/// per round while its caller is bursting.
pub(crate) const FREE_WORK: usize = 4 * CALL_WORK;
/// Decoding up to this many bytes at once is free. Larger input is charged to the caller as work,
/// because a client could leave hundreds of messages unfinished and then complete them all at once.
pub(crate) const FREE_DECODE_BYTES: usize = 1 << 10;

/// The work for HTTP/2 frames excluding their payload, on a connection that uses `memory` bytes.
pub(crate) fn frame_work(counts: &FrameCounts, memory: usize) -> usize {
    counts.calls * CALL_WORK
        + counts.header_bytes * HEADER_BYTE_WORK
        + counts.frames * FRAME_WORK
        + counts.for_all_streams * (memory / BYTES_PER_VISIT_WORK)
}

/// Decides when one connection may read and start calls, from its caller's recent work.
#[derive(Debug)]
pub(crate) struct Scheduler {
    caller: Arc<CallerWork>,
    free_items: FreeItems,
    /// True after the connection's turn to read, until all tasks that were ready at that moment
    /// have run.
    is_paused: AtomicBool,
}

impl Scheduler {
    pub(super) fn new(caller: Arc<CallerWork>) -> Self {
        Self { caller, free_items: FreeItems::new(), is_paused: AtomicBool::new(false) }
    }

    pub(crate) fn add_work(&self, work: usize) {
        self.caller.add(work);
    }

    /// See [`BURST_WORK`].
    pub(crate) fn is_bursting(&self) -> bool {
        self.caller.recent.load(Ordering::Relaxed) > BURST_WORK
    }

    /// Whether `items` must wait for the end of the caller's burst. During a burst, they are taken
    /// from the connection's free allowance if it covers them.
    pub(crate) fn must_wait(&self, items: usize) -> bool {
        self.is_bursting() && !self.free_items.take(items)
    }

    /// Throttles an HTTP/1.1 call and charges its CPU cost. As in HTTP/2, four calls per second are
    /// exempt from throttling.
    pub(crate) async fn begin_http1_call(&self) {
        if self.must_wait(BURST_ITEMS.value / 4) {
            while self.is_bursting() {
                requeue().await;
            }
        }
        self.add_work(HTTP1_CALL_WORK);
    }

    /// Stops the connection's reads until [`Self::resume_after`] has completed.
    pub(super) fn pause(&self) {
        self.is_paused.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Acquire)
    }

    /// Lets other tasks run `rounds` times, and then ends the pause. Only one connection of a
    /// caller counts down its rounds at a time, because a flood would otherwise fill the run queue
    /// for seconds.
    pub(super) async fn resume_after(&self, rounds: usize, is_protected: bool) {
        if rounds > 0 {
            let _alone = self.caller.waiting[usize::from(is_protected)].lock().await;
            for _ in 0..rounds {
                yield_now().await;
            }
        }
        self.is_paused.store(false, Ordering::Release);
    }
}

/// The recent work of all connections of one caller.
#[derive(Debug, Default)]
pub(super) struct CallerWork {
    recent: AtomicUsize,
    /// Serializes the connections that are throttled. Protected connections use the second lock.
    waiting: [tokio::sync::Mutex<()>; 2],
}

impl CallerWork {
    fn add(self: &Arc<Self>, work: usize) {
        // A spawned task resets the counter after the ready tasks have run. It is spawned only when
        // the counter reaches a quarter of the limit, because one task per read would be expensive.
        let before = self.recent.fetch_add(work, Ordering::Relaxed);
        if (before..before + work).contains(&(BURST_WORK / 4)) {
            let caller = self.clone();
            tokio::spawn(async move {
                // Requeues first, because a multi-threaded runtime runs a newly spawned task ahead
                // of the others.
                requeue().await;
                caller.recent.store(0, Ordering::Relaxed);
            });
        }
    }
}

/// A leaky bucket with a rate of [`BURST_ITEMS`] per second and a capacity of three seconds. So a
/// holder with few leases never waits behind the other connections of its address.
#[derive(Debug)]
struct FreeItems {
    since: Instant,
    /// When the bucket will have drained, in ms after `since`.
    paid_at: AtomicU64,
}

impl FreeItems {
    fn new() -> Self {
        Self { since: Instant::now(), paid_at: AtomicU64::new(0) }
    }

    /// Takes `items` from the allowance. Takes nothing and returns false if too few are left.
    fn take(&self, items: usize) -> bool {
        let now = self.since.elapsed().as_millis() as u64;
        let cost = (items * 1_000 / BURST_ITEMS.value) as u64;
        let pay = |at: u64| Some(at.max(now) + cost).filter(|at| *at <= now + 3_000);
        self.paid_at.try_update(Ordering::Relaxed, Ordering::Relaxed, pay).is_ok()
    }
}

/// Moves this task to the back of the run queue. `yield_now` does not preserve the order of tasks,
/// so a task could starve.
pub async fn requeue() {
    let mut has_waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_budget_of_unthrottled_items_per_connection_refills_every_second() {
        let items = FreeItems::new();
        let free = || (0..10).filter(|_| items.take(BURST_ITEMS.value)).count();
        assert!(!items.take(5_000));
        assert_eq!(free(), 3);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(free(), 1);
    }
}
