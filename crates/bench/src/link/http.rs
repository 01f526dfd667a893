//! JSON over HTTP/1.1. Each in-flight request has its own connection.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use leasehold_api::{Problem, duration_from_std};
use parking_lot::Mutex;
use serde::Deserialize;
use tonic::codegen::StdError;
use tonic::transport::Endpoint;

use super::dial::Target;
use super::wire::{BROKEN, HOLDER, NOT_ANSWERED};
use crate::locks::{LockRequest, OpError, RenewSummary};

/// The connections to one node. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Http {
    idle: Arc<Mutex<Vec<SendRequest<Full<Bytes>>>>>,
    target: Arc<(Target, Endpoint)>,
    timeout: Duration,
}

/// The JSON fields that the benchmark reads, for all response types.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ResponseBody {
    reason: String,
    results: Vec<ResponseBody>,
    claim: Option<Box<ResponseBody>>,
    lease: Option<Lease>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Lease {
    token: String,
    valid_for: String,
}

impl Http {
    pub(super) fn new(target: Target, node: Endpoint, timeout: Duration) -> Self {
        Self { idle: Arc::default(), target: Arc::new((target, node)), timeout }
    }

    pub(super) async fn acquire(&self, ask: LockRequest) -> Result<u64, OpError> {
        let LockRequest { resource, request, ttl, wait } = ask;
        let body = format!(
            r#"{{"resource":{:?},"holder":"{HOLDER}","requestId":"{}","ttl":"{}","wait":"{}"}}"#,
            resource,
            BASE64_STANDARD.encode(request),
            duration_from_std(ttl),
            duration_from_std(wait)
        );
        let lease = self.call("Acquire", wait, body).await?.lease;
        lease.and_then(|lease| lease.token.parse().ok()).ok_or(BROKEN)
    }

    pub(super) async fn renew(&self, tokens: &[u64]) -> Result<RenewSummary, OpError> {
        let answer = self.call("Renew", Duration::ZERO, format!(r#"{{"tokens":{tokens:?}}}"#));
        let leases = answer.await?.results.into_iter().filter_map(|it| it.claim?.lease);
        let valid = leases.filter_map(|it| it.valid_for.strip_suffix('s')?.parse().ok());
        let valid: Vec<_> = valid.map(Duration::from_secs_f64).collect();
        let (ok, valid_for) = (valid.len() as u64, valid.into_iter().min().unwrap_or_default());
        Ok(RenewSummary {
            ok,
            lost: tokens.len() as u64 - ok,
            valid_for,
            commit_delay: Duration::ZERO,
        })
    }

    pub(super) async fn release(&self, resource: &str, token: u64) -> Result<(), OpError> {
        let body = format!(r#"{{"resource":{resource:?},"token":"{token}"}}"#);
        self.call("Release", Duration::ZERO, body).await.map(drop)
    }

    async fn call(
        &self,
        method: &str,
        wait: Duration,
        body: String,
    ) -> Result<ResponseBody, OpError> {
        let answer = tokio::time::timeout(wait + self.timeout, self.post(method, body)).await;
        let (is_ok, answer) = answer.or(Err(NOT_ANSWERED))?.or(Err(BROKEN))?;
        if is_ok {
            return Ok(answer);
        }
        Err(Problem::reasons().into_iter().find(|it| *it == answer.reason).map_or(BROKEN, OpError))
    }

    /// Returns whether the status was a success, and the body.
    async fn post(&self, method: &str, body: String) -> Result<(bool, ResponseBody), StdError> {
        let (target, node) = &*self.target;
        let idle = self.idle.lock().pop();
        let mut sender = match idle {
            Some(sender) => sender,
            None => {
                let stream = TokioIo::new(target.connector.open(node).await?);
                let (sender, connection) = http1::handshake(stream).await?;
                tokio::spawn(connection);
                sender
            }
        };
        let mut request = Request::post(format!("/leasehold.lease.v1.LeaseService/{method}"))
            .header("host", node.uri().host().unwrap_or_default())
            .header("content-type", "application/json");
        if let Some(bearer) = target.connector.authorization() {
            request = request.header("authorization", bearer);
        }
        sender.ready().await?;
        let (head, body) = sender.send_request(request.body(body.into())?).await?.into_parts();
        let answer = serde_json::from_slice(&body.collect().await?.to_bytes())?;
        self.idle.lock().push(sender);
        Ok((head.status.is_success(), answer))
    }
}
