//! F4: the store accepts no forged token. Nor does it accept the real token of a lease that had ended
//! before the store started, because its disk may lack the mark that fences this token off.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Oracle;
use crate::simulation::event::SimEvent;
use crate::simulation::forger::Forgery;
use crate::simulation::network::Host;

#[derive(Default)]
pub(super) struct ForgeryOracle {
    /// When the current process of each store began.
    started: BTreeMap<Host, Duration>,
    /// A cluster that went back may hold ended leases again.
    has_cluster_gone_back: bool,
}

impl Oracle for ForgeryOracle {
    fn name(&self) -> &'static str {
        "F4 no forged token is accepted"
    }

    fn observe(&mut self, at: Duration, sim_event: &SimEvent) -> Result<(), String> {
        match sim_event {
            SimEvent::StoreStarted { host } => _ = self.started.insert(*host, at),
            SimEvent::ClusterWentBack => self.has_cluster_gone_back = true,
            SimEvent::Forged { attempt, is_accepted: true } => {
                let is_wrong = match attempt.forgery {
                    Forgery::Released { at } => {
                        (at..attempt.invoked).contains(&self.started[&attempt.host])
                            && !self.has_cluster_gone_back
                    }
                    Forgery::TooLarge | Forgery::OtherResource | Forgery::SharedWrite => true,
                };
                if is_wrong {
                    return Err(format!("{attempt:?} was accepted"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
