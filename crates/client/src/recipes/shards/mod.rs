//! Spreads shards over workers. `docs/reference/shards.md` has the rules, which Go follows too.
//!
//! A shard is a slot of a semaphore. The [`balancer`] decides how many slots this worker holds.
//! [`membership`] tells it about the other workers, and [`worker`] performs its actions.

mod balancer;
mod failures;
mod group;
mod membership;
#[cfg(test)]
mod model;
mod options;
mod shard;
mod worker;

use std::fmt::Display;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::Shared;
use leasehold_types::{BadField, WORKERS_INFIX, WorkerNote};
use tokio::sync::{Mutex, Notify, mpsc, oneshot};

use crate::error::{Error, shutdown_error};
use crate::lease::handles::client::Client;
use options::Options;
pub use shard::{Offer, Shard};

const STOP_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

impl Client {
    /// Runs a worker of `group` until `shutdown` completes. The workers spread `count` shards evenly
    /// among themselves, and each runs `work` in a task for each of its shards. For options, use
    /// [`shards`](Self::shards) and [`ShardsBuilder::run`].
    ///
    /// # Errors
    /// As for [`ShardsBuilder::run`].
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::{Client, Error, Shard};
    /// # async fn run(client: Client, shutdown: impl Future) -> Result<(), Error> {
    /// # async fn next_step(_: u32) -> Result<(), Error> { Ok(()) }
    /// async fn work(shard: Shard) -> Result<(), Error> {
    ///     while !shard.should_stop() {
    ///         next_step(shard.number()).await?; // writes through `store.fenced(&shard)`
    ///     }
    ///     Ok(())
    /// }
    /// client.run_shards("orders", 64, "host-1", work, shutdown).await
    /// # }
    /// ```
    pub async fn run_shards<F, E: Display>(
        &self,
        group: &str,
        count: u32,
        worker: &str,
        work: impl FnMut(Shard) -> F,
        shutdown: impl Future,
    ) -> Result<(), Error>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        self.shards(group, count, worker).run(work, shutdown).await
    }

    /// Prepares a worker of `group`, which spreads `count` shards evenly over its workers. All of
    /// them must use the same count: 1 to 1,000,000.
    ///
    /// `worker` must be unique in the group. It should stay the same after a restart, because a
    /// worker with a new name counts twice until its old lease expires. The client needs the
    /// permissions `hold` and `inspect` for `GROUP` and `GROUP/workers/`.
    pub fn shards(&self, group: &str, count: u32, worker: &str) -> ShardsBuilder {
        let claim = |resource: &str| self.acquire(resource).holder(worker).wait(Duration::MAX);
        let prefix = format!("{group}{WORKERS_INFIX}");
        ShardsBuilder(Options {
            slot: claim(group).slots(count),
            membership: claim(&format!("{prefix}{worker}")),
            prefix,
            note: WorkerNote { count, at_most: None, capacity: None },
            stop_timeout: STOP_TIMEOUT_DEFAULT,
            has_joined: false.into(),
            warned_at: Default::default(),
        })
    }
}

/// The options of a worker. See [`Client::shards`].
#[derive(Debug)]
#[must_use = "the worker does not join until you call `run` or `start`"]
pub struct ShardsBuilder(Options);

impl ShardsBuilder {
    /// How long the shards of a dead worker stay idle. See [`AcquireBuilder::ttl`].
    ///
    /// [`AcquireBuilder::ttl`]: crate::AcquireBuilder::ttl
    pub fn ttl(self, ttl: Duration) -> Self {
        let Options { slot, membership, .. } = self.0;
        Self(Options { slot: slot.ttl(ttl), membership: membership.ttl(ttl), ..self.0 })
    }

    /// See [`AcquireBuilder::notice`](crate::AcquireBuilder::notice).
    pub fn notice(self, notice: Duration) -> Self {
        let Options { slot, membership, .. } = self.0;
        Self(Options { slot: slot.notice(notice), membership: membership.notice(notice), ..self.0 })
    }

    /// How long a shard stays unavailable after a loss or a failure. See
    /// [`AcquireBuilder::lock_delay`](crate::AcquireBuilder::lock_delay).
    pub fn lock_delay(self, lock_delay: Duration) -> Self {
        Self(Options { slot: self.0.slot.lock_delay(lock_delay), ..self.0 })
    }

    /// The note of each shard, such as this worker's address. Callers read it with
    /// `client.get("GROUP#3")`.
    pub fn note(self, note: &str) -> Self {
        Self(Options { slot: self.0.slot.note(note), ..self.0 })
    }

    /// Maximum number of shards for this worker: 1 or more. Shards stay idle if all workers are at
    /// their limits. Default: no limit, so the first worker gets all shards.
    pub fn at_most(mut self, shards: u32) -> Self {
        self.0.note.at_most = Some(shards);
        self
    }

    /// How long work may run after its stop notice: 1 ms or more. The client then stops renewing,
    /// so the shard is lost within its ttl, and another worker can take it. [`Duration::MAX`] turns
    /// the limit off. Default: 5 minutes.
    pub fn stop_timeout(self, stop_timeout: Duration) -> Self {
        Self(Options { stop_timeout, ..self.0 })
    }

