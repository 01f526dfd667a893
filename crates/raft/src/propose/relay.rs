//! Batches wake-ups between two threads.
//!
//! Waking a task on another thread costs a system call. So one task on the clients' thread wakes
//! the proposer for all their new commands, and wakes all tasks whose outcomes have arrived.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct Relay {
    has_commands: AtomicBool,
    receivers: Mutex<Vec<Waker>>,
    has_work: Notify,
}

impl Relay {
    /// Wakes the proposer after all ready tasks have queued their commands.
    pub(crate) fn on_command(&self) {
        if !self.has_commands.swap(true, Ordering::AcqRel) {
            self.has_work.notify_one();
        }
    }

    /// Wakes a task on the clients' thread.
    pub(crate) fn wake(&self, receiver: Waker) {
        let mut receivers = self.receivers.lock();
        receivers.push(receiver);
        if receivers.len() == 1 {
            drop(receivers);
            self.has_work.notify_one();
        }
    }

    /// The relay task. Never returns.
    pub(crate) async fn run(self: Arc<Self>, wake_proposer: impl Fn()) {
        let mut receivers = Vec::new();
        loop {
            self.has_work.notified().await;
            if self.has_commands.swap(false, Ordering::AcqRel) {
                wake_proposer();
            }
            std::mem::swap(&mut receivers, &mut self.receivers.lock());
            receivers.drain(..).for_each(Waker::wake);
        }
    }
}
