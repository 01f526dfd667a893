//! The properties that must hold at each moment of a run, one file for each.
//!
//! Every oracle checks every event. It knows nothing else of the code under test. The batches that
//! the nodes apply are first merged into one log. The first node that applies a log index
//! determines its content, and all other nodes must apply the same (I5).

mod c1_belief;
mod f1_f3_fence;
mod i1_i7_state;
mod i2_tokens_grow;
mod i4_granted_once;
mod i5_replicas_agree;
mod i6_exclusion;
mod i7_fifo;
mod l8_answers_soon;
mod s11_majority;
mod s11_replication;

use std::time::Duration;

use leasehold_raft::{AppliedBatch, Change};

use super::plan::{FaultClass, Plan};
use super::seen::Seen;
use i5_replicas_agree::Log;

/// Checks one property.
pub(super) trait Oracle {
    /// The name of the property.
    fn name(&self) -> &'static str;

    /// Checks an event.
    fn see(&mut self, at: Duration, seen: &Seen) -> Result<(), String> {
        let _ = (at, seen);
        Ok(())
    }

    /// Checks a committed batch. Called once for each batch, in the order of the log, when the
    /// first node has applied it.
    fn committed(&mut self, at: Duration, batch: &AppliedBatch) -> Result<(), String> {
        let _ = (at, batch);
        Ok(())
    }
}

/// A property that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the property.
    pub oracle: String,
    /// The true time of the event that showed it.
    pub at: Duration,
    /// What happened.
    pub what: String,
}

/// All oracles of a run.
pub(crate) struct Court {
    log: Log,
    oracles: Vec<Box<dyn Oracle>>,
}

impl Court {
    pub(crate) fn new(plan: &Plan) -> Self {
        let memory_ms = plan.settings.ended_memory_ms;
        let mut oracles: Vec<Box<dyn Oracle>> = vec![
            Box::new(i1_i7_state::StateHolds),
            Box::new(i2_tokens_grow::TokensGrow::default()),
            Box::new(i4_granted_once::GrantedOnce::new(memory_ms)),
            Box::new(i6_exclusion::Exclusion::default()),
            Box::new(i7_fifo::Fifo::default()),
            Box::new(f1_f3_fence::RefusalsLast::default()),
            Box::new(f1_f3_fence::HoldersPass::default()),
        ];
        // This property holds only if the clocks have an allowed error.
        if !plan.has(FaultClass::ClockRatesBeyond) {
            oracles.push(Box::new(c1_belief::BeliefInsideLease::default()));
        }
        let rest: [Box<dyn Oracle>; 2] = [
            Box::new(s11_majority::OnAMajority),
            Box::new(s11_replication::Replication::default()),
        ];
        oracles.extend(rest);
        oracles.push(Box::new(l8_answers_soon::AnswersSoon::new(
            plan.sync,
            Duration::from_millis(plan.ttl_ms.1),
            plan.keeps_events(),
        )));
        Self { log: Log::default(), oracles }
    }

    /// Lets all oracles check one event.
    pub(crate) fn see(&mut self, at: Duration, seen: &Seen) -> Result<(), Violation> {
        let judge = |name: &str, verdict: Result<(), String>| {
            verdict.map_err(|what| Violation { oracle: name.to_owned(), at, what })
        };
        judge(i5_replicas_agree::NAME, self.log.see(seen))?;
        if let Seen::Applied { change, .. } = seen
            && let Change::Batch(batch) = change
            && self.log.is_new(batch)
        {
            for oracle in &mut self.oracles {
                judge(oracle.name(), oracle.committed(at, batch))?;
            }
        }
        for oracle in &mut self.oracles {
            judge(oracle.name(), oracle.see(at, seen))?;
        }
        Ok(())
    }
}
