//! Carries commands and outcomes between two threads in batches.
//!
//! To wake a task on another thread costs a system call. So one task on the clients' thread wakes
//! the proposer for all their new commands, and gives out all outcomes that have arrived.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// `T` is an outcome with its receiver.
#[derive(Debug)]
pub(crate) struct Relay<T> {
    has_commands: AtomicBool,
    outcomes: Mutex<Vec<T>>,
    has_work: Notify,
}

impl<T> Relay<T> {
    pub(crate) fn new() -> Arc<Self> {
        let (has_commands, outcomes) = Default::default();
        Arc::new(Self { has_commands, outcomes, has_work: Notify::new() })
    }

    /// Wakes the proposer after the tasks that are ready now have queued their commands, too.
    pub(crate) fn on_command(&self) {
        if !self.has_commands.swap(true, Ordering::AcqRel) {
            self.has_work.notify_one();
        }
    }

    pub(crate) fn on_outcome(&self, outcome: T) {
        let mut outcomes = self.outcomes.lock();
        outcomes.push(outcome);
        if outcomes.len() == 1 {
            drop(outcomes);
            self.has_work.notify_one();
        }
    }

    /// Runs for ever.
    pub(crate) async fn run(self: Arc<Self>, wake_proposer: impl Fn(), deliver: impl Fn(T)) {
        let mut outcomes = Vec::new();
        loop {
            self.has_work.notified().await;
            if self.has_commands.swap(false, Ordering::AcqRel) {
                wake_proposer();
            }
            std::mem::swap(&mut outcomes, &mut self.outcomes.lock());
            outcomes.drain(..).for_each(&deliver);
        }
    }
}
