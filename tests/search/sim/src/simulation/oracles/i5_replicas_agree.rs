//! I5: the same log prefix gives the same state, byte for byte, and the same events.

use std::collections::BTreeMap;

use leasehold_raft::{AppliedBatch, Change};

use crate::simulation::event::SimEvent;

pub(super) const NAME: &str = "I5 replicas agree";

/// The batch at each log index, and the digest of the state at each revision.
#[derive(Default)]
pub(super) struct MergedLog {
    batches: BTreeMap<u64, AppliedBatch>,
    /// The log index of the last batch that the other oracles have checked.
    newest: Option<u64>,
    states: BTreeMap<u64, (u64, u64)>,
}

impl MergedLog {
    pub(super) fn observe(&mut self, sim_event: &SimEvent) -> Result<(), String> {
        match sim_event {
            SimEvent::Applied { node, change } => match change {
                Change::Batch(batch) => self.applied(*node, batch),
                Change::SnapshotInstalled { .. } => Ok(()),
            },
            SimEvent::State { node, state } => {
                let (first, digest) =
                    *self.states.entry(state.revision.0).or_insert((*node, state.digest));
                match digest == state.digest {
                    true => Ok(()),
                    false => Err(format!(
                        "nodes {first} and {node} differ at revision {}",
                        state.revision
                    )),
                }
            }
            _ => Ok(()),
        }
    }

    fn applied(&mut self, node: u64, batch: &AppliedBatch) -> Result<(), String> {
        let (index, batch) =
            (batch.log_index, &AppliedBatch { is_proposed_here: false, ..batch.clone() });
        match self.batches.get(&index) {
            Some(known) if known == batch => Ok(()),
            Some(known) => {
                Err(format!("node {node} applied {batch:?} at {index}, another {known:?}"))
            }
            None if self.batches.last_key_value().is_some_and(|(last, _)| *last > index) => {
                Err(format!("node {node} applied {batch:?} at {index}, where others had nothing"))
            }
            None => {
                self.batches.insert(index, batch.clone());
                Ok(())
            }
        }
    }

    /// Whether this batch is new to the other oracles. Returns true only once for each batch.
    pub(super) fn is_new(&mut self, batch: &AppliedBatch) -> bool {
        let is_new = Some(batch.log_index) > self.newest;
        if is_new {
            self.newest = Some(batch.log_index);
        }
        is_new
    }
}
