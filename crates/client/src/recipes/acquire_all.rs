//! Acquires several resources: all or none.
//!
//! All clients acquire their resources in byte order of the names, which prevents deadlocks.
//!
//! The client sends the try-locks for many resources together, as one *round*. Each names the one
//! before it as its predecessor, so the cluster stops at the first refusal. Thus free resources
//! cost one commit, and a client never takes a resource while it lacks an earlier one.

use std::collections::BTreeSet;
use std::future::IntoFuture;
use std::ops::Deref;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all, select_all};
use leasehold_types::{Acquire, BadField, Refusal, ResourceName};
use tokio::time::Instant;

use crate::error::{Error, Loss};
use crate::lease::handles::acquire::AcquireBuilder;
use crate::lease::handles::client::Client;
use crate::lease::handles::guard::LeaseGuard;

/// The limits for the number of claims in a round.
const ROUND_MIN: usize = 16;
const ROUND_MAX: usize = 1_000;

impl Client {
    /// Requests leases on all `resources`. The wait limit and the request timeout apply to all of
    /// them together. If one is not granted, the others are released.
    ///
    /// The leases are not granted atomically: the client holds the earlier leases while it waits
    /// for the next lease. Up to 1,000 free resources take as long as one.
    ///
    /// # Errors
    /// Awaiting the builder fails with [`Error::BadField`] if `resources` is empty, or with the
    /// error of the first [`acquire`](Self::acquire) that fails.
    pub fn acquire_all(
        &self,
        resources: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> AcquireBuilder<BTreeSet<String>> {
        let names = resources.into_iter().map(|name| name.as_ref().to_owned());
        AcquireBuilder::new(self.clone(), names.collect())
    }
}

/// The leases of [`Client::acquire_all`], in byte order of their resources. Dropping the set
/// releases them.
#[derive(Debug)]
#[must_use = "dropping the set ends the leases"]
pub struct LeaseSet(Vec<LeaseGuard>);

impl LeaseSet {
    /// The lease on this resource.
    pub fn get(&self, resource: &str) -> Option<&LeaseGuard> {
        self.iter().find(|lease| lease.resource() == resource)
    }

    /// Checks that all leases are valid now.
    ///
    /// # Errors
    /// The [`Loss`] of the first lease that is lost.
    pub fn check(&self) -> Result<(), Loss> {
        self.iter().try_for_each(|lease| lease.check().map(drop))
    }

    /// Whether one of the leases has received a stop notice, or is lost.
    pub fn should_stop(&self) -> bool {
        self.iter().any(LeaseGuard::should_stop)
    }

    /// Waits until one of the leases has received a [stop notice](LeaseGuard::notice). Cancel safe.
    pub async fn notice(&self) {
        select_all(self.iter().map(|lease| Box::pin(lease.notice()))).await;
    }

    /// Waits until one of the leases is lost. Cancel safe.
    pub async fn lost(&self) -> Loss {
        select_all(self.iter().map(|lease| Box::pin(lease.lost()))).await.0
    }

    /// Releases all leases, as [`LeaseGuard::release`] does. If one of them has a
    /// [reason to stop](LeaseGuard::stop_reason), the cluster's history says "abandoned" for all.
    ///
    /// # Errors
    /// [`Error::Lost`] if a lease had already ended. Otherwise [`Error::Fault`] if a release was
    /// not confirmed in time. The other leases are still released.
    pub async fn release(self) -> Result<(), Error> {
        self.end(true).await
    }

    /// Ends all leases, as [`LeaseGuard::abandon`] does.
    ///
    /// # Errors
    /// [`Error::Lost`] or [`Error::Fault`], as for [`release`](Self::release).
    pub async fn abandon(self) -> Result<(), Error> {
        self.end(false).await
    }

    async fn end(self, work_stopped: bool) -> Result<(), Error> {
        let answers =
            join_all(LeaseGuard::end_all(&Vec::from_iter(self.iter()), work_stopped)).await;
        let errors = answers.into_iter().filter_map(Result::err);
        errors.min_by_key(|error| !matches!(error, Error::Lost(_))).map_or(Ok(()), Err)
    }
}

impl IntoIterator for LeaseSet {
    type Item = LeaseGuard;
    type IntoIter = std::vec::IntoIter<LeaseGuard>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl Deref for LeaseSet {
    type Target = [LeaseGuard];

    fn deref(&self) -> &[LeaseGuard] {
        &self.0
    }
}

/// Leases not yet returned to the application. They need no lock-delay, because no work has begun.
#[derive(Default)]
struct UnusedLeases(Vec<LeaseGuard>);

impl UnusedLeases {
    fn into_set(mut self) -> LeaseSet {
        LeaseSet(std::mem::take(&mut self.0))
    }
}

impl Drop for UnusedLeases {
    fn drop(&mut self) {
        self.0.iter().for_each(|lease| drop(lease.discard()));
    }
}

impl AcquireBuilder<BTreeSet<String>> {
    async fn claim_all(self) -> Result<LeaseSet, Error> {
        if self.target.is_empty() {
            return Err(BadField::new("resources", "none", "at least one").into());
        }
        self.target.iter().try_for_each(|name| ResourceName::new(name).map(drop))?;
        let began = self.client.config().runtime.now();
        let mut refusal = None;
        let result = self.in_time(began, self.claim_until_all_are_valid(began, &mut refusal)).await;
        result.map_err(|late| refusal.unwrap_or(late))
    }

