//! Starts nodes in the test's process, with real ports, real disks and short timings.

use std::future::Future;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use leasehold_access::ProofKey;
use leasehold_api::Problem;
use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::admin::v1::diagnostics_service_client::DiagnosticsServiceClient;
use leasehold_api::pb::admin::v1::witness_service_client::WitnessServiceClient;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_disk::MachineDisk;
use leasehold_host::CONNECTION_WINDOW_BYTES;
use leasehold_server::{Config, Listeners, NodeLimits, ServeError, serve_on};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};

/// The timeout of every wait in these tests. Reaching it indicates a bug.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The shortest ttl that these clusters allow.
pub(crate) const TTL: Duration = Duration::from_millis(2_400);

/// A ttl that is long enough to survive a stall, and short enough for a test to wait for a renewal
/// or an expiry.
pub(crate) const RENEWED_TTL: Duration = Duration::from_secs(9);

pub(crate) type Lease = LeaseServiceClient<Channel>;

/// The nodes of a cluster and their data directories.
pub(crate) struct Cluster {
    nodes: Vec<TestNode>,
    directory: tempfile::TempDir,
    limits: NodeLimits,
    elections: Elections,
}

/// A node also derives the deadlines of its calls from the election timeouts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Elections {
    /// The leader and its calls survive the stalls of a busy machine.
    Slow,
    /// The default timeouts. A test must then retry its calls.
    Quick,
}

struct TestNode {
    client_port: u16,
    peer_port: u16,
    running: Option<RunningNode>,
}

struct RunningNode {
    stop: oneshot::Sender<()>,
    ended: JoinHandle<Result<(), ServeError>>,
}

impl Cluster {
    /// Starts `size` nodes and waits until they agree on a leader.
    pub(crate) async fn start(size: usize) -> Self {
        Self::start_with(size, |_| ()).await
    }

    /// As [`Self::start`], with other limits.
    pub(crate) async fn start_with(size: usize, change: fn(&mut NodeLimits)) -> Self {
        let mut limits = NodeLimits::default();
        change(&mut limits);
        let directory = tempfile::tempdir().expect("a temporary directory");
        Self::start_in(directory, size, limits, Elections::Slow).await
    }

