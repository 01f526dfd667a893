//! Spreads shards over workers. `docs/shards.md` has the rules, which the Go library follows too.
//!
//! A shard is a slot of a semaphore. [`membership`] finds out how many slots this worker should
//! have, and [`balancer`] acquires and releases them.

mod balancer;
mod group;
mod membership;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::Shared;
use leasehold_types::{BadField, Refusal};
use tokio::sync::{Mutex, Notify, mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::error::{Error, shutdown_error};
use crate::lease::acquire::AcquireBuilder;
use crate::lease::client::Client;
use crate::lease::guard::LeaseGuard;
use balancer::Balancer;
use membership::Membership;

/// The pause after a fault, or after a refusal because of a limit.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Client {
    /// Prepares a worker of `group`, which spreads `count` shards evenly over its workers. All of
    /// them must use the same count: 1 to 1,000,000.
    ///
    /// `worker` must be unique in the group. It should stay the same after a restart, because a
    /// worker with a new name counts twice until its old lease expires. The client needs the
    /// permissions `hold` and `inspect` for `GROUP` and `GROUP/workers/`.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn run(client: leasehold_client::Client) -> Result<(), leasehold_client::Error> {
    /// # async fn next_step(_: u32) {}
    /// let shards = client.shards("orders", 64, "host-1").start()?;
    /// while let Some(shard) = shards.next().await? {
    ///     tokio::spawn(async move {
    ///         while !shard.should_stop() {
    ///             next_step(shard.number()).await; // writes through `store.fenced(&shard)`
    ///         }
    ///         shard.finish();
    ///     });
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn shards(&self, group: &str, count: u32, worker: &str) -> ShardsBuilder {
        let claim = |resource: &str| self.acquire(resource).holder(worker).wait(Duration::MAX);
        let prefix = format!("{group}/workers/");
        ShardsBuilder {
            slot: claim(group).slots(count),
            membership: claim(&format!("{prefix}{worker}")),
            prefix,
            count,
            at_most: None,
            warned_at: Default::default(),
        }
    }
}

/// The options of a worker. See [`Client::shards`].
#[derive(Debug)]
#[must_use = "the worker does not join until you call `start`"]
pub struct ShardsBuilder {
    /// The request for a shard.
    slot: AcquireBuilder,
    /// The request for the worker's own lease.
    membership: AcquireBuilder,
    /// The resource name prefix of all workers' leases.
    prefix: String,
    count: u32,
    at_most: Option<u32>,
    /// When a retry was last logged. Many claims fail together, and one log line is enough.
    warned_at: parking_lot::Mutex<Option<Instant>>,
}

