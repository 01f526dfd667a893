//! A node's process: the shipped node on a fake disk, its services for clients, and the tasks that
//! report events.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leasehold_core::{Answer, Command, LeaseState};
use leasehold_disk::{BootId, Disk, DiskId, Identity};
use leasehold_host::{LogConfig, LogFormat, PortSecurity, Protection};
use leasehold_raft::transport::PeerHandler;
use leasehold_raft::{AsyncRuntime, Change, Member, Node, NodeConfig, Role, Runtime};
use leasehold_server::{Config, NodeLimits, TimingSection, lease_service};
use leasehold_types::{Caller, Renew, RequestId, Source};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};

use super::bad_voter::{BadVoter, Wrong};
use super::calls::{self, Call};
use super::clocks::MachineClocks;
use super::fingerprint::digest;
use super::mutations::Bug;
use super::network::{Knock, Network, Place};
use super::plan::Mutation;
use super::process::{self, Pid, SimProcesses, WORLD};
use super::security;
use super::seen::{Reporter, Seen, StateSeen};
use super::transport::Port;

/// How long an operator waits before it repeats the initialisation of a cluster.
const INIT_AGAIN_AFTER: Duration = Duration::from_millis(20);

/// What a process is started with.
pub(crate) struct Boot {
    pub(crate) pid: Pid,
    /// The machine's number.
    pub(crate) machine: u64,
    /// The members of the cluster that this node initialises, if it does.
    pub(crate) initialises: Option<Vec<Member>>,
    pub(crate) config: NodeConfig,
    /// The limits of the services for clients.
    pub(crate) limits: NodeLimits,
    /// These services lose changes if they are more than this many behind.
    pub(crate) behind_max: usize,
    pub(crate) boot: BootId,
    pub(crate) fresh_disk: DiskId,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) clocks: MachineClocks,
    pub(crate) network: Network,
    pub(crate) reporter: Reporter,
    pub(crate) mutation: Option<Mutation>,
    pub(crate) started_before: bool,
    /// Whether the node was not a member when the cluster was initialised.
    pub(crate) is_new: bool,
    /// The process reports its state at every revision that is a multiple of this number.
    pub(crate) look_every: u64,
}

/// Runs a node's process until it is killed.
pub(crate) async fn run(boot: Boot) {
    let (id, reporter, look_every) = (boot.machine, boot.reporter.clone(), boot.look_every);
    let initialises = boot.initialises.clone();
    let (network, pid, mutation) = (boot.network.clone(), boot.pid, boot.mutation);
    let (clocks, started_before, is_new) = (boot.clocks.clone(), boot.started_before, boot.is_new);
    let late = boot.config.timing.election_max * 2;
    let (feed, changes) = broadcast::channel(boot.config.limits.feed_lag_max);
    let for_clients = passed_on(feed.subscribe(), boot.behind_max, &boot);
    record(id, changes, reporter.clone());
    let config = service_config(&boot.config, boot.limits.clone());
    match start(boot, feed).await {
        Err(why) => reporter.say(Seen::Booted { node: id, outcome: Err(why) }),
        Ok(node) => {
            network.attach(id, pid, voter(node.peer_handler(), mutation, started_before, is_new));
            let knocks = network.listen(Place::Node(id), pid);
            let feed = node.applied();
            if let Some(members) = initialises {
                process::spawn_in(pid, init(node.clone(), members));
            }
            process::spawn_in(pid, audit(node.clone(), feed, id, reporter.clone(), look_every));
            process::spawn_in(pid, watch_role(node.clone(), id, reporter.clone()));
            process::spawn_in(pid, watch_failure(node.clone(), id, reporter.clone()));
            if mutation == Some(Mutation::NewLeaderCountsLate) {
                process::spawn_in(pid, count_late(node.clone(), clocks, late));
            }
            reporter.say(Seen::Booted { node: id, outcome: Ok(node.clone()) });
            let protection = security::protection(&network, Place::Node(id), pid);
            serve_clients(node, for_clients, &config, protection, knocks, mutation).await;
        }
    }
}

/// The same changes in a queue with this many places. It loses the oldest change if it is full.
fn passed_on(
    mut changes: broadcast::Receiver<Change>,
    places: usize,
    boot: &Boot,
) -> broadcast::Receiver<Change> {
    if places >= boot.config.limits.feed_lag_max {
        return changes;
    }
    let (queue, received) = broadcast::channel(places);
    let (node, reporter) = (boot.machine, boot.reporter.clone());
    process::spawn_in(boot.pid, async move {
        while let Ok(change) = changes.recv().await {
            if queue.len() >= places {
                reporter.say(Seen::FellBehind { node });
            }
            // Fails if the services have ended.
            let _ = queue.send(change);
        }
    });
    received
}

/// Serves clients with the shipped services until the process ends.
async fn serve_clients(
    node: Node,
    changes: broadcast::Receiver<Change>,
    config: &Config,
    protection: Protection,
    mut knocks: mpsc::UnboundedReceiver<Knock>,
    mutation: Option<Mutation>,
) {
    let (service, tasks) = lease_service(node.clone(), changes, config, protection);
    tasks.into_iter().for_each(|task| drop(SimProcesses::spawn(task)));
    let (memory, mut connection) = (Arc::default(), 0);
    while let Some(knock) = knocks.recv().await {
        let Ok(call) = knock.downcast::<Call>() else { continue };
        connection += 1;
        let (bug, service, node) = (Bug::of_node(mutation, &memory), service.clone(), node.clone());
        drop(SimProcesses::spawn(async move {
            calls::answer(service, *call, connection, bug.clone()).await;
            if let Some(bug) = bug {
                ended(node, bug.claims(), mutation).await;
            }
        }));
    }
}

