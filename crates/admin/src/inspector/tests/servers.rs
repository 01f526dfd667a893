//! Fake nodes and stores that send prepared responses.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use leasehold_api::Problem;
use leasehold_api::pb::admin::v1::{DiagnoseResponse, HistoryResponse, PingRequest, PingResponse};
use leasehold_api::pb::{lease::v1 as lease, store::v1 as store};
use leasehold_client::ClientConfig;
use leasehold_clock::{Clock, Reading};
use leasehold_net::{Channel, ChannelError, Connecting, Connector};
use leasehold_types::AccessRefusal;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep};
use tokio_rustls::rustls::{self, CertificateError};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::Endpoint;

use crate::{Admin, Inspector};

/// The time on a correct wall clock. It stands still, so that tests can hit exact thresholds.
pub(super) const NOW_MS: u64 = 1_000_000;

/// How every call to a server fails.
#[derive(Clone, Copy, Debug)]
pub(super) enum Failure {
    Refused,
    Timeout,
    Denied,
    ExpiredCertificate,
}

#[derive(Clone, Debug, Default)]
pub(super) struct FakeServer {
    pub(super) address: String,
    pub(super) failure: Option<Failure>,
    pub(super) latency_ms: u64,
    pub(super) drift_ppm: i64,
    /// Whether the wall clock drifts too, because no time service corrects it.
    pub(super) is_uncorrected: bool,
    pub(super) diagnosis: DiagnoseResponse,
    /// How many of the next calls fail, as behind a load balancer with dead backends.
    pub(super) failing_calls: u32,
    /// How many of the next commits fail.
    pub(super) failing_commits: u32,
    /// Whether the node forwards commits, but does not apply them.
    pub(super) is_stuck: bool,
    /// How many of the next statuses lack the newest revision.
    pub(super) trailing_statuses: u32,
    /// Whether the server sees a new token every millisecond.
    pub(super) is_busy: bool,
    pub(super) pings: BTreeMap<u64, PingResponse>,
    /// How many of the next pings fail, regardless of `pings`.
    pub(super) failing_pings: u32,
    pub(super) store: Option<store::StatusResponse>,
    pub(super) history: HistoryResponse,
}

impl FakeServer {
    pub(super) fn new(address: String) -> Self {
        let diagnosis = DiagnoseResponse { time_ms: NOW_MS, started_ms: 1, ..Default::default() };
        Self { address, diagnosis, ..Self::default() }
    }

    pub(super) fn node(&mut self) -> &mut lease::StatusResponse {
        self.diagnosis.node.as_mut().unwrap()
    }

    fn respond(&mut self, method: &str, request: &[u8], uptime: Duration) -> Option<Vec<u8>> {
        if self.is_busy {
            let token = uptime.as_millis() as u64;
            self.store.iter_mut().for_each(|it| it.highest_token = token);
            self.diagnosis.node.iter_mut().for_each(|it| it.last_token = token);
        }
        Some(match method {
            _ if self.failing_calls > 0 => {
                self.failing_calls -= 1;
                return None;
            }
            "DiagnosticsService/Diagnose" => {
                let ns_per_ms = (1_000_000 + self.drift_ppm) as u64;
                let raw_ns = uptime.as_millis() as u64 * ns_per_ms;
                let minute_ms = if self.is_uncorrected { 60 * ns_per_ms / 1_000 } else { 60_000 };
                self.diagnosis.earlier_clock_raw_ns = raw_ns;
                self.diagnosis.clock_raw_ns = raw_ns + 60_000 * ns_per_ms;
                self.diagnosis.earlier_time_ms = self.diagnosis.time_ms - minute_ms;
                self.diagnosis.encode_to_vec()
            }
            "DiagnosticsService/History" => self.history.encode_to_vec(),
            "ClusterService/Status" if self.trailing_statuses > 0 => {
                self.trailing_statuses -= 1;
                lease::StatusResponse { revision: 0, ..self.node().clone() }.encode_to_vec()
            }
            "ClusterService/Status" => self.node().encode_to_vec(),
            "StoreService/Status" => self.store.as_ref()?.encode_to_vec(),
            "AdminService/Ping" if self.failing_pings > 0 => {
                self.failing_pings -= 1;
                return None;
            }
            "AdminService/Ping" => {
                self.pings[&PingRequest::decode(request).unwrap().node_id].encode_to_vec()
            }
            "LeaseService/Renew" if self.failing_commits > 0 => {
                self.failing_commits -= 1;
                return None;
            }
            "LeaseService/Renew" => {
                self.node().applied_index += u64::from(!self.is_stuck);
                lease::RenewResponse { revision: 1, ..Default::default() }.encode_to_vec()
            }
            _ => panic!("the inspector must not call {method}"),
        })
    }
}

