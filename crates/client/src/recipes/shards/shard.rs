//! [`Shard`], and the [`Offer`] through which the application gets it.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::mpsc;

use super::balancer::Event;
use crate::lease::handles::guard::LeaseGuard;

/// A granted shard whose work has not begun. The application accepts it, unless the worker
/// withdraws it first.
#[derive(Clone, Debug)]
pub struct Offer {
    pub(super) lease: Arc<LeaseGuard>,
    is_open: Arc<AtomicBool>,
    events: mpsc::UnboundedSender<Event>,
}

impl Offer {
    pub(super) fn new(lease: LeaseGuard, events: mpsc::UnboundedSender<Event>) -> Self {
        Self { lease: Arc::new(lease), is_open: Arc::new(true.into()), events }
    }

    /// Takes the shard. Call it in the thread or task that will do the work, because the call tells
    /// the worker that the application is alive. Returns `None` if it is too late.
    pub fn accept(self) -> Option<Shard> {
        if self.lease.should_stop() {
            self.withdraw();
        }
        let is_open = self.is_open.swap(false, Ordering::Relaxed);
        // Sending fails only after the worker has left.
        _ = self.events.send(Event::Asked(self.lease.token()));
        let Self { lease, events, .. } = self;
        is_open.then(|| Shard { lease, events: Some(events), has_succeeded: false })
    }

    /// Releases the shard, unless the application has it. Returns whether it did.
    pub(super) fn withdraw(&self) -> bool {
        let is_open = self.is_open.swap(false, Ordering::Relaxed);
        if is_open {
            drop(self.lease.discard());
            _ = self.events.send(Event::Returned(self.lease.token(), true));
        }
        is_open
    }
}

/// One shard and its lease. The client renews the lease as long as the work runs.
///
/// The lease gets a [stop notice](LeaseGuard::notice) when the shard should move to another worker.
/// Then save the state of the work, and end it within the
/// [`stop_timeout`](crate::ShardsBuilder::stop_timeout).
///
/// If the work ends without a stop notice, the worker keeps the lease for a backoff of 1 to 30 s,
/// because it would get the same shard again immediately. After repeated failures, healthy workers
/// take over.
#[derive(Debug)]
#[must_use = "dropping the shard signals that its work has failed"]
pub struct Shard {
    lease: Arc<LeaseGuard>,
    /// `None` if the result of the work's future counts instead.
    events: Option<mpsc::UnboundedSender<Event>>,
    has_succeeded: bool,
}

impl Shard {
    /// The shard number, from 0.
    pub fn number(&self) -> u32 {
        self.lease.slot().unwrap_or_default()
    }

    /// The lease, for other tasks of the work. It ends with the shard, even if a clone remains.
    pub fn lease(&self) -> &Arc<LeaseGuard> {
        &self.lease
    }

    /// Signals that the work on a shard from [`Shards::next`](crate::Shards::next) has stopped
    /// without an error. After a stop notice, the client then releases the lease in the background,
    /// without a lock-delay. Dropping the shard signals a failure, so the lock-delay applies.
    ///
    /// In [`run_shards`](crate::Client::run_shards), the result of the work counts instead.
    pub fn finish(mut self) {
        self.has_succeeded = true;
    }

    /// The same shard, but dropping it signals nothing.
    pub(super) fn for_work(&self) -> Self {
        Self { lease: self.lease.clone(), events: None, has_succeeded: false }
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        let returned = Event::Returned(self.lease.token(), self.has_succeeded);
        // Fails only if the runtime has shut down.
        _ = self.events.as_ref().map(|events| events.send(returned));
    }
}

impl Deref for Shard {
    type Target = LeaseGuard;

    fn deref(&self) -> &LeaseGuard {
        &self.lease
    }
}
