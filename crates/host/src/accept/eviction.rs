//! Which connections a full port closes first, and the signal that closes one.
//!
//! A connection is *protected* for some time after a request for a live claim
//! ([`crate::CallInfo::protect_connection`]). Otherwise it is busy while it is new or has open
//! calls, and else idle.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Context;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use leasehold_limits::Priority;
use tokio::time::Instant;

/// How long a connection is protected from eviction. A holder with a long ttl may be evicted
/// between renewals, but has enough time to reconnect.
pub(super) const PROTECTION_SECONDS: u64 = 30;

/// How long a new connection counts as busy, so that it has time to start its first call.
pub(super) const FIRST_CALL_GRACE: Duration = Duration::from_secs(1);

/// After this many refused calls, the peer port closes a connection, unless an earlier call was
/// accepted.
const REFUSALS_MAX: usize = 8;

/// A connection's eviction priority, and whether the port has closed it.
#[derive(Debug)]
pub(crate) struct Eviction {
    since: Instant,
    /// The age of the connection at which its protection ends, in seconds.
    protected_until: AtomicU64,
    calls_open: AtomicUsize,
    /// Number of calls that were refused before the first accepted call.
    refusals: AtomicUsize,
    is_closed: AtomicBool,
    /// The task that reads from and writes to the connection.
    task: AtomicWaker,
}

impl Eviction {
    pub(super) fn new() -> Self {
        Self {
            since: Instant::now(),
            protected_until: AtomicU64::new(0),
            calls_open: AtomicUsize::new(0),
            refusals: AtomicUsize::new(0),
            is_closed: AtomicBool::new(false),
            task: AtomicWaker::new(),
        }
    }

    /// Protects the connection for [`PROTECTION_SECONDS`].
    pub(crate) fn protect(&self) {
        let until = self.since.elapsed().as_secs() + PROTECTION_SECONDS;
        self.protected_until.store(until, Ordering::Relaxed);
    }

    /// Protects a peer's connection permanently, because a peer call can last for days.
    pub(crate) fn protect_forever(&self) {
        self.protected_until.store(u64::MAX, Ordering::Relaxed);
    }

    pub(crate) fn is_protected(&self) -> bool {
        self.priority(Instant::now()) == Priority::Holder
    }

    pub(super) fn priority(&self, now: Instant) -> Priority {
        if (now - self.since).as_secs() < self.protected_until.load(Ordering::Relaxed) {
            Priority::Holder
        } else if self.is_new(now) || self.has_calls() {
            Priority::Busy
        } else {
            Priority::Idle
        }
    }

    pub(super) fn is_new(&self, now: Instant) -> bool {
        now - self.since < FIRST_CALL_GRACE
    }

    pub(super) fn begin_call(&self) {
        self.calls_open.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn end_call(&self) {
        self.calls_open.fetch_sub(1, Ordering::Relaxed);
    }

    pub(crate) fn has_calls(&self) -> bool {
        self.calls_open.load(Ordering::Relaxed) > 0
    }

    /// Counts a refused call. See [`REFUSALS_MAX`].
    pub(crate) fn refuse_call(&self) {
        if !self.is_protected() && self.refusals.fetch_add(1, Ordering::Relaxed) + 1 >= REFUSALS_MAX
        {
            self.close();
        }
    }

    /// Closes the connection: its next read or write fails.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.task.wake();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Whether the connection must close. If not, registers the task's waker.
    pub(crate) fn poll_closed(&self, context: &Context<'_>) -> bool {
        self.task.register(context.waker());
        self.is_closed()
    }

    /// Wakes the task of the last [`Self::poll_closed`].
    pub(super) fn wake_task(&self) {
        self.task.wake();
    }
}
