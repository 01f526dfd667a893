//! S11: a term has at most one leader. The term of a node never decreases, and its applied index
//! does not decrease while it runs. Only a disk fault stops a node or keeps it from starting.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold_raft::Role;

use super::Oracle;
use crate::simulation::event::{SimEvent, is_removal};

#[derive(Default)]
pub(super) struct ReplicationOracle {
    /// The leader of each term: its machine, and the number of its disk.
    leaders: BTreeMap<u64, (u64, u64)>,
    terms: BTreeMap<u64, u64>,
    applied: BTreeMap<u64, u64>,
    faulty_disks: BTreeSet<u64>,
    /// The nodes that are being removed. They stop when they notice it.
    leaving: BTreeSet<u64>,
    /// Number of disk replacements per machine. Each gives the machine a new node id.
    disks: BTreeMap<u64, u64>,
}

impl Oracle for ReplicationOracle {
    fn name(&self) -> &'static str {
        "S11 replication"
    }

    fn observe(&mut self, _: Duration, sim_event: &SimEvent) -> Result<(), String> {
        match sim_event {
            SimEvent::DiskFaultInjected { node } => _ = self.faulty_disks.insert(*node),
            SimEvent::RemovalStarted { node } => _ = self.leaving.insert(*node),
            SimEvent::NewDisk { node } => {
                *self.disks.entry(*node).or_default() += 1;
                self.terms.remove(node);
                self.faulty_disks.remove(node);
                self.leaving.remove(node);
            }
            SimEvent::Failed { node, why } if is_removal(why) && !self.leaving.contains(node) => {
                return Err(format!("node {node} stopped, but was not removed"));
            }
            SimEvent::Failed { node, why }
                if !is_removal(why) && !self.faulty_disks.contains(node) =>
            {
                return Err(format!("node {node} stopped without a disk fault: {why}"));
            }
            SimEvent::Booted { node, outcome } => {
                self.applied.remove(node);
                match outcome {
                    Err(why) if !self.faulty_disks.contains(node) => {
                        return Err(format!("node {node} does not start: {why}"));
                    }
                    _ => {}
                }
            }
            SimEvent::RoleChanged { node, term, role, applied, .. } => {
                self.check_status(*node, *term, *role, *applied)?
            }
            _ => {}
        }
        Ok(())
    }
}

impl ReplicationOracle {
    fn check_status(
        &mut self,
        node: u64,
        term: u64,
        role: Role,
        applied: Option<u64>,
    ) -> Result<(), String> {
        if role == Role::Leader {
            let disk = self.disks.get(&node).copied().unwrap_or_default();
            let leader = *self.leaders.entry(term).or_insert((node, disk));
            if leader != (node, disk) {
                return Err(format!(
                    "nodes {leader:?} and {:?} both lead in term {term}",
                    (node, disk)
                ));
            }
        }
        let (last_term, last_applied) =
            (self.terms.entry(node).or_default(), self.applied.entry(node).or_default());
        if term < *last_term && role != Role::Stopped && !self.faulty_disks.contains(&node) {
            return Err(format!("node {node} went from term {last_term} back to {term}"));
        }
        if applied.is_some_and(|applied| applied < *last_applied) {
            return Err(format!("node {node} went from {last_applied} applied to {applied:?}"));
        }
        *last_term = term;
        *last_applied = applied.unwrap_or(*last_applied);
        Ok(())
    }
}
