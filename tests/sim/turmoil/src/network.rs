//! Connects gRPC to turmoil's simulated network, and counts writes into cut or held links.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::{FutureExt, stream};
use hyper_util::rt::TokioIo;
use leasehold_host::Incoming;
use leasehold_net::{Channel, ChannelError, Connecting, Connector, Opening, channel};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;
use tonic::transport::{Endpoint, Uri};
use tower::service_fn;
use turmoil::net::{TcpListener, TcpStream};

/// The links between hosts that are cut or held (paused), and a count of the writes into them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Links(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    blocked: BTreeSet<(String, String)>,
    blocked_writes: u64,
}

impl Links {
    pub(crate) fn block(&self, from: &str, to: &str) {
        self.0.lock().blocked.insert((from.to_owned(), to.to_owned()));
    }

    pub(crate) fn open(&self, from: &str, to: &str) {
        self.0.lock().blocked.remove(&(from.to_owned(), to.to_owned()));
    }

    /// Number of writes into cut or held links.
    pub(crate) fn blocked_writes(&self) -> u64 {
        self.0.lock().blocked_writes
    }

    fn written(&self, link: &(String, String)) {
        let mut state = self.0.lock();
        if state.blocked.contains(link) {
            state.blocked_writes += 1;
        }
    }
}

/// Connects to simulated hosts by name.
#[derive(Clone, Debug)]
pub(crate) struct SimConnector(pub(crate) Links);

impl Connector for SimConnector {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        let links = self.0.clone();
        async move {
            let connected = endpoint.connect_with_connector(service_fn(dial(links))).await;
            connected.map(channel).map_err(ChannelError::new)
        }
        .boxed()
    }

    fn connect_lazily(&self, endpoint: Endpoint) -> Channel {
        channel(endpoint.connect_with_connector_lazy(service_fn(dial(self.0.clone()))))
    }

    fn open(&self, endpoint: &Endpoint) -> Opening {
        let dialled = dial(self.0.clone())(endpoint.uri().clone());
        async move { Ok(Box::new(dialled.await?.into_inner()) as _) }.boxed()
    }
}

type DialFuture = Pin<Box<dyn Future<Output = io::Result<TokioIo<CountingStream>>> + Send>>;

fn dial(links: Links) -> impl Fn(Uri) -> DialFuture {
    move |uri| {
        let links = links.clone();
        async move {
            let place = uri.authority().ok_or(io::ErrorKind::InvalidInput)?.to_string();
            Ok(TokioIo::new(CountingStream::new(TcpStream::connect(place).await?, &links)?))
        }
        .boxed()
    }
}

/// Accepts connections at a port of the current host.
pub(crate) async fn listen(port: u16, links: &Links) -> io::Result<Incoming> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
    let accepted = stream::unfold((listener, links.clone()), |(listener, links)| async move {
        let accepted =
            listener.accept().await.and_then(|(stream, _)| CountingStream::new(stream, &links));
        Some((accepted, (listener, links)))
    });
    Ok(Incoming::new(accepted))
}

/// A simulated connection that counts its writes into a cut or held link.
#[derive(Debug)]
pub(crate) struct CountingStream {
    stream: TcpStream,
    link: (String, String),
    links: Links,
}

impl CountingStream {
    fn new(stream: TcpStream, links: &Links) -> io::Result<Self> {
        let name = |address: std::net::SocketAddr| {
            turmoil::reverse_lookup(address.ip()).ok_or(io::ErrorKind::NotFound)
        };
        let link = (name(stream.local_addr()?)?, name(stream.peer_addr()?)?);
        Ok(Self { stream, link, links: links.clone() })
    }
}

impl Connected for CountingStream {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for CountingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for CountingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.links.written(&self.link);
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let first = slices.iter().find(|slice| !slice.is_empty());
        self.poll_write(context, first.map_or(&[], |slice| slice))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
