//! Acquires several resources: all or none.
//!
//! All clients take their resources in byte order of the names, so two of them never wait for each
//! other.

use std::collections::BTreeSet;
use std::future::IntoFuture;
use std::ops::Deref;

use futures_util::future::{BoxFuture, join_all, select_all};
use leasehold_types::{BadField, Refusal, ResourceName, WaitLimit};
use tokio::time::Instant;

use crate::error::{Error, LostReason};
use crate::lease::acquire::AcquireBuilder;
use crate::lease::client::Client;
use crate::lease::guard::LeaseGuard;

impl Client {
    /// Requests leases on all `resources`. The wait limit counts for all of them together. If one
    /// is not granted, the others are released.
    ///
    /// The leases are not granted atomically: the client holds the first ones while it waits for
    /// the next.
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
pub struct LeaseSet(Vec<LeaseGuard>);

impl LeaseSet {
    /// The lease on this resource.
    pub fn get(&self, resource: &str) -> Option<&LeaseGuard> {
        self.iter().find(|lease| lease.resource() == resource)
    }

    /// Checks that all leases are valid now.
    ///
    /// # Errors
    /// Why one of them is lost.
    pub fn check(&self) -> Result<(), LostReason> {
        self.iter().try_for_each(|lease| lease.check().map(drop))
    }

    /// Waits until one of the leases is lost. Cancel safe.
    pub async fn lost(&self) -> LostReason {
        select_all(self.iter().map(|lease| Box::pin(lease.lost()))).await.0
    }

    /// Releases all leases, as [`LeaseGuard::release`] does.
    ///
    /// # Errors
    /// The first fault. The other leases are still released.
    pub async fn release(self) -> Result<(), Error> {
        let answers = join_all(self.0.into_iter().map(LeaseGuard::release)).await;
        answers.into_iter().try_for_each(|answer| answer.map(drop))
    }
}

impl Deref for LeaseSet {
    type Target = [LeaseGuard];

    fn deref(&self) -> &[LeaseGuard] {
        &self.0
    }
}

/// Leases that the application has not got yet. They need no lock-delay, because no work has begun.
#[derive(Default)]
struct UnusedLeases(Vec<LeaseGuard>);

impl UnusedLeases {
    fn into_set(mut self) -> LeaseSet {
        LeaseSet(std::mem::take(&mut self.0))
    }
}

impl Drop for UnusedLeases {
    fn drop(&mut self) {
        self.0.iter().for_each(|lease| lease.send_end(true, None));
    }
}

impl AcquireBuilder<BTreeSet<String>> {
    async fn claim_all(self) -> Result<LeaseSet, Error> {
        if self.target.is_empty() {
            return Err(BadField::new("resources", "none", "at least one").into());
        }
        self.target.iter().try_for_each(|name| ResourceName::new(name).map(drop))?;
        WaitLimit::from_duration(self.wait)?;
        let config = self.client.config();
        let deadline = config.runtime.now() + self.wait;
        loop {
            let mut leases = UnusedLeases::default();
            let claimed = self.claim_each(deadline, &mut leases).await;
            let leases = leases.into_set();
            if claimed.is_ok() && leases.check().is_ok() {
                return Ok(leases);
            }
            // Without an answer, the releases go on in the background.
            let _ = config.runtime.timeout(config.request_timeout, leases.release()).await;
            claimed?;
            // A lease was lost during the wait for another. The client starts again, because the
            // order must hold.
            if config.runtime.now() >= deadline {
                return Err(Refusal::WaitOver.into());
            }
        }
    }

    async fn claim_each(&self, deadline: Instant, leases: &mut UnusedLeases) -> Result<(), Error> {
        for name in &self.target {
            let wait = deadline.saturating_duration_since(self.client.config().runtime.now());
            leases.0.push(self.claim(name, wait).await?);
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
