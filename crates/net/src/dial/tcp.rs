//! Opens the byte stream of a connection: the DNS lookup, TCP, and optionally TLS.
//!
//! The addresses of a name are tried as in RFC 8305 ("happy eyeballs"): if an attempt is slow, the
//! next one starts concurrently.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tonic::codegen::http::Uri;

use crate::dial::names::DnsEntry;
use crate::stream::ByteStream;
use crate::tls::config::TlsClient;

/// The delay before the next address is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(250);
/// Upper limit for doubling the connect timeout.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// Time limit for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens the connections of one channel.
#[derive(Debug)]
pub(crate) struct Dialer {
    /// The host name to verify the certificate against.
    name: String,
    /// The only address to try, if the URI has one.
    ip: Option<IpAddr>,
    port: u16,
    tls: Option<TlsClient>,
    connect_timeout: Duration,
    /// How many times the connect timeout is doubled.
    doublings: AtomicU32,
}

impl Dialer {
    pub(crate) fn new(uri: &Uri, connect: Option<Duration>, tls: Option<TlsClient>) -> Self {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let pinned = uri.authority().and_then(|authority| authority.as_str().split_once('@'));
        Self {
            name: pinned.map_or(host, |(name, _)| name).to_owned(),
            ip: host.parse().ok(),
            port: uri.port_u16().unwrap_or(80),
            tls,
            connect_timeout: connect.unwrap_or(CONNECT_TIMEOUT_MAX),
            doublings: AtomicU32::new(0),
        }
    }

    /// The origin URI of requests. Proxies need the correct scheme and host name.
    pub(crate) fn origin(&self) -> Uri {
        let Self { name, port, .. } = self;
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let host = if name.contains(':') { format!("[{name}]") } else { name.clone() };
        format!("{scheme}://{host}:{port}").parse().expect("the parts of a URI")
    }

    pub(crate) async fn open(&self) -> io::Result<Box<dyn ByteStream>> {
        if let Some(ip) = self.ip {
            if self.name.parse::<IpAddr>().is_err() {
                // Refresh the cache, so that the client notices DNS changes.
                DnsEntry::for_host(&self.name).refresh(&self.name);
            }
            return self.open_at(SocketAddr::new(ip, 0)).await;
        }
        let name = DnsEntry::for_host(&self.name);
        let first = name.begin_dial(&self.name).await?;
        let (mut tried, mut attempts) = (Vec::new(), FuturesUnordered::new());
        let mut error = io::Error::from(io::ErrorKind::AddrNotAvailable);
        loop {
            // Reread the cache in each round, because a slow lookup may have found new addresses.
            let mut known = name.cached_addresses();
            let start = first.checked_rem(known.len()).unwrap_or(0);
            known.rotate_left(start);
            if let Some(next) = known.into_iter().find(|one| !tried.contains(one)) {
                tried.push(next);
                attempts.push(self.open_at(next));
            }
            match timeout(HEAD_START, attempts.next()).await {
                Ok(Some(Ok(stream))) => return Ok(stream),
                // Keep a certificate error, because it is more useful than a connection error.
                Ok(Some(Err(new))) if error.kind() != io::ErrorKind::InvalidData => error = new,
                Ok(None) => return Err(error),
                Ok(Some(Err(_))) | Err(_) => {}
            }
        }
    }

