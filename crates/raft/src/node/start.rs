//! Starts a node: recovers its log and snapshot from disk, connects its components and starts their
//! tasks.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_clock::Clock;
use leasehold_disk::{
    ADVICE, Disk, Identity, PeerMemory, Reached, StreamOptions, remove_temporaries,
};
use leasehold_net::Tokio;
use leasehold_types::BadField;
use openraft::{Config, Raft};
use openraft_rt::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::{broadcast, mpsc};

use super::handler::Handler;
use super::observer::Observer;
use super::{Inner, Node, TaskEnd};
use crate::barrier::{self, ReadPoints};
use crate::config::timing::Timing;
use crate::config::{Member, NodeConfig, SnapshotPolicy};
use crate::identity::ClusterIdentity;
use crate::leadership::election::{Candidacy, Elections};
use crate::leadership::prober;
use crate::library::adapter::Adapter;
use crate::library::supervisor::Supervisor;
use crate::library::types::Types;
use crate::log::recover::recover;
use crate::log::store::{LogReader, LogStore, Sealer};
use crate::membership::Members;
use crate::peer::auth::PeerAuth;
use crate::peer::calls::Peers;
use crate::peer::directory::Directory;
use crate::peer::failure_detector::LeaderDetector;
use crate::peer::latency::Latencies;
use crate::peer::leader_view::LeaderWatch;
use crate::peer::network::NetworkFactory;
use crate::peer::quorum_gate::QuorumGate;
use crate::peer::transport::Transport;
use crate::propose::queue::Queue;
use crate::propose::{Intake, Proposer, TurnState};
use crate::state_machine::change::Change;
use crate::state_machine::progress::Progress;
use crate::state_machine::snapshot::SnapshotFile;
use crate::state_machine::{Outputs, StateMachine};
use crate::status::Failure;
use crate::watched::{Publisher, Watched, watched};

/// Why a node could not start.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StartError {
    /// A configured value is not allowed.
    #[error(transparent)]
    Config(#[from] BadField),
    /// The disk cannot be read, or its contents are damaged.
    #[error("{why}")]
    Storage {
        /// The error, and what to do about it if that is known.
        why: String,
    },
}

pub(crate) fn storage(error: impl std::error::Error) -> StartError {
    StartError::Storage { why: leasehold_types::with_causes(&error) }
}

/// The error for a log and a snapshot that are undamaged but do not belong together: one of them is
/// from another time or another node.
pub(crate) fn misfit(error: &dyn std::error::Error) -> StartError {
    // No `with_causes` here, because the library's errors already include their causes.
    StartError::Storage {
        why: format!(
            "the log and the file `snapshot` do not belong together: {error}. If the disk failed, repair it; otherwise, {ADVICE}"
        ),
    }
}

/// The runtime of a node: its tasks, timers and random numbers.
#[derive(Clone, Copy, Debug)]
pub struct Runtime {
    start: fn(Startup) -> BoxFuture<'static, Result<Node, StartError>>,
}

impl Runtime {
    /// The tokio runtime in which the node is started.
    #[must_use]
    // If it were inlined, each caller's crate would compile the whole node again.
    #[inline(never)]
    pub fn tokio() -> Self {
        Self { start: |startup| start::<TokioRuntime>(startup, Arc::new(Tokio)).boxed() }
    }

    /// Another runtime, for example that of a simulator.
    #[must_use]
    pub fn of<RT: AsyncRuntime>() -> Self {
        Self { start: |startup| start::<RT>(startup, Arc::new(Adapter::<RT>::new())).boxed() }
    }
}

/// The arguments of [`Node::start_with_feed`].
struct Startup {
    feed: broadcast::Sender<Arc<Change>>,
    config: NodeConfig,
    identity: Identity,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    transport: Arc<dyn Transport>,
}

impl Node {
    /// Starts a node from the log and snapshot on `disk`. `identity` must come from
    /// [`Identity::claim`] on the same disk.
    ///
    /// On an empty disk, the node waits until [`Node::init`] makes it a member, or
    /// [`Node::change_members`] of another node does.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(
        runtime: Runtime,
        config: NodeConfig,
        identity: Identity,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StartError> {
        let (feed, _) = broadcast::channel(config.limits.feed_lag_max);
        Self::start_with_feed(runtime, feed, config, identity, disk, clock, transport).await
    }

    /// Like [`Node::start`], but sends changes to an existing channel. A receiver that subscribes
    /// to `feed` before the start also gets the changes that the recovery replays: the snapshot, if
    /// there is one, and every batch after it. If there are more changes than the channel holds,
    /// the oldest are lost.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start_with_feed(
        runtime: Runtime,
        feed: broadcast::Sender<Arc<Change>>,
        config: NodeConfig,
        identity: Identity,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StartError> {
        (runtime.start)(Startup { feed, config, identity, disk, clock, transport }).await
    }
}

