//! Acquires and releases shards until the worker has its fair share.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, select_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use leasehold_net::Runtime;
use leasehold_types::FencingToken;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::group::Share;
use super::{Shard, ShardsBuilder};
use crate::error::Error;
use crate::lease::guard::LeaseGuard;

/// Maximum number of queued claims per worker. A larger rebalance takes several rounds.
const WAITING_MAX: usize = 64;
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long a failure is remembered after its backoff ends.
const FAILURE_RETENTION: Duration = Duration::from_secs(30);

/// The last failure of a shard's work.
struct Failure {
    backoff: Duration,
    counts_until: Instant,
}

pub(super) struct Balancer<'a> {
    options: &'a ShardsBuilder,
    granted: mpsc::UnboundedSender<Shard>,
    /// The worker advertises itself as failing until this time, so that others take over its share.
    failing_until: &'a watch::Sender<Instant>,
    /// The shards that were not asked to stop, or are in `pauses`. Only these count towards the
    /// worker's share.
    active: BTreeMap<FencingToken, Arc<LeaseGuard>>,
    /// One future per shard, which yields the token when the shard gets a stop notice or ends.
    notices: FuturesUnordered<BoxFuture<'static, FencingToken>>,
    /// The backoffs of shards whose tokens a store has refused. Each yields the token at its end.
    pauses: FuturesUnordered<BoxFuture<'a, FencingToken>>,
    /// Futures that wait for a shard's work or backoff. They yield the lease if a backoff is
    /// needed.
    supervisors: FuturesUnordered<BoxFuture<'a, Option<Arc<LeaseGuard>>>>,
    /// Recent failures, keyed by slot.
    failures: HashMap<Option<u32>, Failure>,
}

impl<'a> Balancer<'a> {
    pub(super) fn new(
        options: &'a ShardsBuilder,
        granted: mpsc::UnboundedSender<Shard>,
        failing_until: &'a watch::Sender<Instant>,
    ) -> Self {
        let (active, notices, pauses, supervisors, failures) = Default::default();
        Self { options, granted, failing_until, active, notices, pauses, supervisors, failures }
    }

    fn runtime(&self) -> &'a dyn Runtime {
        &*self.options.client().config().runtime
    }

    /// Acquires and stops shards as the share changes. Dropping the future cancels the waiting
    /// claims.
    pub(super) async fn run(
        &mut self,
        mut shares: watch::Receiver<Share>,
    ) -> Result<Infallible, Error> {
        let (options, runtime, failing_until) = (self.options, self.runtime(), self.failing_until);
        // A claim waits through outages, so it fails only for a cause such as a full quota.
        let report = |_: &Error| _ = failing_until.send_replace(runtime.now() + FAILURE_RETENTION);
        let attempt = || IntoFuture::into_future(options.slot.clone()).inspect_err(report);
        let claim = || options.retry(attempt).boxed();
        let mut waiting = Vec::new();
        loop {
            let share = shares.borrow_and_update().clone();
            let missing = share.as_ref().map_or(0, |it| it.saturating_sub(self.active.len()));
            // Dropping a claim cancels it, or releases it if it has just been granted.
            waiting.resize_with(missing.min(WAITING_MAX), claim);
            self.stop_excess_shards(&share);
            let is_waiting = !waiting.is_empty();
            let grant = async {
                let (lease, index, _) = select_all(&mut waiting).await;
                drop(waiting.remove(index));
                lease
            };
            tokio::select! {
                biased;
                Some(token) = self.notices.next() => self.on_notice(token),
                Some(token) = self.pauses.next() => drop(self.active.remove(&token)),
                Ok(()) = shares.changed() => {}
                Some(failed) = self.supervisors.next() => if let Some(lease) = failed {
                    self.back_off(lease);
                },
                lease = grant, if is_waiting => self.start(Arc::new(lease?)),
            }
        }
    }

    /// Stops all shards, and waits for their work. `error` is the one for which the worker leaves.
    pub(super) async fn drain(mut self, error: Option<&Error>) {
        let trouble = |error| Err(format!("its worker leaves the group: {error}").into());
        self.stop_excess_shards(&error.map_or(Ok(0), trouble));
        while self.supervisors.next().await.is_some() {}
    }

    /// Gives a stop notice to the newest shards.
    fn stop_excess_shards(&mut self, share: &Share) {
        while self.active.len() > *share.as_ref().unwrap_or(&0)
            && let Some((_, lease)) = self.active.pop_last()
        {
            lease.give_notice(share.clone().err());
        }
    }

    fn start(&mut self, lease: Arc<LeaseGuard>) {
        let (finished, work) = oneshot::channel();
        let shard = Shard { lease: lease.clone(), finished };
        let token = lease.token();
        self.active.insert(token, lease.clone());
        self.notices.push(notice(&lease).map(move |()| token).boxed());
        self.supervisors.push(supervise(self.runtime(), lease, work).boxed());
        if let Err(unused) = self.granted.send(shard) {
            unused.0.discard();
        }
    }

    /// Makes room for another shard. After a store's refusal, it first backs off, because the store
    /// may refuse the next token too.
    fn on_notice(&mut self, token: FencingToken) {
        let Some(lease) = self.active.remove(&token) else { return };
        let Some(refusal) = lease.check().err().and_then(|loss| loss.store_refusal()) else {
            return;
        };
        let (runtime, backoff) = (self.runtime(), self.record_failure(&lease));
        tracing::warn!("{} is lost, and restarts in {backoff:?}: {refusal}", lease.fenced_as());
        self.active.insert(token, lease);
        self.pauses.push(runtime.sleep(backoff).map(move |()| token).boxed());
    }

    /// Returns the backoff for a shard that has failed.
    fn record_failure(&mut self, lease: &LeaseGuard) -> Duration {
        let now = self.runtime().now();
        self.failures.retain(|_, failure| failure.counts_until > now);
        let last = self.failures.get(&lease.slot());
        let backoff = last.map_or(BACKOFF_MIN, |last| (last.backoff * 2).min(BACKOFF_MAX));
        let counts_until = now + backoff + FAILURE_RETENTION;
        self.failures.insert(lease.slot(), Failure { backoff, counts_until });
        // One shard can fail because of its input. If all fail, the cause is probably this worker.
        if self.active.values().all(|shard| self.failures.contains_key(&shard.slot())) {
            self.failing_until.send_replace(counts_until);
        }
        backoff
    }

    /// Abandons a shard only after a backoff, because the next claim would get it again
    /// immediately.
    fn back_off(&mut self, lease: Arc<LeaseGuard>) {
        let (runtime, backoff) = (self.runtime(), self.record_failure(&lease));
        tracing::warn!(
            "the work on {} failed, or returned before it was asked to stop; restarting it in \
             {backoff:?}",
            lease.fenced_as()
        );
        self.supervisors.push(Box::pin(async move {
            runtime.timeout(backoff, notice(&lease)).await;
            drop(lease.end(false));
            None
        }));
    }
}

