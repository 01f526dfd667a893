//! Acquires several resources: all or none.
//!
//! All clients acquire their resources in byte order of the names, which prevents deadlocks.

use std::collections::BTreeSet;
use std::future::IntoFuture;
use std::ops::Deref;

use futures_util::future::{BoxFuture, join_all, select_all};
use leasehold_types::{BadField, ResourceName};
use tokio::time::Instant;

use crate::error::{Error, Loss};
use crate::lease::handles::acquire::AcquireBuilder;
use crate::lease::handles::client::Client;
use crate::lease::handles::guard::LeaseGuard;

impl Client {
    /// Requests leases on all `resources`. The wait limit and the request timeout apply to all of
    /// them together. If one is not granted, the others are released.
    ///
    /// The leases are not granted atomically: the client holds the earlier leases while it waits
    /// for the next lease.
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
        let config = self.client.config();
        loop {
            let mut leases = UnusedLeases::default();
            *error = self.claim_each(began, &mut leases).await.err();
            if error.is_none() && !leases.0.iter().any(LeaseGuard::should_stop) {
                leases.0.iter().for_each(|lease| lease.deliver(self.max_hold));
                return Ok(leases.into_set());
            }
            // If the cluster does not respond, the releases continue in the background.
            let releases = join_all(leases.0.iter().map(|lease| lease.discard()));
            config.runtime.timeout(config.request_timeout, releases).await;
            // Without an error, a lease got a stop notice while the client waited for another.
            // Start over to preserve the lock order.
            error.take().map_or(Ok(()), Err)?;
        }
    }

    async fn claim_each(&self, began: Instant, leases: &mut UnusedLeases) -> Result<(), Error> {
        for name in &self.target {
            leases.0.push(self.claim(name, self.client.config().runtime.now() - began).await?);
        }
        Ok(())
    }
}

impl IntoFuture for AcquireBuilder<BTreeSet<String>> {
    type Output = Result<LeaseSet, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.claim_all())
    }
}
