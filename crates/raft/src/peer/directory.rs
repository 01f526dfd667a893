//! The names and addresses of the members, as they last introduced themselves. The log has those
//! with which each member was added.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_core::DataVersion;
use leasehold_types::NodeId;
use parking_lot::RwLock;

use crate::config::Member;

/// What other nodes said of themselves, by id. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directory {
    heard: Arc<RwLock<BTreeMap<NodeId, (Member, DataVersion)>>>,
}

impl Directory {
    /// Records how a node introduces itself, and the newest version of the data that it shares with
    /// this node.
    pub(crate) fn hear(&self, node_id: NodeId, member: Member, version: DataVersion) {
        let mut heard = self.heard.write();
        heard.insert(node_id, (member, version));
    }

    /// Records that a node was restarted. It may run an older program now.
    pub(crate) fn restarted(&self, node_id: NodeId) {
        let mut heard = self.heard.write();
        if let Some((_, version)) = heard.get_mut(&node_id) {
            *version = DataVersion::OLDEST;
        }
    }

    /// The newest version of the data that a node reads. A node that this one has not talked to
    /// counts as old.
    pub(crate) fn version(&self, node_id: NodeId) -> DataVersion {
        let heard = self.heard.read();
        heard.get(&node_id).map_or(DataVersion::OLDEST, |(_, version)| *version)
    }

    /// The member as it last introduced itself, or else as in the log.
    pub(crate) fn member(&self, logged: &Member) -> Member {
        let heard = self.heard.read();
        heard.get(&logged.node_id()).map_or_else(
            || logged.clone(),
            // A node does not tell the id of its disk.
            |(heard, _)| Member { disk_id: logged.disk_id, ..heard.clone() },
        )
    }
}

#[cfg(test)]
mod tests {
    use leasehold_types::Address;

    use super::*;

    #[test]
    fn the_address_that_a_node_tells_wins_over_the_one_in_the_log() {
        let (logged, other) = (Member::example(1), Member::example(2));
        let moved = Address::new("address", "moved:1").expect("a port");
        let moved = Member { client_address: moved, ..logged.clone() };
        let directory = Directory::default();
        directory.hear(logged.node_id(), moved.clone(), DataVersion::NEWEST);
        assert_eq!(directory.member(&logged), moved);
        assert_eq!(directory.member(&other), other);
    }
}