async fn start<RT: AsyncRuntime>(
    startup: Startup,
    runtime: Arc<dyn leasehold_net::Runtime>,
) -> Result<Node, StartError> {
    let Startup { feed, config, mut identity, disk, clock, transport } = startup;
    config.check()?;
    remove_temporaries(&*disk).map_err(storage)?;
    let memory = PeerMemory::open(disk.clone()).map_err(storage)?;
    let cluster = ClusterIdentity::default();
    let own = Member {
        disk_id: identity.disk_id,
        name: config.name.clone(),
        client_address: config.client_address.clone(),
        peer_address: config.peer_address.clone(),
    };
    let (stop, stopped) = watched(false);
    let failure = Failure::none();
    let supervisor = supervisor(&failure, &stopped);

    let (progress, told) = watched(Progress::default());
    let outputs = Outputs { progress, feed: feed.clone(), identity: cluster.clone() };
    let snapshots = SnapshotFile::new(disk.clone());
    let machine = StateMachine::open(snapshots.clone(), outputs, clock.clone(), config.execution);
    let machine = machine.map_err(storage)?;

    let options = StreamOptions {
        segment_bytes: config.limits.segment_bytes,
        step_bytes: config.limits.segment_step_bytes,
        ..StreamOptions::new(own.disk_id)
    };
    let recovered = recover(disk.clone(), options).map_err(storage)?;
    tracing::info!(report = ?recovered.report, "the log was recovered");
    let reached = Reached::new(recovered.stream.synced_group());
    identity.opened(&*disk, reached.get()).map_err(storage)?;
    let note_every = config.limits.groups_unsaved_max;
    let directory = Directory::default();
    let auth = Arc::new(PeerAuth::new(
        own.clone(),
        &identity.start,
        reached.clone(),
        memory,
        cluster.clone(),
        directory.clone(),
        note_every,
    ));
    let execution = config.execution;
    let (store, ended) = LogStore::<RT>::start(recovered, execution, cluster, reached, &supervisor)
        .map_err(storage)?;
    let (log, sealer) = (store.reader(), store.sealer());

    let peers = Arc::new(Peers::new(transport, auth.clone(), execution));
    let gate = Arc::new(QuorumGate::new(config.timing.clone()));
    let latencies = Arc::new(Latencies::new(own.node_id(), store.syncs(), config.timing.clone()));
    let network = NetworkFactory::new(
        peers.clone(),
        gate.clone(),
        latencies.clone(),
        directory.clone(),
        log.clone(),
        &config,
    );
    let library = library_config(&config).map_err(storage)?;
    let raft = Raft::build(own.node_id(), Arc::new(library), network, store, machine);
    let raft = raft.await.map_err(|error| misfit(&error))?;

    let parts = Parts {
        config,
        directory,
        raft,
        log,
        sealer,
        snapshots,
        peers,
        gate,
        latencies,
        auth,
        clock,
        progress: told,
        feed,
        stop,
        stopped,
        failure,
        supervisor,
    };
    Ok(parts.assemble(runtime, ended.map(|_| ()).boxed().shared()))
}

struct Parts<RT: AsyncRuntime> {
    config: NodeConfig,
    directory: Directory,
    raft: Raft<Types<RT>, StateMachine>,
    log: LogReader,
    sealer: Sealer<RT>,
    snapshots: SnapshotFile,
    peers: Arc<Peers<RT>>,
    gate: Arc<QuorumGate<RT>>,
    latencies: Arc<Latencies<RT>>,
    auth: Arc<PeerAuth>,
    clock: Arc<dyn Clock>,
    progress: Watched<Progress>,
    feed: broadcast::Sender<Arc<Change>>,
    stop: Publisher<bool>,
    stopped: Watched<bool>,
    failure: Failure,
    supervisor: Supervisor,
}

