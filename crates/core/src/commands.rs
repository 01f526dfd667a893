//! The command handlers, one function per command.

use alloc::vec::Vec;

use leasehold_types::{
    Acquire, Caller, ClaimAnswer, ClaimState, ConnectionTag, EndReason, Event, EventKind,
    FencingToken, HeldBy, LeaseKind, LimitReached, Note, PrincipalName, Refusal, Renew, RequestId,
    ResourceName, Revision, WaitLimit, rule_covers, share_of, team_of,
};

use crate::claim::{Claim, Extra, Phase, variable_bytes};
use crate::claims::{Grant, Removal};
use crate::command::{Answer, Author, Renewals};
use crate::index::Handle;
use crate::resource::Resource;
use crate::state::{LeaseState, Work};
use crate::version::DataVersion;

/// The maximum number of leases, and of lock-delays, that one forced release ends. Ending a million
/// in one entry would stall the leader. It also limits the events of a revocation.
const FORCED_ENDS_MAX: usize = 4_096;

impl LeaseState {
    /// Claims a resource. The request id is looked up before any limit is checked, so that a retry
    /// is answered even when a new claim would be refused.
    pub(crate) fn acquire(
        &mut self,
        acquire: &Acquire,
        events: &mut Vec<Event>,
    ) -> Result<Answer, Refusal> {
        if let Some(handle) = self.claims.find_by_request(&acquire.request) {
            return self.acquire_retry(handle, acquire, events);
        }
        if let Some(why) = self.ended_ids.end_reason(&acquire.request) {
            return Err(Refusal::Ended { why });
        }
        self.check_predecessor(acquire)?;
        self.check_ttl_max(acquire)?;
        self.check_lock_delay_max(acquire)?;
        self.check_grace_period()?;
        let handle = match self.claims.resource(acquire.resource.as_str()) {
            None => self.grant_immediately(acquire, events)?,
            Some(resource) => {
                self.check_kind(acquire, resource)?;
                if resource.first_connected_waiter().is_none()
                    && self.claims.fits(resource, acquire.terms.kind)
                {
                    self.grant_immediately(acquire, events)?
                } else if acquire.wait.is_none() {
                    return Err(self.busy_resource_refusal(acquire, resource));
                } else {
                    self.check_claims_max(acquire, true)?;
                    self.check_waiters_max(acquire, resource)?;
                    self.join_queue(acquire, resource.waiting() as u64 + 1, events)
                }
            }
        };
        Ok(Answer::Claim(self.answer(handle)))
    }

    fn check_predecessor(&self, acquire: &Acquire) -> Result<(), Refusal> {
        let Some(predecessor) = &acquire.predecessor else { return Ok(()) };
        let claim = self.claims.find_by_request(predecessor).map(|it| self.claims.get(it));
        claim.and_then(Claim::token).map(drop).ok_or(Refusal::PredecessorNotHeld)
    }

    /// Refuses to mix slot claims and other claims on one resource, because stores fence each slot
    /// under its own name.
    fn check_kind(&self, acquire: &Acquire, resource: &Resource) -> Result<(), Refusal> {
        let has_slots = self.claims.has_slots(resource);
        if acquire.terms.kind.is_slot() == has_slots {
            return Ok(());
        }
        Err(Refusal::KindMismatch { resource: acquire.resource.clone(), has_slots })
    }

    /// The refusal for a claim that would have to wait.
    fn busy_resource_refusal(&self, acquire: &Acquire, resource: &Resource) -> Refusal {
        let oldest = resource.oldest().expect("a free resource has no connected waiter");
        let (claim, name) = (self.claims.get(oldest), acquire.resource.clone());
        match claim.phase {
            Phase::Held { token, since } => {
                let by = HeldBy {
                    holder: claim.holder.clone(),
                    token,
                    held_for_ms: self.counters.now.since_ms(since),
                    ends_in_ms: claim.deadline.since_ms(self.counters.now),
                    queue_length: resource.waiting() as u64,
                };
                Refusal::Held { resource: name, by: Some(by) }
            }
            Phase::InLockDelay { .. } | Phase::Waiting { .. } => {
                // A slot is free when the first lock-delay ends, but a writer must wait for the
                // lock-delays of all readers.
                let last = resource.in_lock_delay().next_back().filter(|_| !claim.kind().is_slot());
                let remaining_ms =
                    self.claims.get(last.unwrap_or(oldest)).due().since_ms(self.counters.now);
                Refusal::InLockDelay { resource: name, remaining_ms }
            }
        }
    }

