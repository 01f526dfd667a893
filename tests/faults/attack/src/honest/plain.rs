//! A holder without the client library, over gRPC or HTTP/1.1. It stays with one node, which
//! forwards its renewals to the leader.

use std::time::{Duration, Instant};

use leasehold_api::duration_from_std;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::lease::v1::{AcquireRequest, RenewRequest, RenewResponse, renew_result};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use super::Context;
use crate::target::Protocol;
use crate::wire::{RENEW, framed};
use crate::{Outcome, http1};

const TTL: Duration = Duration::from_secs(5);
/// How long one renewal may take before the next attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after a failed attempt.
const PAUSE: Duration = Duration::from_millis(100);

/// A lease, and the node through which it is renewed.
struct Holder {
    context: Context,
    nodes: Vec<LeaseServiceClient<Channel>>,
    endpoints: Vec<String>,
    node: usize,
    protocol: Protocol,
    /// The HTTP/1.1 connection, if the last renewal on it was answered.
    idle: Option<(http1::Writer, http1::Reader)>,
    resource: String,
    token: u64,
}

/// Acquires a lease through one node, and returns a task that renews it until the load ends.
pub(super) async fn hold(
    context: &Context,
    endpoints: Vec<String>,
    node: usize,
    protocol: Protocol,
) -> Outcome<impl Future<Output = Outcome<()>> + Send + use<>> {
    let connect = |endpoint: &String| {
        let endpoint = Endpoint::from_shared(format!("http://{endpoint}"))?;
        Ok(LeaseServiceClient::new(endpoint.connect_timeout(ATTEMPT_TIMEOUT).connect_lazy()))
    };
    let mut nodes = endpoints.iter().map(connect).collect::<Outcome<Vec<_>>>()?;
    let resource = format!("plain/{protocol:?}/node-{}", node + 1);
    let sent = Instant::now();
    let answer = nodes[node].acquire(AcquireRequest {
        resource: resource.clone(),
        holder: "honest".to_owned(),
        request_id: bytes::Bytes::copy_from_slice(&fastrand::u128(..).to_be_bytes()),
        ttl: Some(duration_from_std(TTL)),
        wait: None,
        ..Default::default()
    });
    let lease = answer.await?.into_inner().lease.ok_or("a grant without a lease")?;
    let (context, token) = (context.clone(), lease.token);
    let holder = Holder { context, nodes, endpoints, node, protocol, idle: None, resource, token };
    Ok(holder.keep(sent + TTL))
}

impl Holder {
    async fn keep(mut self, mut until: Instant) -> Outcome<()> {
        let mut last_error = "no renewal was answered".to_owned();
        while !*self.context.stopped.borrow() {
            let sent = Instant::now();
            let pause = match self.renew().await {
                Ok(()) => {
                    until = sent + TTL;
                    TTL / 3
                }
                Err(status) => {
                    last_error = format!("{:?}: {}", status.code(), status.message());
                    // Fails over only if the node is unavailable, not if it is slow.
                    if status.code() == Code::Unavailable {
                        self.node = (self.node + 1) % self.nodes.len();
                    }
                    PAUSE
                }
            };
            if Instant::now() > until {
                let Self { resource, token, .. } = &self;
                let what = format!("{resource}, ttl {TTL:?}, token {token}: {last_error}");
                self.context.lost("lease lost", TTL, &what);
                break;
            }
            // Waits until the next renewal is due or the load ends.
            let _ = tokio::time::timeout(pause, self.context.stopped.changed()).await;
        }
        Ok(())
    }

    async fn renew(&mut self) -> Result<(), Status> {
        let message = RenewRequest {
            tokens: vec![self.token],
            request_ids: Vec::new(),
            max_commit_delay: None,
        };
        let answer = if self.protocol == Protocol::Http {
            let answer = tokio::time::timeout(ATTEMPT_TIMEOUT, self.post(&message)).await;
            let answer = answer.map_err(|_| Status::deadline_exceeded("no answer"))?;
            answer.map_err(|error| Status::unavailable(error.to_string()))?
        } else {
            let mut request = Request::new(message);
            request.set_timeout(ATTEMPT_TIMEOUT);
            self.nodes[self.node].renew(request).await?.into_inner()
        };
        match answer.results.into_iter().next().and_then(|result| result.result) {
            Some(renew_result::Result::Claim(_)) => Ok(()),
            other => Err(Status::unknown(format!("{other:?}"))),
        }
    }

    async fn post(&mut self, message: &RenewRequest) -> Outcome<RenewResponse> {
        let (mut writer, mut reader) = match self.idle.take() {
            Some(idle) => idle,
            None => http1::split(TcpStream::connect(&self.endpoints[self.node]).await?),
        };
        writer.write_all(&http1::translate(RENEW, &framed(message))?).await?;
        let answer = reader.message(RENEW).await?;
        self.idle = Some((writer, reader));
        Ok(answer)
    }
}
