//! A simple model of the state machine: one list, linear searches, no index. It is written from the
//! specification, not from the crate's code, so that the two are unlikely to have the same bug.

use leasehold_core::{
    Acquire, Answer, ApplyResult, Batch, ClaimAnswer, ClaimState, Command, Event, EventDetails,
    EventKind, LeaseState, Outcome, Renew, Renewals, Settings, StoreCounter,
};
use leasehold_types::{
    Caller, ClaimOptions, ConnectionTag, EndReason, FencingToken, HeldBy, Holder, LeaseKind,
    LeaseTime, LeaseTtl, LimitReached, Note, Refusal, RequestId, ResourceName, Revision,
};

#[derive(Clone, Debug)]
pub(crate) struct Model {
    settings: Settings,
    pub(crate) now: u64,
    pub(crate) revision: u64,
    pub(crate) next_token: u64,
    grace_period_end: u64,
    /// The claims, in the order in which they entered their phase.
    pub(crate) claims: Vec<ModelClaim>,
    /// The ended request ids, oldest first.
    pub(crate) ended: Vec<ModelEnd>,
    /// Resources whose claims have changed, and whose waiters have not been checked since.
    left: Vec<ResourceName>,
    /// The renewals of the current batch.
    renewals: Renewals,
    pub(crate) store_counters: Vec<(u64, StoreCounter)>,
    pub(crate) proof_epoch: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct ModelEnd {
    request: RequestId,
    why: EndReason,
    at: u64,
    /// The eviction group: the caller, and whether the id belonged to a claim.
    share: (Caller, bool),
    connection: ConnectionTag,
}

#[derive(Clone, Debug)]
pub(crate) struct ModelClaim {
    pub(crate) resource: ResourceName,
    pub(crate) holder: Holder,
    pub(crate) principal: leasehold_types::PrincipalName,
    pub(crate) request: RequestId,
    pub(crate) caller: Caller,
    connection: ConnectionTag,
    pub(crate) ttl_asked: LeaseTtl,
    ttl: u64,
    deadline: u64,
    /// Lease time of the last renewal, or of the grant if there was no renewal.
    renewed: u64,
    joined: u64,
    wait: u64,
    last_contact: u64,
    /// Token and lease time of the grant.
    pub(crate) lease: Option<(u64, u64)>,
    terms: ClaimOptions,
    slot: Option<u32>,
    note_sequences: Vec<u64>,
    /// The lease has ended, and this is when its lock-delay ends.
    grace_period_end: Option<u64>,
    closed_by: Option<FencingToken>,
    is_revoked: bool,
    pub(crate) is_disconnected: bool,
}

impl ModelClaim {
    pub(crate) fn waits(&self) -> bool {
        self.lease.is_none() && self.grace_period_end.is_none()
    }

