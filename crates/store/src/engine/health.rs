//! Tracks storage failures and slow transactions.

use std::time::{Duration, Instant};

use leasehold_host::Timer;
use leasehold_types::{Fault, with_causes};
use tokio::sync::watch;
use tracing::{error, warn};

use crate::fault::StorageFault;

/// A transaction that takes this long is logged, at most once per [`SLOW_LOG_INTERVAL`].
const SLOW: Duration = Duration::from_millis(200);
const SLOW_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The health of the storage. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    /// Why the storage failed, if it did. A failure is permanent.
    failure: watch::Sender<Option<String>>,
    /// The durations of transactions, with their fsyncs.
    pub(crate) syncs: Timer,
}

impl Health {
    /// Records a failure, which stops the store. Only the first reason is kept. Returns the fault
    /// for clients.
    pub(super) fn fail(&self, fault: &StorageFault) -> Fault {
        let why = with_causes(fault);
        error!(why, "the disk failed: the store is stopping");
        self.failure.send_modify(|first| _ = first.get_or_insert_with(|| why.clone()));
        Fault::StorageFailed { why }
    }

    /// Returns an error if the storage has failed.
    pub(crate) fn check(&self) -> Result<(), Fault> {
        self.failure.borrow().clone().map_or(Ok(()), |why| Err(Fault::StorageFailed { why }))
    }

    /// The fault for a request that comes after the engine has stopped.
    pub(super) fn stopped(&self) -> Fault {
        self.check().err().unwrap_or(Fault::ShuttingDown)
    }

    /// Waits until the storage fails, and returns the reason.
    pub(crate) async fn failed(&self) -> String {
        let why = self.failure.subscribe().wait_for(Option::is_some).await.map(|why| why.clone());
        why.ok().flatten().expect("the sender is alive, and the wait ends only with a reason")
    }
}

/// A rate-limited log of slow transactions. It holds the time of its last line.
#[derive(Default)]
pub(super) struct SlowLog(Option<Instant>);

impl SlowLog {
    /// Records a transaction that has just ended. `storage` names the disk or the database.
    pub(super) fn record(&mut self, health: &Health, storage: &str, began: Instant) {
        let took = began.elapsed();
        health.syncs.observe(took);
        if took >= SLOW && self.0.is_none_or(|logged| logged.elapsed() >= SLOW_LOG_INTERVAL) {
            warn!("{storage} is slow: a transaction with its fsync took {took:.1?}");
            self.0 = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_first_failure_is_kept() {
        let health = Health::default();
        assert_eq!(health.check(), Ok(()));
        let first = health.fail(&StorageFault::Panicked);
        health.fail(&StorageFault::Exhausted("second"));
        assert_eq!(health.failed().await, StorageFault::Panicked.to_string());
        assert_eq!(health.check(), Err(first));
    }
}
