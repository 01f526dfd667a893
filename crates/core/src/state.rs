//! The replicated state, and how a log entry changes it.

use alloc::vec::Vec;

use leasehold_types::{
    Caller, ConnectionTag, EndReason, Event, EventDetails, EventKind, FencingToken, LeaseKind,
    LeaseTime, LeaseTtl, Note, PrincipalName, Refusal, Renew, RequestId, ResourceName, Revision,
};

use crate::claim::{Claim, Phase};
use crate::claims::{Claims, Grant, Removal};
use crate::command::{Answer, ApplyResult, Command, Outcome, Renewals};
use crate::ended_ids::{EndedId, EndedIds};
use crate::index::Handle;
use crate::settings::{Settings, SettingsChange};
use crate::stores::Stores;
use crate::version::DataVersion;

/// The largest lease time at which a batch is applied. Any ttl, wait or retention time can be added
/// to it without overflow.
pub(crate) const NOW_MAX: LeaseTime = LeaseTime(u64::MAX - 2 * LeaseTtl::MAX.as_ms());

/// The replicated state of a cluster: every live claim, the ids of ended claims, and the counters.
///
/// Only [`LeaseState::apply`] changes it, and `apply` depends on nothing but this state and the
/// batch. So two nodes that applied the same log entries have the same snapshot, byte for byte.
#[derive(Clone, Debug)]
pub struct LeaseState {
    /// The newest version of the entries applied so far.
    pub(crate) version: DataVersion,
    pub(crate) settings: Settings,
    pub(crate) counters: Counters,
    pub(crate) claims: Claims,
    pub(crate) ended_ids: EndedIds,
    pub(crate) stores: Stores,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) now: LeaseTime,
    /// The due time and age of the last expired claim, if the last entry reached
    /// [`Settings::ends_per_entry`]. All remaining overdue claims sort after this cursor.
    pub(crate) expiry_cursor: Option<(LeaseTime, Revision)>,
    pub(crate) revision: Revision,
    /// The token of the next grant. Every issued token is smaller, so `u64::MAX` is never issued.
    pub(crate) next_token: FencingToken,
    /// The newest token that was issued. Before the first grant, it is one less than the first
    /// token. Only a skip or an advance makes it differ from `next_token - 1`.
    pub(crate) last_token: u64,
    /// Nothing is granted before this lease time, because clients may still hold leases of an
    /// earlier cluster.
    pub(crate) grace_period_end: LeaseTime,
}

/// What is known about the work under a lease that ends. The default is that nothing is known.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Work {
    pub(crate) has_stopped: bool,
    pub(crate) is_abandoned: bool,
}

impl LeaseState {
    /// The state of a new cluster.
    ///
    /// # Panics
    /// If the settings do not pass [`Settings::check`]. Check them where they are read.
    pub fn new(settings: Settings) -> Self {
        settings.check().expect("settings are checked where they are read");
        let counters = Counters {
            now: LeaseTime(0),
            expiry_cursor: None,
            revision: Revision(0),
            next_token: FencingToken::new(1).expect("1 is a token"),
            last_token: 0,
            grace_period_end: LeaseTime(0),
        };
        let (claims, ended_ids) = (Claims::default(), EndedIds::default());
        Self {
            version: DataVersion::OLDEST,
            settings,
            counters,
            claims,
            ended_ids,
            stores: Stores::default(),
        }
    }

    /// The state of a new cluster that replaces a lost cluster. Clients may still hold leases of
    /// the earlier cluster, and stores remember its tokens. Therefore:
    ///
    /// * `first_token` must be larger than every token that was issued before.
    /// * For `grace_period_ms`, every new claim is refused with [`Refusal::GracePeriod`].
    /// * Revisions start above those of the earlier cluster, so that old watches cannot resume.
    ///   They start at `first_token - 1`. The default first token comes from the wall clock, and
    ///   grows by over a million a second, which is faster than a cluster uses revisions.
    ///
    /// # Panics
    /// If the settings do not pass [`Settings::check`].
    pub fn after_lost_cluster(
        settings: Settings,
        first_token: FencingToken,
        grace_period_ms: u64,
    ) -> Self {
        let mut state = Self::new(settings);
        state.counters.next_token = first_token;
        state.counters.last_token = first_token.get() - 1;
        state.counters.revision = Revision(first_token.get() - 1);
        state.counters.grace_period_end = state.counters.now.plus_ms(grace_period_ms);
        state
    }