/// Only the client ends or renews its claims, also when its connection breaks, unless a bug is
/// planted.
async fn ended(node: Node, claims: Vec<RequestId>, mutation: Option<Mutation>) {
    match mutation {
        Some(Mutation::NodeCancelsWhenAConnectionBreaks) => {
            for request in claims {
                let cancel = Command::Cancel {
                    request,
                    caller: Caller::NODE,
                    work_stopped: false,
                    connection: Default::default(),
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

/// The config of the services for clients. Its addresses are not used.
fn service_config(node: &NodeConfig, limits: NodeLimits) -> Config {
    let nowhere = SocketAddr::from(([0, 0, 0, 0], 1));
    Config {
        cluster_name: node.cluster_name.clone(),
        name: node.name.clone(),
        data_dir: PathBuf::new(),
        client_listen: nowhere,
        peer_listen: nowhere,
        client_address: node.client_address.clone(),
        peer_address: node.peer_address.clone(),
        runtime_threads: 1,
        access: None,
        grant_keys: None,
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

async fn start(boot: Boot, feed: broadcast::Sender<Change>) -> Result<Node, String> {
    let Boot { machine, config, boot, fresh_disk, disk, clocks, network, .. } = boot;
    let identity = Identity::claim(&*disk, fresh_disk, boot).map_err(|error| error.to_string())?;
    let port = Arc::new(Port { network, node: machine });
    let node = Node::start_with_feed(
        Runtime::of::<SimProcesses>(),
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

/// Initialises a cluster as an operator does: repeats the request until the node belongs to a
/// cluster.
async fn init(node: Node, members: Vec<Member>) {
    while node.init(members.clone()).await.is_err() && node.cluster_id().is_none() {
        process::sleep(INIT_AGAIN_AFTER).await;
    }
}

/// The handler that answers a node's peers. It votes wrongly if such a bug is planted.
fn voter(
    node: Arc<dyn PeerHandler>,
    mutation: Option<Mutation>,
    started_before: bool,
    is_new: bool,
) -> Arc<dyn PeerHandler> {
    let wrong = match mutation {
        Some(Mutation::RestartedNodeGivesNoVotes) if started_before => Wrong::Silent,
        Some(Mutation::VotesDeposeALeader) => Wrong::Disloyal,
        Some(Mutation::NewMemberLacksTheLog) if is_new => Wrong::Forgetful,
        _ => return node,
    };
    Arc::new(BadVoter::new(node, wrong))
}

/// Shuts a node down, as after SIGTERM.
pub(crate) async fn leave_in_order(node: Node, id: u64, reporter: Reporter) {
    node.hand_over_leadership().await;
    node.shutdown().await;
    reporter.say(Seen::LeftInOrder { node: id });
}

/// Reports each change that a node applies. This task does not belong to the node's process, so
/// that it also reports the changes from just before a kill.
fn record(node: u64, mut feed: broadcast::Receiver<Change>, reporter: Reporter) {
    process::spawn_in(WORLD, async move {
        loop {
            match feed.recv().await {
                Ok(change) => reporter.say(Seen::Applied { node, change }),
                Err(RecvError::Closed) => return,
                // The oracles need every change.
                Err(RecvError::Lagged(missed)) => panic!("{missed} changes went unheard"),
            }
        }
    });
}

/// Reports the state at every n-th revision. All nodes report the same revisions, so that the
/// oracles can compare the states.
async fn audit(
    node: Node,
    mut feed: broadcast::Receiver<Change>,
    id: u64,
    reporter: Reporter,
    look_every: u64,
) {
    while let Ok(change) = feed.recv().await {
        let revision = match &change {
            Change::Batch(batch) => batch.revision,
            Change::SnapshotInstalled { revision, .. } => *revision,
        };
        if revision.0.is_multiple_of(look_every)
            && let Ok(state) = node.query(look).await
        {
            reporter.say(Seen::State { node: id, state });
        }
    }
}

/// Collects what the oracles check of a state.
pub(crate) fn look(state: &LeaseState) -> StateSeen {
    StateSeen {
        revision: state.revision(),
        digest: digest(&state.snapshot()),
        broken: state.broken_invariants(),
        claims: state.claims_len(),
        ended: state.ended_len(),
        next_token: state.next_token(),
        ends_left: state.ends_are_left(),
    }
}

async fn watch_role(node: Node, id: u64, reporter: Reporter) {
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
            reporter.say(Seen::Stands { node: id, term, role, applied, serves });
        }
        if statuses.changed().await.is_err() {
            return;
        }
    }
}

/// A planted bug: lease time does not count the beginning of a leadership, because the clocks stand
/// still.
async fn count_late(node: Node, clocks: MachineClocks, late: Duration) {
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

async fn watch_failure(node: Node, id: u64, reporter: Reporter) {
    let why = node.failed().await.to_string();
    reporter.say(Seen::Failed { node: id, why });
}
