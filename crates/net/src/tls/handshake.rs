//! An accepted TCP connection, which may still be in its TLS handshake.
//!
//! The task that serves the connection also performs the handshake, with its first read. So a slow
//! handshake delays nobody else, and ends after the same time as any other slow beginning.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use leasehold_access::Principal;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

use crate::tls::config::TlsServer;

/// The first byte of a TLS connection. One without TLS begins with `P`, the preface of HTTP/2.
const HANDSHAKE: u8 = 0x16;

/// How many bytes a client may send in its handshake. Certificates have a few thousand. Without
/// this limit, many connections with unfinished handshakes would take much memory.
const HANDSHAKE_BYTES_MAX: usize = 16 << 10;

pub(crate) struct TlsHandshake {
    state: State,
    server: TlsServer,
    address: Option<IpAddr>,
    /// Set when the handshake is over, before the first request is read.
    principal: Arc<OnceLock<Principal>>,
}

enum State {
    New(TcpStream),
    Handshake(Box<Accept<Limited>>),
    Encrypted(Box<TlsStream<Limited>>),
    PlainText(TcpStream),
    Refused,
}

impl TlsHandshake {
    pub(crate) fn new(
        stream: TcpStream,
        server: TlsServer,
        address: Option<IpAddr>,
        principal: Arc<OnceLock<Principal>>,
    ) -> Self {
        Self { state: State::New(stream), server, address, principal }
    }

    /// Performs the handshake, unless it is over.
    fn poll_arrived(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            match &mut self.state {
                State::Encrypted(_) | State::PlainText(_) => return Poll::Ready(Ok(())),
                State::Refused => return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
                State::New(stream) => {
                    let mut first = [0];
                    let mut first = ReadBuf::new(&mut first);
                    ready!(stream.poll_peek(context, &mut first))?;
                    let is_tls = first.filled() == [HANDSHAKE];
                    let State::New(stream) = std::mem::replace(&mut self.state, State::Refused)
                    else {
                        unreachable!("matched above")
                    };
                    self.state = match is_tls || !self.server.plain_text {
                        true => {
                            let acceptor = TlsAcceptor::from(self.server.config.get());
                            State::Handshake(Box::new(
                                acceptor.accept(Limited { stream, left: HANDSHAKE_BYTES_MAX }),
                            ))
                        }
                        false => State::PlainText(stream),
                    };
                }
                State::Handshake(accept) => {
                    let accepted = ready!(Pin::new(accept).poll(context));
                    self.state = State::Refused;
                    let checked = accepted.and_then(|stream| self.check(stream));
                    let checked = checked.inspect_err(|reason| self.audit(reason))?;
                    self.state = State::Encrypted(Box::new(checked));
                }
            }
        }
    }

    fn check(&self, mut stream: TlsStream<Limited>) -> io::Result<TlsStream<Limited>> {
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let principal = certificate.map(Principal::of_certificate).transpose();
        let principal = principal.map_err(io::Error::other)?.unwrap_or(Principal::ANONYMOUS);
        if let Some(allowed) = &self.server.allowed
            && !allowed.iter().any(|pattern| pattern.matches(&principal))
        {
            return Err(io::Error::other(format!("{principal} is not in the list of this port")));
        }
        // Nothing else sets it.
        let _ = self.principal.set(principal);
        stream.get_mut().0.left = usize::MAX;
        Ok(stream)
    }

    fn audit(&self, reason: &io::Error) {
        let address = self.address.map(tracing::field::display);
        tracing::info!(target: "audit", address, %reason, "refused a connection");
    }
}

/// Calls a method of the open stream.
macro_rules! open {
    ($self:ident, $context:ident, $method:ident($($argument:expr),*)) => {{
        ready!($self.poll_arrived($context))?;
        match &mut $self.state {
            State::Encrypted(stream) => Pin::new(stream).$method($context, $($argument),*),
            State::PlainText(stream) => Pin::new(stream).$method($context, $($argument),*),
            _ => unreachable!("the connection has arrived"),
        }
    }};
}

impl AsyncRead for TlsHandshake {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        open!(self, context, poll_read(buffer))
    }
}

impl AsyncWrite for TlsHandshake {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        open!(self, context, poll_write(bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        open!(self, context, poll_write_vectored(slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        open!(self, context, poll_flush())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        open!(self, context, poll_shutdown())
    }
}

/// A stream from which only so many bytes can be read.
struct Limited {
    stream: TcpStream,
    /// `usize::MAX`: no limit.
    left: usize,
}

impl AsyncRead for Limited {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.left == usize::MAX {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        if self.left == 0 {
            return Poll::Ready(Err(io::Error::other("the handshake is too long")));
        }
        let room = buffer.remaining().min(self.left);
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(room));
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut part))?;
        let read = part.filled().len();
        buffer.advance(read);
        self.left -= read;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Limited {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
