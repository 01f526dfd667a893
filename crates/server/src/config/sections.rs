//! The sections of the config file, with the same keys as in the file and all defaults.

use std::path::PathBuf;
use std::time::Duration;

use leasehold_core::Settings;
use leasehold_host::{LogSection, MetricsSection, TlsSection};
use leasehold_limits::NodeLimits;
use leasehold_raft::{SnapshotPolicy, Timing};
use leasehold_types::LeaseTtl;
use serde::{Deserialize, Serialize};

use super::{Config, duration};

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RawConfig {
    pub(super) cluster_name: Option<String>,
    pub(super) name: Option<String>,
    pub(super) data_dir: Option<PathBuf>,
    pub(super) client_listen: Option<String>,
    pub(super) peer_listen: Option<String>,
    pub(super) advertise_client_address: Option<String>,
    pub(super) advertise_peer_address: Option<String>,
    pub(super) runtime_threads: Option<usize>,
    pub(super) access: Option<PathBuf>,
    pub(super) monitored_prefixes: Vec<String>,
    pub(super) metrics: MetricsSection,
    pub(super) tls: TlsSection,
    pub(super) peer_tls: TlsSection,
    pub(super) timing: TimingSection,
    pub(super) limits: NodeLimits,
    pub(super) snapshots: SnapshotPolicy,
    #[serde(skip_serializing)]
    pub(super) cluster: RawCluster,
    pub(super) log: LogSection,
}

impl From<&Config> for RawConfig {
    fn from(config: &Config) -> Self {
        Self {
            cluster_name: Some(config.cluster_name.to_string()),
            name: Some(config.name.to_string()),
            data_dir: Some(config.data_dir.clone()),
            client_listen: Some(config.client_listen.to_string()),
            peer_listen: Some(config.peer_listen.to_string()),
            advertise_client_address: Some(config.advertise_client_address.to_string()),
            advertise_peer_address: Some(config.advertise_peer_address.to_string()),
            runtime_threads: Some(config.runtime_threads),
            access: config.access.clone(),
            monitored_prefixes: config.monitor.prefixes.to_vec(),
            metrics: (&config.monitor).into(),
            tls: config.tls.section(config.client_listen),
            peer_tls: config.peer_tls.section(config.peer_listen),
            timing: config.timing.clone(),
            limits: config.limits.clone(),
            snapshots: config.snapshots.clone(),
            cluster: RawCluster::default(),
            log: (&config.log).into(),
        }
    }
}

/// One thread is the fastest for clients that use streams, because the state machine is a single
/// task. A second thread helps if many clients make unary calls.
pub(super) const RUNTIME_THREADS: usize = 1;

/// Timeouts and intervals of one node. Lease decisions do not depend on them.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct TimingSection {
    /// Interval between the leader's heartbeats: 5 ms to a third of `election_min`.
    #[serde(with = "duration")]
    pub heartbeat: Duration,
    /// The minimum randomized delay before a follower without a leader starts an election: 15 ms or
    /// more.
    #[serde(with = "duration")]
    pub election_min: Duration,
    /// The maximum randomized delay before an election: above `election_min`, up to 60 s. A
    /// follower also considers its leader lost after this long without contact.
    #[serde(with = "duration")]
    pub election_max: Duration,
    /// The node probes a client connection after this idle time, and closes it if the probe gets no
    /// response within the same time. It is not a config key: only tests change it.
    #[serde(skip)]
    pub client_keepalive: Duration,
    /// How often a watch without events receives its current revision. The client libraries switch
    /// nodes after 12 s without a message. It is not a config key: only tests change it.
    #[serde(skip)]
    pub watch_progress: Duration,
    /// How long a member must be unreachable before the leader replaces it by a node on an empty
    /// disk that has the same name and address: 1 s to 365 days. Zero disables the replacement.
    #[serde(with = "duration")]
    pub replace_emptied_after: Duration,
}

impl Default for TimingSection {
    fn default() -> Self {
        let Timing { heartbeat, election_min, election_max, .. } = Timing::default();
        Self {
            heartbeat,
            election_min,
            election_max,
            client_keepalive: Duration::from_secs(5),
            watch_progress: Duration::from_secs(5),
            replace_emptied_after: Duration::ZERO,
        }
    }
}

/// The `[cluster]` section. A key that is not set is `None`.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RawCluster {
    pub(super) claims_max: Option<u64>,
    pub(super) claim_bytes_max: Option<u64>,
    pub(super) waiters_per_resource_max: Option<u64>,
    pub(super) claims_per_client_max: Option<u64>,
    pub(super) waiters_per_client_max: Option<u64>,
    #[serde(with = "duration::optional")]
    pub(super) ttl_min: Option<Duration>,
    #[serde(with = "duration::optional")]
    pub(super) ttl_max: Option<Duration>,
    #[serde(with = "duration::optional")]
    pub(super) lock_delay_max: Option<Duration>,
    #[serde(with = "duration::optional")]
    pub(super) request_id_retention: Option<Duration>,
    pub(super) request_ids_retained_max: Option<u64>,
}

impl From<&Settings> for RawCluster {
    fn from(settings: &Settings) -> Self {
        Self {
            claims_max: Some(settings.claims_max),
            claim_bytes_max: Some(settings.claim_bytes_max),
            waiters_per_resource_max: Some(settings.waiters_per_resource_max),
            claims_per_client_max: Some(settings.claims_per_client_max),
            waiters_per_client_max: Some(settings.waiters_per_client_max),
            ttl_min: Some(LeaseTtl::as_duration(settings.ttl_min)),
            ttl_max: Some(LeaseTtl::as_duration(settings.ttl_max)),
            lock_delay_max: Some(Duration::from_millis(settings.lock_delay_max.as_ms())),
            request_id_retention: Some(Duration::from_millis(settings.request_id_retention_ms)),
            request_ids_retained_max: Some(settings.request_ids_retained_max),
        }
    }
}

/// The default log filter. It hides most output of openraft, which logs its whole state at `info`
/// and every unanswered message at `warn`. The node itself logs which peers are unreachable or
/// refused.
pub(super) const LOG_FILTER: &str = "info,openraft=error,openraft::raft=off";
