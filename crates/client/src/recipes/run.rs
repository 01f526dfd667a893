//! Runs work under a lease, and cancels it at the stop notice.

use crate::error::Error;
use crate::lease::handles::acquire::AcquireBuilder;
use crate::lease::handles::guard::LeaseGuard;
use crate::lease::handles::nesting::as_work_of;

impl AcquireBuilder {
    /// Acquires the lease, runs `work` under it, and ends it. At a
    /// [stop notice](LeaseGuard::notice), `work` is cancelled: its future is dropped, as in
    /// `tokio::time::timeout`. Tasks that it has spawned keep running. If the work must save its
    /// state before it stops, await the builder instead, and use [`LeaseGuard::notice`].
    ///
    /// If `work` returns `Ok`, the lease is [released](LeaseGuard::release). After an error, a
    /// panic or a cancellation it is [abandoned](LeaseGuard::abandon), because a write to the
    /// storage may still be in flight. This call waits for the cluster's response for at most the
    /// request timeout. An unconfirmed release is only logged, because the work is over.
    ///
    /// # Errors
    /// * The error of [`Client::acquire`](crate::Client::acquire), or of `work`.
    /// * [`Error::Lost`] if the lease got a stop notice or was lost before `work` returned,
    ///   whatever its result is. The work may then be incomplete. This is logged and counted as a
    ///   loss.
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::*;
    /// # async fn example(client: Client, store: StoreClient) -> Result<(), Error> {
    /// let work = async |lease: &LeaseGuard| store.fenced(lease).put("status", "done").await;
    /// client.acquire("jobs/nightly").run(work).await?;
    /// # Ok(()) }
    /// ```
    pub async fn run<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&LeaseGuard) -> Result<T, E>,
    ) -> Result<T, E> {
        let client = self.client.clone();
        let lease = self.await?;
        let result = tokio::select! {
            biased;
            () = lease.notice() => None,
            result = as_work_of(vec![lease.lease().clone()], work(&lease)) => Some(result),
        };
        // Work that has ended its own lease has no stop reason.
        let stop_reason = lease.lease().view.report_interruption().or_else(|| lease.check().err());
        // The response is of no use once the lease has expired.
        let config = client.config();
        let limit = lease.bound().remaining(&config.clock.read()).min(config.request_timeout);
        let end = lease.end(matches!(result, Some(Ok(_))));
        match config.runtime.timeout(limit, end).await {
            Some(Ok(())) => {}
            Some(Err(lost @ Error::Lost(_))) => return Err(lost.into()),
            _ if stop_reason.is_some() => {}
            _ => tracing::warn!(
                resource = %lease.resource(),
                token = %lease.token(),
                cause = lease.lease().view.expected_loss().cause.as_deref(),
                "the work has ended, but the release of its lease is not confirmed"
            ),
        }
        match stop_reason {
            Some(loss) => Err(Error::Lost(loss).into()),
            None => result.expect("a stop notice is final, and has a reason"),
        }
    }
}
