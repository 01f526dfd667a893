//! The cluster as its attacker sees it, and attackers that run in parallel.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU16, Ordering};
use std::time::{Duration, Instant};

use leasehold_api::duration_from_std;
use leasehold_api::pb::lease::v1::AcquireRequest;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

use crate::Outcome;
use crate::findings::Findings;
use crate::testbed::Cluster;

/// Pause of an attacker after its connection was refused or closed.
const PAUSE: Duration = Duration::from_millis(20);

/// The address from which an attacker connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The same address as the honest clients.
    HonestAddress,
    /// 127.0.0.2, which no honest client uses.
    OwnAddress,
    /// 127.0.0.2 to 127.0.0.9, assigned to connections in round-robin order.
    EightAddresses,
    /// 127.0.0.2 plus this number.
    Tenant(u8),
}

/// The protocol that an attacker uses on the client ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Protocol {
    /// gRPC over HTTP/2
    Grpc,
    /// JSON over HTTP/1.1
    Http,
}

impl Origin {
    fn address(self) -> Ipv4Addr {
        static NEXT: AtomicU8 = AtomicU8::new(0);
        match self {
            Self::HonestAddress => Ipv4Addr::LOCALHOST,
            Self::OwnAddress => Ipv4Addr::new(127, 0, 0, 2),
            Self::Tenant(number) => Ipv4Addr::new(127, 0, 0, 2 + number),
            Self::EightAddresses => {
                Ipv4Addr::new(127, 0, 0, 2 + NEXT.fetch_add(1, Ordering::Relaxed) % 8)
            }
        }
    }
}

/// The cluster as its attacker sees it.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) cluster: Arc<Cluster>,
    /// The index of the node that was the leader when the attack began.
    pub(crate) leader: usize,
    pub(crate) from: Origin,
    pub(crate) protocol: Protocol,
    pub(crate) until: Instant,
    pub(crate) findings: Findings,
}

impl Target {
    pub(crate) fn is_over(&self) -> bool {
        Instant::now() >= self.until
    }

    /// Scales a number of gRPC connections to the attack's protocol. HTTP/1.1 needs more
    /// connections, because it does not multiplex calls.
    pub(crate) fn connections(&self, grpc: usize) -> usize {
        if self.protocol == Protocol::Http { 10 * grpc } else { grpc }
    }

    /// The leader's client address.
    pub(crate) fn leader(&self) -> SocketAddr {
        self.cluster.nodes[self.leader].address
    }

    /// The index of a follower.
    pub(crate) fn follower_position(&self) -> usize {
        (self.leader + 1) % self.cluster.nodes.len()
    }

    /// Acquires a lease that outlasts the attack, and returns its token. A repeated call returns the
    /// same token.
    pub(crate) async fn token(&self, resource: &str) -> Outcome<u64> {
        let id = BuildHasherDefault::<DefaultHasher>::new().hash_one(resource);
        let request = AcquireRequest {
            resource: resource.into(),
            holder: "attacker".into(),
            request_id: u128::from(id).to_le_bytes().to_vec().into(),
            ttl: Some(duration_from_std(Duration::from_secs(3_600))),
            ..Default::default()
        };
        let answer = LeaseServiceClient::new(self.channel(self.leader())).acquire(request).await?;
        Ok(answer.into_inner().lease.ok_or("the response has no lease")?.token)
    }

    pub(crate) fn store(&self) -> SocketAddr {
        self.cluster.stores[0].address
    }

    /// All ports of all processes.
    pub(crate) fn all_ports(&self) -> Vec<SocketAddr> {
        let nodes = self
            .cluster
            .nodes
            .iter()
            .flat_map(|node| [node.address, crate::testbed::peer_address(node)]);
        nodes.chain([self.store()]).collect()
    }

    /// Opens a connection from the attacker's address.
    pub(crate) async fn connect(&self, to: SocketAddr) -> Outcome<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        if self.from != Origin::HonestAddress {
            self.bind(&socket)?;
        }
        let stream = tokio::time::timeout(Duration::from_secs(5), socket.connect(to)).await??;
        stream.set_nodelay(true)?;
        self.findings.count("connections opened", 1);
        Ok(stream)
    }

    /// Binds a socket to the next port of the attacker's address. The kernel's own port selection
    /// is too slow when thousands of ports are in use.
    fn bind(&self, socket: &TcpSocket) -> Outcome<()> {
        const FIRST: u16 = 2_000;
        static NEXT: AtomicU16 = AtomicU16::new(0);
        // Allows a port that is in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        let mut last = None;
        for _ in 0..10_000 {
            let port =
                FIRST.saturating_add(NEXT.fetch_add(1, Ordering::Relaxed) % (u16::MAX - FIRST));
            match socket.bind((self.from.address(), port).into()) {
                Ok(()) => return Ok(()),
                Err(error) => last = Some(error),
            }
        }
        Err(format!("no port is free: {last:?}").into())
    }

    /// A gRPC channel from the attacker's address. It connects when it is first used.
    pub(crate) fn channel(&self, to: SocketAddr) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{to}")).expect("an address is a URI");
        endpoint.local_address(Some(self.from.address().into())).connect_lazy()
    }

    /// Runs `count` attackers in parallel until the time is over. Each attacker gets its number. An
    /// attacker that fails starts again, because a server that defends itself closes connections.
    pub(crate) async fn run_attackers<F, A>(&self, count: usize, attacker: F) -> Outcome<()>
    where
        F: Fn(Self, usize) -> A + Clone + Send + 'static,
        A: Future<Output = Outcome<()>> + Send,
    {
        let mut tasks = JoinSet::new();
        for number in 0..count {
            let (target, attacker) = (self.clone(), attacker.clone());
            tasks.spawn(async move {
                while !target.is_over() {
                    let attempt = attacker(target.clone(), number);
                    let until = tokio::time::Instant::from_std(target.until);
                    match tokio::time::timeout_at(until, attempt).await {
                        Ok(Ok(())) | Err(_) => {}
                        Ok(Err(error)) => {
                            target.findings.attempt_failed(&*error);
                            tokio::time::sleep(PAUSE).await;
                        }
                    }
                }
            });
        }
        while let Some(ended) = tasks.join_next().await {
            ended?;
        }
        Ok(())
    }
}
