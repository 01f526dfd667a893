//! The client library, as an application uses it.

use std::sync::Arc;

use leasehold_client::{Client, LeaseGuard};

use crate::locks::{Failed, LockRequest, Locks, Renewed};

impl Locks for Client {
    type Held = Arc<LeaseGuard>;

    async fn acquire(&self, ask: LockRequest) -> Result<Self::Held, Failed> {
        let acquired = Client::acquire(self, &ask.resource).ttl(ask.ttl).wait(ask.wait).await;
        acquired.map(Arc::new).map_err(|error| Failed(error.reason()))
    }

    async fn renew(&self, _: &[Self::Held]) -> Result<Renewed, Failed> {
        unreachable!(
            "`Settings::check` refuses workloads that renew, because the library does that"
        )
    }

    async fn release(&self, _: &str, held: Self::Held) -> Result<(), Failed> {
        held.end(true).await.map_err(|error| Failed(error.reason()))
    }
}
