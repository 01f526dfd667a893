//! Detects that a server has rejected a connection because of the client's TLS settings.
//!
//! The server's TLS alert arrives after the client has begun to send HTTP/2. Depending on a race,
//! the HTTP/2 layer then reports a bad frame, a broken pipe or a cancelled call. So this module
//! looks at the first bytes of each connection, and replaces the error of the call.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::rustls::{self, AlertDescription};

use crate::dial::channel::ChannelError;
use crate::stream::ByteStream;

/// The first byte of a TLS alert. An HTTP/2 server begins with a zero.
const ALERT: u8 = 0x15;
/// The start of an HTTP/1 response. A proxy such as nginx sends one instead of an alert.
const HTTP1: &[u8] = b"HTTP/1.";

/// Why a server has rejected the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}; {}", self.problem(), self.remedy())]
pub enum TlsRejection {
    /// The server uses TLS, but the client does not.
    PlainText,
    /// The server responds with HTTP/1.1. It may be a proxy that needs TLS, or lacks HTTP/2.
    Http1,
    /// The client has presented no certificate.
    NoCertificate,
    /// The server does not trust the client's certificate.
    UntrustedCertificate,
    /// The client's certificate cannot be used, whichever CA the server trusts.
    UnsuitableCertificate,
    /// The client's certificate has expired, or is not valid yet.
    ExpiredCertificate,
}

impl TlsRejection {
    /// What is wrong, without the remedy.
    pub const fn problem(self) -> &'static str {
        match self {
            Self::PlainText => "the server seems to use TLS",
            Self::Http1 => {
                "the server responds with HTTP/1.1, so it may be a proxy that needs TLS or lacks \
                 HTTP/2"
            }
            Self::NoCertificate => "the server requires a client certificate",
            Self::UntrustedCertificate => "the server does not trust the client certificate",
            Self::UnsuitableCertificate => {
                "the server refuses the client certificate, which may be marked as a CA, or lack \
                 the extendedKeyUsage clientAuth"
            }
            Self::ExpiredCertificate => "the client certificate has expired, or is not valid yet",
        }
    }

    const fn remedy(self) -> &'static str {
        match self {
            Self::PlainText => "set LEASEHOLD_CA to the CA of the server's certificate",
            Self::Http1 => "set LEASEHOLD_CA, enable HTTP/2 on the proxy, or check the port",
            Self::NoCertificate => "set LEASEHOLD_CERT and LEASEHOLD_KEY",
            Self::UntrustedCertificate => {
                "set LEASEHOLD_CERT and LEASEHOLD_KEY to a certificate from the server's `tls.ca`"
            }
            Self::UnsuitableCertificate => {
                "set LEASEHOLD_CERT to a certificate with CA:FALSE and clientAuth"
            }
            Self::ExpiredCertificate => "replace the files in LEASEHOLD_CERT and LEASEHOLD_KEY",
        }
    }

    fn from_error(error: &io::Error) -> Option<Self> {
        use AlertDescription as Alert;
        let rustls::Error::AlertReceived(alert) = error.get_ref()?.downcast_ref()? else {
            return None;
        };
        match alert {
            Alert::CertificateRequired => Some(Self::NoCertificate),
            Alert::CertificateExpired => Some(Self::ExpiredCertificate),
            // `DecryptError` means that a trusted CA has the issuer's name, but another key.
            Alert::UnknownCA
            | Alert::DecryptError
            | Alert::BadCertificate
            | Alert::CertificateRevoked => Some(Self::UntrustedCertificate),
            Alert::UnsupportedCertificate | Alert::CertificateUnknown => {
                Some(Self::UnsuitableCertificate)
            }
            _ => None,
        }
    }
}

/// Records which connections of one channel were rejected.
#[derive(Clone, Debug, Default)]
pub(super) struct Rejections(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The number of connections that were opened and not rejected.
    unrejected: u64,
    /// The last rejection, unless a later connection has succeeded, or failed in another way.
    last: Option<TlsRejection>,
}

impl Rejections {
    /// Records the result of a dial, and watches the new connection.
    pub(super) fn watch(
        &self,
        dialled: io::Result<Box<dyn ByteStream>>,
    ) -> io::Result<Box<dyn ByteStream>> {
        let mut state = self.0.lock();
        let inner = dialled.inspect_err(|_| state.last = None)?;
        state.unrejected += 1;
        Ok(Box::new(WatchedStream { inner, rejections: Some(self.clone()) }))
    }

    /// Replaces the error of a call with the rejection, if there is one.
    pub(super) fn explain(&self, error: tonic::transport::Error) -> ChannelError {
        match *self.0.lock() {
            State { last: None, .. } => ChannelError::new(error),
            State { last: Some(rejection), unrejected: 0 } => ChannelError::not_applied(rejection),
            // The call may have used another connection.
            State { last: Some(rejection), .. } => ChannelError::new(rejection),
        }
    }
}

/// A connection that reports the result of its first read.
struct WatchedStream {
    inner: Box<dyn ByteStream>,
    /// `None` after the first read.
    rejections: Option<Rejections>,
}

impl WatchedStream {
    /// Looks for an alert after a failed write, because the HTTP/2 layer then stops reading.
    fn after_write<T>(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.rejections.is_some() && matches!(written, Poll::Ready(Err(_))) {
            // The read records the alert. The caller gets the error of the write.
            let _ = self.poll_read(context, &mut ReadBuf::new(&mut [0; HTTP1.len()]));
        }
        written
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.inner).poll_read(context, buffer));
        if let Some(Rejections(state)) = self.rejections.take() {
            let mut state = state.lock();
            state.last = match &read {
                Ok(()) if buffer.filled().get(before) == Some(&ALERT) => {
                    Some(TlsRejection::PlainText)
                }
                Ok(()) if buffer.filled()[before..].starts_with(HTTP1) => Some(TlsRejection::Http1),
                Ok(()) => None,
                Err(error) => TlsRejection::from_error(error),
            };
            state.unrejected -= u64::from(state.last.is_some());
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(context, bytes);
        self.after_write(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(context, slices);
        self.after_write(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.inner).poll_flush(context);
        self.after_write(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use leasehold_types::{Address, with_causes};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tonic::codegen::http::Request;
    use tower::ServiceExt;

    use super::*;
    use crate::{Connector, TcpConnector, endpoint};

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_rejected_call_counts_as_not_applied_only_if_no_connection_may_have_served_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::new("node", &listener.local_addr().unwrap().to_string()).unwrap();
        let channel = TcpConnector.connect_lazily(endpoint(&address, TIMEOUT, TIMEOUT));
        let alert = &[ALERT, 3, 3, 0, 2, 2, 50][..];
        let http1 = &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..];
        for (response, has_hint, is_not_applied) in [
            (alert, true, true),
            (alert, true, true),
            (http1, true, true),
            (&[], false, false),
            (alert, true, false),
        ] {
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(response).await.unwrap();
                stream.shutdown().await.unwrap();
                let _ = stream.read_to_end(&mut Vec::new()).await;
            };
            let (result, ()) = tokio::join!(channel.clone().oneshot(Request::default()), serve);
            let error = result.unwrap_err();
            assert_eq!(with_causes(&error).contains("LEASEHOLD_CA"), has_hint, "{error:?}");
            let source = std::error::Error::source(&error);
            assert_eq!(source.is_some_and(|it| it.is::<tonic::ConnectError>()), is_not_applied);
        }
    }
}