impl<RT: AsyncRuntime> Parts<RT> {
    /// Connects the components and starts the node's tasks.
    fn assemble(self, runtime: Arc<dyn leasehold_net::Runtime>, log_ended: TaskEnd) -> Node {
        let Self { config, directory, raft, log, sealer, snapshots, .. } = self;
        let Self { peers, gate, latencies, auth, .. } = self;
        let Self { clock, progress, feed, .. } = self;
        let Self { stop, stopped, failure, supervisor, .. } = self;
        let leader = Arc::new(LeaderDetector::new(config.timing.heartbeat));
        let leader_view = LeaderWatch::new(raft.server_metrics(), leader.clone(), directory);
        let elections = Arc::new(Elections {
            raft: raft.clone(),
            leader,
            leader_view: leader_view.clone(),
            quorum: gate.clone(),
            latencies: latencies.clone(),
            peers: peers.clone(),
            log: log.clone(),
            timing: config.timing.clone(),
            candidacy: Candidacy::new().into(),
        });
        let queue = Arc::new(Queue::new(config.limits.clone()));
        let intake = Intake { queue: queue.clone() };
        let read_points = ReadPoints {
            raft: raft.clone(),
            leader_view: leader_view.clone(),
            peers: peers.clone(),
            latencies: latencies.clone(),
            intake: intake.clone(),
            progress: progress.clone(),
            timing: config.timing.clone(),
        };
        let members = Arc::new(Members {
            raft: raft.clone(),
            peers: peers.clone(),
            auth: auth.clone(),
            leader_view: leader_view.clone(),
            progress: progress.clone(),
            read_points: read_points.clone(),
            quorum: gate.clone(),
            latencies: latencies.clone(),
            cluster_name: config.cluster_name.clone(),
            settings: config.settings.clone(),
            timing: config.timing.clone(),
            failure: failure.clone(),
            turn: tokio::sync::Mutex::new(()),
        });
        let handler = Handler {
            raft: raft.clone(),
            auth: auth.clone(),
            members: members.clone(),
            elections: elections.clone(),
            sealer,
            snapshots,
            intake: intake.clone(),
            read_points: read_points.clone(),
            execution: config.execution,
        };
        let (observer, status) = Observer::new(
            &raft,
            leader_view.clone(),
            gate.clone(),
            log.clone(),
            auth.clone(),
            progress.clone(),
            stopped.clone(),
            failure.clone(),
            &config,
        );
        match auth.cluster() {
            Some(cluster) => {
                tracing::info!(cluster = %cluster.id, "this node belongs to a cluster")
            }
            None => tracing::info!(
                "this node belongs to no cluster yet. If it was a member and lost its disk, run `leasehold cluster replace \
                 {name} {address}`. If it is new in a running cluster, run `leasehold cluster add {address}`. Only if no \
                 cluster exists, initialise one: run `leasehold cluster init` once, with the addresses of all its nodes",
                name = config.name,
                address = config.client_address
            ),
        }
        let proposer = Proposer {
            raft: raft.clone(),
            queue,
            leader_view,
            quorum: gate,
            progress: progress.clone(),
            stop: stopped.clone(),
            peers,
            latencies,
            clock,
            timing: config.timing.clone(),
            limits: config.limits.clone(),
            state: TurnState::default(),
        };
        let (barriers, waiting) = mpsc::channel(barrier::WAITERS_MAX);

        supervisor.start("consensus", || raft.run());
        let proposer = supervisor.spawn::<RT>("proposer", proposer.run());
        let proposer = proposer.map(|_| ()).boxed().shared();
        let barriers_served = barrier::serve(read_points, progress, waiting);
        drop(supervisor.spawn::<RT>("barriers", barriers_served));
        drop(supervisor.spawn::<RT>("observer", observer.run()));
        drop(supervisor.spawn::<RT>("elections", elections.run(stopped.clone())));
        drop(supervisor.spawn::<RT>("prober", prober::run(members.clone(), stopped.clone())));
        drop(supervisor.spawn::<RT>("members", members.clone().run(stopped)));
        let handler = Arc::new(handler);
        let inner = Inner {
            runtime,
            consensus: members,
            barriers,
            status,
            feed,
            stop,
            handler,
            auth,
            proposer,
            log_ended,
            failure,
        };
        Node { inner: Arc::new(inner) }
    }
}

/// Creates the supervisor. It records the end of an essential task as the failure of the node,
/// unless the node is stopping.
fn supervisor(failure: &Failure, stopped: &Watched<bool>) -> Supervisor {
    let (failure, stopped) = (failure.clone(), stopped.clone());
    Supervisor::new(move |task| {
        if !*stopped.borrow() {
            failure.record(task.into());
        }
    })
}

/// The library refuses writes if no heartbeat was answered within this time, and it ignores answers
/// that take longer than one heartbeat interval. So the time is endless: ten years. [`QuorumGate`]
/// and [`Elections`] decide in its place.
const LIBRARY_TRUST_MS: u64 = 10 * 365 * 24 * 3600 * 1000;

/// The consensus library's configuration. All other values keep the library's defaults.
fn library_config(config: &NodeConfig) -> Result<Config, openraft::ConfigError> {
    let NodeConfig { timing, snapshots, .. } = config;
    let ms =
        |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let Timing { heartbeat, election_max, answer_max, .. } = timing;
    let SnapshotPolicy { entries, keep, .. } = snapshots;
    let library = Config {
        cluster_name: config.cluster_name.to_string(),
        heartbeat_interval: ms(*heartbeat),
        enable_elect: false,
        // Without its own elections, the library uses this value only as the timeout of votes and
        // transfers.
        election_timeout_min: ms(*answer_max),
        election_timeout_max: LIBRARY_TRUST_MS,
        install_snapshot_timeout: ms(timing.snapshot_whole),
        snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(*entries),
        max_in_snapshot_log_to_keep: *keep,
        // The library uses the value only for a learner that it waits for itself, which never
        // happens here.
        replication_lag_threshold: entries.saturating_mul(2).saturating_add(*keep),
        // A restarted leader must win a new election, because its lease clock was lost with the
        // process.
        enable_leader_restore: Some(false),
        // The first retry waits one heartbeat interval, later ones up to `election_max`.
        backoff: format!("{}ms ...{}ms", ms(*heartbeat), ms(*election_max)),
        ..Config::default()
    };
    library.validate()
}
