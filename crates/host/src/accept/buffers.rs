//! The unfinished requests and unread responses of one connection.
//!
//! If they exceed the connection's limit, only the largest call is aborted, so that a slow watch
//! does not break renewals.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use leasehold_limits::table::CONNECTION_BYTES;
use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::accept::memory::Full;

/// How long a client may pause within a message, or leave its responses unread.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// While a connection's unread responses exceed this size, the server delays its large responses.
const UNREAD_BYTES_MAX: usize = 4 << 20;

/// The error for a call that was aborted because it used the most memory on its connection.
pub(crate) const ENDED: Full = Full(&CONNECTION_BYTES);

/// A call that uses memory and can be aborted to free it.
pub(crate) trait MemoryUser: std::fmt::Debug + Send + Sync {
    fn bytes(&self) -> usize;
    /// The part of [`Self::bytes`] that belongs to unread responses.
    fn unread(&self) -> usize;
    fn is_ended(&self) -> bool;
    fn end(&self);
}

/// The open calls of a connection, and the bytes that they hold.
#[derive(Debug, Default)]
pub(crate) struct CallBuffers {
    calls: Mutex<Slab<Arc<dyn MemoryUser>>>,
    held: AtomicUsize,
    /// The part of `held` that belongs to unread responses.
    unread: AtomicUsize,
    /// Notified when the client reads while its unread responses exceed [`UNREAD_BYTES_MAX`].
    has_been_read: Notify,
    /// Held by the one call that waits for `has_been_read`, while others queue for this lock.
    first_to_answer: tokio::sync::Mutex<()>,
}

impl CallBuffers {
    /// Adds a call. Returns its number, and by how many entries the table of calls has grown.
    pub(super) fn insert(&self, call: Arc<dyn MemoryUser>) -> (usize, usize) {
        let mut calls = self.calls.lock();
        let (before, number) = (calls.capacity(), calls.insert(call));
        (number, calls.capacity() - before)
    }

    pub(super) fn remove(&self, number: usize) {
        let call = self.calls.lock().remove(number);
        drop(call);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// Adds bytes of `call`. If they do not fit, ends the largest calls. If no call is larger than
    /// `call`, adds nothing and returns [`ENDED`].
    pub(super) fn hold(&self, call: &dyn MemoryUser, bytes: usize) -> Result<(), Full> {
        match self.held.fetch_add(bytes, Ordering::Relaxed) + bytes > CONNECTION_BYTES.value {
            true => self.end_largest(call.bytes() + bytes).inspect_err(|_| self.release(bytes)),
            false => Ok(()),
        }
    }

    pub(super) fn release(&self, bytes: usize) {
        self.held.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(crate) fn add_unread(&self, bytes: usize) {
        self.unread.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Subtracts bytes that the client has read, or that were dropped.
    pub(crate) fn remove_unread(&self, bytes: usize) {
        if self.unread.fetch_sub(bytes, Ordering::Relaxed) > UNREAD_BYTES_MAX {
            self.has_been_read.notify_waiters();
        }
    }

    pub(crate) fn exceeds_unread_limit(&self) -> bool {
        self.unread.load(Ordering::Relaxed) > UNREAD_BYTES_MAX
    }

    /// Waits until the client has read enough. After each [`STALL_TIMEOUT`] without reading, ends
    /// the call with the most unread bytes.
    pub(crate) async fn wait_until_read(&self) {
        let _first = self.first_to_answer.lock().await;
        loop {
            let read = self.has_been_read.notified();
            if !self.exceeds_unread_limit() {
                return;
            }
            if timeout(STALL_TIMEOUT, read).await.is_err()
                && let Some(unread) = self.largest_call(|call| call.unread())
            {
                unread.end();
            }
        }
    }

    fn largest_call(&self, size: impl Fn(&dyn MemoryUser) -> usize) -> Option<Arc<dyn MemoryUser>> {
        let calls = self.calls.lock();
        let open = calls.iter().map(|(_, call)| call).filter(|call| !call.is_ended());
        open.max_by_key(|call| size(&***call)).cloned()
    }

    /// Ends the largest calls until the connection is within its limit. Returns `Full` if no call
    /// holds more than `asking` bytes.
    fn end_largest(&self, asking: usize) -> Result<(), Full> {
        while self.bytes() > CONNECTION_BYTES.value {
            match self.largest_call(|call| call.bytes()).filter(|largest| largest.bytes() > asking)
            {
                Some(largest) => largest.end(),
                None => return Err(ENDED),
            }
        }
        Ok(())
    }
}
