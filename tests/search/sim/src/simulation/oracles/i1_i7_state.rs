//! I1 to I7: the state machine checks the invariants that can be verified on a single state.

use std::time::Duration;

use super::Oracle;
use crate::simulation::event::SimEvent;

pub(super) struct StateInvariantOracle;

impl Oracle for StateInvariantOracle {
    fn name(&self) -> &'static str {
        "I1-I7 in one state"
    }

    fn observe(&mut self, _: Duration, sim_event: &SimEvent) -> Result<(), String> {
        match sim_event {
            SimEvent::State { node, state } if !state.broken.is_empty() => {
                Err(format!("node {node} at revision {}: {:?}", state.revision, state.broken))
            }
            _ => Ok(()),
        }
    }
}
