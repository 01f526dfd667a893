//! L8: after all faults are healed, responses, grants and watch events arrive within a latency
//! bound.
//!
//! Retries and renewals hide a lost message from the other checks. This oracle detects the delay
//! that it causes.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_raft::AppliedBatch;
use leasehold_types::{EventKind, FencingToken, ResourceName};

use super::Oracle;
use crate::simulation::event::SimEvent;
use crate::simulation::security::CONTESTED;
use leasehold_history::record::Record;

pub(super) struct LatencyOracle {
    within: Duration,
    /// Whether the services of the nodes keep all recent events, so that no watch may miss one.
    keeps_events: bool,
    /// The longest ttl of the applications.
    ttl: Duration,
    /// The resources on which a claim with a longer ttl has waited, with that ttl.
    longer_ttls: BTreeMap<String, Duration>,
    /// The start of the fault-free period. `None` outside it.
    fault_free_since: Option<Duration>,
    /// Grants that their clients have not reported yet.
    grants: BTreeMap<FencingToken, (Duration, ResourceName)>,
    /// Events that no watch has reported yet, by revision.
    events: BTreeMap<u64, Duration>,
}

impl LatencyOracle {
    pub(super) fn new(sync: Duration, ttl: Duration, keeps_events: bool) -> Self {
        Self {
            within: Duration::from_millis(100) + sync * 10,
            keeps_events,
            ttl,
            longer_ttls: BTreeMap::new(),
            fault_free_since: None,
            grants: BTreeMap::new(),
            events: BTreeMap::new(),
        }
    }

    fn longest_ttl(&self, resource: &str) -> Duration {
        *self.longer_ttls.get(resource).unwrap_or(&self.ttl)
    }

    /// How long a client with this ttl may wait for a response or an event.
    fn allowed_delay(&self, ttl: Duration) -> Duration {
        // A client that misses a pushed event learns of it from its next renewal.
        self.within + if self.keeps_events { Duration::ZERO } else { ttl / 2 }
    }

    fn check_record(&mut self, record: &Record, fault_free_since: Duration) -> Result<(), String> {
        if let Record::Event(event) = record {
            self.events.remove(&event.revision);
        }
        let mut within = self.allowed_delay(self.ttl);
        if let Record::Acquire(call) = record {
            // The wait is measured on the leader's clock, which may be 5 % slow.
            let wait = Duration::from_millis(call.wait_ms) * 20 / 19;
            within = wait + self.allowed_delay(self.longest_ttl(&call.resource));
            if let Some(token) = call.outcome.ok().and_then(|claim| claim.token) {
                self.grants.retain(|granted, _| granted.get() != token.get());
            }
        }
        let Some(span) = record.span().filter(|span| span.answered_ns < u64::MAX) else {
            return Ok(());
        };
        let took = Duration::from_nanos(span.answered_ns.saturating_sub(span.invoked_ns));
        match Duration::from_nanos(span.invoked_ns) >= fault_free_since && took > within {
            true => Err(format!("{record:?} took {took:?}")),
            false => Ok(()),
        }
    }

    fn check_overdue(&self, at: Duration) -> Result<(), String> {
        let is_late = |since: Duration| at > since + self.within;
        for (token, (since, resource)) in &self.grants {
            if at > *since + self.allowed_delay(self.longest_ttl(resource.as_str())) {
                return Err(format!(
                    "no client knows of token {token} for {resource} since {since:?}"
                ));
            }
        }
        match self.events.first_key_value().filter(|(_, since)| is_late(**since)) {
            Some((revision, since)) => {
                Err(format!("no watch has delivered revision {revision} since {since:?}"))
            }
            None => Ok(()),
        }
    }
}

impl Oracle for LatencyOracle {
    fn name(&self) -> &'static str {
        "L8 latency is bounded after recovery"
    }

    fn observe(&mut self, at: Duration, sim_event: &SimEvent) -> Result<(), String> {
        if let SimEvent::FaultFree { is_fault_free } = sim_event {
            self.fault_free_since = is_fault_free.then_some(at);
            self.grants.clear();
            self.events.clear();
        }
        let Some(fault_free_since) = self.fault_free_since else { return Ok(()) };
        if let SimEvent::Recorded { record, .. } = sim_event {
            self.check_record(record, fault_free_since)?;
        }
        self.check_overdue(at)
    }

    fn committed(&mut self, at: Duration, batch: &AppliedBatch) -> Result<(), String> {
        for event in &batch.events {
            if let EventKind::Queued { ttl, .. } = event.kind
                && ttl.as_duration() > self.ttl
            {
                let longest = self.longer_ttls.entry(event.resource.to_string()).or_default();
                *longest = ttl.as_duration().max(*longest);
            }
        }
        if self.fault_free_since.is_none() {
            return Ok(());
        }
        for event in &batch.events {
            if self.keeps_events {
                self.events.insert(event.revision.0, at);
            }
            match event.kind {
                // Skip grants to hostile clients, because these clients record no history.
                EventKind::Granted { .. } if event.resource.as_str().starts_with(CONTESTED) => {}
                EventKind::Granted { token, .. } => {
                    self.grants.insert(token, (at, event.resource.clone()));
                }
                EventKind::Ended { token: Some(token), .. } => _ = self.grants.remove(&token),
                EventKind::Ended { .. }
                | EventKind::Queued { .. }
                | EventKind::NoteSet { .. }
                | EventKind::Disconnected
                | EventKind::Reconnected
                | EventKind::Revoked { .. } => {}
            }
        }
        Ok(())
    }
}