impl ShardsBuilder {
    /// How long the shards of a dead worker stay idle. See [`AcquireBuilder::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { slot: self.slot.ttl(ttl), membership: self.membership.ttl(ttl), ..self }
    }

    /// See [`AcquireBuilder::notice`].
    pub fn notice(self, notice: Duration) -> Self {
        Self { slot: self.slot.notice(notice), membership: self.membership.notice(notice), ..self }
    }

    /// How long a shard stays unavailable after a loss or a failure. See
    /// [`AcquireBuilder::lock_delay`].
    pub fn lock_delay(self, lock_delay: Duration) -> Self {
        Self { slot: self.slot.lock_delay(lock_delay), ..self }
    }

    /// The note of each shard, such as this worker's address. Callers read it with
    /// `client.get("GROUP#3")`.
    pub fn note(self, note: &str) -> Self {
        Self { slot: self.slot.note(note), ..self }
    }

    /// Maximum number of shards for this worker: 1 or more. Shards stay idle if all workers are at
    /// their limits. Default: no limit, so the first worker gets all shards.
    pub fn at_most(self, shards: u32) -> Self {
        Self { at_most: Some(shards), ..self }
    }

    /// Joins the group in the background. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// [`Error::BadField`] if an argument or option is not allowed.
    pub fn start(self) -> Result<Shards, Error> {
        self.validate()?;
        let (sender, receiver) = mpsc::unbounded_channel();
        let (reply, result) = oneshot::channel();
        let leave = Arc::<Notify>::default();
        let shards =
            Shards { granted: Mutex::new(receiver), leave: leave.clone(), result: result.shared() };
        let runtime = self.client().config().runtime.clone();
        // The application may have dropped the receiver.
        runtime.spawn(Box::pin(async move { _ = reply.send(self.run(sender, &leave).await) }));
        Ok(shards)
    }

    fn validate(&self) -> Result<(), BadField> {
        if self.membership.target == self.prefix {
            let allowed = "a name that stays the same after a restart, such as the hostname";
            return Err(BadField::new("worker", "an empty name", allowed));
        }
        if self.at_most == Some(0) {
            return Err(BadField::new("at_most", "0", "1 or more; for no limit, omit it"));
        }
        // Make the errors name the arguments of `shards`, not the fields of a request.
        let rename = |bad: BadField, resource: &'static str| match &*bad.field {
            "resource" => BadField { field: resource.into(), ..bad },
            "holder" => BadField { field: "worker".into(), ..bad },
            "slots" => BadField { field: "count".into(), ..bad },
            _ => bad,
        };
        self.slot.validate().map_err(|bad| rename(bad, "group"))?;
        self.membership.validate().map_err(|bad| rename(bad, "worker"))
    }

    async fn run(
        &self,
        granted: mpsc::UnboundedSender<Shard>,
        leave: &Notify,
    ) -> Result<(), Error> {
        let (share, shares) = watch::channel(Ok(0));
        let failing_until = &watch::Sender::new(self.client().config().runtime.now());
        let membership = Membership { options: self, share, failing_until };
        let mut balancer = Balancer::new(self, granted, failing_until);
        // Leaving the `select!` cancels the waiting claims and releases the worker's lease. Other
        // workers can then queue while the shards drain.
        let result = tokio::select! {
            biased;
            () = leave.notified() => Ok(()),
            Err(error) = membership.run() => Err(error),
            Err(error) = balancer.run(shares) => Err(error),
        };
        balancer.drain(result.as_ref().err()).await;
        if let Err(error) = self.client().flush().await {
            let worker = &self.membership.target;
            tracing::warn!("{worker} has left, but its shards may stay idle for a ttl: {error}");
        }
        result
    }

    fn client(&self) -> &Client {
        &self.slot.client
    }

    /// Logs a transient error and sleeps. Returns any other error.
    async fn pause_after(&self, error: Error) -> Result<(), Error> {
        match error {
            _ if self.client().is_closed() => return Err(Error::Closed),
            Error::Fault(_)
            | Error::Watch(_)
            | Error::Refused(
                Refusal::TooManyClaims { .. }
                | Refusal::TooManyWaiters { .. }
                | Refusal::TooManyNotes { .. },
            ) => self.log_retry(&error),
            // Compare the reason, because a newer server can add values of `why`.
            _ if error.reason() == "ENDED" => self.log_retry(&error),
            _ => return Err(error),
        }
        self.client().config().runtime.sleep(RETRY_PAUSE).await;
        Ok(())
    }

    fn log_retry(&self, error: &Error) {
        let (now, mut warned_at) = (self.client().config().runtime.now(), self.warned_at.lock());
        if warned_at.is_none_or(|at| now - at >= RETRY_PAUSE) {
            *warned_at = Some(now);
            tracing::warn!("{} is retrying a request: {error}", self.membership.target);
        }
    }

    async fn retry<T, F>(&self, request: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        loop {
            match request().await {
                Ok(answer) => return Ok(answer),
                Err(error) => self.pause_after(error).await?,
            }
        }
    }
}

