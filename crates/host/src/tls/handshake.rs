//! The TLS handshake of an accepted connection.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use leasehold_access::Principal;
use leasehold_net::ByteStream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, join, sink};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConnection;

use crate::tls::server::TlsServer;

/// The first byte of a TLS connection. A plaintext connection begins with a letter.
const HANDSHAKE: u8 = 0x16;

/// The response to HTTP/1.1 without TLS. curl would report a TLS alert as "HTTP/0.9".
const NEEDS_TLS: &[u8] = b"HTTP/1.1 401 Unauthorized\r\ncontent-type: application/json\r\n\
    connection: close\r\n\r\n\
    {\"code\":\"unauthenticated\",\"message\":\"this port needs TLS: use https://\"}\n";

/// How many bytes a client may send in its handshake. Certificates have a few thousand bytes.
/// Without this limit, many connections with unfinished handshakes would take much memory.
const HANDSHAKE_BYTES_MAX: u64 = 16 << 10;

/// Performs the handshake and sets `principal`. Skips both for a plaintext client, if the port
/// allows plaintext. Writes a refusal to the audit log.
pub(crate) async fn handshake(
    mut stream: TcpStream,
    server: TlsServer,
    address: Option<IpAddr>,
    principal: Arc<OnceLock<Principal>>,
) -> io::Result<Box<dyn ByteStream>> {
    let mut first = [0; 4];
    stream.peek(&mut first).await?;
    if server.plain_text && first[0] != HANDSHAKE {
        return Ok(Box::new(stream));
    }
    let refuse = |reason: io::Error| {
        let address = address.map(tracing::field::display);
        tracing::info!(target: "audit", address, %reason, "refused a connection");
        reason
    };
    if matches!(&first, b"POST" | b"GET ") {
        let refusal = refuse(io::Error::other("the client sent HTTP without TLS"));
        stream.write_all(NEEDS_TLS).await?;
        close_gracefully(stream).await;
        return Err(refusal);
    }
    let own_address = stream.local_addr()?.ip().to_canonical().to_string();
    let (reader, writer) = stream.into_split();
    let limited = join(reader.take(HANDSHAKE_BYTES_MAX), writer);
    let acceptor = TlsAcceptor::from(server.config.get().config.clone());
    let mut stream = match acceptor.accept(limited).into_fallible().await {
        Ok(stream) => stream,
        Err((_, limited)) if limited.reader().limit() == 0 => {
            return Err(refuse(io::Error::other("the handshake is too long")));
        }
        // Do not log a disconnect as a refusal. Clients drop their other connections once one node
        // responds.
        Err((error, _)) if error.kind() != io::ErrorKind::InvalidData => return Err(error),
        Err((error, limited)) => {
            let refusal = refuse(error);
            close_gracefully(limited).await;
            return Err(refusal);
        }
    };
    let (limited, session) = stream.get_mut();
    limited.reader_mut().set_limit(u64::MAX);
    // Cannot fail, because only the handshake sets the principal.
    let _ = principal.set(allowed_principal(session, &server).map_err(refuse)?);
    // A client sends no name if it dials an IP address.
    server.keep_host(session.server_name().unwrap_or(&own_address));
    Ok(Box::new(stream))
}

/// Drains the input of a refused client, because closing a socket with unread data resets the
/// connection. That can discard the response or the TLS alert, which says what is wrong.
async fn close_gracefully(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    if stream.shutdown().await.is_ok() {
        // Fails only if the client has disconnected.
        let _ = copy(&mut stream.take(HANDSHAKE_BYTES_MAX), &mut sink()).await;
    }
}

fn allowed_principal(session: &ServerConnection, server: &TlsServer) -> io::Result<Principal> {
    let certificate = session.peer_certificates().and_then(<[_]>::first);
    let principal = certificate.map(Principal::from_certificate).transpose();
    let principal = principal.map_err(io::Error::other)?.unwrap_or(Principal::ANONYMOUS);
    if let Some(allowed) = &server.allowed
        && !allowed.iter().any(|pattern| pattern.matches(&principal))
    {
        return Err(io::Error::other(format!(
            "{principal} is not in this port's `allowed_principals` list"
        )));
    }
    certificate.inspect(|certificate| server.expiring.note(&principal, certificate));
    Ok(principal)
}
