//! A tick: the same real time passes for all parts, and each clock counts it at its own rate.

use crate::config::{Config, TICK_MS};
use crate::coverage::CoveragePoint;
use crate::state::{Body, ClaimStatus, ClientIntent, Message, Reply, SystemState, number};
use crate::validity::remaining_ns;

impl Message {
    /// Ages the message by one tick. Age is tracked only for messages that can extend a lease's
    /// validity, and only up to the validity horizon.
    fn advance_age(&mut self, config: &Config) {
        let matters = match self.body {
            Body::Acquire { .. } | Body::RenewRequest | Body::RenewToken { .. } => true,
            Body::Reply(reply) => matches!(reply, Reply::Held { .. }),
            Body::Release { .. } | Body::Cancel => false,
        };
        if matters {
            self.age = (self.age + 1).min(config.validity_horizon());
        }
    }
}

impl SystemState {
    /// Whether a tick may pass. A leader must close its batch first, unless it is frozen. If L2 is
    /// checked, pulses that are due must be written first.
    pub(crate) fn may_tick(&self, config: &Config, awake: bool) -> bool {
        let has_open_batch = self.entry.as_ref().is_some_and(|entry| !entry.closed);
        let waits_for_pulse =
            config.checks_expiry_bound && self.may_propose() && self.is_pulse_due(config);
        !(waits_for_pulse || awake && has_open_batch)
    }

    pub(crate) fn tick(&mut self, config: &Config, awake: bool) {
        let leader_ms = self.rates.leader;
        if !awake {
            self.coverage.insert(CoveragePoint::Frozen);
        }
        let has_leader = self.leader.is_some();
        if let Some(leader) = &mut self.leader {
            leader.advance_clock(config, leader_ms, awake);
        }
        if let Some(deposed) = &mut self.deposed {
            let horizon = config.horizon_ms();
            deposed.ahead_ms = (deposed.ahead_ms + leader_ms).min(horizon);
            deposed.replica_age_ms = (deposed.replica_age_ms + leader_ms).min(horizon);
        }
        self.age_messages(config);
        for client in 0..self.clients.len() {
            self.age_claim(config, client);
        }
        if config.checks_expiry_bound && has_leader {
            for claim in &self.lease.view().claims {
                let history = &mut self.ghost.requests[usize::from(claim.request)];
                history.idle = history.idle.saturating_add(1);
            }
        }
    }

    fn age_messages(&mut self, config: &Config) {
        let in_flight = self.network.iter_mut();
        let proposed = self.entry.iter_mut().flat_map(|entry| &mut entry.requests);
        in_flight.chain(proposed).for_each(|message| message.advance_age(config));
        let is_gone = |message: &Message| {
            matches!(message.body, Body::Acquire { .. }) && message.age >= config.acquire_lifetime
        };
        self.network.retain(|message| !is_gone(message));
        let call_life = u8::try_from(config.wait_ms / TICK_MS).unwrap_or(u8::MAX);
        self.calls.iter_mut().for_each(|call| call.age += 1);
        self.calls.retain(|call| call.age <= call_life);
    }

    fn age_claim(&mut self, config: &Config, client: usize) {
        let passed_ms = self.rates.clients[client];
        let Some(claim) = &mut self.clients[client].claim else { return };
        claim.since_latest = (claim.since_latest + 1).min(config.validity_horizon());
        if claim.status == ClaimStatus::Unknown && claim.intent == ClientIntent::Keep {
            claim.since_first = (claim.since_first + 1).min(config.retry_window + 1);
        }
        let left = remaining_ns(claim.trusted_ns, passed_ms);
        let validity_expired = claim.trusted_ns > 0 && left == 0;
        claim.trusted_ns = left;
        if validity_expired {
            claim.intent = ClientIntent::Release;
            let request = number(client, claim.ordinal);
            self.coverage.insert(CoveragePoint::ValidityExpired);
            if self.lease.view().claim(request).is_some() {
                self.coverage.insert(CoveragePoint::LeaseOutlivesValidity);
            }
        }
    }
}
