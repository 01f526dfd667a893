//! The part of a lease that its guard, its fenced stores and the background task share.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use leasehold_api::pb::store::v1 as pb;
use leasehold_net::Runtime;
use leasehold_types::{Address, ClusterId, FencingToken, LeaseKind, RequestId, ResourceName};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::error::{Error, Loss};
use crate::lease::rules::claims::ClaimKey;
use crate::lease::rules::validity::LeaseState;
use crate::lease::session::view::SharedView;

/// How often the client reads the clock while it has claims. Timers are not enough, because they do
/// not count the time during which the machine is suspended.
pub(crate) const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// State shared by a guard and its fenced stores.
#[derive(Debug)]
pub(crate) struct HeldLease {
    pub(crate) key: ClaimKey,
    pub(crate) resource: ResourceName,
    pub(crate) kind: LeaseKind,
    pub(crate) slot: Option<u32>,
    /// The slot's name for a slot lease, otherwise the resource's name.
    pub(crate) fenced_as: ResourceName,
    pub(crate) request: RequestId,
    pub(crate) token: FencingToken,
    pub(crate) ttl: Duration,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) view: Arc<SharedView>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) writers: Writers,
}

impl HeldLease {
    pub(crate) fn check(&self) -> Result<FencingToken, Loss> {
        self.view.loss().map_or(Ok(self.token), Err)
    }

    pub(crate) async fn lost(&self) -> Loss {
        self.wait_for(|_| self.view.loss()).await
    }

    /// Waits until `find` returns a value for the state. Also polls the clock, because the
    /// background task's runtime may have shut down.
    pub(crate) async fn wait_for<T>(&self, find: impl Fn(LeaseState) -> Option<T>) -> T {
        let mut changes = self.view.changes();
        loop {
            let state = self.view.state();
            if let Some(found) = find(state) {
                return found;
            }
            let remaining = state.remaining().unwrap_or(CLOCK_POLL_INTERVAL);
            tokio::select! {
                biased;
                // The sender lives in `self`, so this cannot fail.
                _ = changes.changed() => {}
                () = self.runtime.sleep(remaining.min(CLOCK_POLL_INTERVAL)) => {}
            }
        }
    }
}

/// The writer tasks of one lease, one for each store, and their counter of sequence numbers.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    pub(crate) sequences: Arc<AtomicU64>,
    /// The queue of each writer. The writers exit when this list is dropped.
    pub(crate) open: Mutex<Vec<(Vec<Address>, mpsc::Sender<QueuedWrite>)>>,
}

/// A write that has no sequence number yet.
#[derive(Debug)]
pub(crate) struct QueuedWrite {
    pub(crate) request: pb::WriteRequest,
    /// The total size of the write's keys and values.
    pub(crate) bytes: usize,
    pub(crate) reply: oneshot::Sender<Result<pb::WriteResponse, Error>>,
}

#[cfg(test)]
mod tests {
    use leasehold_clock::{Clock, Reading};
    use leasehold_net::Tokio;

    use super::*;
    use crate::LostReason;
    use crate::internal::Validity;
    use crate::lease::monitor::Monitor;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[derive(Debug, Default)]
    struct TestClock(Mutex<Reading>);

    impl Clock for TestClock {
        fn read(&self) -> Reading {
            *self.0.lock()
        }
    }

    #[tokio::test]
    async fn expiry_during_suspend_is_detected_without_the_background_task() {
        let clock = Arc::new(TestClock::default());
        let validity = Validity::proven(clock.read(), HOUR, HOUR);
        let monitor = Arc::new(Monitor::new(clock.clone()));
        let view = Arc::new(SharedView::new(monitor, validity, Duration::ZERO));
        let resource = ResourceName::new("r").expect("a name");
        let token = FencingToken::new(1).expect("not zero");
        let lease = HeldLease {
            key: ClaimKey(1),
            fenced_as: resource.clone(),
            resource,
            kind: LeaseKind::Exclusive,
            slot: None,
            request: RequestId::HIDDEN,
            token,
            ttl: HOUR,
            cluster_id: None,
            view,
            runtime: Arc::new(Tokio),
            writers: Writers::default(),
        };
        let waiting = lease.lost();
        tokio::pin!(waiting);
        tokio::select! {
            biased;
            reason = &mut waiting => panic!("{reason}"),
            () = tokio::task::yield_now() => {}
        }
        clock.0.lock().boot += HOUR;
        let noticed = tokio::time::timeout(Duration::from_secs(30), waiting).await;
        assert_eq!(noticed.map(|loss| loss.reason), Ok(LostReason::ValidityExpired));
    }
}