    /// Responds to a retried `Acquire` with the current state of the claim. It does not extend the
    /// deadline, because the message may be a delayed copy from a client that is dead by now. It
    /// can only extend the wait, which is counted from the time when the claim joined the queue.
    fn acquire_retry(
        &mut self,
        handle: Handle,
        acquire: &Acquire,
        events: &mut Vec<Event>,
    ) -> Result<Answer, Refusal> {
        let claim = self.claims.get(handle);
        let terms = claim.terms();
        // Addresses are not compared, because a retry can come through another proxy or interface.
        let principal = |caller: Caller| Some(caller).filter(|it| it.is_principal());
        let differs = [
            ("principal", principal(claim.caller) != principal(acquire.caller)),
            ("resource", claim.resource != acquire.resource),
            ("holder", claim.holder != acquire.holder),
            ("ttl", claim.ttl_requested != acquire.ttl),
            ("kind", terms.kind != acquire.terms.kind),
            ("lock_delay", terms.lock_delay != acquire.terms.lock_delay),
            ("hold_at_least", terms.hold_at_least != acquire.terms.hold_at_least),
        ];
        if let Some((field, _)) = differs.into_iter().find(|(_, differs)| *differs) {
            return Err(Refusal::RequestReused { field: field.into() });
        }
        if self.record_contact(handle, acquire.wait, events) {
            self.grant_to_waiters(&acquire.resource, events);
        }
        Ok(Answer::Claim(self.answer(handle)))
    }

    /// Records a request from the client of a claim. Returns whether the claim was disconnected. If
    /// so, the caller must serve the claim's queue.
    fn record_contact(&mut self, handle: Handle, wait: WaitLimit, events: &mut Vec<Event>) -> bool {
        self.claims.record_contact(handle, self.counters.revision, wait);
        let was_disconnected = self.claims.get(handle).is_disconnected();
        if was_disconnected {
            self.claims.set_disconnected(handle, false);
            let revision = self.next_revision();
            events.push(self.event(revision, self.claims.get(handle), EventKind::Reconnected));
        }
        was_disconnected
    }

    fn grant_immediately(
        &mut self,
        acquire: &Acquire,
        events: &mut Vec<Event>,
    ) -> Result<Handle, Refusal> {
        self.check_claims_max(acquire, false)?;
        let Grant { token, slot } = self.next_grant(&acquire.resource, acquire.terms.kind);
        let since = self.counters.now;
        let handle = self.add_claim(acquire, Phase::Held { token, since }, slot);
        let revision = self.next_revision();
        events.push(self.grant_event(revision, handle, token, None));
        Ok(handle)
    }

    fn join_queue(&mut self, acquire: &Acquire, position: u64, events: &mut Vec<Event>) -> Handle {
        let (since, wait, last_contact) = (self.counters.now, acquire.wait, self.counters.revision);
        let phase = Phase::Waiting { since, wait, last_contact, is_disconnected: false };
        let handle = self.add_claim(acquire, phase, None);
        let claim = self.claims.get(handle);
        // The event reuses the command's revision, because joining the queue is the command's
        // direct effect.
        let kind = EventKind::Queued { position, ttl: claim.current_ttl() };
        events.push(self.event(claim.age, claim, kind));
        handle
    }

