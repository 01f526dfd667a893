//! The options of a running worker, and its rule for retries.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold_net::Runtime;
use leasehold_types::{Refusal, WorkerNote};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::Error;
use crate::lease::handles::acquire::AcquireBuilder;
use crate::lease::handles::client::Client;

/// The pause before the retry of a failed request.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Options {
    /// The request for a shard.
    pub(super) slot: AcquireBuilder,
    /// The request for the worker's own lease.
    pub(super) membership: AcquireBuilder,
    /// The resource name prefix of all workers' leases.
    pub(super) prefix: String,
    /// The note of a healthy worker.
    pub(super) note: WorkerNote,
    pub(super) stop_timeout: Duration,
    /// Whether the worker has been a member of the group.
    pub(super) has_joined: AtomicBool,
    /// When a retry was last logged. Many claims fail together, and one log line is enough.
    pub(super) warned_at: Mutex<Option<Instant>>,
}

impl Options {
    pub(super) fn client(&self) -> &Client {
        &self.slot.client
    }

    pub(super) fn runtime(&self) -> &dyn Runtime {
        &*self.client().config().runtime
    }

    /// Logs an error and sleeps, so that the caller can retry. Until the first join, it returns an
    /// error that needs an operator, because the worker is probably misconfigured.
    pub(super) async fn pause_after(&self, error: Error) -> Result<(), Error> {
        if self.client().is_closed() {
            return Err(Error::Closed);
        }
        if !is_transient(&error) && !self.has_joined.load(Ordering::Relaxed) {
            return Err(error);
        }
        self.log_retry(&error);
        self.runtime().sleep(RETRY_PAUSE).await;
        Ok(())
    }

    fn log_retry(&self, error: &Error) {
        let (now, mut warned_at) = (self.runtime().now(), self.warned_at.lock());
        if warned_at.is_none_or(|at| now - at >= RETRY_PAUSE) {
            *warned_at = Some(now);
            tracing::warn!("{} is retrying a request: {error}", self.membership.target);
        }
    }
}

/// Whether the error can end without an operator.
pub(super) fn is_transient(error: &Error) -> bool {
    let is_refused_for_now = matches!(
        error,
        Error::Refused(
            Refusal::TooManyClaims { .. }
                | Refusal::TooManyWaiters { .. }
                | Refusal::TooManyNotes { .. }
                | Refusal::GracePeriod { .. }
        )
    );
    is_refused_for_now || error.is_outage() || error.is_held() || has_ended(error)
}

/// Whether the claim has ended, for example during a pause of the process.
pub(super) fn has_ended(error: &Error) -> bool {
    // Compare the reason, because a newer server can add values of `why`.
    error.reason() == "ENDED"
}
