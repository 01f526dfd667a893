//! Tests with a name that has several addresses, with a load balancer, and with slow connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_net::{Channel, Connecting, Connector, TcpConnector};
use leasehold_types::{Address, FencingToken, StoreRefusal};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::Endpoint;

use super::support::fake_lease::{CLUSTER_ID, FakeCluster};
use super::support::fake_store::FakeStore;
use super::support::{ManualClock, ms, until, within};
use crate::{Client, ClientConfig, Error, StoreClient};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
const TTL: Duration = Duration::from_secs(9);

/// A connector that resolves `localhost` to several addresses. Each address is a round-robin load
/// balancer for a list of servers.
#[derive(Debug)]
struct MultiAddressHost {
    endpoint: String,
    pinned: Vec<Address>,
    /// Number of connections that have gone to the first server of the first address.
    to_first: Arc<AtomicUsize>,
}

impl MultiAddressHost {
    /// Each new connection stalls for `delay`.
    async fn start(addresses: &[&[&str]], delay: Duration) -> Arc<Self> {
        let (mut pinned, to_first) = (Vec::new(), Arc::<AtomicUsize>::default());
        for servers in addresses {
            // The addresses differ in their ports, because macOS has no 127.0.0.2.
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let bound = listener.local_addr().unwrap();
            let named = Address::new("address", &format!("localhost:{}", bound.port())).unwrap();
            pinned.push(named.pinned_to(bound.ip()));
            let servers: Vec<String> = servers.iter().map(ToString::to_string).collect();
            let (first, to_first) = (addresses[0][0].to_owned(), to_first.clone());
            tokio::spawn(async move {
                for server in servers.into_iter().cycle() {
                    let (mut client, _) = listener.accept().await.unwrap();
                    to_first.fetch_add(usize::from(server == first), Ordering::Relaxed);
                    tokio::spawn(async move {
                        tokio::time::sleep(delay).await;
                        let mut server = TcpStream::connect(server).await?;
                        tokio::io::copy_bidirectional(&mut client, &mut server).await
                    });
                }
            });
        }
        Arc::new(Self { endpoint: "localhost:7100".into(), pinned, to_first })
    }

    fn client(self: &Arc<Self>, clock: &Arc<ManualClock>) -> Client {
        let config = ClientConfig {
            endpoints: vec![self.endpoint.clone()],
            connect_timeout: CONNECT_TIMEOUT,
            connector: self.clone(),
            clock: clock.clone(),
            ..ClientConfig::default()
        };
        Client::new(config).unwrap()
    }
}

impl Connector for MultiAddressHost {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        TcpConnector.connect(endpoint)
    }

    fn connect_lazily(&self, endpoint: Endpoint) -> Channel {
        TcpConnector.connect_lazily(endpoint)
    }

    fn addresses(&self, endpoint: &Address) -> BoxFuture<'static, Vec<Address>> {
        let addresses = match endpoint.as_str() == self.endpoint {
            true => self.pinned.clone(),
            false => vec![endpoint.clone()],
        };
        std::future::ready(addresses).boxed()
    }
}

/// A connector that counts its connections.
#[derive(Debug, Default)]
struct CountedDials(AtomicUsize);

impl Connector for CountedDials {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        self.0.fetch_add(1, Ordering::Relaxed);
        TcpConnector.connect(endpoint)
    }

    fn connect_lazily(&self, endpoint: Endpoint) -> Channel {
        self.0.fetch_add(1, Ordering::Relaxed);
        TcpConnector.connect_lazily(endpoint)
    }
}

#[tokio::test]
async fn the_client_skips_failed_nodes_behind_a_dns_name_or_load_balancer() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hangs = listener.local_addr().unwrap().to_string();
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.advertise_leader(&hangs);
    let good = &*cluster.endpoint(2);
    for (at, bad) in [&*hangs, "127.0.0.1:1"].into_iter().enumerate() {
        let shapes: [&[&[&str]]; 2] = [&[&[bad], &[good], &[good]], &[&[bad, good]]];
        for shape in shapes {
            let name = MultiAddressHost::start(shape, Duration::ZERO).await;
            within(name.client(&clock).get("r")).await.unwrap();
            let resource = format!("r{at}-{}", shape.len());
            drop(within(name.client(&clock).acquire(&resource).ttl(TTL)).await.unwrap());
            assert!(name.to_first.load(Ordering::Relaxed) >= 2, "{shape:?}");
        }
    }
}