/// Like [`LeaseGuard::notice`], but without a timer for each shard.
fn notice(lease: &LeaseGuard) -> impl Future<Output = ()> + use<> {
    let mut changes = lease.changes();
    // The channel closes only after the end of the lease.
    async move { _ = changes.wait_for(|state| state.should_stop()).await }
}

/// Waits for the work of a shard, and then ends its lease. Returns the lease instead if the work
/// ended without being asked to stop.
async fn supervise(
    runtime: &dyn Runtime,
    lease: Arc<LeaseGuard>,
    mut work: oneshot::Receiver<()>,
) -> Option<Arc<LeaseGuard>> {
    let (name, ttl) = (lease.fenced_as(), lease.ttl());
    let has_finished = tokio::select! {
        biased;
        result = &mut work => result.is_ok(),
        () = notice(&lease).then(|()| runtime.sleep(ttl)) => {
            tracing::warn!(
                "the work on {name} is still running {ttl:?} after its notice; the shard is \
                 not released until the work returns"
            );
            work.await.is_ok()
        }
    };
    if !lease.should_stop() {
        return Some(lease);
    }
    // The release completes in the background. Its result is ignored, because the work checks for a
    // loss itself.
    drop(lease.end(has_finished));
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::{client, fake_lease::FakeCluster, within};

    #[tokio::test]
    async fn a_worker_is_failing_only_if_all_shards_fail_and_stops_its_newest_shard_first() {
        let (cluster, clock) = FakeCluster::start(1).await;
        let client = client(cluster.endpoints(), &clock);
        let acquire = async |name| within(client.acquire(name).slots(2)).await.unwrap();
        // The fake cluster counts tokens per resource, and derives the slot from the token.
        within(acquire("new").await.release()).await.unwrap();
        let leases = [acquire("old").await, acquire("new").await].map(Arc::new);
        let (granted, _shards) = mpsc::unbounded_channel();
        let (failing_until, failing) = watch::channel(Instant::now());
        let options = client.shards("orders", 2, "a");
        let mut balancer = Balancer::new(&options, granted, &failing_until);
        for lease in &leases {
            balancer.start(lease.clone());
        }
        tokio::time::pause();
        for (seconds, shard, is_failing) in
            [(0, 0, false), (0, 0, false), (60, 1, false), (0, 0, true)]
        {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            balancer.back_off(leases[shard].clone());
            assert_eq!(failing.has_changed().unwrap(), is_failing, "{seconds} s, shard {shard}");
        }
        balancer.stop_excess_shards(&Ok(1));
        assert_eq!(leases.each_ref().map(|lease| lease.should_stop()), [false, true]);

        // A shard whose token is refused keeps its place in the share until its backoff ends.
        let refusal = leasehold_types::StoreRefusal::BelowFloor { token: 1, floor: 9 };
        leases[0].loss_reporter().report(&refusal.into());
        let began = tokio::time::Instant::now();
        balancer.on_notice(leases[0].token());
        assert_eq!(balancer.active.len(), 1);
        assert_eq!(balancer.pauses.next().await, Some(leases[0].token()));
        assert!(began.elapsed() >= BACKOFF_MIN, "in virtual time");
    }
}
