//! A simple model of a lease cluster with one resource.

use std::time::Duration;

use std::collections::BTreeMap;

use crate::lease::rules::message::{Command, Reply};
use leasehold_api::Problem;
use leasehold_types::{
    Acquire, ClaimAnswer, ClaimState, EndReason, FencingToken, GrantProof, HeldBy, LeaseKind,
    Refusal, RequestId,
};

#[derive(Clone, Debug)]
struct LiveClaim {
    ask: Acquire,
    token: Option<FencingToken>,
    deadline: u64,
    wait_until: u64,
    is_revoked: bool,
    /// When the claim was marked as disconnected.
    disconnected_at: Option<u64>,
}

/// The state of the cluster. The claims are in order of arrival, and only the holder's claim has a
/// token.
#[derive(Debug, Default)]
pub struct Model {
    now: u64,
    last_token: u64,
    claims: Vec<LiveClaim>,
    ended: BTreeMap<RequestId, EndReason>,
    /// The request id of every grant, in order.
    pub granted: Vec<RequestId>,
}

impl Model {
    /// Advances lease time and ends the claims that are due.
    pub fn advance_to(&mut self, now: u64) {
        self.now = self.now.max(now);
        let over = |claim: &LiveClaim| {
            if claim.deadline <= self.now {
                Some(EndReason::Expired)
            } else if claim.token.is_none() && claim.wait_until <= self.now {
                Some(EndReason::WaitOver)
            } else {
                None
            }
        };
        for claim in &self.claims {
            if let Some(why) = over(claim) {
                self.ended.insert(claim.ask.request, why);
            }
        }
        self.claims.retain(|claim| !self.ended.contains_key(&claim.ask.request));
        self.grant_to_waiters();
    }

    /// The token of the current lease.
    pub fn holder(&self) -> Option<FencingToken> {
        self.claims.iter().find_map(|claim| claim.token)
    }

    pub fn claims(&self) -> Vec<Acquire> {
        self.claims.iter().map(|claim| claim.ask.clone()).collect()
    }

    pub fn end_reason(&self, id: RequestId) -> Option<EndReason> {
        self.ended.get(&id).copied()
    }

    pub fn force_release(&mut self) {
        if let Some(id) = self.granted.last() {
            self.end(*id, EndReason::Forced);
        }
    }

    /// Revokes the current lease, and returns its request id.
    pub fn revoke(&mut self) -> Option<RequestId> {
        let lease = self.claims.iter_mut().find(|claim| claim.token.is_some())?;
        lease.is_revoked = true;
        Some(lease.ask.request)
    }

    /// Marks the waiting claims as disconnected, and returns their request ids.
    pub fn disconnect_waiters(&mut self) -> Vec<RequestId> {
        let mut marked = Vec::new();
        for claim in self.claims.iter_mut().filter(|claim| claim.token.is_none()) {
            claim.disconnected_at = Some(self.now);
            marked.push(claim.ask.request);
        }
        marked
    }

    /// For how many milliseconds the claim has been marked as disconnected.
    pub fn disconnected_for(&self, id: RequestId) -> Option<u64> {
        Some(self.now - self.claims.iter().find(|it| it.ask.request == id)?.disconnected_at?)
    }

    /// Clears the mark. A grant follows with the next change or the next tick.
    fn reconnect(&mut self, id: RequestId) {
        let claims = self.claims.iter_mut().filter(|claim| claim.ask.request == id);
        claims.for_each(|claim| claim.disconnected_at = None);
    }

