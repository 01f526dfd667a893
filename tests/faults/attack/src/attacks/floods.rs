//! Floods of ordinary requests, streams and connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use tokio::io::AsyncReadExt as _;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::Outcome;
use crate::attacks::quotas::acquire;
use crate::flooder::{self, FloodRequest};
use crate::target::Target;
use crate::wire::{self, HEALTH_WATCH, RawClient, SESSION};
use leasehold_testkit::Daemon;

pub(crate) const ACQUIRE: FloodRequest = FloodRequest {
    method: wire::ACQUIRE,
    message: random_acquire,
    resets: false,
    in_flight_max: 100,
};
pub(crate) const BATCH: FloodRequest = FloodRequest {
    method: wire::BATCH,
    message: || {
        let claim = |_| acquire(&random_resource(), 0, Duration::from_secs(1));
        let acquires = (0..leasehold_api::BATCH_ITEMS_MAX).map(claim).collect();
        wire::framed(&pb::BatchRequest { cancels: Vec::new(), acquires })
    },
    resets: false,
    in_flight_max: 4,
};
pub(crate) const GET: FloodRequest = FloodRequest {
    method: wire::GET,
    message: || wire::framed(&pb::GetRequest { resource: random_resource() }),
    resets: false,
    in_flight_max: 100,
};
pub(crate) const LIST: FloodRequest = FloodRequest {
    method: wire::LIST,
    message: || wire::framed(&pb::ListRequest { page_size: 10_000, ..Default::default() }),
    resets: false,
    in_flight_max: 100,
};
pub(crate) const WATCH_AND_RESET: FloodRequest = FloodRequest {
    method: wire::WATCH,
    message: || {
        wire::framed(&pb::WatchRequest {
            prefix: random_resource(),
            after_revision: None,
            exact: false,
        })
    },
    resets: true,
    in_flight_max: 100,
};
pub(crate) const ACQUIRE_AND_RESET: FloodRequest = FloodRequest {
    method: wire::ACQUIRE,
    message: random_acquire,
    resets: true,
    in_flight_max: 100,
};

/// The cheapest call, with the maximum number of calls in flight on each connection.
pub(crate) const UNKNOWN_METHOD: FloodRequest = FloodRequest {
    method: "/no.such.Service/Method",
    message: || wire::framed(&()),
    resets: false,
    in_flight_max: 10_000,
};
/// A call that is refused, because its caller is not a member.
pub(crate) const VOTE: FloodRequest = FloodRequest {
    method: "/leasehold.peer.v1.PeerService/Vote",
    message: || wire::framed(&()),
    resets: false,
    in_flight_max: 250,
};

fn random_resource() -> String {
    format!("flood/{}", fastrand::u32(..100_000))
}

fn random_acquire() -> bytes::Bytes {
    wire::framed(&acquire(&random_resource(), 0, Duration::from_secs(1)))
}

/// Sends a request repeatedly on each of 100 connections.
pub(crate) async fn flood_requests(target: Target, request: FloodRequest) -> Outcome<()> {
    let attacker = move |target: Target, _| async move {
        flooder::flood(&target, target.leader(), request).await
    };
    target.run_attackers(target.connections(100), attacker).await
}

/// Sends a request repeatedly on 12 connections to one port of each node.
pub(crate) async fn flood_all_nodes(
    target: Target,
    port: fn(&Daemon) -> SocketAddr,
    request: FloodRequest,
) -> Outcome<()> {
    let attacker = move |target: Target, number: usize| async move {
        let nodes = &target.cluster.nodes;
        flooder::flood(&target, port(&nodes[number % nodes.len()]), request).await
    };
    target.run_attackers(target.connections(36), attacker).await
}

/// Connects to all ports, and disconnects immediately.
pub(crate) async fn flood_connections(target: Target) -> Outcome<()> {
    let attacker = |target: Target, number: usize| async move {
        let ports = target.all_ports();
        let stream = target.connect(ports[number % ports.len()]).await?;
        // Avoids TIME_WAIT, which would exhaust the attacker's ports.
        stream.set_zero_linger()?;
        Ok(())
    };
    target.run_attackers(100, attacker).await
}

/// Performs TLS handshakes on the client port of each node, without a client certificate.
pub(crate) async fn flood_handshakes(target: Target) -> Outcome<()> {
    /// Limits each attacker to 40 handshakes a second, so that the attackers do not saturate the
    /// CPU.
    const PAUSE: Duration = Duration::from_millis(25);
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(target.cluster.ca())? {
        roots.add(certificate?)?;
    }
    #[expect(deprecated, reason = "as in the servers, which need only a C compiler to build")]
    let provider = Arc::new(ring::default_provider());
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let config = config.with_root_certificates(roots).with_no_client_auth();
    let connector = TlsConnector::from(Arc::new(config));
    let attacker = move |target: Target, number: usize| {
        let connector = connector.clone();
        async move {
            let nodes = &target.cluster.nodes;
            let to = nodes[number % nodes.len()].address;
            let stream = target.connect(to).await?;
            // Avoids TIME_WAIT, which would exhaust the attacker's ports.
            stream.set_zero_linger()?;
            let mut stream = connector.connect(to.ip().into(), stream).await?;
            // The server refuses the connection only after it has checked the whole handshake.
            if stream.read(&mut [0]).await.is_ok_and(|read| read > 0) {
                return Err("a client without a certificate got a response".into());
            }
            target.findings.count("handshakes", 1);
            tokio::time::sleep(PAUSE).await;
            Ok(())
        }
    };
    target.run_attackers(20, attacker).await
}

/// Opens 10,000 sessions on one connection.
pub(crate) async fn open_many_sessions(target: Target) -> Outcome<()> {
    target.run_attackers(1, |target, _| open_streams(target, SESSION)).await
}

/// Opens 10,000 health watches on each of 30 connections to the leader.
pub(crate) async fn health_watches(target: Target) -> Outcome<()> {
    target.run_attackers(30, |target, _| open_streams(target, HEALTH_WATCH)).await
}

/// Two connections open 7,000 health watches each, and then keep resizing their flow control
/// windows.
pub(crate) async fn resize_windows(target: Target) -> Outcome<()> {
    let attacker = |target: Target, _| async move {
        flooder::flood_settings(&target, target.leader(), 7_000).await
    };
    target.run_attackers(2, attacker).await
}

/// 3,000 connections to the leader and as many to the store send their calls at the same moment.
pub(crate) async fn bursts(target: Target) -> Outcome<()> {
    let attacker = |target: Target, number: usize| async move {
        flooder::bursts(&target, [target.leader(), target.store()][number], 3_000).await
    };
    target.run_attackers(2, attacker).await
}

async fn open_streams(target: Target, method: &'static str) -> Outcome<()> {
    let mut wire = RawClient::open(&target, target.leader()).await?;
    let mut streams = Vec::new();
    for _ in 0..10_000 {
        // A session keeps its request stream open, but a watch sends exactly one message.
        streams.push(match method {
            HEALTH_WATCH => wire.send(method, &()).await?,
            _ => {
                let mut session = wire.begin(method).await?;
                session.push(bytes::Bytes::new(), false).await?;
                session
            }
        });
    }
    tokio::time::sleep_until(target.until.into()).await;
    Ok(())
}