    async fn open_at(&self, mut address: SocketAddr) -> io::Result<Box<dyn ByteStream>> {
        address.set_port(self.port);
        let stream = self.connect_tcp(address).await?;
        let Some(tls) = &self.tls else { return Ok(Box::new(stream)) };
        let handshake = timeout(HANDSHAKE_TIMEOUT, tls.connect(&self.name, stream)).await;
        match handshake.map_err(|_| timeout_error("TLS handshake", HANDSHAKE_TIMEOUT))? {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) if tls.plain_text && indicates_plaintext_peer(&error) => {
                Ok(Box::new(self.connect_tcp(address).await?))
            }
            Err(error) => Err(error),
        }
    }

    /// Opens a TCP connection. The timeout doubles each time it expires, until a connection
    /// succeeds within the configured time.
    async fn connect_tcp(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let (began, doublings) = (Instant::now(), self.doublings.load(Ordering::Relaxed));
        let doubled = self.connect_timeout.saturating_mul(2_u32.saturating_pow(doublings));
        let limit = doubled.min(CONNECT_TIMEOUT_MAX).max(self.connect_timeout);
        let Ok(stream) = timeout(limit, TcpStream::connect(address)).await else {
            self.doublings.store(doublings.saturating_add(1), Ordering::Relaxed);
            return Err(timeout_error("connection", limit));
        };
        let stream = stream?;
        if began.elapsed() < self.connect_timeout {
            self.doublings.store(0, Ordering::Relaxed);
        }
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

fn timeout_error(what: &str, limit: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no {what} within {limit:?}"))
}

/// Whether this error shows that the other side does not speak TLS. False for a rejected
/// certificate.
fn indicates_plaintext_peer(error: &io::Error) -> bool {
    use tokio_rustls::rustls::Error::InvalidMessage;
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(InvalidMessage(_)))
        || matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;
    use std::sync::mpsc;

    use leasehold_types::Address;
    use parking_lot::Mutex;
    use tokio::net::{TcpListener, TcpSocket};
    use tonic::codegen::http::Request;
    use tower::ServiceExt;

    use super::*;
    use crate::{Connector, TcpConnector, endpoint, no_response_message};

    const TIMEOUT: Duration = Duration::from_secs(60);
    const SHORT: Duration = Duration::from_millis(20);

    /// The responses for each name. A lookup takes one, and waits if there is none.
    static ANSWERS: Mutex<BTreeMap<String, mpsc::Receiver<&str>>> = Mutex::new(BTreeMap::new());

    pub(crate) fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
        let answers = ANSWERS.lock().remove(host).expect("one lookup at a time");
        let answer = answers.recv().unwrap_or_default();
        ANSWERS.lock().insert(host.to_owned(), answers);
        let found = answer.split(' ').map(|ip| ip.parse().map(|ip| SocketAddr::new(ip, 0)));
        found.collect::<Result<_, _>>().map_err(|_| io::Error::other("no such name"))
    }

    /// Returns an address for `host`, its listener on 127.0.0.1, and a sender for fake DNS
    /// responses.
    async fn name(host: &str) -> (Address, TcpListener, mpsc::Sender<&'static str>) {
        let (answer, answers) = mpsc::channel();
        ANSWERS.lock().insert(host.to_owned(), answers);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        (Address::new("address", &format!("{host}:{port}")).unwrap(), listener, answer)
    }

    fn dial(address: &Address, connect_timeout: Duration) -> Dialer {
        Dialer::new(&format!("http://{address}").parse().unwrap(), Some(connect_timeout), None)
    }

    /// A port of 127.0.0.2 that drops new connections, because its backlog is full.
    async fn dead(port: u16) -> (TcpListener, Vec<TcpStream>) {
        let (socket, address) = (TcpSocket::new_v4().unwrap(), ([127, 0, 0, 2], port).into());
        socket.bind(address).unwrap();
        let (listener, mut backlog) = (socket.listen(1).unwrap(), Vec::new());
        while let Ok(stream) = timeout(HEAD_START, TcpStream::connect(address)).await {
            backlog.push(stream.unwrap());
        }
        (listener, backlog)
    }

    #[tokio::test]
    async fn a_slow_dns_lookup_is_reported_and_continues_after_calls_time_out() {
        let (address, listener, answer) = name("slow").await;
        let channel = TcpConnector.connect_lazily(endpoint(&address, SHORT, TIMEOUT));
        let calls = async {
            while !no_response_message(&address)
                .contains("the DNS lookup of slow is still running after")
            {
                let call = channel.clone().oneshot(Request::default());
                assert!(timeout(SHORT, call).await.is_err(), "the call waits");
            }
        };
        timeout(TIMEOUT, calls).await.unwrap();
        answer.send("127.0.0.1").unwrap();
        timeout(TIMEOUT, listener.accept()).await.expect("without another call").unwrap();
        assert!(no_response_message(&address).contains("the DNS lookup of slow took"));
    }

    #[test]
    fn a_hung_dns_lookup_does_not_block_runtime_shutdown() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (address, _listener, _answer) = runtime.block_on(name("endless"));
        let look_up = async { timeout(SHORT, TcpConnector.addresses(&address)).await };
        assert!(runtime.block_on(look_up).is_err());
        drop(runtime);
    }

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "only Linux has 127.0.0.2")]
    async fn the_last_known_address_is_used_until_a_dns_lookup_finds_another() {
        let (address, old, answer) = name("moving").await;
        let new = TcpListener::bind(("127.0.0.2", old.local_addr().unwrap().port())).await.unwrap();
        let dial = dial(&address, TIMEOUT);
        answer.send("127.0.0.1").unwrap();
        answer.send("a failure").unwrap();
        let moves = async {
            while !no_response_message(&address).contains("still running") {
                dial.open().await.unwrap();
                old.accept().await.unwrap();
                tokio::time::sleep(SHORT).await;
            }
            answer.send("127.0.0.2").unwrap();
            dial.open().await.unwrap();
            while timeout(SHORT, new.accept()).await.is_err() {
                dial.open().await.unwrap();
            }
        };
        timeout(TIMEOUT, moves).await.unwrap();
        let known = DnsEntry::for_host("moving").cached_addresses();
        assert_eq!(known, [SocketAddr::from(([127, 0, 0, 2], 0))], "the old address is dropped");
    }

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "only Linux has 127.0.0.2")]
    async fn dialing_skips_addresses_that_refuse_connections_or_drop_packets() {
        let (address, listener, answer) = name("several").await;
        let _dead = dead(listener.local_addr().unwrap().port()).await;
        answer.send("127.0.0.2 127.0.0.3 127.0.0.1").unwrap();
        timeout(TIMEOUT, dial(&address, TIMEOUT * 2).open()).await.unwrap().unwrap();

        let each = TcpConnector.addresses(&address).await;
        assert_eq!(each.len(), 3);
        assert_eq!(dial(&each[2], SHORT).origin(), *format!("http://{address}"));
        dial(&each[2], TIMEOUT).open().await.unwrap();
        let dropped = dial(&each[0], SHORT);
        for limit in ["20ms", "40ms", "80ms"] {
            let error = dropped.open().await.err().unwrap().to_string();
            assert_eq!(error, format!("no connection within {limit}"));
        }
    }
}
