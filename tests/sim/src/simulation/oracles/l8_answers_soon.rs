//! L8: after all faults are repaired, everybody is answered soon: calls, waiting claims that are
//! granted, and watches.
//!
//! Clients repeat requests and renew their claims, which hides a lost message from the other
//! checks. Here, the delay shows it.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_raft::AppliedBatch;
use leasehold_types::{EventKind, FencingToken, ResourceName};

use super::Oracle;
use crate::simulation::security::CONTESTED;
use crate::simulation::seen::Seen;
use leasehold_history::record::Record;

pub(super) struct AnswersSoon {
    within: Duration,
    /// Whether the services of the nodes keep all recent events, so that no watch may miss one.
    keeps_events: bool,
    /// The longest ttl of the applications.
    ttl: Duration,
    /// The resources on which a claim with a longer ttl has waited, with that ttl.
    longer_ttls: BTreeMap<String, Duration>,
    /// Since when nothing disturbs the cluster. `None` while something does.
    calm_since: Option<Duration>,
    /// Grants that their clients have not reported yet.
    grants: BTreeMap<FencingToken, (Duration, ResourceName)>,
    /// Events that no watch has reported yet, by revision.
    events: BTreeMap<u64, Duration>,
}

impl AnswersSoon {
    pub(super) fn new(sync: Duration, ttl: Duration, keeps_events: bool) -> Self {
        Self {
            within: Duration::from_millis(100) + sync * 10,
            keeps_events,
            ttl,
            longer_ttls: BTreeMap::new(),
            calm_since: None,
            grants: BTreeMap::new(),
            events: BTreeMap::new(),
        }
    }

    fn longest_ttl(&self, resource: &str) -> Duration {
        *self.longer_ttls.get(resource).unwrap_or(&self.ttl)
    }

    /// How long a client with this ttl may wait for an answer or an event.
    fn allowed_delay(&self, ttl: Duration) -> Duration {
        // If an event is not pushed to a client, the answer to its next renewal shows the same.
        self.within + if self.keeps_events { Duration::ZERO } else { ttl / 2 }
    }

    fn answered(&mut self, record: &Record, calm_since: Duration) -> Result<(), String> {
        if let Record::Event(event) = record {
            self.events.remove(&event.revision);
        }
        let mut within = self.allowed_delay(self.ttl);
        if let Record::Acquire(call) = record {
            // The leader's clock counts the wait, and may be 5 % slow.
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
        match Duration::from_nanos(span.invoked_ns) >= calm_since && took > within {
            true => Err(format!("{record:?} took {took:?}")),
            false => Ok(()),
        }
    }

    fn nothing_is_overdue(&self, at: Duration) -> Result<(), String> {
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

impl Oracle for AnswersSoon {
    fn name(&self) -> &'static str {
        "L8 everybody is answered soon"
    }

    fn see(&mut self, at: Duration, seen: &Seen) -> Result<(), String> {
        if let Seen::Calm { is_calm } = seen {
            self.calm_since = is_calm.then_some(at);
            self.grants.clear();
            self.events.clear();
        }
        let Some(calm_since) = self.calm_since else { return Ok(()) };
        if let Seen::Recorded { record, .. } = seen {
            self.answered(record, calm_since)?;
        }
        self.nothing_is_overdue(at)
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
        if self.calm_since.is_none() {
            return Ok(());
        }
        for event in &batch.events {
            if self.keeps_events {
                self.events.insert(event.revision.0, at);
            }
            match event.kind {
                // Hostile clients record nothing.
                EventKind::Granted { .. } if event.resource.as_str().starts_with(CONTESTED) => {}
                EventKind::Granted { token, .. } => {
                    self.grants.insert(token, (at, event.resource.clone()));
                }
                EventKind::Ended { token: Some(token), .. } => _ = self.grants.remove(&token),
                EventKind::Ended { .. } | EventKind::Queued { .. } | EventKind::NoteSet { .. } => {}
            }
        }
        Ok(())
    }
}