    /// Starts three nodes for a test that waits for an election timeout, or for a lost quorum.
    pub(crate) async fn start_with_quick_elections() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        Self::start_in(directory, 3, NodeLimits::default(), Elections::Quick).await
    }

    /// Starts one node with this access file.
    pub(crate) async fn start_with_access(rules: &str) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(directory.path().join("access.toml"), rules).expect("a new file");
        Self::start_in(directory, 1, NodeLimits::default(), Elections::Slow).await
    }

    pub(crate) fn access_file(&self) -> PathBuf {
        self.directory.path().join("access.toml")
    }

    async fn start_in(
        directory: tempfile::TempDir,
        size: usize,
        limits: NodeLimits,
        elections: Elections,
    ) -> Self {
        // Logs what RUST_LOG selects. The test runner shows it for a failed test.
        let filter: Targets =
            std::env::var("RUST_LOG").unwrap_or_default().parse().expect("RUST_LOG");
        let lines = tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE).with_test_writer();
        let _ = lines.finish().with(filter).try_init();
        let mut listeners = Vec::new();
        let mut nodes = Vec::new();
        for _ in 0..size {
            let (client, peer) = (any_port(), any_port());
            let port = |bound: &TcpListener| bound.local_addr().expect("bound").port();
            let (client_port, peer_port) = (port(&client), port(&peer));
            nodes.push(TestNode { client_port, peer_port, running: None });
            listeners.push(Listeners::tcp(client, peer));
        }
        let mut cluster = Self { nodes, directory, limits, elections };
        for (at, bound) in listeners.into_iter().enumerate() {
            cluster.run(at, bound);
        }
        init((0..size).map(|at| cluster.channel(at)).collect()).await;
        cluster.wait_for_leader().await;
        cluster
    }

    fn config(&self, at: usize) -> Config {
        let node = &self.nodes[at];
        let mut text = format!(
            "cluster_name = \"test\"\nname = \"node-{}\"\ndata_dir = {:?}\n\
             client_listen = \"127.0.0.1:{}\"\npeer_listen = \"127.0.0.1:{}\"\n",
            at + 1,
            self.data_dir(at),
            node.client_port,
            node.peer_port,
        );
        if self.access_file().exists() {
            text += &format!("access = {:?}\n", self.access_file());
        }
        if self.elections == Elections::Slow {
            text += "[timing]\nelection_min = \"5s\"\nelection_max = \"6s\"\n";
        }
        text += "[cluster]\nttl_min = \"2400ms\"\nrequest_id_retention = \"7s\"\n";
        let mut config = Config::parse(&text).expect("a valid config");
        config.cluster.stamp_interval_ms = 100;
        // Clients share a thread with the nodes, so under load they answer pings seconds late.
        config.timing.client_keepalive = TIMEOUT;
        // Use frequent progress messages only with the default limits, because other tests can open
        // very many watches.
        if self.limits == config.limits {
            config.timing.watch_progress = Duration::from_millis(100);
        }
        Config { limits: self.limits.clone(), ..config }
    }

    fn data_dir(&self, at: usize) -> PathBuf {
        self.directory.path().join(format!("node-{}", at + 1))
    }

    fn run(&mut self, at: usize, listeners: Listeners) {
        let (stop, stopped) = oneshot::channel::<()>();
        let config = self.config(at);
        let ended = tokio::spawn(async move {
            let stopped = async { drop(stopped.await) };
            let end = serve_on(config, listeners, stopped).await;
            if let Err(error) = &end {
                eprintln!("node {} ended: {error:?}", at + 1);
            }
            end
        });
        self.nodes[at].running = Some(RunningNode { stop, ended });
    }

    /// Stops a node gracefully and returns the result of `serve`.
    pub(crate) async fn stop(&mut self, at: usize) -> Result<(), ServeError> {
        let running = self.nodes[at].running.take().expect("the node runs");
        running.stop.send(()).expect("the node still runs");
        within(running.ended).await.expect("serve did not panic")
    }

    /// Restarts a stopped node on its old ports and disk.
    pub(crate) async fn restart(&mut self, at: usize) {
        self.begin(at).await;
        self.wait_for_leader().await;
    }

    /// Restarts all nodes. All must be stopped.
    pub(crate) async fn restart_all(&mut self) {
        for at in 0..self.nodes.len() {
            self.begin(at).await;
        }
        self.wait_for_leader().await;
    }

    async fn begin(&mut self, at: usize) {
        let bind = |port| TcpListener::bind(("127.0.0.1", port));
        let (client, peer) = (self.nodes[at].client_port, self.nodes[at].peer_port);
        let client = bind(client).await.expect("the port is free again");
        let peer = bind(peer).await.expect("the port is free again");
        // The last tasks of the old node may still hold the lock on the data directory.
        eventually("the disk is unlocked", async || MachineDisk::open(self.data_dir(at)).ok())
            .await;
        self.run(at, Listeners::tcp(client, peer));
    }

    /// A new connection to a node.
    pub(crate) fn channel(&self, at: usize) -> Channel {
        let uri = format!("http://127.0.0.1:{}", self.nodes[at].client_port);
        Endpoint::from_shared(uri)
            .expect("a good address")
            .initial_stream_window_size(u32::from(u16::MAX))
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .connect_lazy()
    }

    /// The client port and the peer port of a node.
    pub(crate) fn ports(&self, at: usize) -> [u16; 2] {
        [self.nodes[at].client_port, self.nodes[at].peer_port]
    }

    pub(crate) fn lease(&self, at: usize) -> Lease {
        LeaseServiceClient::new(self.channel(at))
    }

    pub(crate) async fn status(&self, at: usize) -> Option<pb::StatusResponse> {
        let status = ClusterServiceClient::new(self.channel(at)).status(pb::StatusRequest {}).await;
        status.ok().map(tonic::Response::into_inner)
    }

    /// The key for proofs, as a store fetches it.
    pub(crate) async fn proof_key(&self) -> ProofKey {
        let mut client = WitnessServiceClient::new(self.channel(0));
        let answer = with_retries(async || client.poll(admin::PollRequest::default()).await).await;
        ProofKey::from_bytes(&answer.proof_key).expect("a key")
    }

    pub(crate) async fn history(&self, prefix: &str, exact: bool) -> admin::HistoryResponse {
        let mut client = DiagnosticsServiceClient::new(self.channel(0));
        let request = admin::HistoryRequest {
            prefix: prefix.into(),
            exact,
            limit: 1_000,
            ..Default::default()
        };
        with_retries(async || client.history(request.clone()).await).await
    }

    fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].running.is_some())
    }

    /// Waits until all running nodes know the same leader and the leader responds. Returns the
    /// leader.
    pub(crate) async fn wait_for_leader(&self) -> usize {
        eventually("the nodes agree on a leader", async || {
            let mut leaders = Vec::new();
            for at in self.running() {
                assert!(!self.has_ended(at), "node {} ended by itself", at + 1);
                let status = self.status(at).await?;
                leaders.push((status.leader_id, at, status.node_id));
            }
            let (first, _, _) = *leaders.first()?;
            let (_, leads, _) = *leaders.iter().find(|(_, _, node_id)| *node_id == first)?;
            let agreed = leaders.iter().all(|(leader, _, _)| *leader == first);
            let answers = agreed && self.reads(leads).await;
            answers.then_some(leads)
        })
        .await
    }

    fn has_ended(&self, at: usize) -> bool {
        self.nodes[at].running.as_ref().is_some_and(|running| running.ended.is_finished())
    }

    async fn reads(&self, at: usize) -> bool {
        self.lease(at).get(pb::GetRequest { resource: "any".into() }).await.is_ok()
    }

    /// Returns the index of a follower.
    pub(crate) async fn follower(&self) -> usize {
        let leader = self.wait_for_leader().await;
        self.running().find(|at| *at != leader).expect("more than one node")
    }
}

