//! Hostile clients, which call every method with or without permission.
//!
//! They present the tokens and proofs of all clients, and the request ids of each other. They do
//! not use the request ids of honest clients, because a request id is meant to be enough to end a
//! lease. Only the monitor reads their responses.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body::{Body as _, Frame};
use leasehold_access::rpcs;
use leasehold_api::duration_from_ms;
use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::lease::v1 as lease;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::store::v1 as store;
use leasehold_net::Connector;
use leasehold_raft::AsyncRuntime;
use prost::Message;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Endpoint;

use super::super::calls::SimConnector;
use super::super::mutations::put;
use super::super::network::{Host, Network};
use super::super::process::{self, ProcessRuntime};
use super::super::random;
use super::messages::{FORGED, FencedAccess, Method};
use super::rules::{HOSTILE, OPERATOR};
use super::{CONTESTED, SecurityHarness};

const RESOURCES: [&str; 7] =
    ["open/a", "open/a", "open/a", "open/ab", "open/b/c", "opener", "counter/0"];
const PREFIXES: [&str; 7] = ["", "open/", "open/", "open/a", "open/b/", "open", "counter/"];
/// Methods whose calls stay open across rule changes. They get half of all messages, and all of
/// them in the fault-free period.
const LONG_LIVED_RPCS: [rpcs::Rpc; 6] = [
    rpcs::SESSION,
    rpcs::SESSION,
    rpcs::STORE_WRITE_STREAM,
    rpcs::STORE_WRITE_STREAM,
    rpcs::ACQUIRE,
    rpcs::WATCH,
];
/// The longest pause between two messages.
const PAUSE_MAX_MS: u64 = 200;

/// Starts one process for all hostile clients. It ends when `ending` is set.
pub(super) fn start(
    security: SecurityHarness,
    network: Network,
    nodes: u64,
    ending: Arc<AtomicBool>,
) {
    let pid = process::new_process();
    let rng = random::stream(security.seed, "hostile clients");
    let (streams, request_ids) = Default::default();
    let mut hostile =
        HostileClients { security, network, nodes, rng, client: 0, sent: 0, streams, request_ids };
    process::spawn_in(pid, async move {
        while !ending.load(Ordering::Relaxed) {
            hostile.send();
            process::sleep(Duration::from_millis(hostile.rng.u64(1..PAUSE_MAX_MS))).await;
        }
        hostile.security.monitor.lock().is_over = true;
        process::kill(pid);
    });
}

