//! Starts a node: recovers its log and snapshot from disk, connects its components and starts their
//! tasks.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_clock::Clock;
use leasehold_disk::{
    ADVICE, Disk, Identity, PeerMemory, StreamOptions, SyncedGroup, remove_temporaries,
};
use leasehold_host::supervise;
use leasehold_net::Tokio;
use leasehold_types::{BadField, command_line};
use openraft::Config;
use openraft_rt::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::{broadcast, mpsc};

use super::handler::Handler;
use super::observer::Observer;
use super::{Inner, Node};
use crate::barrier::{ReadIndexes, WAITERS_MAX};
use crate::config::timing::Timing;
use crate::config::{Member, NodeConfig, SnapshotPolicy};
use crate::identity::ClusterIdentity;
use crate::leadership::election::Elections;
use crate::leadership::prober;
use crate::leadership::quorum_gate::QuorumGate;
use crate::library::adapter::Adapter;
use crate::log::recover::recover;
use crate::log::store::LogStore;
use crate::membership::Members;
use crate::peer::auth::PeerAuth;
use crate::peer::calls::Peers;
use crate::peer::directory::Directory;
use crate::peer::failure_detector::LeaderDetector;
use crate::peer::latency::Latencies;
use crate::peer::leader_view::LeaderWatch;
use crate::peer::network::{NetworkFactory, Shared};
use crate::peer::rollback::RollbackDetector;
use crate::peer::transport::Transport;
use crate::propose::Proposer;
use crate::propose::queue::Queue;
use crate::replica::{Raft, Replica};
use crate::state_machine::change::Change;
use crate::state_machine::progress::Progress;
use crate::state_machine::snapshot::SnapshotFile;
use crate::state_machine::{Outputs, StateMachine};
use crate::status::Failure;
use crate::watch::watch_channel;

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