/// The inspector's network and clock.
#[derive(Clone, Debug)]
pub(super) struct Network {
    pub(super) servers: Arc<Mutex<Vec<FakeServer>>>,
    /// The drift of the inspector's raw clock.
    pub(super) drift_ppm: u32,
    began: Instant,
}

impl Network {
    pub(super) fn new(servers: Vec<FakeServer>) -> Self {
        Self { servers: Arc::new(Mutex::new(servers)), drift_ppm: 0, began: Instant::now() }
    }

    /// An inspector that is given the addresses that `is_listed` accepts.
    pub(super) fn inspector(&self, is_listed: &dyn Fn(&str) -> bool) -> Inspector {
        let servers = self.servers.lock();
        let listed = servers.iter().map(|it| it.address.clone()).filter(|it| is_listed(it));
        let (stores, endpoints): (Vec<_>, _) = listed.partition(|it| it.starts_with("store"));
        let config = ClientConfig {
            endpoints,
            cluster_id: String::new(),
            connector: Arc::new(self.clone()),
            clock: Arc::new(self.clone()),
            ..ClientConfig::default()
        };
        Admin::new(config).inspector(&stores, |_| Vec::new())
    }

    async fn call(self, at: usize, request: Request<Body>) -> Result<Response<Body>, ChannelError> {
        let failure = self.servers.lock()[at].failure;
        let broken = |error: io::Error| Err(ChannelError::new(Status::from_error(error.into())));
        match failure {
            Some(Failure::Refused) => return broken(io::ErrorKind::ConnectionRefused.into()),
            Some(Failure::Timeout) => return pending().await,
            Some(Failure::Denied) => {
                let refusal = AccessRefusal::NotAuthenticated { why: "unknown".into() };
                return Ok(Status::from(Problem::from(refusal)).into_http());
            }
            Some(Failure::ExpiredCertificate) => {
                return broken(io::Error::other(rustls::Error::from(CertificateError::Expired)));
            }
            None => {}
        }
        let latency_ms = self.servers.lock()[at].latency_ms;
        sleep(Duration::from_millis(latency_ms)).await;
        let (head, body) = request.into_parts();
        let method = head.uri.path().rsplit('.').next().unwrap();
        let frame = body.collect().await.unwrap().to_bytes();
        let response = self.servers.lock()[at].respond(method, &frame[5..], self.began.elapsed());
        let Some(message) = response else { return Ok(Status::unavailable("failed").into_http()) };
        let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        let trailers = Status::ok("").into_http::<()>().into_parts().0.headers;
        Ok(Response::new(Body::new(Full::from(frame).with_trailers(ready(Some(Ok(trailers)))))))
    }
}

impl Connector for Network {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        Box::pin(ready(Ok(self.connect_lazily(endpoint))))
    }

    fn connect_lazily(&self, endpoint: Endpoint) -> Channel {
        let (network, address) = (self.clone(), endpoint.uri().authority().unwrap().as_str());
        let at = self.servers.lock().iter().position(|it| it.address == address).unwrap();
        Channel::new(tower::service_fn(move |request| network.clone().call(at, request)))
    }

    fn is_encrypted(&self) -> bool {
        true
    }
}

impl Clock for Network {
    fn read(&self) -> Reading {
        let now = self.began.elapsed();
        Reading { monotonic: now, raw: now + now * self.drift_ppm / 1_000_000, boot: now }
    }

    fn wall_clock_ms(&self) -> u64 {
        NOW_MS
    }
}