/// A running worker. Dropping it makes the worker [leave](Self::leave) in the background.
#[derive(Debug)]
#[must_use = "dropping the worker removes it from the group"]
pub struct Shards {
    granted: Mutex<mpsc::UnboundedReceiver<Shard>>,
    leave: Arc<Notify>,
    result: Shared<oneshot::Receiver<Result<(), Error>>>,
}

impl Shards {
    /// Waits for the next shard that this worker gets, even during outages. Start its work in a
    /// task, and call again. Returns `None` after the worker has left. Cancel safe.
    ///
    /// # Errors
    /// An error is returned only after the worker has left and all its work has ended.
    /// * [`Error::BadField`] if the group uses a different shard count.
    /// * [`Error::Denied`] if the client lacks the `hold` or `inspect` permission.
    /// * [`Error::Refused`] if a retry cannot help, for example because the ttl is too long.
    /// * [`Error::Closed`] after [`Client::close`].
    pub async fn next(&self) -> Result<Option<Shard>, Error> {
        while let Some(shard) = self.granted.lock().await.recv().await {
            if !shard.should_stop() {
                return Ok(Some(shard));
            }
            shard.discard();
        }
        self.result.clone().await.unwrap_or_else(|_| Err(shutdown_error())).map(|()| None)
    }

    /// Leaves the group: all shards get a stop notice, and each is released when its work has
    /// ended. Leaving starts immediately. The process may exit once the future completes.
    ///
    /// # Errors
    /// If the worker had already failed, the same error as [`next`](Self::next).
    pub fn leave(&self) -> impl Future<Output = Result<(), Error>> {
        self.leave.notify_one();
        async {
            while let Some(unused) = self.next().await? {
                unused.discard();
            }
            Ok(())
        }
    }
}

impl Drop for Shards {
    fn drop(&mut self) {
        self.leave.notify_one();
        let granted = self.granted.get_mut();
        granted.close();
        while let Ok(unused) = granted.try_recv() {
            unused.discard();
        }
    }
}

/// One shard and its lease. The client renews the lease as long as this value exists.
///
/// The lease gets a [stop notice](LeaseGuard::notice) when the shard should move to another worker.
/// Then save the state of the work, and call [`finish`](Self::finish). Dropping the shard signals
/// that its work has failed, so the lock-delay applies.
///
/// If the work ends without a stop notice, the worker keeps the lease for a backoff of 1 to 30 s,
/// because it would get the same shard again immediately. If all its work fails, healthy workers
/// take over.
#[derive(Debug)]
#[must_use = "dropping the shard signals that its work has failed"]
pub struct Shard {
    lease: Arc<LeaseGuard>,
    finished: oneshot::Sender<()>,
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

    /// Signals that the work has stopped without an error. After a stop notice, the client then
    /// releases the lease in the background, without a lock-delay.
    pub fn finish(self) {
        // Fails only if the runtime has shut down.
        _ = self.finished.send(());
    }

    /// Releases a shard whose work has not begun.
    fn discard(self) {
        drop(self.lease.discard());
        self.finish();
    }
}

impl Deref for Shard {
    type Target = LeaseGuard;

    fn deref(&self) -> &LeaseGuard {
        &self.lease
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClientConfig;

    #[test]
    fn an_invalid_argument_is_reported_before_the_worker_starts() {
        let config = ClientConfig { endpoints: vec!["127.0.0.1:1".into()], ..Default::default() };
        let client = Client::new(config).expect("the config is valid");
        for (field, worker) in [
            ("group", client.shards("orders#1", 1, "a")),
            ("count", client.shards("orders", 0, "a")),
            ("worker", client.shards("orders", 1, "")),
            ("worker", client.shards("orders", 1, "a\n")),
            ("worker", client.shards("orders", 1, "a#1")),
            ("at_most", client.shards("orders", 1, "a").at_most(0)),
            ("ttl", client.shards("orders", 1, "a").ttl(Duration::MAX)),
        ] {
            assert_eq!(worker.start().expect_err(field).metadata()["field"], field);
        }
    }
}
