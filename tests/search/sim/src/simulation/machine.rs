//! A node's process: the production node on a fake disk, its client services, and the tasks that
//! report events.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leasehold_core::{Answer, Command, LeaseState};
use leasehold_disk::{BootId, Disk, DiskId, Identity};
use leasehold_host::{LogConfig, LogFormat, PortSecurity, Protection};
use leasehold_raft::transport::PeerHandler;
use leasehold_raft::{AsyncRuntime, Change, ClusterInit, Node, NodeConfig, Role, Runtime};
use leasehold_server::{Config, NodeLimits, TimingSection, lease_service};
use leasehold_types::{Caller, Renew, RequestId, Source};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};

use super::calls::{self, Call};
use super::clocks::MachineClocks;
use super::event::{EventSender, SimEvent, StateSummary};
use super::faulty_voter::{FaultyVoter, VoterBug};
use super::fingerprint::digest;
use super::mutations::BugInjector;
use super::network::{Host, IncomingConnection, Network};
use super::plan::Mutation;
use super::process::{self, Pid, ProcessRuntime, WORLD};
use super::security;
use super::transport::SimTransport;

/// The delay between two attempts to initialise the cluster.
const INIT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The configuration of a node process.
pub(crate) struct ProcessConfig {
    pub(crate) pid: Pid,
    /// The machine's number.
    pub(crate) machine: u64,
    /// The initial members and state, if this node initialises the cluster.
    pub(crate) initialises: Option<ClusterInit>,
    pub(crate) config: NodeConfig,
    /// The limits of the client services.
    pub(crate) limits: NodeLimits,
    /// Capacity of the queue of applied changes for the client services. If they lag further, they
    /// miss changes.
    pub(crate) service_lag_max: usize,
    pub(crate) boot: BootId,
    pub(crate) fresh_disk: DiskId,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) clocks: MachineClocks,
    pub(crate) network: Network,
    pub(crate) reporter: EventSender,
    pub(crate) mutation: Option<Mutation>,
    pub(crate) started_before: bool,
    /// Whether the node was not a member when the cluster was initialised.
    pub(crate) is_new: bool,
    /// The process reports its state at every revision that is a multiple of this number.
    pub(crate) report_every: u64,
}

/// Runs a node's process until it is killed.
pub(crate) async fn run(boot: ProcessConfig) {
    let (id, reporter, report_every) = (boot.machine, boot.reporter.clone(), boot.report_every);
    let initialises = boot.initialises.clone();
    let (network, pid, mutation) = (boot.network.clone(), boot.pid, boot.mutation);
    let (clocks, started_before, is_new) = (boot.clocks.clone(), boot.started_before, boot.is_new);
    let late = boot.config.timing.election_max * 2;
    let (feed, changes) = broadcast::channel(boot.config.limits.feed_lag_max);
    let for_clients = bounded_feed(feed.subscribe(), boot.service_lag_max, &boot);
    record(id, changes, reporter.clone());
    let config = service_config(&boot.config, boot.limits.clone());
    match start(boot, feed).await {
        Err(why) => reporter.emit(SimEvent::Booted { node: id, outcome: Err(why) }),
        Ok(node) => {
            network.attach(id, pid, voter(node.peer_handler(), mutation, started_before, is_new));
            let listener = network.listen(Host::Node(id), pid);
            let feed = node.applied();
            if let Some(cluster) = initialises {
                process::spawn_in(pid, init(node.clone(), cluster));
            }
            process::spawn_in(
                pid,
                report_state_summaries(node.clone(), feed, id, reporter.clone(), report_every),
            );
            process::spawn_in(pid, watch_role(node.clone(), id, reporter.clone()));
            process::spawn_in(pid, watch_failure(node.clone(), id, reporter.clone()));
            if mutation == Some(Mutation::NewLeaderCountsLate) {
                process::spawn_in(pid, freeze_clocks_on_election(node.clone(), clocks, late));
            }
            reporter.emit(SimEvent::Booted { node: id, outcome: Ok(node.clone()) });
            let protection = security::protection(&network, Host::Node(id), pid);
            serve_clients(node, for_clients, &config, protection, listener, mutation).await;
        }
    }
}

