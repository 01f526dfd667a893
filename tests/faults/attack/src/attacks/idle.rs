//! Connections that send nothing, or only the beginning of a request.

use std::net::SocketAddr;
use std::time::Instant;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::Outcome;
use crate::target::{Protocol, Target};
use crate::wire::{ACQUIRE, INTRODUCE, RawClient, STORE_WRITE};

/// Number of connections to each port. A peer port accepts fewer.
const CONNECTIONS_PER_PORT: usize = 1_100;
/// The beginning of every HTTP/2 connection: the preface and empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// The beginning of a frame of 64 bytes with the headers of stream 1.
const HEADERS: &[u8] = b"\0\0\x40\x01\x04\0\0\0\x01";

/// What a connection sends before it becomes silent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PartialRequest {
    Nothing,
    HalfPreface,
    HalfHeader,
    HalfMessage,
}

/// Keeps connections to all ports open, and replaces the closed ones. Meanwhile a follower
/// restarts, which needs new connections to the other nodes.
pub(crate) async fn connections(target: Target, partial: PartialRequest) -> Outcome<()> {
    let ports = target.all_ports();
    let count = CONNECTIONS_PER_PORT * ports.len();
    let attacker = move |target: Target, number: usize| {
        let to = ports[number % ports.len()];
        async move { hold(&target, to, partial).await }
    };
    let follower = &target.cluster.nodes[target.follower_position()];
    let restart = async {
        tokio::time::sleep((target.until - Instant::now()) / 3).await;
        follower.kill()?;
        Ok(follower.start()?)
    };
    let (held, restarted) = tokio::join!(target.run_attackers(count, attacker), restart);
    held.and(restarted)
}

/// Keeps one connection open until the server closes it.
pub(crate) async fn hold(target: &Target, to: SocketAddr, partial: PartialRequest) -> Outcome<()> {
    if let PartialRequest::HalfMessage = partial {
        return hold_half_message(target, to).await;
    }
    let mut stream = target.connect(to).await?;
    let bytes = match (partial, target.protocol) {
        (PartialRequest::Nothing | PartialRequest::HalfMessage, _) => Vec::new(),
        (PartialRequest::HalfPreface, Protocol::Grpc) => PREFACE[..12].to_vec(),
        (PartialRequest::HalfPreface, Protocol::Http) => b"POST /lease".to_vec(),
        (PartialRequest::HalfHeader, Protocol::Grpc) => [PREFACE, HEADERS, &[0x83]].concat(),
        (PartialRequest::HalfHeader, Protocol::Http) => {
            format!("POST / HTTP/1.1\r\na: {:16000}", 0).into()
        }
    };
    stream.write_all(&bytes).await?;
    let mut buffer = [0; 256];
    while stream.read(&mut buffer).await? > 0 {}
    Err("the server closed the connection".into())
}

async fn hold_half_message(target: &Target, to: SocketAddr) -> Outcome<()> {
    let is_peer = target.cluster.nodes.iter().any(|node| node.peer_address == Some(to));
    let method = match to == target.store() {
        true => STORE_WRITE,
        false if is_peer => INTRODUCE,
        false => ACQUIRE,
    };
    let mut wire = RawClient::open(target, to).await?;
    let mut call = wire.begin(method).await?;
    // Announces a message of 1,000 bytes, but sends only 10 of them.
    call.push(b"\0\0\0\x03\xe80123456789"[..].into(), false).await?;
    call.answer.discard().await?;
    Err("the server ended the stream".into())
}