    /// Joins the group, and spawns the future that `work` returns for each shard of this worker.
    ///
    /// The work must return after its [stop notice](crate::LeaseGuard::notice). After `Ok`, the
    /// shard is released. After an error or a panic, the lock-delay applies. Errors are logged. See
    /// [`Shard`] for work that ends without a stop notice.
    ///
    /// When `shutdown` completes, the worker [leaves](Shards::leave), and this call waits for that.
    /// Dropping the future makes the worker leave in the background.
    ///
    /// # Errors
    /// As for [`start`](Self::start) and [`Shards::next`].
    pub async fn run<F, E: Display>(
        self,
        mut work: impl FnMut(Shard) -> F,
        shutdown: impl Future,
    ) -> Result<(), Error>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        let runtime = self.0.client().config().runtime.clone();
        let (shards, mut shutdown) = (self.start()?, pin!(shutdown.map(drop)));
        loop {
            let next = tokio::select! {
                biased;
                () = &mut shutdown => None,
                next = shards.next() => next?,
            };
            let Some(shard) = next else { return shards.leave().await };
            let work = work(shard.for_work());
            runtime.spawn(Box::pin(async move {
                match work.await {
                    Ok(()) => shard.finish(),
                    Err(error) => {
                        tracing::warn!("the work on {} has returned: {error}", shard.fenced_as());
                    }
                }
            }));
        }
    }

    /// Joins the group in the background, for an application that starts the work itself, for
    /// example in threads. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// [`Error::BadField`] if an argument or option is not allowed.
    pub fn start(self) -> Result<Shards, Error> {
        self.validate()?;
        let (sender, receiver) = mpsc::unbounded_channel();
        let (reply, result) = oneshot::channel();
        let leave = Arc::<Notify>::default();
        let shards =
            Shards { offers: Mutex::new(receiver), leave: leave.clone(), result: result.shared() };
        let runtime = self.0.client().config().runtime.clone();
        runtime.spawn(Box::pin(async move {
            // The application may have dropped the receiver.
            _ = reply.send(worker::run(&self.0, sender, &leave).await);
        }));
        Ok(shards)
    }

    fn validate(&self) -> Result<(), BadField> {
        let Options { slot, membership, prefix, note, stop_timeout, .. } = &self.0;
        if membership.target == *prefix {
            let allowed = "a name that stays the same after a restart, such as the hostname";
            return Err(BadField::new("worker", "an empty name", allowed));
        }
        if note.at_most == Some(0) {
            return Err(BadField::new("at_most", "0", "1 or more; for no limit, omit it"));
        }
        if *stop_timeout < Duration::from_millis(1) {
            return Err(BadField::new("stop_timeout", format!("{stop_timeout:?}"), "1 ms or more"));
        }
        // Make the errors name the arguments of `shards`, not the fields of a request.
        let rename = |bad: BadField, resource: &'static str| match &*bad.field {
            "resource" => BadField { field: resource.into(), ..bad },
            "holder" => BadField { field: "worker".into(), ..bad },
            "slots" => BadField { field: "count".into(), ..bad },
            _ => bad,
        };
        slot.validate().map_err(|bad| rename(bad, "group"))?;
        membership.validate().map_err(|bad| rename(bad, "worker"))
    }
}

/// A running worker. Dropping it makes the worker [leave](Self::leave) in the background.
#[derive(Debug)]
#[must_use = "dropping the worker removes it from the group"]
pub struct Shards {
    offers: Mutex<mpsc::UnboundedReceiver<Offer>>,
    leave: Arc<Notify>,
    result: Shared<oneshot::Receiver<Result<(), Error>>>,
}

impl Shards {
    /// Waits for the next shard that this worker gets, even during outages. Returns `None` after
    /// the worker has left. Cancel safe.
    ///
    /// Start the shard's work in the background, and call again. If a shard is not fetched within a
    /// third of the ttl, the worker releases it, and claims no more until the next call.
    ///
    /// # Errors
    /// An error is returned only after the worker has left and all its work has ended. Refusals are
    /// errors only during the first join. Later, the worker logs them and retries.
    /// * [`Error::BadField`] if the group uses a different shard count.
    /// * [`Error::Denied`] if the client lacks the `hold` or `inspect` permission.
    /// * [`Error::Refused`] if a retry cannot help, for example because the ttl is too long.
    /// * [`Error::Closed`] after [`Client::close`].
    pub async fn next(&self) -> Result<Option<Shard>, Error> {
        while let Some(offer) = self.next_offer().await? {
            if let Some(shard) = offer.accept() {
                return Ok(Some(shard));
            }
        }
        Ok(None)
    }

    pub(crate) async fn next_offer(&self) -> Result<Option<Offer>, Error> {
        let offer = self.offers.lock().await.recv().await;
        match offer {
            Some(offer) => Ok(Some(offer)),
            None => self.left().await.map(|()| None),
        }
    }

    /// Leaves the group: all shards get a stop notice, and each is released when its work has
    /// ended. Leaving starts immediately. The process may exit once the future completes.
    ///
    /// # Errors
    /// If the worker had already failed, the same error as [`next`](Self::next).
    pub fn leave(&self) -> impl Future<Output = Result<(), Error>> {
        self.leave.notify_one();
        self.left()
    }

    async fn left(&self) -> Result<(), Error> {
        self.result.clone().await.unwrap_or_else(|_| Err(shutdown_error()))
    }
}

impl Drop for Shards {
    fn drop(&mut self) {
        self.leave.notify_one();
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
            ("stop_timeout", client.shards("orders", 1, "a").stop_timeout(Duration::ZERO)),
            ("ttl", client.shards("orders", 1, "a").ttl(Duration::MAX)),
        ] {
            assert_eq!(worker.start().expect_err(field).metadata()["field"], field);
        }
    }
}
