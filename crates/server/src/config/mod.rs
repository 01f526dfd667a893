//! The configuration of a node.
//!
//! Most values belong to **this node** and may differ between nodes. The `[cluster]` section
//! belongs to the **cluster**: its values are copied into the replicated state when the cluster is
//! initialised. Later, only `leasehold cluster set` changes them. All nodes must apply commands
//! with the same settings, because two nodes that clamp a ttl differently would diverge.
//!
//! A file is checked in two steps. Parsing it into [`sections`] refuses unknown keys and wrong
//! types. Converting these to a [`Config`] checks every bound, and the relations between values.

mod check;
mod duration;
mod sections;
mod setting;
mod written;

use std::net::SocketAddr;
use std::path::PathBuf;

use leasehold_core::Settings;
use leasehold_host::{
    BadConfig, ConfigError, ConfigSources, LogConfig, MonitorConfig, PortSecurity, config_text,
    load_config, parse_config,
};
use leasehold_limits::NodeLimits;
use leasehold_raft::SnapshotPolicy;
use leasehold_types::{Address, Name};

pub use sections::TimingSection;
pub(crate) use setting::{settings_as_text, with_setting, with_settings};
pub use written::ExplicitSettings;

/// A node's configuration, every value checked.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The name of the cluster that this node belongs to, or may initialise.
    pub cluster_name: Name,
    /// This node's human-readable name. Defaults to the hostname.
    pub name: Name,
    /// The directory for all durable files. Created with mode 0700 if it does not exist.
    pub data_dir: PathBuf,
    /// The address that clients connect to.
    pub client_listen: SocketAddr,
    /// The address that other nodes connect to.
    pub peer_listen: SocketAddr,
    /// The address at which clients reach this node. By default, `client_listen`.
    pub advertise_client_address: Address,
    /// The address at which the other members reach this node. By default, `peer_listen`.
    pub advertise_peer_address: Address,
    /// Number of threads that serve clients: 1 to 64. All other tasks run on the runtime in which
    /// [`crate::serve()`] is called.
    pub runtime_threads: usize,
    /// The access file. `None` disables access control.
    pub access: Option<PathBuf>,
    /// TLS settings of the client port.
    pub tls: PortSecurity,
    /// TLS settings of the peer port and of outgoing peer connections.
    pub peer_tls: PortSecurity,
    /// The metrics port, and the resource groups in metrics and in the history.
    pub monitor: MonitorConfig,
    /// Timeouts and intervals.
    pub timing: TimingSection,
    /// Limits of this node.
    pub limits: NodeLimits,
    /// When snapshots are taken.
    pub snapshots: SnapshotPolicy,
    /// Initial values of the replicated settings, used only when the cluster is initialised.
    pub cluster: Settings,
    /// The keys of `cluster` that the operator has set explicitly.
    pub written_settings: ExplicitSettings,
    /// Log format and filter. The program must set up logging before it calls [`crate::serve()`].
    pub log: LogConfig,
}

impl Config {
    /// Reads and checks a config, without any other effect.
    ///
    /// # Errors
    /// [`ConfigError`], which names the file or the environment variable, and the key of a
    /// bad value.
    pub fn load(sources: &ConfigSources) -> Result<Self, ConfigError> {
        load_config::<sections::RawConfig, _>(sources)
    }

    /// Renders the config as TOML with all keys, except that `[cluster]` has only the explicitly
    /// set ones.
    pub fn to_toml(&self) -> String {
        config_text(&sections::RawConfig::from(self)) + &self.written_settings.to_toml()
    }

    /// Parses and checks the text of a config file.
    pub fn parse(text: &str) -> Result<Self, BadConfig> {
        parse_config::<sections::RawConfig, _>(text)
    }
}