pub(crate) fn any_port() -> TcpListener {
    let listener = std::net::TcpListener::bind(leasehold_testkit::free_address()).expect("free");
    listener.set_nonblocking(true).expect("a new socket");
    TcpListener::from_std(listener).expect("a runtime")
}

/// Polls until `look` returns a value.
pub(crate) async fn eventually<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let look = async {
        loop {
            if let Some(seen) = look().await {
                return seen;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, look).await.unwrap_or_else(|_| panic!("never: {what}"))
}

/// Waits for a future, and fails the test after [`TIMEOUT`].
pub(crate) async fn within<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(TIMEOUT, future).await.expect("in time")
}

/// A request id that is unique in this process.
pub(crate) fn fresh_id() -> Vec<u8> {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let mut id = vec![0xab; 16];
    id[..8].copy_from_slice(&NEXT.fetch_add(1, Ordering::Relaxed).to_le_bytes());
    id
}

pub(crate) fn wire(duration: Duration) -> prost_types::Duration {
    prost_types::Duration::try_from(duration).expect("a small duration")
}

pub(crate) fn std(duration: Option<prost_types::Duration>) -> Duration {
    duration.expect("a duration").try_into().expect("not negative")
}

/// An acquire with the shortest ttl that does not wait.
pub(crate) fn acquire(resource: &str) -> pb::AcquireRequest {
    pb::AcquireRequest {
        resource: resource.into(),
        holder: "test/1/holder".into(),
        request_id: fresh_id().into(),
        ttl: Some(wire(TTL)),
        wait: None,
        ..Default::default()
    }
}

/// An acquire with a ttl of ten minutes that does not wait.
pub(crate) fn acquire_long(resource: &str) -> pb::AcquireRequest {
    pb::AcquireRequest { ttl: Some(wire(Duration::from_secs(600))), ..acquire(resource) }
}

/// An acquire with a ttl of ten minutes that waits for up to [`TIMEOUT`].
pub(crate) fn acquire_waiting(resource: &str) -> pb::AcquireRequest {
    pb::AcquireRequest { wait: Some(wire(TIMEOUT)), ..acquire_long(resource) }
}