    /// Sets the initial data version of a new cluster. All members must support it.
    #[must_use]
    pub fn with_version(self, version: DataVersion) -> Self {
        Self { version: self.version.max(version), ..self }
    }

    /// Applies the commands of one log entry, in this order:
    ///
    /// 1. Lease time advances to `at`. It never goes back.
    /// 2. The renewals of the batch are applied, even for claims past their deadline. That is safe,
    ///    because a resource is not granted again until its lease has been removed. So a batch that
    ///    took long to commit does not end the claims that it renews.
    /// 3. Overdue claims end, in order of (due time, age). Only then are the freed resources granted,
    ///    and those whose waiters step 2 has reconnected, because an overdue waiter must not get a
    ///    lease. If more than [`Settings::ends_per_entry`] claims are overdue, the others are left
    ///    to the next entry.
    /// 4. The other commands are applied in order. A resource that a command frees goes to its next
    ///    waiter immediately. If a command affects an overdue claim that step 3 deferred, the claim
    ///    expires first.
    ///
    /// Outcomes are in the order of the commands. Renewals are applied first, so the revision in a
    /// renewal's outcome may be smaller than that of a command before it.
    ///
    /// If the batch could overflow a counter, nothing is applied and every command is refused with
    /// [`Refusal::CounterExhausted`].
    pub fn apply(&mut self, at: LeaseTime, batch: &[Command]) -> ApplyResult {
        if self.is_exhausted_by(at, batch.len()) {
            let refused = || self.outcome(Err(Refusal::CounterExhausted));
            let outcomes = batch.iter().map(|_| refused()).collect();
            return ApplyResult { outcomes, ..ApplyResult::default() };
        }
        self.counters.now = self.counters.now.max(at);
        self.forget_ended();
        let renewals = batch.iter().filter_map(|command| match command {
            Command::Renew(renew) => Some(renew),
            _ => None,
        });
        let (mut counted, mut events) = (Renewals::default(), Vec::new());
        let renewed = renewals.map(|it| self.apply_renewal(it, &mut counted, &mut events));
        let mut renewed = renewed.collect::<Vec<_>>().into_iter();
        events.reserve(batch.len() - renewed.len());
        // The only events of renewals are reconnections.
        let reconnected = events.iter().map(|event| event.resource.clone()).collect();
        self.expire_overdue(reconnected, &mut events);
        let others = |command: &Command| match command {
            Command::Renew(_) => renewed.next().expect("one outcome for each renewal"),
            other => self.execute(other, &mut events),
        };
        let outcomes = batch.iter().map(others).collect();
        ApplyResult { outcomes, events, renewals: counted, skipped_revisions: None }
    }

    /// Whether a counter could overflow if this many commands are applied at `at`. Every command
    /// takes a revision. Every claim, live or new, takes at most one token and five revisions: for
    /// its reconnection, its grant, its revocation, its end and the end of its lock-delay. At most
    /// four of these events happen in one batch. A further reconnection needs a command of its own.
    fn is_exhausted_by(&self, at: LeaseTime, commands: usize) -> bool {
        let (commands, claims) = (commands as u64, (self.claims.len() + commands) as u64);
        let Counters { revision, next_token, .. } = self.counters;
        at > NOW_MAX
            || next_token.get().checked_add(claims).is_none()
            || revision.0.checked_add(commands + 4 * claims).is_none()
    }

    fn forget_ended(&mut self) {
        if let Some(until) = self.counters.now.0.checked_sub(self.settings.request_id_retention_ms)
        {
            self.ended_ids.forget_until(LeaseTime(until));
        }
    }

