//! I1 to I7, as far as one state can show them: the state machine checks its own invariants.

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