struct HostileClients {
    security: SecurityHarness,
    network: Network,
    nodes: u64,
    rng: fastrand::Rng,
    /// The client that sends the current message.
    client: u64,
    /// Number of messages so far. It is used to generate unique attempt numbers, holders, keys and
    /// forged tokens.
    sent: u64,
    /// The open streams of requests, by client and method.
    streams: BTreeMap<(u64, &'static str), UnboundedSender<Bytes>>,
    request_ids: Vec<Bytes>,
}

impl HostileClients {
    fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.rng.usize(..from.len())].clone()
    }

    /// Sends one random message as a random client.
    fn send(&mut self) {
        let (client, principal) = self.pick(&HOSTILE);
        let is_fault_free = self.security.monitor.lock().fault_free_since.is_some();
        let rpcs = if self.rng.bool() && !is_fault_free { rpcs::ALL } else { &LONG_LIVED_RPCS[..] };
        let path = self.pick(rpcs).method;
        // Skip authorised backups, because they need real threads.
        if principal == OPERATOR && path.ends_with("/Backup") {
            return;
        }
        (self.client, self.sent) = (client, self.sent + 1);
        let mut frame = BytesMut::new();
        put(&mut frame, 0, &self.message(path));
        let is_stream = matches!(Method::of(path), Method::Session | Method::WriteStream);
        let open = self.streams.remove(&(client, path)).filter(|stream| !stream.is_closed());
        let stream = open.unwrap_or_else(|| self.call(path, is_stream));
        if stream.send(frame.freeze()).is_ok() && is_stream {
            self.streams.insert((client, path), stream);
        }
    }

    /// Begins a call, and returns the sender of its requests.
    fn call(&mut self, path: &'static str, is_stream: bool) -> UnboundedSender<Bytes> {
        let host = match path.contains(".store.") {
            true => "store".to_owned(),
            false => format!("client-{}", self.rng.u64(1..=self.nodes)),
        };
        let endpoint = Endpoint::from_shared(format!("http://{host}:1")).expect("an address");
        let connector =
            SimConnector { network: self.network.clone(), from: Host::Client(self.client) };
        let mut channel = connector.connect_lazily(endpoint);
        let (sender, frames) = mpsc::unbounded_channel();
        let (open, closed) = tokio::sync::oneshot::channel();
        let request = http::Request::post(format!("/{path}"));
        let request = request.body(Body::new(RequestBody { frames, closed })).expect("a request");
        let call = async move {
            let _open: tokio::sync::oneshot::Sender<()> = open;
            poll_fn(|context| channel.poll_ready(context)).await.ok()?;
            let mut body = channel.call(request).await.ok()?.into_body();
            while poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await?.is_ok() {}
            Some(())
        };
        let lasts = Duration::from_secs(if is_stream { 20 } else { 5 });
        drop(ProcessRuntime::spawn(
            async move { ProcessRuntime::timeout(lasts, call).await.is_ok() },
        ));
        sender
    }

    fn message(&mut self, path: &str) -> Vec<u8> {
        match Method::of(path) {
            Method::Acquire => self.acquire().encode_to_vec(),
            Method::Renew => self.renew().encode_to_vec(),
            Method::Release => self.release().encode_to_vec(),
            Method::Cancel => self.cancel().encode_to_vec(),
            Method::Batch => {
                let (cancels, acquires) = match self.rng.bool() {
                    true => (vec![self.cancel()], Vec::new()),
                    false => (Vec::new(), vec![self.acquire()]),
                };
                lease::BatchRequest { cancels, acquires }.encode_to_vec()
            }
            Method::SetNote => self.set_note().encode_to_vec(),
            Method::Get => lease::GetRequest { resource: self.lease().resource }.encode_to_vec(),
            Method::List => {
                let prefix = self.pick(&PREFIXES).to_owned();
                lease::ListRequest { prefix, ..Default::default() }.encode_to_vec()
            }
            Method::Usage => {
                let prefix = self.pick(&PREFIXES).to_owned();
                store::UsageRequest { prefix, ..Default::default() }.encode_to_vec()
            }
            Method::Watch => {
                let exact = self.rng.bool();
                let prefix = self.pick(if exact { &RESOURCES } else { &PREFIXES }).to_owned();
                lease::WatchRequest { prefix, exact, after_revision: None }.encode_to_vec()
            }
            Method::History => {
                let exact = self.rng.bool();
                let prefix = self.pick(if exact { &RESOURCES } else { &PREFIXES }).to_owned();
                admin::HistoryRequest { prefix, exact, limit: 9, ..Default::default() }
                    .encode_to_vec()
            }
            Method::Session => {
                let command = Some(match self.rng.u8(..10) {
                    0 | 1 => Command::Renew(self.renew()),
                    2 => Command::Release(self.release()),
                    3 => Command::Cancel(self.cancel()),
                    4 => Command::SetNote(self.set_note()),
                    _ => Command::Acquire(Box::new(self.acquire())),
                });
                lease::SessionRequest { attempt: self.sent, command }.encode_to_vec()
            }
            Method::ForceRelease => {
                let lease::Lease { resource, token, .. } = self.lease();
                let reason = "hostile".to_owned();
                admin::ForceReleaseRequest { resource, token, reason, work_stopped: false }
                    .encode_to_vec()
            }
            Method::Write => self.write().encode_to_vec(),
            Method::WriteBatch => {
                store::WriteBatchRequest { writes: vec![self.write()] }.encode_to_vec()
            }
            Method::WriteStream => {
                let write = Some(self.write());
                store::WriteStreamRequest { attempt: self.sent, write }.encode_to_vec()
            }
            Method::StoreGet => {
                let FencedAccess { cluster_id, resource, token, proof, .. } = self.fence();
                let (key, token) = ("count".to_owned(), self.rng.bool().then_some(token));
                store::GetRequest { resource, key, token, cluster_id, proof, database_id: 0 }
                    .encode_to_vec()
            }
            Method::StoreList => {
                let FencedAccess { cluster_id, resource, token, proof, .. } = self.fence();
                let token = self.rng.bool().then_some(token);
                store::ListRequest { resource, token, cluster_id, proof, ..Default::default() }
                    .encode_to_vec()
            }
            // The following requests change nothing even if they are allowed.
            _ if path.ends_with("/TransferLeader") => {
                admin::TransferLeaderRequest { to_node_id: u64::MAX }.encode_to_vec()
            }
            _ if path.ends_with("/ChangeMembers") || path.ends_with("/Readdress") => {
                admin::ReaddressRequest { nodes: vec![admin::Node::default()] }.encode_to_vec()
            }
            // An empty request changes at most the key for proofs.
            Method::Status | Method::NodeInfo | Method::Poll | Method::Witness | Method::Admin => {
                Vec::new()
            }
        }
    }

    /// A recent lease of any client, mostly of a hostile one.
    fn lease(&mut self) -> lease::Lease {
        let (any, age) = (self.rng.u8(..3) == 0, self.rng.usize(..3));
        let monitor = self.security.monitor.lock();
        let leases = monitor.leases.values().rev();
        let lease = leases.filter(|lease| any || lease.resource.starts_with(CONTESTED)).nth(age);
        let unknown = || lease::Lease {
            resource: RESOURCES[0].to_owned(),
            token: FORGED,
            ..Default::default()
        };
        lease.cloned().unwrap_or_else(unknown)
    }

    fn new_request_id(&mut self) -> Bytes {
        self.rng.u128(..).to_le_bytes().to_vec().into()
    }

    /// A recent request id of any hostile client.
    fn request_id(&mut self) -> Bytes {
        let recent = self.request_ids.iter().rev().nth(self.rng.usize(..4)).cloned();
        recent.unwrap_or_else(|| self.new_request_id())
    }

    fn acquire(&mut self) -> lease::AcquireRequest {
        let is_stolen = self.rng.u8(..10) == 0;
        let request_id = if is_stolen { self.request_id() } else { self.new_request_id() };
        self.request_ids.push(request_id.clone());
        let (kind, slots) = match self.rng.u8(..6) {
            0 => (lease::LeaseKind::Shared, 0),
            1 => (lease::LeaseKind::Slot, 2),
            _ => (lease::LeaseKind::Exclusive, 0),
        };
        lease::AcquireRequest {
            resource: self.pick(&RESOURCES).to_owned(),
            holder: format!("client-{}x{}", self.client, self.sent),
            request_id,
            ttl: Some(duration_from_ms(self.rng.u64(2_000..4_000))),
            wait: Some(duration_from_ms(self.pick(&[0, 4_000, 4_000, 4_000]))),
            kind: kind.into(),
            slots,
            ..Default::default()
        }
    }

    fn renew(&mut self) -> lease::RenewRequest {
        let tokens = (0..self.rng.u8(1..=3)).map(|_| self.lease().token).collect();
        let request_ids = (0..self.rng.u8(..3)).map(|_| self.request_id()).collect();
        lease::RenewRequest { tokens, request_ids, max_commit_delay: None }
    }

    fn release(&mut self) -> lease::ReleaseRequest {
        let lease::Lease { resource, token, .. } = self.lease();
        lease::ReleaseRequest {
            resource,
            token,
            work_stopped: self.rng.bool(),
            is_abandoned: false,
        }
    }

    fn cancel(&mut self) -> lease::CancelRequest {
        lease::CancelRequest {
            request_id: self.request_id(),
            work_stopped: false,
            is_abandoned: false,
        }
    }

    fn set_note(&mut self) -> lease::SetNoteRequest {
        lease::SetNoteRequest { request_id: self.request_id(), note: "x".to_owned(), sequence: 0 }
    }

    /// The grant of a recent lease. In half of all cases, one of its fields is deliberately wrong.
    fn fence(&mut self) -> FencedAccess {
        let lease::Lease { resource, fenced_as, token, proof, .. } = self.lease();
        let resource = if fenced_as.is_empty() { resource } else { fenced_as };
        let cluster_id = self.security.monitor.lock().cluster_id.clone();
        let mut fence = FencedAccess { cluster_id, resource, token, proof, writes: false };
        match self.rng.u8(..12) {
            0 => fence.token = FORGED + self.sent,
            1 => (fence.token, fence.proof) = (FORGED + self.sent, Bytes::new()),
            2 => fence.resource = self.pick(&["open/a", "open/a#1", "open/b/c"]).to_owned(),
            3 => fence.proof.clear(),
            4 => fence.proof = self.lease().proof,
            5 => {
                let mut proof = fence.proof.to_vec();
                proof.iter_mut().skip(self.rng.usize(..20)).take(1).for_each(|byte| *byte ^= 1);
                fence.proof = proof.into();
            }
            _ => {}
        }
        fence
    }

    fn write(&mut self) -> store::WriteRequest {
        let FencedAccess { cluster_id, resource, token, proof, .. } = self.fence();
        let put = store::Put { key: format!("hostile-{}", self.sent), value: Bytes::new() };
        let operation = Some(store::mutation::Operation::Put(put));
        let mutations = vec![store::Mutation { operation, expected_version: None }];
        store::WriteRequest { resource, token, mutations, cluster_id, proof, ..Default::default() }
    }
}

/// A request body that ends when its sender is dropped or its call ends.
struct RequestBody {
    frames: UnboundedReceiver<Bytes>,
    closed: tokio::sync::oneshot::Receiver<()>,
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if Pin::new(&mut self.closed).poll(context).is_ready() {
            return Poll::Ready(None);
        }
        self.frames.poll_recv(context).map(|frame| frame.map(|data| Ok(Frame::data(data))))
    }
}