    #[inline(always)]
    fn add_claim(&mut self, acquire: &Acquire, phase: Phase, slot: Option<u32>) -> Handle {
        let mut claim = Claim {
            resource: acquire.resource.clone(),
            holder: acquire.holder.clone(),
            request: acquire.request,
            caller: acquire.caller,
            connection: acquire.connection,
            age: self.counters.revision,
            ttl_requested: acquire.ttl,
            ttl: acquire.ttl.max(self.settings.ttl_min),
            deadline: self.counters.now,
            extra: Extra::boxed_if_needed(&acquire.terms, slot, 0),
            phase,
        };
        claim.deadline = self.counters.now.plus_ms(claim.current_ttl().as_ms());
        self.claims.insert(claim, &acquire.principal)
    }

    /// Refuses a ttl above the limit. Clamping would be unsafe, because a client that does not
    /// renew would keep working after its lease expired.
    fn check_ttl_max(&self, acquire: &Acquire) -> Result<(), Refusal> {
        let (ttl_ms, ttl_max_ms) = (acquire.ttl.as_ms(), self.settings.ttl_max.as_ms());
        if ttl_ms > ttl_max_ms {
            return Err(Refusal::TtlTooLong { ttl_ms, ttl_max_ms });
        }
        Ok(())
    }

    /// Refuses a lock-delay above the limit. Clamping would be unsafe, because the holder's work
    /// could outlast the shortened lock-delay.
    fn check_lock_delay_max(&self, acquire: &Acquire) -> Result<(), Refusal> {
        let lock_delay_ms = acquire.terms.lock_delay_ms(0);
        let lock_delay_max_ms = self.settings.lock_delay_max.as_ms();
        if lock_delay_ms > lock_delay_max_ms {
            return Err(Refusal::LockDelayTooLong { lock_delay_ms, lock_delay_max_ms });
        }
        Ok(())
    }

    fn check_grace_period(&self) -> Result<(), Refusal> {
        match self.counters.grace_period_end.since_ms(self.counters.now) {
            0 => Ok(()),
            remaining_ms => Err(Refusal::GracePeriod { remaining_ms }),
        }
    }

    fn check_claims_max(&self, acquire: &Acquire, waits: bool) -> Result<(), Refusal> {
        let limit = Limit {
            all: ("claims_max", self.settings.claims_max),
            own: ("claims_per_client_max", self.settings.claims_per_client_max),
            unit: "claims",
        };
        let Acquire { resource, holder, terms, caller, principal, .. } = acquire;
        let (all, (own, own_bytes)) = (self.claims.len() as u64, self.usage_of(*caller, principal));
        limit.check(all, own).map_err(|reached| Refusal::TooManyClaims { reached })?;
        let added = variable_bytes(resource, holder, (!terms.is_default()).then_some(terms), waits);
        self.check_bytes(own_bytes, added).map_err(|reached| match terms.note.is_empty() {
            true => Refusal::TooManyClaims { reached },
            false => Refusal::TooManyNotes { reached },
        })
    }

    /// The claims and the bytes that count against the limits of a caller: those of its team, if it
    /// has one.
    #[inline(always)]
    fn usage_of(&self, caller: Caller, principal: &PrincipalName) -> (u64, u64) {
        match team_of(principal.as_str()).filter(|_| self.version >= DataVersion::V4) {
            Some(team) => self.claims.by_team.usage(team),
            None => self.claims.quota_usage(caller),
        }
    }

    /// Checks that a caller that uses `own` bytes may use `added` more.
    #[inline(always)]
    fn check_bytes(&self, own: u64, added: u64) -> Result<(), LimitReached> {
        let Some(before_last) = added.checked_sub(1) else { return Ok(()) };
        let (name, max) = ("claim_bytes_max", self.settings.claim_bytes_max);
        let (all, own) = (self.claims.bytes + before_last, own + before_last);
        // Other limits reserve a quarter for callers with low usage, but this limit reserves half.
        // One caller must be able to hold a million leases, but eight callers together must not
        // make a node use more than a gigabyte of memory.
        let share = if own < max / 2 { share_of(max, all + max / 4) } else { max };
        Limit { all: (name, max), own: (name, share), unit: "bytes of claims" }.check(all, own)
    }