    /// Ends the overdue claims. Then serves the queues of `to_serve` and of the freed resources.
    fn expire_overdue(&mut self, mut to_serve: Vec<ResourceName>, events: &mut Vec<Event>) {
        let (mut ends, mut last) = (0, None);
        self.counters.expiry_cursor = None;
        while let Some((due, handle)) = self.claims.first_due()
            && due <= self.counters.now
        {
            if ends == self.settings.ends_per_entry {
                self.counters.expiry_cursor = last;
                break;
            }
            let Removal { claim, may_grant_next } = self.expire(handle, events);
            (ends, last) = (ends + 1, Some((due, claim.age)));
            if may_grant_next {
                to_serve.push(claim.resource);
            }
        }
        for resource in &to_serve {
            self.grant_to_waiters(resource, events);
        }
    }

    /// Expires the claims that `command` affects, if [`Self::expire_overdue`] deferred their
    /// expiry.
    fn expire_affected_claims(&mut self, command: &Command, events: &mut Vec<Event>) {
        if self.counters.expiry_cursor.is_none() {
            return;
        }
        let named = match command {
            Command::Acquire(acquire) => self.claims.find_by_request(&acquire.request),
            Command::Cancel { request, .. }
            | Command::Withdraw { request }
            | Command::Disconnect { request, .. }
            | Command::SetNote { request, .. } => self.claims.find_by_request(request),
            Command::Release { token, .. }
            | Command::ReleaseRest { token, .. }
            | Command::Revoke { token, .. } => self.claims.find_by_token(*token),
            Command::Renew(_)
            | Command::Configure(_)
            | Command::ShortenGracePeriod { .. }
            | Command::SwapStoreCounter { .. }
            | Command::RotateProofKey
            | Command::Pulse => None,
        };
        self.expire_if_due(named, events);
        if let Command::Acquire(acquire) = command {
            // End only one lease, because ending a million overdue readers would stall this entry.
            let resource = self.claims.resource(acquire.resource.as_str());
            self.expire_if_due(resource.and_then(|resource| resource.oldest()), events);
        }
    }

    fn expire_if_due(&mut self, handle: Option<Handle>, events: &mut Vec<Event>) {
        if let Some(handle) =
            handle.filter(|handle| self.claims.get(*handle).due() <= self.counters.now)
        {
            let removed = self.expire(handle, events);
            self.grant_next_after(&removed, events);
        }
    }

    fn apply_renewal(
        &mut self,
        renew: &Renew,
        counted: &mut Renewals,
        events: &mut Vec<Event>,
    ) -> Outcome {
        self.next_revision();
        let answer = self.renew(renew, counted, events);
        self.outcome(Ok(answer))
    }

    fn execute(&mut self, command: &Command, events: &mut Vec<Event>) -> Outcome {
        self.expire_affected_claims(command, events);
        self.next_revision();
        let answer = match command {
            Command::Acquire(acquire) => self.acquire(acquire, events),
            Command::Release { resource, token, caller: None, work_stopped: true, .. } => {
                self.force_open(resource, *token, events)
            }
            Command::Release { resource, token, caller, work_stopped, is_abandoned } => {
                let work = Work { has_stopped: *work_stopped, is_abandoned: *is_abandoned };
                self.release(resource, *token, *caller, work, events)
            }
            Command::ReleaseRest { resource, token, work_stopped, up_to } => {
                Ok(self.continue_forced_release(resource, *token, *work_stopped, *up_to, events))
            }
            Command::Revoke { resource, token } => self.revoke(resource, *token, events),
            Command::Cancel { request, caller, connection, work_stopped, is_abandoned } => {
                let work = Work { has_stopped: *work_stopped, is_abandoned: *is_abandoned };
                Ok(self.cancel(request, (*caller, *connection), work, events))
            }
            Command::Withdraw { request } => Ok(self.withdraw(request, events)),
            Command::Disconnect { request, last_request } => {
                Ok(self.disconnect(request, *last_request, events))
            }
            Command::SetNote { request, note, sequence, author } => {
                self.set_note(request, note, *sequence, author.as_ref(), events)
            }
            Command::Configure(change) => Ok(self.configure(change)),
            Command::ShortenGracePeriod { remaining_ms } => {
                Ok(self.shorten_grace_period(*remaining_ms))
            }
            Command::SwapStoreCounter { id, from, to } => {
                Ok(Answer::Swapped { done: self.stores.swap(*id, *from, *to) })
            }
            Command::RotateProofKey => {
                Ok(Answer::Rotated { epoch: self.stores.rotate_proof_key() })
            }
            Command::Pulse => Ok(Answer::Pulsed),
            Command::Renew(_) => unreachable!("renewals were applied first"),
        };
        self.outcome(answer)
    }