/// Forwards the changes through a queue of capacity `places`, which drops the oldest change when
/// full.
fn bounded_feed(
    mut changes: broadcast::Receiver<Change>,
    places: usize,
    boot: &ProcessConfig,
) -> broadcast::Receiver<Change> {
    if places >= boot.config.limits.feed_lag_max {
        return changes;
    }
    let (queue, received) = broadcast::channel(places);
    let (node, reporter) = (boot.machine, boot.reporter.clone());
    process::spawn_in(boot.pid, async move {
        while let Ok(change) = changes.recv().await {
            if queue.len() >= places {
                reporter.emit(SimEvent::FellBehind { node });
            }
            // Fails if the services have ended.
            let _ = queue.send(change);
        }
    });
    received
}

/// Serves clients with the production services until the process exits.
async fn serve_clients(
    node: Node,
    changes: broadcast::Receiver<Change>,
    config: &Config,
    protection: Protection,
    mut listener: mpsc::UnboundedReceiver<IncomingConnection>,
    mutation: Option<Mutation>,
) {
    let (service, tasks) = lease_service(node.clone(), changes, config, protection);
    tasks.into_iter().for_each(|task| drop(ProcessRuntime::spawn(task)));
    let (memory, mut connection) = (Arc::default(), 0);
    while let Some(incoming) = listener.recv().await {
        let Ok(call) = incoming.downcast::<Call>() else { continue };
        connection += 1;
        let (bug, service, node) =
            (BugInjector::for_node(mutation, &memory), service.clone(), node.clone());
        drop(ProcessRuntime::spawn(async move {
            calls::answer(service, *call, connection, bug.clone()).await;
            if let Some(bug) = bug {
                on_call_end(node, bug.claims(), mutation).await;
            }
        }));
    }
}

/// Runs the planted bugs that cancel or renew a client's claims when its call ends. A correct node
/// does neither.
async fn on_call_end(node: Node, claims: Vec<RequestId>, mutation: Option<Mutation>) {
    match mutation {
        Some(Mutation::NodeCancelsWhenAConnectionBreaks) => {
            for request in claims {
                let cancel = Command::Cancel {
                    request,
                    caller: Caller::NODE,
                    work_stopped: false,
                    connection: Default::default(),
                    is_abandoned: false,
                };
                drop(node.propose(Source::NODE, cancel));
            }
        }
        Some(Mutation::NodeRenewsForTheDead) if !claims.is_empty() => loop {
            let renew =
                Renew { tokens: Vec::new(), requests: claims.clone(), caller: Caller::NODE };
            let outcome = match node.propose(Source::NODE, Command::Renew(renew)) {
                Ok(proposal) => proposal.await,
                Err(fault) => Err(fault),
            };
            if let Ok(Answer::Renewed(items)) = outcome.map(|outcome| outcome.answer)
                && items.iter().all(Result::is_err)
            {
                return;
            }
            process::sleep(Duration::from_millis(300)).await;
        },
        _ => {}
    }
}

/// The config of the client services. Its addresses are not used.
fn service_config(node: &NodeConfig, limits: NodeLimits) -> Config {
    let nowhere = SocketAddr::from(([0, 0, 0, 0], 1));
    Config {
        cluster_name: node.cluster_name.clone(),
        name: node.name.clone(),
        data_dir: PathBuf::new(),
        client_listen: nowhere,
        peer_listen: nowhere,
        advertise_client_address: node.client_address.clone(),
        advertise_peer_address: node.peer_address.clone(),
        runtime_threads: 1,
        access: None,
        tls: PortSecurity::default(),
        peer_tls: PortSecurity::default(),
        monitor: Default::default(),
        timing: TimingSection {
            heartbeat: node.timing.heartbeat,
            election_min: node.timing.election_min,
            election_max: node.timing.election_max,
            ..TimingSection::default()
        },
        limits,
        snapshots: node.snapshots.clone(),
        cluster: node.settings.clone(),
        written_settings: Default::default(),
        log: LogConfig { format: LogFormat::Text, filter: String::new() },
    }
}

async fn start(boot: ProcessConfig, feed: broadcast::Sender<Change>) -> Result<Node, String> {
    let ProcessConfig { machine, config, boot, fresh_disk, disk, clocks, network, .. } = boot;
    let identity = Identity::claim(&*disk, fresh_disk, boot).map_err(|error| error.to_string())?;
    let port = Arc::new(SimTransport { network, node: machine });
    let node = Node::start_with_feed(
        Runtime::of::<ProcessRuntime>(),
        feed,
        config,
        identity,
        disk,
        Arc::new(clocks),
        port,
    )
    .await;
    node.map_err(|error| error.to_string())
}

