//! Tracks which cluster this node belongs to.
//!
//! The cluster's id and secret are in every log entry that lists the members. The first of these
//! entries is the first entry of the log. So a node belongs to a cluster from the moment when it
//! stores this entry, committed or not, until an operator empties its disk.

use std::sync::{Arc, OnceLock};

use leasehold_types::ClusterId;

use crate::library::types::{ClusterKey, Membership};

/// A membership entry belongs to a different cluster than this node. This can only happen if two
/// clusters added the node concurrently.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "this node belongs to cluster {own:?}, but was made a member of {listed:?}; empty its \
     data directory"
)]
pub(crate) struct OtherCluster {
    own: ClusterId,
    listed: ClusterId,
}

/// The cluster of this node, shared by all clones. The log and the state machine set it before they
/// acknowledge an entry or a snapshot.
#[derive(Clone, Debug, Default)]
pub struct ClusterIdentity(Arc<OnceLock<Arc<ClusterKey>>>);

impl ClusterIdentity {
    /// Sets the cluster from a membership entry, or checks that it matches.
    pub(crate) fn learn(&self, members: &Membership) -> Result<(), OtherCluster> {
        let Some(listed) = ClusterKey::from_members(members) else { return Ok(()) };
        match self.0.get_or_init(|| listed.clone()) {
            own if own == listed => Ok(()),
            own => Err(OtherCluster { own: own.id.clone(), listed: listed.id.clone() }),
        }
    }

    /// The cluster's secret, if this node belongs to a cluster. A transport must never send it.
    pub fn secret(&self) -> Option<[u8; 16]> {
        self.0.get().map(|cluster| cluster.secret.0)
    }

    /// `None` on a node that belongs to no cluster yet.
    pub(crate) fn cluster(&self) -> Option<Arc<ClusterKey>> {
        self.0.get().cloned()
    }
}
