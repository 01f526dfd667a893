//! Unary calls over one connection that many clients share.

use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::lease::v1::{ReleaseRequest, RenewRequest, RenewResponse};
use leasehold_net::Channel;
use parking_lot::Mutex;
use tonic::{Response, Status};

use super::{Failed, LockRequest, NOT_ANSWERED, dial_leader};
use crate::Target;

/// A connection for unary calls. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Unary {
    client: Arc<Mutex<LeaseServiceClient<Channel>>>,
    target: Target,
    /// Locked while one of the clones searches for the leader.
    looking: Arc<tokio::sync::Mutex<()>>,
    timeout: Duration,
}

impl Unary {
    /// Connects to the leader.
    ///
    /// # Errors
    /// Why no node could be reached.
    pub(crate) async fn open(target: Target, timeout: Duration) -> Result<Self, String> {
        let dialled = dial_leader(&target).await?;
        Ok(Self {
            client: Arc::new(Mutex::new(LeaseServiceClient::new(dialled.channel))),
            target,
            looking: Arc::default(),
            timeout,
        })
    }

    pub(crate) async fn acquire(&self, ask: LockRequest) -> Result<u64, Failed> {
        let wait = ask.wait;
        let mut client = self.client();
        let answer = self.call(wait, client.acquire(ask.into_wire())).await?;
        Ok(answer.lease.unwrap_or_default().token)
    }

    pub(crate) async fn renew(&self, tokens: &[u64]) -> Result<RenewResponse, Failed> {
        let request = RenewRequest { tokens: tokens.to_vec(), request_ids: Vec::new() };
        let mut client = self.client();
        self.call(Duration::ZERO, client.renew(request)).await
    }

    pub(crate) async fn release(&self, resource: &str, token: u64) -> Result<(), Failed> {
        let request = ReleaseRequest { resource: resource.to_owned(), token, work_stopped: false };
        let mut client = self.client();
        self.call(Duration::ZERO, client.release(request)).await.map(drop)
    }

    fn client(&self) -> LeaseServiceClient<Channel> {
        self.client.lock().clone()
    }

    async fn call<T>(
        &self,
        wait: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Failed> {
        let outcome = match tokio::time::timeout(wait + self.timeout, call).await {
            Ok(Ok(answer)) => return Ok(answer.into_inner()),
            Ok(Err(status)) => Failed::from(&status),
            Err(_) => NOT_ANSWERED,
        };
        if matches!(
            outcome.0,
            "NO_LEADER" | "SHUTTING_DOWN" | "NODE_REMOVED" | "OUTCOME_UNKNOWN" | "NOT_ANSWERED"
        ) {
            self.look_for_the_leader().await;
        }
        Err(outcome)
    }

    /// Connects to the current leader, unless another call is already doing so.
    async fn look_for_the_leader(&self) {
        let Ok(_looking) = self.looking.try_lock() else { return };
        if let Ok(dialled) = dial_leader(&self.target).await {
            *self.client.lock() = LeaseServiceClient::new(dialled.channel);
        }
    }
}
