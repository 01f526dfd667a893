//! Connections to the cluster: through the client library ([`library`]), or with the generated gRPC
//! code alone. The library does more work for each claim, such as renewals and deadline checks.
//!
//! Many clients share a connection. Each connection carries one Session stream ([`session`]) or
//! unary calls ([`unary`]). Only [`http`] needs one connection per client. Like the client library,
//! the benchmark connects to the leader.

pub(crate) mod dial;
mod http;
mod library;
mod session;
mod unary;
pub(crate) mod wire;

use std::time::Duration;

use leasehold_api::duration_from_std;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::pb::lease::v1::{ReleaseRequest, RenewRequest};

use crate::locks::{LockRequest, Locks, OpError, RenewSummary};
use crate::settings::{Settings, Transport};
use dial::{Target, dial_leader};
use http::Http;
use session::Session;
use unary::Unary;
use wire::BROKEN;

/// A connection to the cluster, shared by many clients. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) enum Link {
    Session(Session),
    Unary(Unary),
    Http(Http),
}

impl Link {
    /// Connects to the leader. The error says why no node could be reached.
    pub(crate) async fn open(target: &Target, settings: &Settings) -> Result<Self, String> {
        let (stream, target) = (dial_leader(target).await?, target.clone());
        let Settings { over, ttl, timeout, .. } = *settings;
        Ok(match over {
            // With `Library`, these connections are used only to set up the workload.
            Transport::Session | Transport::Library => {
                Self::Session(Session::new(stream, target, ttl, timeout))
            }
            Transport::Unary => Self::Unary(Unary::new(stream.channel, target, timeout)),
            Transport::Http => Self::Http(Http::new(target, stream.node, timeout)),
        })
    }
}

impl Locks for Link {
    type Held = u64;

    async fn acquire(&self, ask: LockRequest) -> Result<u64, OpError> {
        match self {
            Self::Session(session) => session.acquire(ask).await,
            Self::Unary(unary) => {
                let answer = unary.call(ask.wait, unary.client().acquire(ask.into_wire())).await?;
                Ok(answer.lease.unwrap_or_default().token)
            }
            Self::Http(http) => http.acquire(ask).await,
        }
    }

    async fn renew(&self, tokens: &[u64], delay: Duration) -> Result<RenewSummary, OpError> {
        let max_commit_delay = (!delay.is_zero()).then(|| duration_from_std(delay));
        let request =
            RenewRequest { tokens: tokens.to_vec(), request_ids: Vec::new(), max_commit_delay };
        match self {
            Self::Session(session) => match session.send_command(Command::Renew(request)).await? {
                Message::Renewed(answer) => Ok(answer.into()),
                _ => Err(BROKEN),
            },
            Self::Unary(unary) => unary
                .call(Duration::ZERO, unary.client().renew(request))
                .await
                .map(RenewSummary::from),
            Self::Http(http) => http.renew(tokens).await,
        }
    }

    async fn release(&self, resource: &str, token: u64) -> Result<(), OpError> {
        let request = ReleaseRequest {
            resource: resource.to_owned(),
            token,
            work_stopped: false,
            is_abandoned: false,
        };
        match self {
            Self::Session(session) => {
                match session.send_command(Command::Release(request)).await? {
                    Message::Released(_) => Ok(()),
                    _ => Err(BROKEN),
                }
            }
            Self::Unary(unary) => {
                unary.call(Duration::ZERO, unary.client().release(request)).await.map(drop)
            }
            Self::Http(http) => http.release(resource, token).await,
        }
    }
}