/// As [`acquire_waiting`], but with [`RENEWED_TTL`].
pub(crate) fn acquire_waiting_short(resource: &str) -> pb::AcquireRequest {
    pb::AcquireRequest { ttl: Some(wire(RENEWED_TTL)), ..acquire_waiting(resource) }
}

pub(crate) fn problem(status: &tonic::Status) -> Problem {
    Problem::from(status)
}

pub(crate) fn reason(status: &tonic::Status) -> &'static str {
    problem(status).reason()
}

/// Retries a call until its response is not a fault. On a busy machine, an election can interrupt
/// any call.
pub(crate) async fn with_retries<T>(
    mut call: impl AsyncFnMut() -> Result<tonic::Response<T>, tonic::Status>,
) -> T {
    eventually("a definite answer", async || definite(call().await)).await
}

fn definite<T>(answer: Result<tonic::Response<T>, tonic::Status>) -> Option<T> {
    match answer {
        Ok(answer) => Some(answer.into_inner()),
        Err(status) => match problem(&status) {
            Problem::Fault(_) => None,
            definite => panic!("{definite:?}"),
        },
    }
}

pub(crate) type Watch = tonic::Streaming<pb::WatchResponse>;

/// Opens a watch. Retries while there is no leader or the outcome is unknown, and returns any other
/// error.
pub(crate) async fn open_watch(
    client: &mut Lease,
    request: pb::WatchRequest,
) -> Result<Watch, tonic::Status> {
    eventually("a definite answer", async || match client.watch(request.clone()).await {
        Err(status) if ["NO_LEADER", "OUTCOME_UNKNOWN"].contains(&reason(&status)) => None,
        answer => Some(answer.map(tonic::Response::into_inner)),
    })
    .await
}

/// Initialises a cluster of these nodes as soon as they respond.
pub(crate) async fn init(nodes: Vec<Channel>) {
    let mut admins: Vec<_> = nodes.into_iter().map(AdminServiceClient::new).collect();
    let mut members = Vec::new();
    for admin in &mut admins {
        let info =
            with_retries(async || admin.clone().node_info(admin::NodeInfoRequest {}).await).await;
        members.extend(info.node);
    }
    let request =
        admin::InitRequest { members, first_token: 1, skip_wait: true, ..Default::default() };
    with_retries(async || admins[0].clone().init(request.clone()).await).await;
}

pub(crate) async fn granted(client: &mut Lease, request: pb::AcquireRequest) -> pb::Lease {
    let response = within(async {
        loop {
            match definite(client.acquire(request.clone()).await) {
                Some(response) => return response,
                None => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    });
    let response = response.await;
    assert!(response.cluster_id.starts_with("test-"), "{response:?}");
    response.lease.expect("OK comes with a lease")
}

pub(crate) async fn get(client: &mut Lease, resource: &str) -> pb::ResourceState {
    let request = pb::GetRequest { resource: resource.into() };
    with_retries(async || client.get(request.clone()).await).await.state.expect("a state")
}

pub(crate) async fn release(client: &mut Lease, lease: &pb::Lease) -> pb::ReleaseResponse {
    let request = pb::ReleaseRequest {
        resource: lease.resource.clone(),
        token: lease.token,
        work_stopped: false,
        is_abandoned: false,
    };
    with_retries(async || client.release(request.clone()).await).await
}

/// Waits until this number of claims is queued for the resource.
pub(crate) async fn wait_for_queue_length(client: &Lease, resource: &str, length: u64) {
    eventually("the queue has that length", async || {
        let state = get(&mut client.clone(), resource).await;
        (state.queue_length == length).then_some(())
    })
    .await;
}

/// Waits until the claims of exactly these holders are marked as disconnected.
pub(crate) async fn wait_for_disconnected(client: &Lease, resource: &str, holders: &[&str]) {
    eventually("these claims are marked", async || {
        let queue = get(&mut client.clone(), resource).await.queue;
        let marked = queue.iter().filter(|it| it.is_disconnected).map(|it| &it.holder);
        marked.eq(holders).then_some(())
    })
    .await;
}
