//! Unary calls over one connection that many clients share.

use std::sync::Arc;
use std::time::Duration;

use leasehold_api::Problem;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_client::types::Fault;
use leasehold_net::Channel;
use parking_lot::Mutex;
use tonic::{Response, Status};

use super::dial::{Target, dial_leader};
use super::wire::NOT_ANSWERED;
use crate::locks::OpError;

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
    pub(super) fn new(channel: Channel, target: Target, timeout: Duration) -> Self {
        let client = Arc::new(Mutex::new(LeaseServiceClient::new(channel)));
        Self { client, target, looking: Arc::default(), timeout }
    }

    pub(super) fn client(&self) -> LeaseServiceClient<Channel> {
        self.client.lock().clone()
    }

    /// Awaits a call that may `wait` in a queue. Connects to the leader again if the node fails.
    pub(super) async fn call<T>(
        &self,
        wait: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, OpError> {
        use Fault::{NoLeader, NodeRemoved, OutcomeUnknown, ShuttingDown};

        let failed = match tokio::time::timeout(wait + self.timeout, call).await {
            Ok(Ok(answer)) => return Ok(answer.into_inner()),
            Ok(Err(status)) => match Problem::from(&status) {
                Problem::Fault(
                    fault @ (NoLeader { .. }
                    | ShuttingDown
                    | NodeRemoved { .. }
                    | OutcomeUnknown { .. }),
                ) => OpError(fault.reason()),
                problem => return Err(OpError(problem.reason())),
            },
            Err(_) => NOT_ANSWERED,
        };
        if let Ok(_looking) = self.looking.try_lock()
            && let Ok(stream) = dial_leader(&self.target).await
        {
            *self.client.lock() = LeaseServiceClient::new(stream.channel);
        }
        Err(failed)
    }
}