    fn is_live(&self) -> bool {
        self.grace_period_end.is_none()
    }
}

impl Model {
    /// Creates a model of `state`, which must not have claims.
    pub(crate) fn from_state(state: &LeaseState, grace_period_ms: u64) -> Self {
        assert_eq!(state.claims_len(), 0);
        Self {
            settings: state.settings().clone(),
            now: state.now().0,
            revision: state.revision().0,
            next_token: state.next_token().get(),
            grace_period_end: state.now().0 + grace_period_ms,
            claims: Vec::new(),
            ended: Vec::new(),
            left: Vec::new(),
            renewals: Renewals::default(),
            store_counters: Vec::new(),
            proof_epoch: 0,
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<LeaseTime> {
        self.claims.iter().map(due).min().map(LeaseTime)
    }

    pub(crate) fn apply_batch(&mut self, batch: &Batch) -> ApplyResult {
        let (to, mut skipped_revisions) = (batch.skip_to.map_or(0, FencingToken::get), None);
        let follows_clock = (1 << 50..=1 << 53).contains(&self.next_token);
        if let Some(advance) = batch.advance_to.filter(|it| follows_clock && it.get() <= 1 << 53) {
            self.next_token = self.next_token.max(advance.get());
        }
        if follows_clock && (1 << 50..=1 << 53).contains(&to) {
            self.next_token = self.next_token.max(to);
            if self.revision < to - 1 {
                skipped_revisions = Some(Revision(self.revision + 1)..Revision(to - 1));
                self.revision = to - 1;
            }
        }
        ApplyResult { skipped_revisions, ..self.apply(batch.at, &batch.commands) }
    }

    pub(crate) fn apply(&mut self, at: LeaseTime, batch: &[Command]) -> ApplyResult {
        let (mut outcomes, mut events) = (vec![None; batch.len()], Vec::new());
        let most = (self.claims.len() + batch.len()) as u128;
        let beyond = |counter: u64, more: u128| u128::from(counter) + more > u128::from(u64::MAX);
        if beyond(at.0, u128::from(2 * LeaseTtl::MAX.as_ms()))
            || beyond(self.next_token, most)
            || beyond(self.revision, 4 * most + batch.len() as u128)
        {
            let refused = self.outcome(Answer::Refused(Refusal::CounterExhausted));
            return ApplyResult { outcomes: vec![refused; batch.len()], ..ApplyResult::default() };
        }
        self.now = self.now.max(at.0);
        let (now, memory_ms) = (self.now, self.settings.request_id_retention_ms);
        self.ended.retain(|end| end.at + memory_ms > now);
        for (outcome, command) in outcomes.iter_mut().zip(batch) {
            if let Command::Renew(renew) = command {
                self.revision += 1;
                let answer = self.renew(renew, &mut events);
                *outcome = Some(self.outcome(answer));
            }
        }
        self.expire_overdue(&mut events);
        for (outcome, command) in outcomes.iter_mut().zip(batch) {
            if outcome.is_none() {
                self.expire_affected_claims(command, &mut events);
                self.revision += 1;
                let answer = self.execute(command, &mut events);
                self.grant_freed_resources(&mut events);
                *outcome = Some(self.outcome(answer));
            }
        }
        let renewals = std::mem::take(&mut self.renewals);
        ApplyResult {
            outcomes: outcomes.into_iter().flatten().collect(),
            events,
            renewals,
            skipped_revisions: None,
        }
    }

    fn outcome(&self, answer: Answer) -> Outcome {
        let revision = Revision(self.revision);
        Outcome {
            revision,
            last_revision: revision,
            at: LeaseTime(self.now),
            commit_delay_us: 0,
            answer,
        }
    }

    fn renew(&mut self, renew: &Renew, events: &mut Vec<Event>) -> Answer {
        let mut items = Vec::new();
        for token in &renew.tokens {
            let index = self.claims.iter().position(|claim| token_of(claim) == Some(*token));
            items.push(match index {
                Some(index) if !self.owns(index, renew.caller) => {
                    Err(Refusal::NotOwner { token: *token })
                }
                Some(index) if self.claims[index].terms.kind == LeaseKind::Shared => {
                    Err(Refusal::SharedToken { token: *token })
                }
                Some(index) => Ok(ClaimAnswer {
                    is_foreign: self.claims[index].caller != renew.caller,
                    ..self.renew_claim(index)
                }),
                None => Err(Refusal::NotHolder { token: *token }),
            });
        }
        for request in &renew.requests {
            let index = self.live(request);
            if let Some(index) = index.filter(|_| renew.caller != Caller::NODE) {
                self.hear_from(index, events);
            }
            items.push(match (index, self.why_ended(request)) {
                (Some(index), _) => Ok(self.renew_claim(index)),
                (None, Some(why)) => Err(Refusal::Ended { why }),
                (None, None) => Err(Refusal::Ended { why: EndReason::Expired }),
            });
        }
        Answer::Renewed(items)
    }

    /// Records a request of the claim's own client.
    fn hear_from(&mut self, index: usize, events: &mut Vec<Event>) {
        self.claims[index].last_contact = self.revision;
        if std::mem::take(&mut self.claims[index].is_disconnected) {
            let claim = self.claims[index].clone();
            self.event(&claim, EventKind::Reconnected, events);
            self.left.push(claim.resource);
        }
    }

    /// Whether `caller` owns the claim. A claim without a principal belongs to every caller.
    fn owns(&self, index: usize, caller: Caller) -> bool {
        let owner = self.claims[index].caller;
        owner.number() >> 62 != 1 || owner == caller
    }

    fn renew_claim(&mut self, index: usize) -> ClaimAnswer {
        let claim = &mut self.claims[index];
        if claim.is_revoked {
            return self.answer(index);
        }
        if claim.lease.is_some() {
            match (claim.renewed + claim.ttl).saturating_sub(self.now) < claim.ttl / 3 {
                true => self.renewals.late.push((claim.request, self.now - claim.renewed)),
                false => self.renewals.timely += 1,
            }
        }
        claim.renewed = self.now;
        claim.deadline = claim.deadline.max(self.now + current_ttl(claim));
        self.answer(index)
    }

    fn expire_overdue(&mut self, events: &mut Vec<Event>) {
        for _ in 0..self.settings.ends_per_entry {
            let first = self.claims.iter().map(due).min();
            let Some(first) = first.filter(|due| *due <= self.now) else { break };
            let index = self.claims.iter().position(|claim| due(claim) == first);
            self.expire(index.expect("it is the smallest"), events);
        }
        self.grant_freed_resources(events);
    }

    fn expire(&mut self, index: usize, events: &mut Vec<Event>) {
        let claim = &self.claims[index];
        if claim.grace_period_end.is_some() {
            let claim = self.claims.remove(index);
            self.revision += 1;
            return self.mark_freed(&claim.resource);
        }
        let waited = claim.lease.is_none() && claim.joined + claim.wait <= claim.deadline;
        let why = if waited { EndReason::WaitOver } else { EndReason::Expired };
        self.end(index, why, false, events);
    }

    fn mark_freed(&mut self, resource: &ResourceName) {
        let is_held_exclusively = self
            .holder_of(resource)
            .is_some_and(|index| self.claims[index].terms.kind == LeaseKind::Exclusive);
        if !is_held_exclusively && !self.queue_of(resource).is_empty() {
            self.left.push(resource.clone());
        }
    }

    /// Expires the overdue claims that this command affects, in case the per-entry limit deferred
    /// them.
    fn expire_affected_claims(&mut self, command: &Command, events: &mut Vec<Event>) {
        let named = match command {
            Command::Acquire(acquire) => self.live(&acquire.request),
            Command::Cancel { request, .. }
            | Command::Withdraw { request }
            | Command::Disconnect { request, .. }
            | Command::SetNote { request, .. } => self.live(request),
            Command::Release { token, .. }
            | Command::ReleaseRest { token, .. }
            | Command::Revoke { token, .. } => {
                self.claims.iter().position(|claim| token_of(claim) == Some(*token))
            }
            Command::Renew(_)
            | Command::Configure(_)
            | Command::ShortenGracePeriod { .. }
            | Command::SwapStoreCounter { .. }
            | Command::RotateProofKey
            | Command::Pulse => None,
        };
        self.expire_if_due(named, events);
        if let Command::Acquire(acquire) = command {
            self.expire_if_due(self.oldest_of(&acquire.resource), events);
        }
    }

    fn expire_if_due(&mut self, index: Option<usize>, events: &mut Vec<Event>) {
        if let Some(index) = index.filter(|index| due(&self.claims[*index]) <= self.now) {
            self.expire(index, events);
            self.grant_freed_resources(events);
        }
    }

    fn end(&mut self, index: usize, why: EndReason, work_stopped: bool, events: &mut Vec<Event>) {
        let claim = self.claims.remove(index);
        self.remember(claim.request, why, (claim.caller, true), claim.connection);
        self.event(&claim, EventKind::Ended { token: token_of(&claim), why }, events);
        self.mark_freed(&claim.resource);
        let held_until =
            claim.lease.map_or(0, |(_, since)| since + claim.terms.hold_at_least.as_ms());
        let lock_delay = held_until.max(self.now + claim.terms.lock_delay.as_ms()) - self.now;
        if let Some((_, since)) = claim.lease {
            *details(events) = EventDetails {
                lasted_ms: Some(self.now - since),
                unrenewed_ms: u32::try_from(self.now - claim.renewed).unwrap_or(u32::MAX),
                ttl_ms: claim.ttl as u32,
                lock_delay_ms: if work_stopped { 0 } else { lock_delay as u32 },
                was_revoked: claim.is_revoked,
                was_abandoned: false,
            };
        }
        if claim.lease.is_some() && lock_delay > 0 && !work_stopped {
            let terms = ClaimOptions { note: Note::default(), ..claim.terms.clone() };
            let grace_period_end = Some(self.now + lock_delay);
            let closed_by = token_of(&claim);
            self.claims.push(ModelClaim {
                lease: None,
                grace_period_end,
                closed_by,
                terms,
                ..claim
            });
        }
    }

    fn remember(
        &mut self,
        request: RequestId,
        why: EndReason,
        share: (Caller, bool),
        connection: ConnectionTag,
    ) {
        if self.ended.len() as u64 == self.settings.request_ids_retained_max {
            let size = |share| self.ended.iter().filter(|end| end.share == share).count();
            let cancelled = self.ended.iter().filter(|end| !end.share.1).count();
            let first = |end: &&ModelEnd| end.share.1 == (4 * cancelled <= self.ended.len());
            let is_any = self.ended.iter().any(|end| first(&end));
            let candidates = self.ended.iter().filter(|end| first(end) || !is_any);
            let largest = candidates.map(|end| (size(end.share), end.share)).max();
            let (_, largest) = largest.expect("it is full");
            let own =
                || self.ended.iter().filter(|end| end.share == largest).map(|it| it.connection);
            // On a tie, `max_by_key` returns the last connection.
            let loser = own().max_by_key(|one| own().filter(|other| other == one).count());
            let oldest = self
                .ended
                .iter()
                .position(|end| end.share == largest && Some(end.connection) == loser);
            self.ended.remove(oldest.expect("it is not empty"));
        }
        self.ended.push(ModelEnd { request, why, at: self.now, share, connection });
    }

    fn grant_freed_resources(&mut self, events: &mut Vec<Event>) {
        for resource in std::mem::take(&mut self.left) {
            self.grant_to_waiters(&resource, events);
        }
        self.left.clear();
    }

    /// Grants to the waiters in order, until one cannot be granted. An overdue waiter loses its
    /// place.
    fn grant_to_waiters(&mut self, resource: &ResourceName, events: &mut Vec<Event>) {
        while let Some(index) = self.first_connected(resource) {
            let alone = self.holder_of(resource).map(|holder| self.claims[holder].terms.kind);
            if alone == Some(LeaseKind::Exclusive) {
                return;
            }
            if due(&self.claims[index]) <= self.now {
                self.expire(index, events);
            } else if self.fits(resource, self.claims[index].terms.kind) {
                let mut claim = self.claims.remove(index);
                // The claim gets the rest of its ttl, unless it has missed a renewal.
                if claim.ttl > 30_000 && self.now + 15_000 <= claim.deadline {
                    claim.deadline += claim.ttl - 30_000;
                }
                let waited_ms = self.now - claim.joined;
                self.claims.push(claim);
                self.grant(self.claims.len() - 1, events);
                details(events).lasted_ms = Some(waited_ms);
            } else {
                return;
            }
        }
    }

    fn first_connected(&self, resource: &ResourceName) -> Option<usize> {
        let is_connected = |claim: &ModelClaim| claim.waits() && !claim.is_disconnected;
        self.claims.iter().position(|claim| claim.resource == *resource && is_connected(claim))
    }

    /// The claims that occupy the resource or a slot: leases and lock-delays.
    fn occupants(&self, resource: &ResourceName) -> impl Iterator<Item = &ModelClaim> {
        self.claims.iter().filter(move |claim| claim.resource == *resource && !claim.waits())
    }

    fn fits(&self, resource: &ResourceName, kind: LeaseKind) -> bool {
        match kind {
            LeaseKind::Exclusive => self.occupants(resource).count() == 0,
            LeaseKind::Shared => self.occupants(resource).all(|claim| {
                claim.terms.kind == LeaseKind::Shared && !(claim.is_revoked && claim.is_live())
            }),
            LeaseKind::Slot { of } => self.occupants(resource).count() < of.get() as usize,
        }
    }

    fn grant(&mut self, index: usize, events: &mut Vec<Event>) {
        let (resource, kind) = (self.claims[index].resource.clone(), self.claims[index].terms.kind);
        let group = self.occupants(&resource).find_map(|claim| claim.lease).map(|(token, _)| token);
        let token = match (kind, group) {
            (LeaseKind::Shared, Some(token)) => token,
            _ => {
                self.next_token += 1;
                self.next_token - 1
            }
        };
        if kind.is_slot() {
            let free =
                (0..).find(|slot| self.occupants(&resource).all(|claim| claim.slot != Some(*slot)));
            self.claims[index].slot = free;
        }
        self.claims[index].lease = Some((token, self.now));
        self.claims[index].renewed = self.now;
        let claim = self.claims[index].clone();
        let kind = EventKind::Granted {
            token: token_of(&claim).expect("just granted"),
            ttl: LeaseTtl::from_ms(claim.ttl).expect("a ttl"),
            deadline: LeaseTime(claim.deadline),
        };
        self.event(&claim, kind, events);
    }

    fn event(&mut self, claim: &ModelClaim, kind: EventKind, events: &mut Vec<Event>) {
        if !matches!(
            kind,
            EventKind::Queued { .. } | EventKind::Disconnected | EventKind::NoteSet { .. }
        ) {
            self.revision += 1;
        }
        events.push(Event {
            revision: Revision(self.revision),
            at: LeaseTime(self.now),
            resource: claim.resource.clone(),
            holder: claim.holder.clone(),
            principal: claim.principal.clone(),
            request: claim.request,
            lease_kind: claim.terms.kind,
            slot: claim.slot,
            note: claim.terms.note.clone(),
            kind,
            details: EventDetails::default(),
        });
    }

    fn execute(&mut self, command: &Command, events: &mut Vec<Event>) -> Answer {
        match command {
            Command::Acquire(acquire) => match self.acquire(acquire, events) {
                Ok(index) => Answer::Claim(self.answer(index)),
                Err(refusal) => Answer::Refused(refusal),
            },
            Command::Release { resource, token, caller, work_stopped, is_abandoned } => {
                let answer = self.release(resource, *token, *caller, *work_stopped, events);
                if caller.is_some() && answer == (Answer::Released { was_held: true }) {
                    details(events).was_abandoned = *is_abandoned;
                }
                let opens = |claim: &ModelClaim| {
                    claim.resource == *resource && claim.closed_by == Some(*token)
                };
                if caller.is_some() || !work_stopped || !self.claims.iter().any(opens) {
                    return answer;
                }
                self.claims.retain(|claim| !opens(claim));
                self.mark_freed(resource);
                Answer::Released { was_held: true }
            }
            Command::Cancel { request, caller, work_stopped, connection, is_abandoned } => {
                let answer = self.cancel(request, (*caller, *connection), *work_stopped, events);
                if let Answer::Cancelled { ended: Some(Some(_)) } = answer {
                    details(events).was_abandoned = *is_abandoned;
                }
                answer
            }
            Command::Withdraw { request } => {
                let waiting = self.live(request).filter(|index| self.claims[*index].waits());
                waiting.inspect(|index| self.end(*index, EndReason::Cancelled, false, events));
                Answer::Cancelled { ended: waiting.map(|_| None) }
            }
            Command::Disconnect { request, last_request } => {
                let claim = self.live(request).map(|index| &mut self.claims[index]);
                let Some(claim) = claim.filter(|claim| {
                    claim.waits() && !claim.is_disconnected && claim.last_contact <= last_request.0
                }) else {
                    return Answer::Disconnected { done: false };
                };
                claim.is_disconnected = true;
                let claim = claim.clone();
                self.event(&claim, EventKind::Disconnected, events);
                self.left.push(claim.resource);
                Answer::Disconnected { done: true }
            }
            Command::Revoke { resource, token } => self.revoke(resource, *token, events),
            Command::ReleaseRest { .. } => unreachable!("the groups of the model are small"),
            Command::SetNote { request, note, sequence, .. } => match self.live(request) {
                Some(index) => {
                    let is_newest = *sequence == 0
                        || self.claims[index]
                            .note_sequences
                            .iter()
                            .all(|earlier| earlier < sequence);
                    self.claims[index].note_sequences.push(*sequence);
                    if is_newest && self.claims[index].terms.note != *note {
                        self.claims[index].terms.note = note.clone();
                        let claim = self.claims[index].clone();
                        let token = claim.lease.and_then(|(token, _)| FencingToken::new(token));
                        self.event(&claim, EventKind::NoteSet { token }, events);
                    }
                    Answer::Claim(self.answer(index))
                }
                None => {
                    let why = self.why_ended(request).unwrap_or(EndReason::Expired);
                    Answer::Refused(Refusal::Ended { why })
                }
            },
            Command::Configure(change) => {
                let (old, new) = (&self.settings, &change.to);
                let done = change.from == *old
                    && new.request_id_retention_ms >= old.request_id_retention_ms
                    && new.request_ids_retained_max >= old.request_ids_retained_max;
                if done {
                    self.settings = new.clone();
                }
                Answer::Configured { done }
            }
            Command::ShortenGracePeriod { remaining_ms } => {
                let left = self.grace_period_end.saturating_sub(self.now);
                let done = *remaining_ms < left;
                if done {
                    self.grace_period_end = self.now + remaining_ms;
                }
                Answer::Shortened { done, remaining_ms: left.min(*remaining_ms) }
            }
            Command::SwapStoreCounter { id, from, to } => {
                let stored = self.store_counters.iter().find(|it| it.0 == *id).map(|it| it.1);
                let is_full = stored.is_none() && self.store_counters.len() == 10_000;
                let done = stored == *from && !stored.is_some_and(|it| it.is_retired) && !is_full;
                if done {
                    self.store_counters.retain(|it| it.0 != *id);
                    self.store_counters.push((*id, *to));
                }
                Answer::Swapped { done }
            }
            Command::RotateProofKey => {
                self.proof_epoch += 1;
                Answer::Rotated { epoch: self.proof_epoch }
            }
            Command::Pulse => Answer::Pulsed,
            Command::Renew(_) => unreachable!("renewed before"),
        }
    }

    fn acquire(&mut self, acquire: &Acquire, events: &mut Vec<Event>) -> Result<usize, Refusal> {
        let known = self.live(&acquire.request);
        if let Some(index) = known {
            let claim = &mut self.claims[index];
            for (field, same) in [
                (
                    "principal",
                    claim.caller.allows_token_use_by(acquire.caller)
                        && acquire.caller.allows_token_use_by(claim.caller),
                ),
                ("resource", claim.resource == acquire.resource),
                ("holder", claim.holder == acquire.holder),
                ("ttl", claim.ttl_asked == acquire.ttl),
                ("kind", claim.terms.kind == acquire.terms.kind),
                ("lock_delay", claim.terms.lock_delay == acquire.terms.lock_delay),
                ("hold_at_least", claim.terms.hold_at_least == acquire.terms.hold_at_least),
            ] {
                if !same {
                    return Err(Refusal::RequestReused { field: field.into() });
                }
            }
            claim.wait = claim.wait.max(acquire.wait.as_ms());
            self.hear_from(index, events);
            self.grant_freed_resources(events);
            return Ok(self.live(&acquire.request).expect("it is not overdue"));
        }
        if let Some(why) = self.why_ended(&acquire.request) {
            return Err(Refusal::Ended { why });
        }
        let is_held = |id| self.live(id).is_some_and(|index| self.claims[index].lease.is_some());
        if !acquire.predecessor.as_ref().is_none_or(is_held) {
            return Err(Refusal::PredecessorNotHeld);
        }
        if acquire.ttl > self.settings.ttl_max {
            let (ttl_ms, ttl_max_ms) = (acquire.ttl.as_ms(), self.settings.ttl_max.as_ms());
            return Err(Refusal::TtlTooLong { ttl_ms, ttl_max_ms });
        }
        if self.now < self.grace_period_end {
            return Err(Refusal::GracePeriod { remaining_ms: self.grace_period_end - self.now });
        }
        let kind = acquire.terms.kind;
        let same = self.claims.iter().find(|claim| claim.resource == acquire.resource);
        if let Some(other) = same.filter(|claim| claim.terms.kind.is_slot() != kind.is_slot()) {
            let (resource, has_slots) = (acquire.resource.clone(), other.terms.kind.is_slot());
            return Err(Refusal::KindMismatch { resource, has_slots });
        }
        let queue = self.queue_of(&acquire.resource).len() as u64;
        let must_wait = self.first_connected(&acquire.resource).is_some()
            || !self.fits(&acquire.resource, kind);
        if must_wait && acquire.wait.is_none() {
            let oldest = &self.claims[self.oldest_of(&acquire.resource).expect("it is taken")];
            let resource = acquire.resource.clone();
            let Some((token, since)) = oldest.lease else {
                let ends = self
                    .claims
                    .iter()
                    .filter(|claim| claim.resource == resource)
                    .filter_map(|claim| claim.grace_period_end);
                let opens = if kind.is_slot() { ends.min() } else { ends.max() };
                return Err(Refusal::InLockDelay {
                    resource,
                    remaining_ms: opens.expect("it is closed").saturating_sub(self.now),
                });
            };
            let by = HeldBy {
                holder: oldest.holder.clone(),
                token: FencingToken::new(token).expect("a token"),
                held_for_ms: self.now - since,
                ends_in_ms: oldest.deadline.saturating_sub(self.now),
                queue_length: queue,
            };
            return Err(Refusal::Held { resource, by: Some(by) });
        }
        let own: Vec<_> =
            self.claims.iter().filter(|claim| claim.caller == acquire.caller).collect();
        let limits = [
            ("claims_max", self.settings.claims_max),
            ("claims_per_client_max", self.settings.claims_per_client_max),
        ];
        let is_of_team = |name: &leasehold_types::PrincipalName| name.as_str().starts_with("jwt:");
        let of_team = self.claims.iter().filter(|claim| is_of_team(&claim.principal));
        let counted = if is_of_team(&acquire.principal) { of_team.count() } else { own.len() };
        let used = [self.claims.len() as u64, counted as u64];
        if let Some(reached) = reached(limits, used, "claims") {
            return Err(Refusal::TooManyClaims { reached });
        }
        let limits = [
            ("waiters_per_resource_max", self.settings.waiters_per_resource_max),
            ("waiters_per_client_max", self.settings.waiters_per_client_max),
        ];
        let waits = |claim: &&&ModelClaim| claim.resource == acquire.resource && claim.waits();
        let used = [queue, own.iter().filter(waits).count() as u64];
        if must_wait && let Some(reached) = reached(limits, used, "waiting claims") {
            return Err(Refusal::TooManyWaiters { resource: acquire.resource.clone(), reached });
        }
        let ttl = acquire.ttl.max(self.settings.ttl_min).as_ms();
        let ttl_first = if must_wait { ttl.min(30_000) } else { ttl };
        self.claims.push(ModelClaim {
            resource: acquire.resource.clone(),
            holder: acquire.holder.clone(),
            principal: acquire.principal.clone(),
            request: acquire.request,
            caller: acquire.caller,
            connection: acquire.connection,
            ttl_asked: acquire.ttl,
            ttl,
            deadline: self.now + ttl_first,
            renewed: self.now,
            joined: self.now,
            wait: acquire.wait.as_ms(),
            last_contact: self.revision,
            lease: None,
            terms: acquire.terms.clone(),
            slot: None,
            note_sequences: Vec::new(),
            grace_period_end: None,
            closed_by: None,
            is_revoked: false,
            is_disconnected: false,
        });
        let index = self.claims.len() - 1;
        match must_wait {
            false => self.grant(index, events),
            true => {
                let ttl = LeaseTtl::from_ms(ttl_first).expect("a ttl");
                let claim = self.claims[index].clone();
                self.event(&claim, EventKind::Queued { position: queue + 1, ttl }, events);
            }
        }
        Ok(index)
    }

    fn release(
        &mut self,
        resource: &ResourceName,
        token: FencingToken,
        caller: Option<Caller>,
        work_stopped: bool,
        events: &mut Vec<Event>,
    ) -> Answer {
        if token.get() >= self.next_token {
            return Answer::Refused(Refusal::TokenNotFound { token });
        }
        let held =
            |model: &Self| model.claims.iter().position(|claim| token_of(claim) == Some(token));
        let Some(index) = held(self) else { return Answer::Released { was_held: false } };
        let claim = &self.claims[index];
        if let Some(caller) = caller {
            if !self.owns(index, caller) {
                return Answer::Refused(Refusal::NotOwner { token });
            }
            if claim.terms.kind == LeaseKind::Shared {
                return Answer::Refused(Refusal::SharedToken { token });
            }
        }
        if claim.resource != *resource {
            let (asked, actual) = (resource.clone(), Some(claim.resource.clone()));
            return Answer::Refused(Refusal::WrongResource { token, asked, actual });
        }
        while let Some(index) = held(self) {
            let why = if caller.is_some() { EndReason::Released } else { EndReason::Forced };
            self.end(index, why, work_stopped, events);
        }
        Answer::Released { was_held: true }
    }

    fn revoke(
        &mut self,
        resource: &ResourceName,
        token: FencingToken,
        events: &mut Vec<Event>,
    ) -> Answer {
        let all = 0..self.claims.len();
        let leases = Vec::from_iter(all.filter(|at| token_of(&self.claims[*at]) == Some(token)));
        let Some(&oldest) = leases.first() else {
            return Answer::Refused(match token.get() < self.next_token {
                true => Refusal::NotHolder { token },
                false => Refusal::TokenNotFound { token },
            });
        };
        if self.claims[oldest].resource != *resource {
            let (asked, actual) = (resource.clone(), Some(self.claims[oldest].resource.clone()));
            return Answer::Refused(Refusal::WrongResource { token, asked, actual });
        }
        for index in leases {
            if !std::mem::replace(&mut self.claims[index].is_revoked, true) {
                self.event(&self.claims[index].clone(), EventKind::Revoked { token }, events);
            }
        }
        Answer::Claim(self.answer(oldest))
    }

    fn cancel(
        &mut self,
        request: &RequestId,
        (caller, connection): (Caller, ConnectionTag),
        work_stopped: bool,
        events: &mut Vec<Event>,
    ) -> Answer {
        match self.live(request) {
            Some(index) => {
                let ended = Some(token_of(&self.claims[index]));
                self.end(index, EndReason::Cancelled, work_stopped, events);
                Answer::Cancelled { ended }
            }
            None => {
                if self.why_ended(request).is_none() {
                    self.remember(*request, EndReason::Cancelled, (caller, false), connection);
                }
                Answer::Cancelled { ended: None }
            }
        }
    }

    fn live(&self, request: &RequestId) -> Option<usize> {
        self.claims.iter().position(|claim| claim.request == *request && claim.is_live())
    }

    /// The oldest lease, or else the lock-delay that ends first.
    fn oldest_of(&self, resource: &ResourceName) -> Option<usize> {
        let closed = |claim: &ModelClaim| claim.resource == *resource && !claim.is_live();
        let closed = (0..self.claims.len()).filter(|index| closed(&self.claims[*index]));
        self.holder_of(resource).or_else(|| closed.min_by_key(|index| due(&self.claims[*index])))
    }

    fn answer(&self, index: usize) -> ClaimAnswer {
        let claim = &self.claims[index];
        let queue = self.queue_of(&claim.resource);
        let position = queue.iter().position(|request| *request == claim.request);
        ClaimAnswer {
            resource: claim.resource.clone(),
            holder: claim.holder.clone(),
            request: claim.request,
            ttl: LeaseTtl::from_ms(current_ttl(claim)).expect("a ttl"),
            kind: claim.terms.kind,
            slot: claim.slot,
            state: match (token_of(claim), position) {
                (Some(token), _) => ClaimState::Held { token },
                (None, position) => {
                    ClaimState::Waiting { position: position.expect("it waits") as u64 + 1 }
                }
            },
            valid_for_ms: claim.deadline.saturating_sub(self.now),
            proof: None,
            is_foreign: false,
            is_revoked: claim.is_revoked,
            is_disconnected: claim.is_disconnected,
        }
    }

    fn why_ended(&self, request: &RequestId) -> Option<EndReason> {
        self.ended.iter().find(|end| end.request == *request).map(|end| end.why)
    }

    fn holder_of(&self, resource: &ResourceName) -> Option<usize> {
        self.claims.iter().position(|claim| claim.resource == *resource && claim.lease.is_some())
    }

    fn queue_of(&self, resource: &ResourceName) -> Vec<RequestId> {
        let queued =
            self.claims.iter().filter(|claim| claim.resource == *resource && claim.waits());
        queued.map(|claim| claim.request).collect()
    }
}

/// The ttl of a claim in its current state. While a claim waits, this is at most 30 s, so that dead
/// clients leave the queue soon.
fn current_ttl(claim: &ModelClaim) -> u64 {
    match claim.lease {
        Some(_) => claim.ttl,
        None => claim.ttl.min(30_000),
    }
}

fn details(events: &mut [Event]) -> &mut EventDetails {
    &mut events.last_mut().expect("there was an event").details
}

fn due(claim: &ModelClaim) -> u64 {
    match (claim.lease, claim.grace_period_end) {
        (_, Some(until)) => until,
        (Some(_), None) => claim.deadline,
        (None, None) => claim.deadline.min(claim.joined + claim.wait),
    }
}

pub(crate) fn token_of(claim: &ModelClaim) -> Option<FencingToken> {
    claim.lease.and_then(|(token, _)| FencingToken::new(token))
}

/// The limit that was reached: the global one, or else the smaller of the two per-caller limits.
fn reached(
    [(name, max), (own_name, own_max)]: [(&'static str, u64); 2],
    [all, own]: [u64; 2],
    unit: &'static str,
) -> Option<LimitReached> {
    let share = max.div_ceil(if 4 * all < 3 * max { 2 } else { 64 });
    let own_max = if own_max == 0 { u64::MAX } else { own_max };
    let mut of_caller = [(own_name, own_max, own, true), (name, share, own, true)];
    of_caller.sort_by_key(|(_, limit, ..)| *limit);
    let mut limits = [(name, max, all, false)].into_iter().chain(of_caller);
    let (name, limit, _, per_caller) = limits.find(|(_, limit, used, _)| used >= limit)?;
    Some(LimitReached { name: name.into(), limit, unit: unit.into(), per_caller })
}
