//! Sends the load through the client library, as an application would.

use std::sync::Arc;
use std::time::Duration;

use leasehold_client::{Client, LeaseGuard};

use crate::locks::{LockRequest, Locks, OpError, RenewSummary};

impl Locks for Client {
    type Held = Arc<LeaseGuard>;

    async fn acquire(&self, ask: LockRequest) -> Result<Self::Held, OpError> {
        let acquired = Client::acquire(self, &ask.resource).ttl(ask.ttl).wait(ask.wait).await;
        acquired.map(Arc::new).map_err(|error| OpError(error.reason()))
    }

    async fn renew(&self, _: &[Self::Held], _: Duration) -> Result<RenewSummary, OpError> {
        unreachable!("no workload renews over the library, because the library does that itself")
    }

    async fn release(&self, _: &str, held: Self::Held) -> Result<(), OpError> {
        held.end(true).await.map_err(|error| OpError(error.reason()))
    }
}
