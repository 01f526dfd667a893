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
pub use written::WrittenSettings;

/// A node's configuration, every value checked.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The name of the cluster that this node belongs to, or may initialise.
    pub cluster_name: Name,
    /// The name by which people know this node. By default, the name of its machine.
    pub name: Name,
    /// The directory for all durable files. Created with mode 0700 if it does not exist.
    pub data_dir: PathBuf,
    /// The address that clients connect to.
    pub client_listen: SocketAddr,
    /// The address that other nodes connect to.
    pub peer_listen: SocketAddr,
    /// The address at which clients reach this node. By default, `client_listen`.
    pub client_address: Address,
    /// The address at which the other members reach this node. By default, `peer_listen`.
    pub peer_address: Address,
    /// Number of threads that serve clients: 1 to 64. All other tasks run on the runtime in which
    /// [`crate::serve()`] is called.
    pub runtime_threads: usize,
    /// The file that says who may do what. `None`: everybody may do everything.
    pub access: Option<PathBuf>,
    /// The file with the keys that prove grants to stores. `None`: no proofs.
    pub grant_keys: Option<PathBuf>,
    /// How the port for clients is protected.
    pub tls: PortSecurity,
    /// How the port for other nodes is protected, and the connections to them.
    pub peer_tls: PortSecurity,
    /// The HTTP port, and the groups of resources in metrics and in the history.
    pub monitor: MonitorConfig,
    /// Timeouts and intervals.
    pub timing: TimingSection,
    /// Limits of this node.
    pub limits: NodeLimits,
    /// When snapshots are taken.
    pub snapshots: SnapshotPolicy,
    /// Initial values of the replicated settings, used only when the cluster is initialised.
    pub cluster: Settings,
    /// The part of `cluster` that the operator has written.
    pub written_settings: WrittenSettings,
    /// Log format and filter. The program must set up logging before it calls [`crate::serve()`].
    pub log: LogConfig,
}

impl Config {
    /// Reads and checks a config, without any other effect.
    ///
    /// # Errors
    /// [`ConfigError`], with the file or the variable and, for a bad value, its key.
    pub fn load(sources: &ConfigSources) -> Result<Self, ConfigError> {
        load_config::<sections::Raw, _>(sources)
    }

    /// The text of a config file with all keys, but only the written ones of `[cluster]`.
    pub fn to_toml(&self) -> String {
        config_text(&sections::Raw::from(self)) + &self.written_settings.to_toml()
    }

    /// Parses and checks the text of a config file.
    pub fn parse(text: &str) -> Result<Self, BadConfig> {
        parse_config::<sections::Raw, _>(text)
    }
}