    fn check_waiters_max(&self, acquire: &Acquire, queue: &Resource) -> Result<(), Refusal> {
        let limit = Limit {
            all: ("waiters_per_resource_max", self.settings.waiters_per_resource_max),
            own: ("waiters_per_client_max", self.settings.waiters_per_client_max),
            unit: "waiting claims",
        };
        let checked = limit.check(queue.waiting() as u64, queue.waiting_of(acquire.caller));
        checked.map_err(|reached| Refusal::TooManyWaiters {
            resource: acquire.resource.clone(),
            reached,
        })
    }

    /// Sets the deadlines of live claims to one ttl from now, except those of revoked leases.
    /// Responds with the current state of each claim, because the client may have missed an earlier
    /// response or event.
    pub(crate) fn renew(
        &mut self,
        renew: &Renew,
        counted: &mut Renewals,
        events: &mut Vec<Event>,
    ) -> Answer {
        let Renew { tokens, requests, caller } = renew;
        let mut answers = Vec::with_capacity(tokens.len() + requests.len());
        for &token in tokens {
            answers.push(match self.claims.find_by_token(token) {
                Some(handle) => {
                    let is_foreign = self.claims.get(handle).caller != *caller;
                    let checked = self.check_token(token, *caller, handle);
                    checked
                        .map(|()| ClaimAnswer { is_foreign, ..self.renew_claim(handle, counted) })
                }
                None => Err(Refusal::NotHolder { token }),
            });
        }
        for request in requests {
            let handle = self.claims.find_by_request(request).ok_or_else(|| self.ended(request));
            // A node's renewal on behalf of a waiting call does not prove that the client is alive.
            if let Ok(handle) = handle
                && self.claims.get(handle).token().is_none()
                && *caller != Caller::NODE
            {
                self.record_contact(handle, WaitLimit::NONE, events);
            }
            answers.push(handle.map(|handle| self.renew_claim(handle, counted)));
        }
        Answer::Renewed(answers)
    }

    /// Checks that a caller that presents only the claim's token may renew and release it.
    #[inline(always)]
    fn check_token(
        &self,
        token: FencingToken,
        caller: Caller,
        handle: Handle,
    ) -> Result<(), Refusal> {
        let claim = self.claims.get(handle);
        match (claim.caller.allows_token_use_by(caller), claim.kind()) {
            (false, _) => Err(Refusal::NotOwner { token }),
            (true, LeaseKind::Shared) => Err(Refusal::SharedToken { token }),
            (true, _) => Ok(()),
        }
    }

    fn renew_claim(&mut self, handle: Handle, counted: &mut Renewals) -> ClaimAnswer {
        let claim = self.claims.get(handle);
        if self.claims.is_revoked(claim) {
            return self.answer(handle);
        }
        if let Phase::Held { since, .. } = claim.phase {
            // A lease granted from the queue starts with less than its ttl, so lateness is measured
            // from the grant.
            let (ttl_ms, now) = (claim.ttl.as_ms(), self.counters.now);
            let deadline = claim.deadline.max(since.plus_ms(ttl_ms));
            match deadline.since_ms(now) < ttl_ms / 3 {
                true => counted.late.push((claim.request, now.plus_ms(ttl_ms).since_ms(deadline))),
                false => counted.timely += 1,
            }
        }
        let deadline = self.counters.now.plus_ms(self.claims.get(handle).current_ttl().as_ms());
        self.claims.renew(handle, deadline);
        self.answer(handle)
    }

    /// The refusal if a client renews a request id that has no live claim. If the id is not
    /// remembered either, the claim is reported as expired, because clients renew only claims that
    /// they believe are live.
    fn ended(&self, request: &RequestId) -> Refusal {
        Refusal::Ended { why: self.ended_ids.end_reason(request).unwrap_or(EndReason::Expired) }
    }

