//! Admin operations, as methods of [`Admin`]. The [`Inspector`] shows the health and the history of
//! a cluster.
//!
//! Each operation can be interrupted and retried: it completes the remaining steps. A membership
//! change succeeds only when a leader has confirmed it as committed.

mod backup;
mod backup_file;
mod change;
mod cluster;
mod error;
#[cfg(test)]
mod fault_tests;
mod handle;
mod health;
mod init;
mod init_checks;
mod inspector;
mod live_leases;
mod membership;
mod node;
mod node_infos;
mod progress;
mod readdress;
mod restore;
mod store;
mod token_lead;
mod unreachable;
mod usage;
mod witness;

pub use backup_file::cluster::ClusterBackup;
pub use backup_file::kind::{Backup, Notice, START_BYTES};
pub use backup_file::store::{StoreBackup, StoreBackupReader, StoreBackupWriter};
pub use backup_file::store_error::BadBackup;
pub use change::Transfer;
pub use cluster::GracePeriod;
pub use error::Error;
pub use handle::Admin;
pub use health::ServerKind;
pub use init::InitOptions;
pub use init_checks::{NewStore, checked_init, restore_options};
pub use inspector::Inspector;
pub use inspector::clocks::Estimate;
pub use inspector::findings::{Finding, Severity};
pub use inspector::health::{Health, ServerHealth};
pub use inspector::history::{ClaimRecord, History, HistoryQuery, rfc3339, rounded, utc};
pub use live_leases::{LiveLeases, OldestLease};
pub use membership::ClusterMembers;
pub use node::{Member, NodeReport, Role};
pub use restore::RestoredStore;
pub use store::{Adoption, LoweredFloor, MarkReset, PruneResult};
pub use usage::{PrefixUsage, Usage};
pub use witness::Replaces;