    /// Changes the settings. Existing claims keep their ttl and lock-delay.
    fn configure(&mut self, change: &SettingsChange) -> Answer {
        let SettingsChange { from, to } = change;
        let done = *from == self.settings && from.check_change_to(to).is_ok();
        if done {
            self.settings = to.clone();
        }
        Answer::Configured { done }
    }

    fn shorten_grace_period(&mut self, remaining_ms: u64) -> Answer {
        let Counters { now, grace_period_end: old_end, .. } = self.counters;
        let end = old_end.min(now.plus_ms(remaining_ms));
        self.counters.grace_period_end = end;
        Answer::Shortened { done: end < old_end, remaining_ms: end.since_ms(now) }
    }

    fn outcome(&self, answer: Result<Answer, Refusal>) -> Outcome {
        let answer = answer.unwrap_or_else(Answer::Refused);
        let Counters { revision, now, .. } = self.counters;
        Outcome { revision, last_revision: revision, at: now, commit_delay_us: 0, answer }
    }

    fn expire(&mut self, handle: Handle, events: &mut Vec<Event>) -> Removal {
        let claim = self.claims.get(handle);
        if claim.is_in_lock_delay() {
            self.next_revision();
            return self.claims.remove(handle);
        }
        let why = claim.expiry_reason();
        self.end(handle, why, Work::default(), events)
    }

    /// Ends a claim. If it was a lease, its lock-delay begins, unless the holder says that the work
    /// has stopped.
    pub(crate) fn end(
        &mut self,
        handle: Handle,
        why: EndReason,
        work: Work,
        events: &mut Vec<Event>,
    ) -> Removal {
        let lock_delay_ms = if work.has_stopped {
            0
        } else {
            self.claims.get(handle).lock_delay_ms(self.counters.now)
        };
        // Read the principal first, because it is dropped with the caller's last claim.
        let principal = self.claims.principal(handle);
        let was_revoked = self.claims.is_revoked(self.claims.get(handle));
        let removed = self.claims.remove(handle);
        let claim = &removed.claim;
        self.remember(claim.request, why, (claim.caller, claim.connection), true);
        let revision = self.next_revision();
        let kind = EventKind::Ended { token: claim.token(), why };
        let blocked_by = (lock_delay_ms > 0).then(|| principal.clone());
        let mut event = self.event_of(principal, revision, claim, kind);
        if let Phase::Held { since, .. } = claim.phase {
            let (now, ttl_ms) = (self.counters.now, claim.ttl.as_ms());
            let renewed = LeaseTime(claim.deadline.0.saturating_sub(ttl_ms)).max(since);
            event.details = EventDetails {
                lasted_ms: Some(now.since_ms(since)),
                unrenewed_ms: u32::try_from(now.since_ms(renewed)).unwrap_or(u32::MAX),
                // The casts are lossless, because both values are at most a day.
                ttl_ms: ttl_ms as u32,
                lock_delay_ms: lock_delay_ms as u32,
                was_revoked,
                was_abandoned: work.is_abandoned,
            };
        }
        events.push(event);
        if let Some(principal) = blocked_by
            && let Some(token) = claim.token()
        {
            let until = self.counters.now.plus_ms(lock_delay_ms);
            // The age of a lock-delay is the revision at which it begins. A forced release compares
            // it with `up_to`.
            let phase = Phase::InLockDelay { token, until };
            let closed = Claim { age: revision, phase, ..claim.with_note(Note::default(), 0) };
            self.claims.insert(closed, &principal);
        }
        removed
    }