    /// Ends the lease with exactly this token, never a newer one. A forced release ends at most
    /// [`FORCED_ENDS_MAX`] shared leases.
    #[inline(always)]
    pub(crate) fn release(
        &mut self,
        resource: &ResourceName,
        token: FencingToken,
        caller: Option<Caller>,
        work: Work,
        events: &mut Vec<Event>,
    ) -> Result<Answer, Refusal> {
        let Some(handle) = self.claims.find_by_token(token) else {
            let was_issued = token < self.counters.next_token;
            let answer = Answer::Released { was_held: false };
            return was_issued.then_some(answer).ok_or(Refusal::TokenNotFound { token });
        };
        // Check ownership first, because `WrongResource` reveals the name of the resource.
        if let Some(caller) = caller {
            self.check_token(token, caller, handle)?;
        }
        self.check_resource(resource, token, handle)?;
        if caller.is_none() {
            return Ok(self.end_leases(token, work.has_stopped, self.counters.revision, events));
        }
        let removed = self.end(handle, EndReason::Released, work, events);
        self.grant_next_after(&removed, events);
        Ok(Answer::Released { was_held: true })
    }

    #[inline(always)]
    fn check_resource(
        &self,
        resource: &ResourceName,
        token: FencingToken,
        handle: Handle,
    ) -> Result<(), Refusal> {
        let actual = &self.claims.get(handle).resource;
        if actual == resource {
            return Ok(());
        }
        Err(Refusal::WrongResource { token, asked: resource.clone(), actual: Some(actual.clone()) })
    }

    /// The oldest lease with this token.
    ///
    /// # Errors
    /// [`Refusal::NotHolder`] if all leases with the token have ended, [`Refusal::TokenNotFound`]
    /// if it was never issued, and [`Refusal::WrongResource`] if it is for another resource.
    pub fn lease_with_token(
        &self,
        resource: &ResourceName,
        token: FencingToken,
    ) -> Result<ClaimAnswer, Refusal> {
        match self.claims.find_by_token(token) {
            Some(handle) => {
                self.check_resource(resource, token, handle).map(|()| self.answer(handle))
            }
            None if token < self.counters.next_token => Err(Refusal::NotHolder { token }),
            None => Err(Refusal::TokenNotFound { token }),
        }
    }

    /// Revokes the leases with this token. Readers beyond [`FORCED_ENDS_MAX`] get no event, and
    /// learn of the revocation from their next renewal.
    #[cold]
    pub(crate) fn revoke(
        &mut self,
        resource: &ResourceName,
        token: FencingToken,
        events: &mut Vec<Event>,
    ) -> Result<Answer, Refusal> {
        let oldest = self.lease_with_token(resource, token)?;
        if self.claims.revoked.insert(token) {
            let handles: Vec<Handle> = match self.claims.resource(resource.as_str()) {
                Some(readers) if oldest.kind == LeaseKind::Shared => {
                    readers.leases().take(FORCED_ENDS_MAX).collect()
                }
                _ => Vec::from_iter(self.claims.find_by_token(token)),
            };
            for handle in handles {
                let (revision, claim) = (self.next_revision(), self.claims.get(handle));
                events.push(self.event(revision, claim, EventKind::Revoked { token }));
            }
        }
        Ok(Answer::Claim(ClaimAnswer { is_revoked: true, ..oldest }))
    }

    /// Force-ends the leases and lock-delays with this token, after an operator has confirmed that
    /// the work has stopped.
    #[cold]
    pub(crate) fn force_open(
        &mut self,
        resource: &ResourceName,
        token: FencingToken,
        events: &mut Vec<Event>,
    ) -> Result<Answer, Refusal> {
        let up_to = self.counters.revision;
        let work = Work { has_stopped: true, ..Work::default() };
        Ok(match self.release(resource, token, None, work, events)? {
            Answer::Released { was_held } => {
                self.end_lock_delays(resource, token, up_to, was_held, events)
            }
            part => part,
        })
    }

    /// The next step of a forced release.
    #[cold]
    pub(crate) fn continue_forced_release(
        &mut self,
        resource: &ResourceName,
        token: FencingToken,
        work_stopped: bool,
        up_to: Revision,
        events: &mut Vec<Event>,
    ) -> Answer {
        match self.end_leases(token, work_stopped, up_to, events) {
            Answer::Released { was_held } if work_stopped => {
                self.end_lock_delays(resource, token, up_to, was_held, events)
            }
            answer => answer,
        }
    }