/// The error for a log and a snapshot that are intact but do not match, because one is outdated or
/// from another node.
pub(crate) fn snapshot_mismatch(error: &dyn std::error::Error) -> StartError {
    // No `with_causes` here, because openraft's errors already include their causes.
    StartError::Storage {
        why: format!(
            "the log and the file `snapshot` do not match: {error}. If the disk failed, repair it; \
             otherwise, {ADVICE}"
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
    // Never inlined, because each calling crate would otherwise compile all the node's generic code
    // again.
    #[inline(never)]
    pub fn tokio() -> Self {
        Self { start: |startup| start::<TokioRuntime>(startup, Arc::new(Tokio)).boxed() }
    }

    /// Uses a custom runtime, such as a simulator's.
    #[must_use]
    pub fn of<RT: AsyncRuntime>() -> Self {
        Self { start: |startup| start::<RT>(startup, Arc::new(Adapter::<RT>::new())).boxed() }
    }
}

/// The arguments of [`Node::start_with_feed`].
struct Startup {
    feed: broadcast::Sender<Change>,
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
    /// On an empty disk, the node waits until it is added to a cluster by [`Node::init`], or by
    /// [`Node::change_members`] on another node.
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
    /// there is one, and every batch after it. The start yields after about a thousand changes,
    /// so that the receiver can keep up.
    pub async fn start_with_feed(
        runtime: Runtime,
        feed: broadcast::Sender<Change>,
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
    let library = Arc::new(library_config(&config).map_err(storage)?);
    let NodeConfig { name, client_address, peer_address, timing, limits, execution, .. } = config;
    let own = Member { disk_id: identity.disk_id, name, client_address, peer_address };
    let (id, cluster, directory) =
        (own.node_id(), ClusterIdentity::default(), Directory::default());
    let ((stop, stopped), failure) = (watch_channel(false), Failure::none());

    // Recover the state and the log.
    remove_temporaries(&*disk).map_err(storage)?;
    let memory = PeerMemory::open(disk.clone()).map_err(storage)?;
    let (publisher, progress) = watch_channel(Progress::default());
    let outputs = Outputs { progress: publisher, feed: feed.clone(), identity: cluster.clone() };
    let snapshots = SnapshotFile::new(disk.clone());
    let machine = StateMachine::open(snapshots, outputs, clock.clone(), execution);
    let machine = machine.map_err(storage)?;
    let options = StreamOptions {
        segment_bytes: limits.segment_bytes,
        step_bytes: limits.segment_step_bytes,
        ..StreamOptions::new(own.disk_id)
    };
    let recovered = recover(disk.clone(), options).map_err(storage)?;
    tracing::info!(report = ?recovered.report, "the log was recovered");
    let reached = SyncedGroup::new(recovered.stream.synced_group());
    identity.opened(&*disk, reached.get()).map_err(storage)?;
    let store = LogStore::start(recovered, execution, cluster.clone(), reached.clone());
    let (store, log_ended): (LogStore<RT>, _) = store.map_err(storage)?;
    let (log, sealer) = (store.reader(), Arc::new(store.sealer()));

    // Connect openraft to the peers.
    let save_every = limits.groups_unsaved_max;
    let rollback =
        RollbackDetector::new(own.clone(), memory, directory.clone(), failure.clone(), save_every);
    let auth = PeerAuth::new(own, &identity.start, reached, cluster, rollback, clock.clone());
    let peers = Arc::new(Peers::new(transport, auth, execution));
    let quorum = Arc::new(QuorumGate::new(timing.clone()));
    let latencies = Arc::new(Latencies::new(id, store.syncs(), timing.clone()));
    let network = NetworkFactory(Arc::new(Shared {
        peers: peers.clone(),
        gate: quorum.clone(),
        latencies: latencies.clone(),
        directory: directory.clone(),
        log: log.clone(),
        timing: timing.clone(),
        snapshot_chunk_bytes: limits.snapshot_chunk_bytes,
        acknowledged_max: Arc::default(),
        timeouts: Default::default(),
    }));
    let raft = Raft::<RT>::build(id, library, network, store, machine).await;
    let raft = raft.map_err(|error| snapshot_mismatch(&error))?;
    let (metrics, detector) = (raft.server_metrics(), LeaderDetector::new(timing.heartbeat));
    let replica = Arc::new(Replica {
        leader_view: LeaderWatch { metrics, detector, directory: directory.clone() },
        raft,
        log,
        progress,
        peers,
        directory,
        quorum,
        latencies,
        timing,
        started: clock.read(),
        failure,
        stop: stopped,
    });
    log_cluster(&replica.peers.auth);

    // Start the tasks.
    let queue = Arc::new(Queue::new(limits.configured.clone()));
    let read_indexes = Arc::new(ReadIndexes { replica: replica.clone(), queue: queue.clone() });
    let elections = Arc::new(Elections::new(replica.clone()));
    let members = Arc::new(Members {
        replica: replica.clone(),
        read_indexes: read_indexes.clone(),
        cluster_name: config.cluster_name,
        settings: config.settings,
        changing: Default::default(),
    });
    let (observer, status) = Observer::new(replica.clone(), config.snapshots);
    let proposer = Proposer::new(replica.clone(), queue, clock.clone(), limits);
    let (barriers, waiting) = mpsc::channel(WAITERS_MAX);
    replica.raft.run();
    let proposer = spawn(&replica, "proposer", proposer.run());
    drop(spawn(&replica, "barriers", read_indexes.serve(waiting)));
    drop(spawn(&replica, "observer", observer.run()));
    drop(spawn(&replica, "elections", elections.clone().run()));
    drop(spawn(&replica, "prober", prober::run(replica.clone(), sealer.clone())));
    drop(spawn(&replica, "members", members.clone().run()));
    let inner = Inner {
        runtime,
        clock,
        consensus: members.clone(),
        barriers,
        status,
        feed,
        stop,
        auth: replica.peers.auth.clone(),
        proposer: proposer.map(drop).boxed().shared(),
        log_ended: log_ended.map(drop).boxed().shared(),
        failure: replica.failure.clone(),
        handler: Arc::new(Arc::new(Handler { replica, members, elections, sealer })),
    };
    Ok(Node { inner: Arc::new(inner), relay: None })
}

fn log_cluster(auth: &PeerAuth) {
    let Member { name, client_address: address, .. } = &auth.own;
    match auth.cluster() {
        Some(cluster) => tracing::info!(cluster = %cluster.id, "this node belongs to a cluster"),
        None => tracing::info!(
            "this node does not belong to a cluster yet. If it is a member that has lost its disk, \
             and the others still serve, run `{}`. If it is new in a running cluster, run `{}`. \
             Otherwise run `leasehold status` with all nodes in --endpoints for the next steps",
            command_line("cluster replace", &[name.as_str()], ""),
            command_line("cluster add", &[address.as_str()], "")
        ),
    }
}

/// Starts an essential task. If it ends before the node stops, the node fails.
fn spawn<RT: AsyncRuntime>(
    replica: &Replica<RT>,
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) -> RT::JoinHandle<()> {
    let (failure, stopped) = (replica.failure.clone(), replica.stop.clone());
    let task = supervise(name, task).map(move |ended| {
        if !*stopped.borrow() {
            failure.record(ended.into());
        }
    });
    RT::spawn(task.boxed())
}

/// Openraft's leader lease, effectively infinite (ten years), because a fixed timeout cannot adapt
/// to the measured latencies. [`QuorumGate`] and [`Elections`] replace it.
const LIBRARY_LEADER_LEASE_MS: u64 = 10 * 365 * 24 * 3600 * 1000;

/// Builds openraft's configuration. Values that are not set here keep their defaults.
fn library_config(config: &NodeConfig) -> Result<Config, openraft::ConfigError> {
    let NodeConfig { timing, snapshots, .. } = config;
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let Timing { heartbeat, election_max, rpc_timeout, .. } = timing;
    let SnapshotPolicy { entries, keep_entries: keep, .. } = snapshots;
    let library = Config {
        cluster_name: config.cluster_name.to_string(),
        heartbeat_interval: ms(*heartbeat),
        enable_elect: false,
        // Openraft's election timer is disabled, so this value is only the timeout for votes and
        // leadership transfers.
        election_timeout_min: ms(*rpc_timeout),
        election_timeout_max: LIBRARY_LEADER_LEASE_MS,
        install_snapshot_timeout: ms(timing.snapshot_whole),
        // `Compactor` triggers the snapshots.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: *keep,
        // Unused, because this crate never asks openraft to wait for a learner.
        replication_lag_threshold: entries.saturating_mul(2).saturating_add(*keep),
        // A restarted leader starts as a follower. Otherwise openraft would start an election
        // without a pre-vote.
        enable_leader_restore: Some(false),
        // The first retry waits one heartbeat interval, later ones up to `election_max`.
        backoff: Some(format!("{}ms ...{}ms", ms(*heartbeat), ms(*election_max))),
        ..Config::default()
    };
    library.validate()
}