    pub fn apply(&mut self, command: &Command) -> Reply {
        match command {
            Command::Acquire(ask) => match self.acquire(ask) {
                Ok(claim) => Reply::Acquired(claim),
                Err(refusal) => Reply::Failed { problem: refusal.into(), retry_after: None },
            },
            Command::Renew(requests, _) => Reply::Renewed(
                requests.iter().map(|id| self.renew(*id).map_err(Problem::from)).collect(),
                Duration::ZERO,
            ),
            Command::Release { token, .. } => {
                let id = self.claims.iter().find(|claim| claim.token == Some(*token));
                let id = id.map(|claim| claim.ask.request);
                Reply::Released { was_held: id.is_some_and(|id| self.end(id, EndReason::Released)) }
            }
            Command::Cancel { request: id, .. } => {
                Reply::Cancelled { was_live: self.end(*id, EndReason::Cancelled) }
            }
        }
    }

    fn acquire(&mut self, ask: &Acquire) -> Result<ClaimAnswer, Refusal> {
        if let Some(why) = self.ended.get(&ask.request) {
            return Err(Refusal::Ended { why: *why });
        }
        self.reconnect(ask.request);
        if !self.claims.iter().any(|claim| claim.ask.request == ask.request) {
            if let (Some(token), true) = (self.holder(), ask.wait.is_none()) {
                let by = HeldBy {
                    holder: ask.holder.clone(),
                    token,
                    held_for_ms: 0,
                    ends_in_ms: 0,
                    queue_length: 0,
                };
                return Err(Refusal::Held { resource: ask.resource.clone(), by: Some(by) });
            }
            self.claims.push(LiveClaim {
                ask: ask.clone(),
                token: None,
                deadline: self.now + ask.ttl.as_ms(),
                wait_until: self.now + ask.wait.as_ms(),
                is_revoked: false,
                disconnected_at: None,
            });
            self.grant_to_waiters();
        }
        Ok(self.answer(ask.request).expect("it is there"))
    }

    fn renew(&mut self, id: RequestId) -> Result<ClaimAnswer, Refusal> {
        let now = self.now;
        self.reconnect(id);
        match self.claims.iter_mut().find(|claim| claim.ask.request == id) {
            Some(claim) if claim.is_revoked => {}
            Some(claim) => claim.deadline = claim.deadline.max(now + claim.ask.ttl.as_ms()),
            None => {
                let why = self.ended.get(&id).copied().unwrap_or(EndReason::Expired);
                return Err(Refusal::Ended { why });
            }
        }
        Ok(self.answer(id).expect("it is there"))
    }

    fn end(&mut self, id: RequestId, why: EndReason) -> bool {
        let before = self.claims.len();
        self.claims.retain(|claim| claim.ask.request != id);
        self.ended.entry(id).or_insert(why);
        self.grant_to_waiters();
        self.claims.len() < before
    }

    fn grant_to_waiters(&mut self) {
        if self.holder().is_none()
            && let Some(next) = self.claims.iter_mut().find(|it| it.disconnected_at.is_none())
        {
            self.last_token += 1;
            next.token = FencingToken::new(self.last_token);
            self.granted.push(next.ask.request);
        }
    }

    /// The state of a live claim.
    pub fn answer(&self, id: RequestId) -> Option<ClaimAnswer> {
        let position = self.claims.iter().position(|claim| claim.ask.request == id)?;
        let claim = &self.claims[position];
        Some(ClaimAnswer {
            resource: claim.ask.resource.clone(),
            holder: claim.ask.holder.clone(),
            request: id,
            ttl: claim.ask.ttl,
            state: match claim.token {
                Some(token) => ClaimState::Held { token },
                None => ClaimState::Waiting { position: u64::try_from(position).expect("small") },
            },
            valid_for_ms: claim.deadline - self.now,
            // The proof changes with the deadline.
            proof: claim.token.and(GrantProof::from_optional(&[claim.deadline as u8; 20]).unwrap()),
            kind: claim.ask.terms.kind,
            slot: match (claim.ask.terms.kind, claim.token) {
                (LeaseKind::Slot { of }, Some(token)) => {
                    u32::try_from(token.get() % u64::from(of.get())).ok()
                }
                _ => None,
            },
            is_foreign: false,
            is_revoked: claim.is_revoked,
            is_disconnected: claim.disconnected_at.is_some(),
        })
    }
}