    /// Ends the oldest leases with this token, except those granted after `up_to`.
    #[cold]
    fn end_leases(
        &mut self,
        token: FencingToken,
        work_stopped: bool,
        up_to: Revision,
        events: &mut Vec<Event>,
    ) -> Answer {
        let (mut ends, mut last) = (0, None);
        let work = Work { has_stopped: work_stopped, ..Work::default() };
        while let Some(handle) = self.claims.find_by_token(token)
            && self.claims.get(handle).age <= up_to
        {
            if ends == FORCED_ENDS_MAX {
                return Answer::ReleasedPart { up_to };
            }
            last = Some(self.end(handle, EndReason::Forced, work, events));
            ends += 1;
        }
        if let Some(removed) = &last {
            self.grant_next_after(removed, events);
        }
        Answer::Released { was_held: ends > 0 }
    }

    /// Ends lock-delays with this token, except those that began after `up_to`. `was_held` says
    /// whether this command has already ended a lease.
    fn end_lock_delays(
        &mut self,
        resource: &ResourceName,
        token: FencingToken,
        up_to: Revision,
        was_held: bool,
        events: &mut Vec<Event>,
    ) -> Answer {
        let all = self.claims.lock_delays.range((token, Revision(0))..=(token, up_to));
        // All claims with one token have the same resource.
        let is_target = |handle: &Handle| self.claims.get(*handle).resource == *resource;
        let handles: Vec<Handle> =
            all.map(|(_, handle)| *handle).take_while(is_target).take(FORCED_ENDS_MAX).collect();
        if handles.is_empty() {
            return Answer::Released { was_held };
        }
        handles.iter().for_each(|handle| drop(self.claims.remove(*handle)));
        self.grant_to_waiters(resource, events);
        match handles.len() {
            FORCED_ENDS_MAX => Answer::ReleasedPart { up_to },
            _ => Answer::Released { was_held: true },
        }
    }

    /// Ends a claim by its request id. An unknown id is remembered, so that an `Acquire` that
    /// arrives after its own `Cancel` is refused.
    pub(crate) fn cancel(
        &mut self,
        request: &RequestId,
        sender: (Caller, ConnectionTag),
        work: Work,
        events: &mut Vec<Event>,
    ) -> Answer {
        let Some(handle) = self.claims.find_by_request(request) else {
            self.remember(*request, EndReason::Cancelled, sender, false);
            return Answer::Cancelled { ended: None };
        };
        let removed = self.end(handle, EndReason::Cancelled, work, events);
        self.grant_next_after(&removed, events);
        Answer::Cancelled { ended: Some(removed.claim.token()) }
    }

    pub(crate) fn withdraw(&mut self, request: &RequestId, events: &mut Vec<Event>) -> Answer {
        let waits = |handle: &Handle| self.claims.get(*handle).token().is_none();
        let Some(handle) = self.claims.find_by_request(request).filter(waits) else {
            return Answer::Cancelled { ended: None };
        };
        let removed = self.end(handle, EndReason::Cancelled, Work::default(), events);
        self.grant_next_after(&removed, events);
        Answer::Cancelled { ended: Some(None) }
    }

    /// Marks a waiting claim as disconnected, and grants the claims that it has blocked. A lease is
    /// never taken back, because its grant may have been pushed over another connection.
    pub(crate) fn disconnect(
        &mut self,
        request: &RequestId,
        last_request: Revision,
        events: &mut Vec<Event>,
    ) -> Answer {
        let is_target = |handle: &Handle| match self.claims.get(*handle).phase {
            Phase::Waiting { last_contact, is_disconnected, .. } => {
                !is_disconnected && last_contact <= last_request
            }
            Phase::Held { .. } | Phase::InLockDelay { .. } => false,
        };
        let Some(handle) = self.claims.find_by_request(request).filter(is_target) else {
            return Answer::Disconnected { done: false };
        };
        self.claims.set_disconnected(handle, true);
        // The event has the command's revision, because it is the command's direct effect.
        let (revision, claim) = (self.counters.revision, self.claims.get(handle));
        events.push(self.event(revision, claim, EventKind::Disconnected));
        self.grant_to_waiters(&claim.resource.clone(), events);
        Answer::Disconnected { done: true }
    }