    /// Sets `error` before it waits for the releases, which may outlast the deadline.
    async fn claim_until_all_are_valid(
        &self,
        began: Instant,
        error: &mut Option<Error>,
    ) -> Result<LeaseSet, Error> {
        loop {
            let mut leases = UnusedLeases::default();
            *error = self.claim_each(began, &mut leases, error).await.err();
            if error.is_none() && !leases.0.iter().any(LeaseGuard::should_stop) {
                leases.0.iter().for_each(|lease| lease.deliver(self.max_hold));
                return Ok(leases.into_set());
            }
            self.discard(leases).await;
            // Without an error, a lease got a stop notice while the client waited for another.
            // Start over to preserve the lock order.
            error.take().map_or(Ok(()), Err)?;
        }
    }

    /// Sets `outage` if the cluster has not answered a round, because the wait that follows may
    /// outlast the deadline.
    async fn claim_each(
        &self,
        began: Instant,
        leases: &mut UnusedLeases,
        outage: &mut Option<Error>,
    ) -> Result<(), Error> {
        let names = Vec::from_iter(self.target.iter().map(String::as_str));
        let (mut ttl, mut size) = (self.ttl_or_default(), ROUND_MAX);
        while let rest @ [_, ..] = &names[leases.0.len()..] {
            if rest.len() > 1 {
                let before = leases.0.len();
                let round = self.try_round(&rest[..size.min(rest.len())], ttl, leases).await;
                // Rounds shrink under contention, so that the refused claims stay in proportion.
                size = (2 * (leases.0.len() - before)).clamp(ROUND_MIN, ROUND_MAX);
                let error = match round {
                    // The claims were reordered, or the predecessor got a new request id.
                    Ok(()) | Err(Error::Refused(Refusal::PredecessorNotHeld)) => continue,
                    Err(error) => error,
                };
                if let Some(shorter) = self.shorter_ttl(ttl, &error) {
                    (ttl, size) = (shorter, ROUND_MAX);
                    continue;
                }
                if self.wait.is_zero() {
                    return Err(error);
                }
                *outage = Some(error).filter(Error::is_outage);
            }
            let waited = self.client.config().runtime.now() - began;
            leases.0.push(self.claim(names[leases.0.len()], waited).await?);
            *outage = None;
        }
        Ok(())
    }

    /// Tries to lock `names` in order, and adds the leases before the first error to `leases`.
    async fn try_round(
        &self,
        names: &[&str],
        ttl: Duration,
        leases: &mut UnusedLeases,
    ) -> Result<(), Error> {
        let _timer = self.client.monitor().begin_wait();
        let (mut claims, mut predecessor) = (Vec::with_capacity(names.len()), None);
        for name in names {
            let acquire = Acquire { predecessor, ..self.request(name, ttl, Duration::ZERO)? };
            predecessor = Some(acquire.request);
            claims.push(self.submit(acquire).await?);
        }
        let (mut result, mut out_of_order) = (Ok(()), UnusedLeases::default());
        for claim in claims {
            match claim.outcome().await {
                Ok(lease) if result.is_ok() => leases.0.push(lease),
                // A fault can leave a gap. Waiting with this lease could then cause a deadlock.
                Ok(lease) => out_of_order.0.push(lease),
                Err(error) => result = result.and(Err(error)),
            }
        }
        self.discard(out_of_order).await;
        result
    }

    /// Releases the leases. If the cluster does not respond, that continues in the background.
    async fn discard(&self, leases: UnusedLeases) {
        let config = self.client.config();
        let releases = join_all(leases.0.iter().map(|lease| lease.discard()));
        config.runtime.timeout(config.request_timeout, releases).await;
    }
}

impl IntoFuture for AcquireBuilder<BTreeSet<String>> {
    type Output = Result<LeaseSet, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.claim_all())
    }
}
