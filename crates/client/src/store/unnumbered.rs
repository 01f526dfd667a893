//! Writes without a sequence number, which several processes can send under one token.
//!
//! Such a write is conditional: it carries the newest revision of its resource that the sender has
//! seen, and the store refuses it if one of its keys may have changed since. The refusal has the
//! current revision, and the sender at once sends the write again with it. Only a call that is
//! still running does that. So a write that was given up never undoes a later one.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use leasehold_api::pb::store::v1 as pb;
use leasehold_types::{Fault, StoreRefusal};

use crate::error::Error;
use crate::store::batch::refused_retry;
use crate::store::client::StoreClient;
use crate::transport::write_stream::WriteOutcome;

/// Whether a write is retried after an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Idempotent {
    Yes,
    No,
}

/// Sends the writes of one handle, and remembers the revision of its resource.
#[derive(Debug, Default)]
pub(super) struct UnnumberedWriter {
    /// The newest revision seen. An older value is also safe, so relaxed ordering is enough.
    revision: AtomicU64,
}

impl UnnumberedWriter {
    /// Records a revision of this writer's resource, or the version of one of its keys.
    pub(super) fn observe(&self, revision: u64) {
        self.revision.fetch_max(revision, Ordering::Relaxed);
    }

    /// Sends a validated write, after the earlier writes of its queue. `on_error` sees the error
    /// of each attempt.
    pub(super) async fn write(
        &self,
        store: &StoreClient,
        request: pb::WriteRequest,
        idempotent: Idempotent,
        on_error: impl Fn(&Error),
    ) -> WriteOutcome {
        let config = &store.retrier().config;
        let called_at = config.runtime.now();
        let place = store.queues().join(&request);
        let mut history = place.queue.lock().await;
        self.observe(history.revision);
        // The wait for the turn counts only in an outage, so that a long queue is no error.
        let waited = match history.failed_at.is_some_and(|at| at > called_at) {
            true => config.runtime.now() - called_at,
            false => Duration::ZERO,
        };
        let timeout = config.request_timeout.saturating_sub(waited);
        if timeout <= reserve(store) {
            let why = "the write was not sent, because an earlier one got no definite response";
            return Err(Fault::Unreachable { why: why.into() }.into());
        }
        let outcome = self.send(store, request, idempotent, timeout, on_error).await;
        history.revision = self.revision.load(Ordering::Relaxed);
        if let Err(Error::Fault(_)) = outcome {
            history.failed_at = Some(config.runtime.now());
        }
        outcome
    }

    /// Sends the write again after each `CONCURRENT_WRITE`, until `timeout` has passed.
    async fn send(
        &self,
        store: &StoreClient,
        mut request: pb::WriteRequest,
        idempotent: Idempotent,
        timeout: Duration,
        on_error: impl Fn(&Error),
    ) -> WriteOutcome {
        let runtime = &store.retrier().config.runtime;
        let deadline = runtime.now() + timeout;
        let should_retry = |it: &Fault| idempotent == Idempotent::Yes || it.surely_not_applied();
        let mut is_in_doubt = false;
        loop {
            request.unchanged_since = Some(self.revision.load(Ordering::Relaxed));
            let has_conflict = AtomicBool::new(false);
            let on_error = |error: &Error| {
                if let Error::Store(StoreRefusal::ConcurrentWrite { revision }) = error {
                    self.observe(*revision);
                    has_conflict.store(true, Ordering::Relaxed);
                }
                on_error(error);
            };
            let left = deadline.saturating_duration_since(runtime.now());
            let outcomes = store.write_all(vec![request.clone()], left, should_retry, on_error);
            let error = match outcomes.await.remove(0) {
                Ok(written) => {
                    self.observe(written.revision);
                    return Ok(written);
                }
                Err(error) => error,
            };
            is_in_doubt |= error.may_have_applied();
            let may_resend = has_conflict.into_inner()
                && (idempotent == Idempotent::Yes || !is_in_doubt)
                && runtime.now() + reserve(store) < deadline;
            if !may_resend {
                let hides_doubt = is_in_doubt && !error.may_have_applied();
                return Err(if hides_doubt { refused_retry(&error) } else { error });
            }
        }
    }
}

/// No write is sent with less time left, because a timeout would make its outcome unknown.
fn reserve(store: &StoreClient) -> Duration {
    store.retrier().config.request_timeout / 10
}
