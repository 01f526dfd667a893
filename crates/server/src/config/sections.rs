//! The sections of the config file, with the same keys as in the file and all defaults.

use std::path::PathBuf;
use std::time::Duration;

use leasehold_core::Settings;
use leasehold_host::{HttpSection, LogSection, TlsSection};
use leasehold_limits::NodeLimits;
use leasehold_raft::{SnapshotPolicy, Timing};
use leasehold_types::LeaseTtl;
use serde::{Deserialize, Serialize};

use super::Config;

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Raw {
    pub(super) cluster_name: Option<String>,
    pub(super) name: Option<String>,
    pub(super) data_dir: Option<PathBuf>,
    pub(super) client_listen: Option<String>,
    pub(super) peer_listen: Option<String>,
    pub(super) client_address: Option<String>,
    pub(super) peer_address: Option<String>,
    pub(super) runtime_threads: Option<usize>,
    pub(super) access: Option<PathBuf>,
    pub(super) grant_keys: Option<PathBuf>,
    pub(super) prefixes: Vec<String>,
    pub(super) http: HttpSection,
    pub(super) tls: TlsSection,
    pub(super) peer_tls: TlsSection,
    pub(super) timing: TimingSection,
    pub(super) limits: NodeLimits,
    pub(super) snapshots: SnapshotPolicy,
    pub(super) cluster: RawCluster,
    pub(super) log: LogSection,
}

impl From<&Config> for Raw {
    fn from(config: &Config) -> Self {
        Self {
            cluster_name: Some(config.cluster_name.to_string()),
            name: Some(config.name.to_string()),
            data_dir: Some(config.data_dir.clone()),
            client_listen: Some(config.client_listen.to_string()),
            peer_listen: Some(config.peer_listen.to_string()),
            client_address: Some(config.client_address.to_string()),
            peer_address: Some(config.peer_address.to_string()),
            runtime_threads: Some(config.runtime_threads),
            access: config.access.clone(),
            grant_keys: config.grant_keys.clone(),
            prefixes: config.monitor.prefixes.to_vec(),
            http: (&config.monitor).into(),
            tls: config.tls.section(config.client_listen),
            peer_tls: config.peer_tls.section(config.peer_listen),
            timing: config.timing.clone(),
            limits: config.limits.clone(),
            snapshots: config.snapshots.clone(),
            cluster: (&config.cluster).into(),
            log: (&config.log).into(),
        }
    }
}

/// One thread is the fastest for clients that use streams, because the state machine is a single
/// task. Many clients with unary calls gain from a second thread.
pub(super) const RUNTIME_THREADS: usize = 1;

/// Durations of one node. No decision about a lease depends on them.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct TimingSection {
    /// Interval between the leader's heartbeats: 5 ms to a third of `election_min`.
    #[serde(with = "humantime_serde")]
    pub heartbeat: Duration,
    /// A follower that has lost its leader waits for a random time before it starts an election.
    /// This is the minimum of that time: 15 ms or more.
    #[serde(with = "humantime_serde")]
    pub election_min: Duration,
    /// The maximum of the random time before an election. Also how long a leader must be silent
    /// before a follower considers it lost: above `election_min`, up to 60 s.
    #[serde(with = "humantime_serde")]
    pub election_max: Duration,
    /// How long a stopping node waits for the calls under way: 0 to 5 min.
    #[serde(with = "humantime_serde")]
    pub drain: Duration,
    /// A client connection idle for this long is probed: 100 ms to 1 h.
    #[serde(with = "humantime_serde")]
    pub client_keepalive: Duration,
    /// If the client does not answer a probe within this time, the node closes the connection and
    /// stops renewing the claims of its waiting calls: 100 ms to 1 h.
    #[serde(with = "humantime_serde")]
    pub client_keepalive_timeout: Duration,
    /// How often a watch without events receives its current revision: 10 ms to 1 h.
    #[serde(with = "humantime_serde")]
    pub watch_progress: Duration,
    /// How long a member must be silent before the leader replaces it by a node on an empty disk
    /// that has the same name and address: 1 s to 365 days. Zero: never.
    #[serde(with = "humantime_serde")]
    pub replace_emptied: Duration,
}

impl Default for TimingSection {
    fn default() -> Self {
        let Timing { heartbeat, election_min, election_max, .. } = Timing::default();
        Self {
            heartbeat,
            election_min,
            election_max,
            drain: Duration::from_secs(5),
            client_keepalive: Duration::from_secs(5),
            client_keepalive_timeout: Duration::from_secs(5),
            watch_progress: Duration::from_secs(5),
            replace_emptied: Duration::ZERO,
        }
    }
}

#[derive(Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RawCluster {
    pub(super) claims_max: u64,
    pub(super) claim_bytes_max: u64,
    pub(super) waiters_per_resource_max: u64,
    pub(super) claims_per_client_max: u64,
    pub(super) waiters_per_client_max: u64,
    #[serde(with = "humantime_serde")]
    pub(super) ttl_min: Duration,
    #[serde(with = "humantime_serde")]
    pub(super) ttl_max: Duration,
    #[serde(with = "humantime_serde")]
    pub(super) lock_delay_max: Duration,
    #[serde(with = "humantime_serde")]
    pub(super) ended_memory: Duration,
    pub(super) ended_memory_max: u64,
    #[serde(with = "humantime_serde")]
    pub(super) stamp_interval: Duration,
    pub(super) ends_per_entry: u64,
}

impl Default for RawCluster {
    fn default() -> Self {
        Self::from(&Settings::default())
    }
}

impl From<&Settings> for RawCluster {
    fn from(settings: &Settings) -> Self {
        Self {
            claims_max: settings.claims_max,
            claim_bytes_max: settings.claim_bytes_max,
            waiters_per_resource_max: settings.waiters_per_resource_max,
            claims_per_client_max: settings.claims_per_client_max,
            waiters_per_client_max: settings.waiters_per_client_max,
            ttl_min: LeaseTtl::as_duration(settings.ttl_min),
            ttl_max: LeaseTtl::as_duration(settings.ttl_max),
            lock_delay_max: Duration::from_millis(settings.lock_delay_max.as_ms()),
            ended_memory: Duration::from_millis(settings.ended_memory_ms),
            ended_memory_max: settings.ended_memory_max,
            stamp_interval: Duration::from_millis(settings.stamp_interval_ms),
            ends_per_entry: settings.ends_per_entry,
        }
    }
}

/// The default log filter. It hides the consensus library, which logs its whole state at `info` and
/// every unanswered message at `warn`. The node itself logs which peers are silent or refused.
pub(super) const LOG_FILTER: &str = "info,openraft=error,openraft::raft=off";
