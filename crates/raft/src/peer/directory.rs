//! The names and addresses that the members last advertised. The names and addresses in the log may
//! be stale.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_core::DataVersion;
use leasehold_types::NodeId;
use parking_lot::RwLock;

use crate::config::Member;

/// The advertised name, addresses, data version and time of each node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directory {
    heard: Arc<RwLock<BTreeMap<NodeId, (Member, DataVersion)>>>,
    time_tokens: Arc<RwLock<BTreeMap<NodeId, u64>>>,
}

impl Directory {
    /// Records a node's advertised name and addresses, and the newest data version that both nodes
    /// support.
    pub(crate) fn record_advertised(&self, node_id: NodeId, member: Member, version: DataVersion) {
        let mut heard = self.heard.write();
        heard.insert(node_id, (member, version));
    }

    /// Records the token of the time that a node's clock has just shown.
    pub(crate) fn record_time_token(&self, node_id: NodeId, token: u64) {
        self.time_tokens.write().insert(node_id, token);
    }

    /// The token of the time that a node's clock last showed. 0 for an unknown node.
    pub(crate) fn time_token(&self, node_id: NodeId) -> u64 {
        self.time_tokens.read().get(&node_id).copied().unwrap_or_default()
    }

    /// Records that a node was restarted. It may run an older binary now.
    pub(crate) fn record_restart(&self, node_id: NodeId) {
        let mut heard = self.heard.write();
        if let Some((_, version)) = heard.get_mut(&node_id) {
            *version = DataVersion::OLDEST;
        }
    }

    /// The newest data version that a node supports. Defaults to the oldest version for an unknown
    /// node.
    pub(crate) fn version(&self, node_id: NodeId) -> DataVersion {
        let heard = self.heard.read();
        heard.get(&node_id).map_or(DataVersion::OLDEST, |(_, version)| *version)
    }

    /// The member with its last advertised name and addresses, falling back to those in the log.
    pub(crate) fn member(&self, logged: &Member) -> Member {
        let heard = self.heard.read();
        heard.get(&logged.node_id()).map_or_else(
            || logged.clone(),
            // Nodes do not advertise their disk id.
            |(heard, _)| Member { disk_id: logged.disk_id, ..heard.clone() },
        )
    }
}

#[cfg(test)]
mod tests {
    use leasehold_types::Address;

    use super::*;

    #[test]
    fn an_advertised_address_overrides_the_one_in_the_log() {
        let (logged, other) = (Member::example(1), Member::example(2));
        let moved = Address::new("address", "moved:1").expect("a port");
        let moved = Member { client_address: moved, ..logged.clone() };
        let directory = Directory::default();
        directory.record_advertised(logged.node_id(), moved.clone(), DataVersion::NEWEST);
        assert_eq!(directory.member(&logged), moved);
        assert_eq!(directory.member(&other), other);
    }
}
