//! Oracles: checks of the properties that must hold at each moment of a run, one file for each.
//!
//! Every oracle checks every event. The events are all that it sees of the code under test. The
//! batches that the nodes apply are first merged into one log. The first node that applies a log
//! index determines its content, and all other nodes must apply the same (I5).
//!
//! After the cluster went back, there is no single log any more. Only the oracles that need none
//! continue then.

mod c1_client_validity;
mod f1_f3_fence;
mod f4_forgery;
mod f5_f6_binding;
mod i10_tokens_are_unique;
mod i1_i7_state;
mod i2_tokens_grow;
mod i4_granted_once;
mod i5_replicas_agree;
mod i6_exclusion;
mod i7_fifo;
mod i9_revocation;
mod l8_latency;
mod s11_majority;
mod s11_replication;

use std::time::Duration;

use leasehold_raft::{AppliedBatch, Change};

use super::event::SimEvent;
use super::plan::{FaultClass, Mutation, Plan};
use i5_replicas_agree::MergedLog;

/// Checks one property.
pub(super) trait Oracle {
    /// The name of the property.
    fn name(&self) -> &'static str;

    /// Checks an event.
    fn observe(&mut self, at: Duration, sim_event: &SimEvent) -> Result<(), String> {
        let _ = (at, sim_event);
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
    /// The virtual time of the event that revealed the violation.
    pub at: Duration,
    /// What happened.
    pub what: String,
}

/// All oracles of a run.
pub(crate) struct Oracles {
    log: MergedLog,
    /// The oracles that follow the log. Empty after the cluster went back.
    oracles: Vec<Box<dyn Oracle>>,
    /// The oracles that also hold after the cluster went back.
    lasting: [Box<dyn Oracle>; 5],
    /// The prefix of the names of the lasting oracles that are enabled. A planted bug leaves only
    /// the one that it targets, because another one might always fail first.
    only: &'static str,
}

impl Oracles {
    pub(crate) fn new(plan: &Plan) -> Self {
        let memory_ms = plan.settings.request_id_retention_ms;
        let mut oracles: Vec<Box<dyn Oracle>> = vec![
            Box::new(i1_i7_state::StateInvariantOracle),
            Box::new(i2_tokens_grow::TokenMonotonicityOracle::default()),
            Box::new(i4_granted_once::SingleGrantOracle::new(memory_ms)),
            Box::new(i6_exclusion::MutualExclusionOracle::default()),
            Box::new(i7_fifo::FifoOracle::default()),
            Box::new(i9_revocation::RevocationOracle::default()),
            Box::new(f1_f3_fence::HeldTokenOracle::default()),
        ];
        // C1 holds only if clock drift stays within the allowed bound.
        if !plan.has(FaultClass::ClockRatesBeyond) {
            oracles.push(Box::new(c1_client_validity::ClientValidityOracle::default()));
        }
        let rest: [Box<dyn Oracle>; 2] = [
            Box::new(s11_majority::DurabilityOracle),
            Box::new(s11_replication::ReplicationOracle::default()),
        ];
        oracles.extend(rest);
        // L8 is not checked with a limit of one request per session, because a node then throttles
        // a busy client for seconds.
        if plan.services.session_attempts_max > 1 {
            oracles.push(Box::new(l8_latency::LatencyOracle::new(
                plan.sync,
                Duration::from_millis(plan.ttl_ms.1),
                plan.keeps_events(),
            )));
        }
        let lasting: [Box<dyn Oracle>; 5] = [
            Box::new(f1_f3_fence::StaleTokenOracle::default()),
            Box::new(f4_forgery::ForgeryOracle::default()),
            Box::new(f5_f6_binding::HealthyStoreOracle::default()),
            Box::new(f5_f6_binding::OldCopyOracle::default()),
            Box::new(i10_tokens_are_unique::UniqueTokenOracle::default()),
        ];
        let only = plan.mutation.and_then(Mutation::expected_oracle).unwrap_or_default();
        Self { log: MergedLog::default(), oracles, lasting, only }
    }

    /// Lets all oracles check one event.
    pub(crate) fn observe(&mut self, at: Duration, sim_event: &SimEvent) -> Result<(), Violation> {
        let judge = |name: &str, verdict: Result<(), String>| {
            verdict.map_err(|what| Violation { oracle: name.to_owned(), at, what })
        };
        for oracle in self.lasting.iter_mut().filter(|it| it.name().starts_with(self.only)) {
            judge(oracle.name(), oracle.observe(at, sim_event))?;
        }
        if let SimEvent::ClusterWentBack = sim_event {
            self.oracles.clear();
        }
        if self.oracles.is_empty() {
            return Ok(());
        }
        judge(i5_replicas_agree::NAME, self.log.observe(sim_event))?;
        if let SimEvent::Applied { change, .. } = sim_event
            && let Change::Batch(batch) = change
            && self.log.is_new(batch)
        {
            for oracle in &mut self.oracles {
                judge(oracle.name(), oracle.committed(at, batch))?;
            }
        }
        for oracle in &mut self.oracles {
            judge(oracle.name(), oracle.observe(at, sim_event))?;
        }
        Ok(())
    }
}
