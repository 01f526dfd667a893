//! A listening port and the task that serves it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::TcpIncoming;

use crate::accept::routes::Routes;
use crate::accept::serve::{Incoming, PortOptions, serve};
use crate::connect;
use crate::tls::server::TlsServer;

/// The listen backlog. The kernel reduces it to its own limit, on Linux `net.core.somaxconn`. The
/// default of 128 is too small, because all clients of a failed node connect at once, and a dropped
/// SYN delays a client by a second.
const BACKLOG: u32 = 65_535;

/// The TCP keepalive interval. Keepalive is needed because HTTP/1.1 has no pings. After six
/// intervals without a reply, the connection is closed, which ends its waiting call or watch. The
/// client's kernel answers the probes, so a slow or paused client keeps its connection.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// The daemon cannot listen on an address.
#[derive(Debug, thiserror::Error)]
#[error("{key}: cannot listen on {address}")]
pub struct CannotListen {
    /// The config key of the address.
    pub key: &'static str,
    address: SocketAddr,
    source: io::Error,
}

/// Listens on `address`, with TLS if `tls` is set. An error names `key`, the config key of the
/// address. Returns the actual address and the incoming connections.
pub async fn listen(
    key: &'static str,
    address: SocketAddr,
    tls: Option<TlsServer>,
) -> Result<(SocketAddr, Incoming), CannotListen> {
    listen_sync(key, address, tls)
}

/// Like [`listen`], but synchronous. The caller must have entered a tokio runtime.
pub(crate) fn listen_sync(
    key: &'static str,
    address: SocketAddr,
    tls: Option<TlsServer>,
) -> Result<(SocketAddr, Incoming), CannotListen> {
    tls.iter().for_each(|tls| tls.keep_host(&address.ip().to_string()));
    let port = bind(address).and_then(|port| Ok((port.local_addr()?, port)));
    let (bound, port) = port.map_err(|source| CannotListen { key, address, source })?;
    Ok((bound, incoming(port, tls)))
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// The incoming connections of a listener, with TLS if `tls` is set.
pub fn incoming(port: TcpListener, tls: Option<TlsServer>) -> Incoming {
    let accepted = TcpIncoming::from(port)
        .with_nodelay(Some(true))
        .with_keepalive(Some(3 * KEEPALIVE))
        .with_keepalive_interval(Some(KEEPALIVE))
        .with_keepalive_retries(Some(3));
    match tls {
        Some(server) => Incoming::with_tls(accepted, server),
        None => Incoming::new(accepted),
    }
}

/// The error when the task that serves a port has exited.
#[derive(Debug, thiserror::Error)]
#[error("the port for {port} has stopped accepting connections")]
pub struct PortEnded {
    /// Who uses the port: clients or peers.
    port: &'static str,
}

/// A port that is served until [`drain`](Self::drain) is called or this is dropped.
#[derive(Debug)]
pub struct Port {
    name: &'static str,
    stopping: CancellationToken,
    // Contains exactly one task. A `JoinSet` is used because it aborts the task on drop.
    task: JoinSet<()>,
}

impl Port {
    /// Starts to serve these connections with gRPC. A client port also serves HTTP/JSON.
    pub fn open(
        name: &'static str,
        routes: Routes,
        connections: Incoming,
        options: PortOptions,
    ) -> Self {
        let stopping = CancellationToken::new();
        let mut task = JoinSet::new();
        let shutdown = stopping.clone().cancelled_owned().boxed();
        let gateway =
            (!options.members_only).then(|| connect::gateway(routes.clone(), connections.status()));
        task.spawn(serve(routes, gateway, connections, options, shutdown));
        Self { name, stopping, task }
    }

    /// Waits until the port is no longer served, which happens only after a failure.
    pub async fn ended(&mut self) -> PortEnded {
        if let Some(Err(panicked)) = self.task.join_next().await {
            tracing::error!(%panicked, port = self.name, "the task of a port panicked");
        }
        PortEnded { port: self.name }
    }

    /// Stops accepting connections and waits for in-flight calls. Returns false if that takes too
    /// long.
    pub async fn drain(mut self, within: Duration) -> bool {
        self.stopping.cancel();
        tokio::time::timeout(within, self.task.join_next()).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "macOS limits the backlog to 128")]
    async fn the_listen_backlog_holds_a_burst_of_connections() {
        let limit = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        let address = ([127, 0, 0, 1], 0).into();
        let (address, _never_accepts) = listen("listen", address, None).await.unwrap();
        for number in 0..limit.trim().parse::<u32>().unwrap().min(1_000) {
            std::net::TcpStream::connect_timeout(&address, Duration::from_secs(10))
                .unwrap_or_else(|error| panic!("connection {number}: {error}"));
        }
    }
}