    pub(crate) fn grant_next_after(&mut self, removed: &Removal, events: &mut Vec<Event>) {
        if removed.may_grant_next {
            self.grant_to_waiters(&removed.claim.resource, events);
        }
    }

    /// Replaces the note of a claim, unless a newer `SetNote` was already applied.
    pub(crate) fn set_note(
        &mut self,
        request: &RequestId,
        note: &Note,
        sequence: u64,
        author: Option<&Author>,
        events: &mut Vec<Event>,
    ) -> Result<Answer, Refusal> {
        let handle = self.claims.find_by_request(request).ok_or_else(|| self.ended(request))?;
        let claim = self.claims.get(handle);
        if let Some(Author { caller, may_hold }) = author {
            let has_permission =
                may_hold.iter().any(|rule| rule_covers(rule, claim.resource.as_str()));
            if !has_permission || !claim.caller.allows_token_use_by(*caller) {
                return Ok(Answer::Forbidden(claim.resource.clone()));
            }
        }
        if (1..=claim.note_sequence()).contains(&sequence) {
            return Ok(Answer::Claim(self.answer(handle)));
        }
        let (is_new, token) = (claim.note() != *note, claim.token());
        let changed = claim.with_note(note.clone(), sequence.max(claim.note_sequence()));
        let (_, own) = self.usage_of(claim.caller, &self.claims.principal_of(claim.caller));
        let added = changed.bytes().saturating_sub(claim.bytes());
        self.check_bytes(own, added).map_err(|reached| Refusal::TooManyNotes { reached })?;
        self.claims.resize(handle, |claim| *claim = changed);
        if is_new {
            // The event has the command's revision, because it is the command's direct effect.
            let (revision, kind) = (self.counters.revision, EventKind::NoteSet { token });
            events.push(self.event(revision, self.claims.get(handle), kind));
        }
        Ok(Answer::Claim(self.answer(handle)))
    }

    #[inline(always)]
    pub(crate) fn answer(&self, handle: Handle) -> ClaimAnswer {
        let claim = self.claims.get(handle);
        let state = match claim.phase {
            Phase::Waiting { .. } => ClaimState::Waiting { position: self.claims.position(claim) },
            Phase::Held { token, .. } => ClaimState::Held { token },
            Phase::InLockDelay { .. } => unreachable!("no client knows a claim in lock-delay"),
        };
        ClaimAnswer {
            resource: claim.resource.clone(),
            holder: claim.holder.clone(),
            request: claim.request,
            ttl: claim.current_ttl(),
            kind: claim.kind(),
            slot: claim.slot(),
            state,
            valid_for_ms: claim.deadline.since_ms(self.counters.now),
            proof: None,
            is_foreign: false,
            is_revoked: self.claims.is_revoked(claim),
            is_disconnected: claim.is_disconnected(),
        }
    }
}

/// A replicated limit: the name and value of the global limit and of the per-caller limit. A
/// per-caller limit of 0 is not set.
struct Limit {
    all: (&'static str, u64),
    own: (&'static str, u64),
    unit: &'static str,
}

impl Limit {
    /// Checks that the limit allows one more item. One caller may use only its share of the global
    /// limit, so that there is always room for others.
    #[inline(always)]
    fn check(&self, all: u64, own: u64) -> Result<(), LimitReached> {
        let share = (self.all.0, share_of(self.all.1, all));
        let own_max = if (1..=share.1).contains(&self.own.1) { self.own } else { share };
        let ((name, limit), per_caller) = match (all >= self.all.1, own >= own_max.1) {
            (true, _) => (self.all, false),
            (false, true) => (own_max, true),
            (false, false) => return Ok(()),
        };
        Err(LimitReached { name: name.into(), limit, unit: self.unit.into(), per_caller })
    }
}