/// Initialises a cluster as an operator does: retries the request until the node belongs to a
/// cluster.
async fn init(node: Node, cluster: ClusterInit) {
    while node.init(cluster.clone()).await.is_err() && node.cluster_id().is_none() {
        process::sleep(INIT_RETRY_DELAY).await;
    }
}

/// The handler that answers a node's peers. It votes wrongly if such a bug is planted.
fn voter(
    node: Arc<dyn PeerHandler>,
    mutation: Option<Mutation>,
    started_before: bool,
    is_new: bool,
) -> Arc<dyn PeerHandler> {
    let voter_bug = match mutation {
        Some(Mutation::RestartedNodeGivesNoVotes) if started_before => VoterBug::Silent,
        Some(Mutation::VotesDeposeALeader) => VoterBug::IgnoresLeader,
        Some(Mutation::NewMemberLacksTheLog) if is_new => VoterBug::DropsEntries,
        _ => return node,
    };
    Arc::new(FaultyVoter::new(node, voter_bug))
}

/// Shuts a node down, as after SIGTERM.
pub(crate) async fn shut_down(node: Node, id: u64, reporter: EventSender) {
    node.transfer_leadership().await;
    node.shutdown().await;
    reporter.emit(SimEvent::ShutDown { node: id });
}

/// Reports each change that a node applies. This task does not belong to the node's process, so
/// that it also reports the changes from just before a kill.
fn record(node: u64, mut feed: broadcast::Receiver<Change>, reporter: EventSender) {
    process::spawn_in(WORLD, async move {
        loop {
            match feed.recv().await {
                Ok(change) => reporter.emit(SimEvent::Applied { node, change }),
                Err(RecvError::Closed) => return,
                // The oracles need every change.
                Err(RecvError::Lagged(missed)) => panic!("the recorder missed {missed} changes"),
            }
        }
    });
}

/// Reports the state at every n-th revision. All nodes report the same revisions, so that the
/// oracles can compare the states.
async fn report_state_summaries(
    node: Node,
    mut feed: broadcast::Receiver<Change>,
    id: u64,
    reporter: EventSender,
    report_every: u64,
) {
    while let Ok(change) = feed.recv().await {
        let revision = match &change {
            Change::Batch(batch) => batch.revision,
            Change::SnapshotInstalled { revision, .. } => *revision,
        };
        if revision.0.is_multiple_of(report_every)
            && let Ok(state) = node.query(summarize).await
        {
            reporter.emit(SimEvent::State { node: id, state });
        }
    }
}

/// Summarises a state for the oracles.
pub(crate) fn summarize(state: &LeaseState) -> StateSummary {
    StateSummary {
        revision: state.revision(),
        digest: digest(&state.snapshot()),
        broken: state.broken_invariants(),
        claims: state.claims_len(),
        ended: state.ended_len(),
        next_token: state.next_token(),
        ends_left: state.has_overdue_claims(),
    }
}

async fn watch_role(node: Node, id: u64, reporter: EventSender) {
    let mut statuses = node.watch_status();
    let mut last = None;
    loop {
        let (now, applied) = {
            let status = statuses.borrow_and_update();
            let serves = status.serving && status.has_quorum;
            ((status.term, status.role, serves), status.applied_index)
        };
        let (term, role, serves) = now;
        // The term is 0 until the consensus task has begun.
        if term > 0 && last.replace(now) != Some(now) {
            reporter.emit(SimEvent::RoleChanged { node: id, term, role, applied, serves });
        }
        if statuses.changed().await.is_err() {
            return;
        }
    }
}

/// A planted bug: the clocks freeze at the start of a leader's term, so lease time falls behind.
async fn freeze_clocks_on_election(node: Node, clocks: MachineClocks, late: Duration) {
    let mut statuses = node.watch_status();
    let mut led = None;
    loop {
        let (role, term) = {
            let status = statuses.borrow_and_update();
            (status.role, status.term)
        };
        if role == Role::Leader && led.replace(term) != Some(term) {
            clocks.freeze(true);
            process::sleep(late).await;
            clocks.freeze(false);
        }
        if statuses.changed().await.is_err() {
            return;
        }
    }
}

async fn watch_failure(node: Node, id: u64, reporter: EventSender) {
    let why = node.failed().await.to_string();
    reporter.emit(SimEvent::Failed { node: id, why });
}