#[tokio::test]
async fn the_first_call_of_a_client_goes_to_the_leader_over_the_connection_of_its_survey() {
    for (leader, is_acquire) in [1, 2, 3].map(|it| [(it, true), (it, false)]).concat() {
        let (cluster, clock) = FakeCluster::start(3).await;
        cluster.lead(leader);
        // A session with a follower cannot move to the leader.
        cluster.advertise_leader("127.0.0.1:1");
        let dials = Arc::<CountedDials>::default();
        let config = ClientConfig {
            endpoints: cluster.endpoints(),
            // No hedged attempt may add a connection.
            connect_timeout: Duration::from_secs(30),
            connector: dials.clone(),
            clock,
            ..ClientConfig::default()
        };
        let client = Client::new(config).unwrap();
        let release = async || within(client.release("s", FencingToken::new(1).unwrap())).await;
        let acquire = async || within(client.acquire("r").ttl(TTL)).await.unwrap();
        let _lease = if is_acquire {
            let lease = acquire().await;
            assert_eq!(dials.0.load(Ordering::Relaxed), 3);
            release().await.unwrap();
            lease
        } else {
            release().await.unwrap();
            assert_eq!(dials.0.load(Ordering::Relaxed), 3);
            acquire().await
        };
        assert_eq!(dials.0.load(Ordering::Relaxed), 4, "a session has its own connection");
        assert!(cluster.log().iter().all(|it| it.node == leader), "{:?}", cluster.log());
        let has_one_session = || (1..=3).all(|it| cluster.streams(it) == usize::from(it == leader));
        until("the other sessions are closed", || has_one_session().then_some(())).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_survey_backs_off_from_a_node_that_accepts_no_connections() {
    let overloaded = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (endpoints, dials) =
        (vec![overloaded.local_addr().unwrap().to_string()], Arc::<CountedDials>::default());
    let config = ClientConfig { endpoints, connector: dials.clone(), ..ClientConfig::default() };
    Client::new(config).unwrap().identity().survey().await;
    assert_eq!(dials.0.load(Ordering::Relaxed), 3, "after 0, 1 and 3 of its 5 seconds");
}

#[tokio::test]
async fn a_connection_that_completes_after_the_connect_timeout_is_still_used() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let name = MultiAddressHost::start(&[&[&cluster.endpoint(1)]], CONNECT_TIMEOUT * 3).await;
    drop(within(name.client(&clock).acquire("r").ttl(TTL)).await.unwrap());
    within(name.client(&clock).get("r")).await.unwrap();
}

#[tokio::test]
async fn two_clusters_behind_one_dns_name_are_detected_even_if_they_are_slow() {
    let (mine, clock) = FakeCluster::start(1).await;
    let other = FakeCluster::start_with_id("another", 1, &clock).await;
    let name = MultiAddressHost::start(
        &[&[&mine.endpoint(1)], &[&other.endpoint(1)]],
        CONNECT_TIMEOUT * 3,
    )
    .await;
    let read = within(name.client(&clock).get("r")).await.unwrap_err().to_string();
    let claim = within(name.client(&clock).acquire("r").ttl(TTL)).await.unwrap_err().to_string();
    for error in [read, claim] {
        assert!(error.contains("another") && error.contains(CLUSTER_ID), "{error}");
    }
}

#[tokio::test]
async fn two_databases_behind_one_dns_name_are_detected_even_if_they_are_slow() {
    let ((first, one), (second, other)) = (FakeStore::start().await, FakeStore::start().await);
    first.set_database_id(7);
    second.set_database_id(8);
    let name = MultiAddressHost::start(&[&[&one], &[&other]], ms(1_200)).await;
    let endpoints = vec![name.endpoint.clone()];
    let store =
        StoreClient::with_config(ClientConfig { endpoints, connector: name, ..Default::default() });
    let written =
        within(store.unwrap().write_with("r", FencingToken::new(5).unwrap(), 1, vec![])).await;
    assert_eq!(written, Err(Error::Store(StoreRefusal::WrongDatabase)));
}

#[test]
fn an_error_hides_the_password_in_an_endpoint() {
    for text in ["https://app:SECRET@host:1", "http://SECRET@host:1", "app:SECRET@SECRET@host:1"] {
        let config = crate::ClientConfig { endpoints: vec![text.into()], ..Default::default() };
        let of_address = leasehold_types::Address::new("address", text).unwrap_err().to_string();
        for error in [crate::Client::new(config).unwrap_err().to_string(), of_address] {
            assert!(error.contains("@host:1") && !error.contains("SECRET"), "{error}");
        }
    }
}