    pub(crate) fn remember(
        &mut self,
        request: RequestId,
        why: EndReason,
        (caller, connection): (Caller, ConnectionTag),
        was_claim: bool,
    ) {
        let ended = EndedId { request, why, at: self.counters.now, caller, connection, was_claim };
        self.ended_ids.remember(ended, self.settings.request_ids_retained_max);
    }

    /// Grants a resource to its connected waiters in FIFO order, until a waiter conflicts with the
    /// current holders. Overdue waiters expire instead.
    pub(crate) fn grant_to_waiters(&mut self, resource: &ResourceName, events: &mut Vec<Event>) {
        while let Some(handle) = self.claims.next_to_serve(resource, self.counters.now) {
            let claim = self.claims.get(handle);
            if claim.due() <= self.counters.now {
                self.expire(handle, events);
                continue;
            }
            let (kind, waited_ms) = (claim.kind(), claim.waited_ms(self.counters.now));
            let deadline = claim.deadline_after_grant(self.counters.now);
            let grant = self.next_grant(resource, kind);
            let revision = self.next_revision();
            self.claims.grant(handle, grant, self.counters.now, revision);
            if self.version >= DataVersion::V3 {
                self.claims.renew(handle, deadline);
            }
            events.push(self.grant_event(revision, handle, grant.token, waited_ms));
            if kind == LeaseKind::Exclusive {
                return;
            }
        }
    }

    /// The token and the slot of the next lease of this kind. Leases that exclude each other never
    /// have the same token, and the later one has the larger token. Shared leases do not exclude
    /// each other. They all have the same token, because a store that has seen a larger token would
    /// refuse the older readers.
    #[inline(always)]
    pub(crate) fn next_grant(&mut self, resource: &ResourceName, kind: LeaseKind) -> Grant {
        let (shared, slot) = match kind {
            LeaseKind::Exclusive => (None, None),
            LeaseKind::Shared => (self.claims.shared_token(resource), None),
            LeaseKind::Slot { .. } => (None, Some(self.claims.lowest_free_slot(resource))),
        };
        Grant { token: shared.unwrap_or_else(|| self.issue_token()), slot }
    }

    #[inline(always)]
    pub(crate) fn grant_event(
        &self,
        revision: Revision,
        handle: Handle,
        token: FencingToken,
        waited_ms: Option<u64>,
    ) -> Event {
        let claim = self.claims.get(handle);
        let kind = EventKind::Granted { token, ttl: claim.ttl, deadline: claim.deadline };
        let details = EventDetails { lasted_ms: waited_ms, ..EventDetails::default() };
        Event { details, ..self.event(revision, claim, kind) }
    }

    #[inline(always)]
    pub(crate) fn event(&self, revision: Revision, claim: &Claim, kind: EventKind) -> Event {
        self.event_of(self.claims.principal_of(claim.caller), revision, claim, kind)
    }

    #[inline(always)]
    fn event_of(
        &self,
        principal: PrincipalName,
        revision: Revision,
        claim: &Claim,
        kind: EventKind,
    ) -> Event {
        Event {
            revision,
            principal,
            at: self.counters.now,
            resource: claim.resource.clone(),
            holder: claim.holder.clone(),
            request: claim.request,
            lease_kind: claim.kind(),
            slot: claim.slot(),
            note: claim.note(),
            kind,
            details: EventDetails::default(),
        }
    }

    fn issue_token(&mut self) -> FencingToken {
        let token = self.counters.next_token;
        let next = token.get().checked_add(1).and_then(FencingToken::new);
        self.counters.next_token = next.expect("a batch that could exhaust tokens is refused");
        self.counters.last_token = token.get();
        token
    }

    pub(crate) fn next_revision(&mut self) -> Revision {
        let next = self.counters.revision.0.checked_add(1);
        let next = next.expect("a batch that could exhaust revisions is refused");
        self.counters.revision = Revision(next);
        self.counters.revision
    }
}
