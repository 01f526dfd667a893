//! The memory of a connection, as a part of its caller's and its port's memory.
//!
//! A connection's memory has two parts. *Held* bytes are unfinished requests and unread responses.
//! *Overhead* is open calls and buffers that never shrink. Both parts count towards the per-caller
//! and per-port limits. Exceeding those limits closes a large connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use leasehold_limits::Limit;
use leasehold_limits::table::PORT_BYTES;

pub(super) const CALLER_BYTES: Limit = PORT_BYTES.share();

/// The sentinel byte count of a closed account.
const CLOSED: usize = usize::MAX;

/// A memory limit was reached. Nothing was evicted, because the requester itself uses the most
/// memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Full(pub(crate) &'static Limit);

/// The bytes of all connections of a caller, or of a port.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedBytes(Arc<AtomicUsize>);

impl SharedBytes {
    pub(super) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns the new total.
    fn add(&self, bytes: usize) -> usize {
        self.0.fetch_add(bytes, Ordering::Relaxed) + bytes
    }

    fn subtract(&self, bytes: usize) {
        self.0.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// The bytes that are charged to one connection. Each charge also counts for its caller and port.
#[derive(Debug)]
pub(crate) struct MemoryAccount {
    /// The held bytes and the overhead, or [`CLOSED`].
    bytes: AtomicUsize,
    caller: SharedBytes,
    port: SharedBytes,
}

impl MemoryAccount {
    pub(super) fn new(caller: SharedBytes, port: SharedBytes) -> Self {
        Self { bytes: AtomicUsize::new(0), caller, port }
    }

    /// The held bytes and the overhead. 0 once the account is closed.
    pub(crate) fn bytes(&self) -> usize {
        Some(self.bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes != CLOSED).unwrap_or(0)
    }

    pub(super) fn caller_bytes(&self) -> usize {
        self.caller.get()
    }

    /// Adds bytes, and returns whether the caller and the port are still within their limits.
    ///
    /// # Errors
    /// Fails if the account is closed.
    pub(super) fn add(&self, bytes: usize) -> Result<bool, Full> {
        self.update(|now| now + bytes).ok_or(Full(&PORT_BYTES))?;
        let (caller, port) = (self.caller.add(bytes), self.port.add(bytes));
        Ok(caller <= CALLER_BYTES.value && port <= PORT_BYTES.value)
    }

    pub(crate) fn refund(&self, bytes: usize) {
        if self.update(|now| now - bytes).is_some() {
            self.subtract_shared(bytes);
        }
    }

    /// Refunds everything. The bytes of a closed connection no longer count, because its tasks free
    /// them as soon as they run.
    pub(super) fn close(&self) {
        self.subtract_shared(self.update(|_| CLOSED).unwrap_or(0));
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) == CLOSED
    }

    /// Changes the byte count and returns the old one. `None` if the account is closed.
    fn update(&self, change: impl Fn(usize) -> usize) -> Option<usize> {
        let unless_closed = |now| (now != CLOSED).then(|| change(now));
        self.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, unless_closed).ok()
    }

    fn subtract_shared(&self, bytes: usize) {
        self.caller.subtract(bytes);
        self.port.subtract(bytes);
    }
}
