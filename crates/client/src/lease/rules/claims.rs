//! All claims of a client, and the messages about them: the logic of the background task, without
//! its IO.
//!
//! It combines due renewals into one message, matches responses to attempts, measures round trips,
//! and detects a broken stream. The background task or a simulator reads the clock, transports the
//! messages, and reports the events to the application before it sends anything new.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::{Problem, RENEW_ITEMS_MAX};
use leasehold_clock::Reading;
use leasehold_types::{Acquire, Address, ClaimAnswer, Fault, RequestId};

use crate::error::{Error, outcome_unknown};
use crate::lease::rules::attempts::{AnsweredAttempt, Attempts};
use crate::lease::rules::claim::{Claim, ClaimEvent, MessageKind, Settings, Step, WorkReport};
use crate::lease::rules::message::{Command, PushedGrant, Reply};
use crate::lease::rules::own_claims::{Presence, Resources};
use crate::lease::rules::validity::Moment;
use crate::random::Random;
use crate::transport::timeouts::Timeouts;

/// Identifies a claim within this process. Unlike the request id, it never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClaimKey(pub u64);

/// The client looks for another stream after this many consecutive timeouts, even if the node still
/// sends other messages.
const TIMEOUTS_IN_A_ROW_MAX: u32 = 2;

/// All claims of a client.
#[derive(Debug)]
pub struct Claims {
    settings: Settings,
    random: Arc<dyn Random>,
    started: Reading,
    /// Time from the start of the client to the latest call. It never decreases.
    at: Duration,
    entries: BTreeMap<ClaimKey, Box<IndexedClaim>>,
    by_request: BTreeMap<RequestId, ClaimKey>,
    resources: Resources,
    sends: BTreeSet<(Duration, ClaimKey)>,
    ticks: BTreeSet<(Duration, ClaimKey)>,
    /// The acquires that have no response on the current stream since the last switch.
    unmoved: BTreeSet<ClaimKey>,
    attempts: Attempts<Attempt>,
    timeouts: Timeouts,
    heard_at: Duration,
    timeouts_in_a_row: u32,
    suspect: bool,
    /// The error of the last connection attempt. `None` if it succeeded.
    unreachable: Option<Fault>,
    events: Vec<(ClaimKey, ClaimEvent)>,
    failed_renewals: u64,
}

/// A claim, with its current keys in the indexes `by_request`, `sends` and `ticks`.
#[derive(Debug)]
struct IndexedClaim {
    claim: Claim,
    request: RequestId,
    send_at: Option<Duration>,
    tick_at: Option<Duration>,
}

#[derive(Debug)]
struct Attempt {
    sent_at: Duration,
    /// How long the node may delay a renewal. The timeout begins after that.
    max_commit_delay: Duration,
    timeout: Duration,
    to_send: MessageKind,
    about: Vec<(ClaimKey, RequestId)>,
}

impl Claims {
    /// Creates an empty set of claims.
    pub fn new(settings: Settings, random: Arc<dyn Random>, now: Reading) -> Self {
        Self {
            settings,
            random,
            started: now,
            at: Duration::ZERO,
            entries: BTreeMap::new(),
            by_request: BTreeMap::new(),
            resources: Resources::default(),
            sends: BTreeSet::new(),
            ticks: BTreeSet::new(),
            unmoved: BTreeSet::new(),
            attempts: Attempts::default(),
            timeouts: Timeouts::default(),
            heard_at: Duration::ZERO,
            timeouts_in_a_row: 0,
            suspect: false,
            unreachable: None,
            events: Vec::new(),
            failed_renewals: 0,
        }
    }

    /// Whether there are no claims, including claims that are ending.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether every claim has ended, or has expired if the cluster has a leader.
    pub fn are_all_over(&self) -> bool {
        self.entries.values().all(|entry| entry.claim.is_overdue())
    }

    /// Whether a Release or Cancel is unanswered, and `flush` should wait for it.
    pub fn is_any_ending(&self) -> bool {
        self.entries.values().any(|entry| entry.claim.delays_flush())
    }

    /// Adds a claim. Its Acquire is sent with the next [`Self::take_messages`].
    pub fn acquire(&mut self, key: ClaimKey, acquire: Acquire, notice: Duration, now: Reading) {
        self.advance_to(&now);
        self.resources.get(&acquire.resource).update(None, Some(Presence::Pending));
        let claim = Claim::new(acquire, notice, self.at);
        let request = claim.request();
        let entry = IndexedClaim { claim, request, send_at: None, tick_at: None };
        self.entries.insert(key, Box::new(entry));
        self.by_request.insert(request, key);
        self.update_claim(key, now, |_, _| {});
    }

    /// Releases or cancels a claim that the application no longer needs. Returns false if there is
    /// no such claim.
    pub fn give_up(&mut self, key: ClaimKey, now: Reading) -> bool {
        self.advance_to(&now);
        self.update_claim(key, now, |claim, step| claim.give_up(step))
    }

    /// Ends a claim, with the application's report about its work. Returns false if there is no
    /// such claim.
    pub fn finish(&mut self, key: ClaimKey, report: WorkReport, now: Reading) -> bool {
        self.advance_to(&now);
        self.update_claim(key, now, |claim, step| claim.finish(report, step))
    }

    /// Stops renewing a lease at the moment `end`.
    pub fn renew_until(&mut self, key: ClaimKey, end: Moment, now: Reading) {
        self.advance_to(&now);
        self.update_claim(key, now, |claim, step| claim.renew_until(end, step));
    }

    /// Stops renewing a lease, because a store has refused its token.
    pub fn on_token_refused(&mut self, key: ClaimKey, now: Reading) {
        self.advance_to(&now);
        self.update_claim(key, now, |claim, step| claim.on_token_refused(step));
    }

    /// Forgets a claim without ending it, so that the lease outlives this client.
    pub fn detach(&mut self, key: ClaimKey, now: Reading) {
        self.advance_to(&now);
        self.update_claim(key, now, |claim, step| claim.detach(step));
    }

    /// Handles a new stream. Renews all claims immediately, because a node pushes only events of
    /// claims that it has seen on the same stream. `request_id_retention`: how long the cluster
    /// remembers ended request ids.
    pub fn on_stream_opened(&mut self, request_id_retention: Duration, now: Reading) {
        self.advance_to(&now);
        self.settings.request_id_retention = request_id_retention;
        self.heard_at = self.at;
        self.timeouts_in_a_row = 0;
        self.suspect = false;
        self.unreachable = None;
        for key in self.entries.keys().copied().collect::<Vec<_>>() {
            self.update_claim(key, now, |claim, step| claim.renew_soon(step));
        }
    }

    /// Handles a failed connection attempt. After a refusal, fails the claims that were never
    /// sent. Other claims keep retrying, because another node may have different access rules.
    pub fn on_connect_failed(&mut self, problem: Problem, now: Reading) {
        self.advance_to(&now);
        match problem {
            // Connecting sends no claim, so the request was definitely not applied. An earlier error
            // is kept, because a broken connection says less than a TLS alert, for example.
            Problem::Fault(Fault::OutcomeUnknown { why }) => {
                self.unreachable.get_or_insert(Fault::Unreachable { why });
            }
            Problem::Fault(fault) => self.unreachable = Some(fault),
            refusal => self.refuse_unsent(&refusal.into(), now),
        }
    }

    /// Ends the claims that were never sent, with this error.
    pub fn refuse_unsent(&mut self, error: &Error, now: Reading) {
        self.advance_to(&now);
        for key in self.entries.keys().copied().collect::<Vec<_>>() {
            self.update_claim(key, now, |claim, step| claim.refuse_unsent(error, step));
        }
    }

    /// Fails every acquire with this error, because the client has no valid credential. Leases keep
    /// trying until their validity runs out.
    pub fn deny_acquires(&mut self, error: &Error, now: Reading) {
        self.advance_to(&now);
        let pending = self.entries.iter().filter(|(_, entry)| entry.claim.is_pending());
        for key in Vec::from_iter(pending.map(|(key, _)| *key)) {
            self.update_claim(key, now, |claim, step| claim.deny(error, step));
        }
    }

    /// Handles the loss of the stream. Unanswered messages are resent on the next stream. A lease
    /// with an unanswered renewal becomes uncertain.
    pub fn on_stream_lost(&mut self, now: Reading) {
        let numbers = self.end_stream(true, now);
        self.forget(numbers);
    }

    /// Handles the move to another stream. Unanswered messages are resent there, but late responses
    /// on the old stream are still accepted. Returns the numbers of the old stream's attempts.
    pub fn on_stream_switched(&mut self, now: Reading) -> Range<u64> {
        let pending = self.entries.iter().filter(|(_, entry)| entry.claim.is_pending());
        self.unmoved = pending.map(|(key, _)| *key).collect();
        self.end_stream(false, now)
    }

    /// Whether the cluster may know a waiting claim only through an old stream.
    pub fn has_unmoved_waiters(&self) -> bool {
        !self.unmoved.is_empty()
    }

    fn end_stream(&mut self, in_doubt: bool, now: Reading) -> Range<u64> {
        self.advance_to(&now);
        let numbers = self.attempts.change_stream();
        let open = self.attempts.pending_in(numbers.clone());
        for (number, about) in open.map(|(n, it)| (n, it.about.clone())).collect::<Vec<_>>() {
            self.on_unanswered(number, about, in_doubt, now);
        }
        numbers
    }

    /// Whether one of these attempts is unanswered.
    pub fn has_pending_attempts(&self, numbers: Range<u64>) -> bool {
        self.attempts.pending_in(numbers).next().is_some()
    }

    /// Forgets the attempts of an old stream that has closed.
    pub fn forget(&mut self, numbers: Range<u64>) {
        self.attempts.forget(numbers);
    }

    /// Renews the waiting claims after an old stream has closed. A node marks a waiting claim as
    /// disconnected if its latest request arrived on the closed stream. A delayed request on the
    /// old stream may have been the latest to arrive.
    pub fn on_old_stream_closed(&mut self, now: Reading) {
        let waiting = self.entries.iter().filter(|(_, entry)| entry.claim.is_waiting());
        for key in Vec::from_iter(waiting.map(|(key, _)| *key)) {
            self.update_claim(key, now, |claim, step| claim.renew_soon(step));
        }
    }

    /// Describes how long the oldest of these attempts has waited for `address`. Returns `None` if
    /// it has not timed out.
    pub fn describe_slowness(&self, address: &Address, numbers: Range<u64>) -> Option<String> {
        let (_, oldest) = self.attempts.pending_in(numbers).next()?;
        let waited = self.at.saturating_sub(oldest.sent_at + oldest.max_commit_delay);
        (waited >= oldest.timeout).then(|| self.timeouts.describe(address, waited))
    }

    /// Whether the client should look for another stream, because messages on this one go
    /// unanswered.
    pub const fn is_stream_suspect(&self) -> bool {
        self.suspect
    }

    /// Records that the node has sent something, so it is alive.
    pub fn record_activity(&mut self, now: Reading) {
        self.advance_to(&now);
        self.heard_at = self.at;
    }

    /// Handles a pushed event about a claim.
    pub fn on_push(&mut self, request: RequestId, grant: Option<PushedGrant>, now: Reading) {
        self.record_activity(now);
        if let Some(key) = self.by_request.get(&request) {
            self.update_claim(*key, now, |claim, step| claim.on_push(grant, step));
        }
    }

    /// Handles the pushed event that a claim is marked as disconnected.
    pub fn on_marked_disconnected(&mut self, request: RequestId, now: Reading) {
        self.record_activity(now);
        if let Some(key) = self.by_request.get(&request) {
            self.update_claim(*key, now, |claim, step| claim.on_marked_disconnected(step));
        }
    }

    /// Handles the response to an attempt. A response that matches no attempt is ignored.
    pub fn on_response(&mut self, number: u64, answer: Reply, now: Reading) {
        self.advance_to(&now);
        let Some(answered) = self.attempts.complete(number) else { return };
        let is_definite = answer.fault().is_none();
        if is_definite {
            // The commit delay is no latency, like QUIC's acknowledgment delay (RFC 9002, 5.3).
            let delay = if let Reply::Renewed(_, delay) = answer { delay } else { Duration::ZERO };
            let round_trip = (self.at - answered.about.sent_at).saturating_sub(delay);
            self.timeouts.record_round_trip(round_trip, self.at);
        }
        let current_stream_range = self.attempts.current_stream_range();
        if current_stream_range.contains(&number) {
            (self.heard_at, self.timeouts_in_a_row) = (self.at, 0);
            // The current stream works, and all older attempts are retried on it.
            if is_definite {
                self.suspect = false;
                self.forget(0..current_stream_range.start);
            }
        }
        self.dispatch_response(number, answered, answer, now);
    }

    /// Fails an attempt locally. This does not affect the health of the stream.
    pub fn fail_locally(&mut self, number: u64, answer: Reply, now: Reading) {
        if let Some(answered) = self.attempts.complete(number) {
            self.dispatch_response(number, answered, answer, now);
        }
    }

    fn dispatch_response(
        &mut self,
        number: u64,
        answered: AnsweredAttempt<Attempt>,
        answer: Reply,
        now: Reading,
    ) {
        let Attempt { to_send, about, .. } = answered.about;
        let (items, retry_after) = split_per_claim(answer, to_send, about.len());
        for ((key, request), item) in about.into_iter().zip(items) {
            if self.by_request.get(&request) == Some(&key) {
                if matches!(item, Item::Problem(_)) {
                    self.count_failure(key, number);
                } else if self.attempts.current_stream_range().contains(&number) {
                    self.unmoved.remove(&key);
                }
                self.update_claim(key, now, |claim, step| {
                    deliver(claim, number, answered.sent, to_send, &item, retry_after, step);
                });
            }
        }
    }

    /// Handles deadlines that have passed: attempts that timed out, leases that are no longer
    /// valid, requests that took too long. Report the events to the application before you send
    /// anything.
    pub fn tick(&mut self, now: Reading) {
        self.advance_to(&now);
        for number in self.attempts.take_timed_out(self.at) {
            self.on_timeout(number, now);
        }
        let due = self.ticks.range(..=(self.at, ClaimKey(u64::MAX))).map(|(_, key)| *key);
        for key in Vec::from_iter(due) {
            self.update_claim(key, now, |claim, step| claim.tick(step));
        }
    }

    /// Returns the messages that are due, at most `room`, with their attempt numbers. Call
    /// [`Self::tick`] first. Read the clock for `now` just before this call, because the validity
    /// of leases counts from that reading.
    ///
    /// Renewals come first, in as few messages as possible. Releases come next, because other
    /// clients may be waiting. New claims come last.
    pub fn take_messages(&mut self, now: Reading, room: usize) -> Vec<(u64, Command)> {
        self.advance_to(&now);
        let due = self.due_messages();
        let mut messages = Vec::new();
        let mut renewals: Vec<ClaimKey> = due
            .iter()
            .filter(|(_, to_send)| *to_send == MessageKind::Renew)
            .map(|(key, _)| *key)
            .collect();
        self.add_nearly_due(&mut renewals);
        for chunk in renewals.chunks(RENEW_ITEMS_MAX).take(room) {
            messages.push(self.renew(chunk, now));
        }
        for next in [MessageKind::End, MessageKind::Acquire] {
            for (key, to_send) in &due {
                if *to_send == next && messages.len() < room {
                    messages.extend(self.send_unbatched(*key, *to_send, now));
                }
            }
        }
        messages
    }

    /// Time until [`Self::tick`] or, if `connected`, [`Self::take_messages`] has something to do.
    pub fn wake_in(&self, connected: bool) -> Option<Duration> {
        let send = self.sends.first().filter(|_| connected).map(|(at, _)| *at);
        let tick = self.ticks.first().map(|(at, _)| *at);
        let next = [send, tick, self.attempts.next_timeout()].into_iter().flatten().min()?;
        Some(next.saturating_sub(self.at))
    }

    /// The shortest ttl of the leases that are held. `None` if there is none.
    pub fn shortest_ttl_held(&self) -> Option<Duration> {
        let held = self.entries.values().filter(|entry| entry.claim.is_held());
        held.map(|entry| entry.claim.ttl()).min()
    }

    /// Takes the events to report to the application, in order.
    pub fn take_events(&mut self) -> Vec<(ClaimKey, ClaimEvent)> {
        std::mem::take(&mut self.events)
    }

    /// The number of renewals of leases that have failed since the last call.
    pub fn take_failed_renewals(&mut self) -> u64 {
        std::mem::take(&mut self.failed_renewals)
    }

    /// The number of leases whose renewal is due, but not sent.
    pub fn count_due_renewals(&self) -> u64 {
        let due = self.sends.range(..=(self.at, ClaimKey(u64::MAX)));
        due.filter(|(_, key)| self.entries.get(key).is_some_and(|it| it.claim.is_held())).count()
            as u64
    }

    fn due_messages(&self) -> Vec<(ClaimKey, MessageKind)> {
        self.sends
            .range(..=(self.at, ClaimKey(u64::MAX)))
            .filter_map(|(_, key)| Some((*key, self.entries.get(key)?.claim.to_send()?)))
            .collect()
    }

    /// Adds renewals that are due within a twelfth of their ttl. So claims that began at different
    /// times are soon renewed together.
    fn add_nearly_due(&self, renewals: &mut Vec<ClaimKey>) {
        let ttl = |key: &ClaimKey| self.entries.get(key).map(|entry| entry.claim.ttl());
        let Some(widest) = renewals.iter().filter_map(ttl).max() else { return };
        let after = (self.at, ClaimKey(u64::MAX));
        let until = (self.at + widest / 12, ClaimKey(u64::MAX));
        let nearly =
            self.sends.range((std::ops::Bound::Excluded(after), std::ops::Bound::Included(until)));
        renewals.extend(nearly.filter_map(|(send_at, key)| {
            let claim = &self.entries.get(key)?.claim;
            let is_eligible = claim.to_send() == Some(MessageKind::Renew)
                && claim.may_renew_early()
                && *send_at - self.at <= claim.ttl() / 12;
            is_eligible.then_some(*key)
        }));
    }

    fn renew(&mut self, keys: &[ClaimKey], now: Reading) -> (u64, Command) {
        let about: Vec<_> =
            keys.iter().filter_map(|key| Some((*key, self.entries.get(key)?.request))).collect();
        let ids = about.iter().map(|(_, request)| *request).collect();
        let claims = keys.iter().filter_map(|key| Some(&self.entries.get(key)?.claim));
        let delay = claims.map(|it| it.max_commit_delay(self.at, &now)).min().unwrap_or_default();
        let number = self.open(MessageKind::Renew, about, delay, now);
        for key in keys {
            self.update_claim(*key, now, |claim, step| claim.begin_renewal(number, delay, step));
        }
        (number, Command::Renew(ids, delay))
    }

    fn send_unbatched(
        &mut self,
        key: ClaimKey,
        to_send: MessageKind,
        now: Reading,
    ) -> Option<(u64, Command)> {
        let request = self.entries.get(&key)?.request;
        let number = self.open(to_send, vec![(key, request)], Duration::ZERO, now);
        let mut command = None;
        self.update_claim(key, now, |claim, step| command = claim.begin_attempt(number, step));
        command.map(|command| (number, command))
    }

    /// Registers an attempt. The timeout of a renewal is shorter if the lease is about to expire,
    /// so that there is time to try another node.
    fn open(
        &mut self,
        to_send: MessageKind,
        about: Vec<(ClaimKey, RequestId)>,
        max_commit_delay: Duration,
        now: Reading,
    ) -> u64 {
        let left = about
            .iter()
            .filter_map(|(key, _)| self.entries.get(key)?.claim.validity())
            .map(|validity| validity.bound().remaining(&now))
            // Ignore waiting claims whose validity has run out, because short timeouts would only
            // flood a slow cluster.
            .filter(|left| to_send == MessageKind::Renew && !left.is_zero())
            .min();
        let timeout = self.timeouts.next_timeout(left.unwrap_or(Duration::MAX));
        let attempt = Attempt { sent_at: self.at, max_commit_delay, timeout, to_send, about };
        self.attempts.open(now, self.at + max_commit_delay + timeout, attempt)
    }

    fn on_timeout(&mut self, number: u64, now: Reading) {
        let Some(attempt) = self.attempts.get(number) else { return };
        let silent_since = attempt.sent_at >= self.heard_at;
        let about = attempt.about.clone();
        self.timeouts.record_timeout(attempt.timeout);
        self.timeouts_in_a_row += 1;
        self.suspect |= silent_since || self.timeouts_in_a_row >= TIMEOUTS_IN_A_ROW_MAX;
        self.on_unanswered(number, about, true, now);
    }

    fn on_unanswered(
        &mut self,
        number: u64,
        about: Vec<(ClaimKey, RequestId)>,
        in_doubt: bool,
        now: Reading,
    ) {
        for (key, request) in about {
            if self.by_request.get(&request) == Some(&key) {
                if in_doubt {
                    self.count_failure(key, number);
                }
                self.update_claim(key, now, |claim, step| {
                    claim.on_attempt_unanswered(number, in_doubt, step)
                });
            }
        }
    }

    /// Counts a failed attempt if it is the latest renewal of a lease.
    fn count_failure(&mut self, key: ClaimKey, number: u64) {
        let is_renewal = self.entries.get(&key).is_some_and(|it| it.claim.awaits_renewal(number));
        self.failed_renewals += u64::from(is_renewal);
    }

    fn advance_to(&mut self, now: &Reading) {
        self.at = self.at.max(now.holder_elapsed_since(&self.started));
    }

    /// Applies `change` to a claim and updates the indexes. Returns false if there is no such
    /// claim.
    fn update_claim(
        &mut self,
        key: ClaimKey,
        now: Reading,
        change: impl FnOnce(&mut Claim, &mut Step<'_>),
    ) -> bool {
        let Self { entries, sends, ticks, by_request, at, settings, random, unreachable, .. } =
            self;
        let Some(entry) = entries.get_mut(&key) else { return false };
        let (mut events, unreachable) = (Vec::new(), unreachable.as_ref());
        let (own, before) = (self.resources.get(entry.claim.resource()), entry.claim.presence());
        let random = &**random;
        let mut step =
            Step { now, at: *at, settings, random, unreachable, own, events: &mut events };
        change(&mut entry.claim, &mut step);
        step.own.update(before, entry.claim.presence());
        let (send_at, tick_at) = (entry.claim.send_at(), entry.claim.tick_at(&step));
        for (index, known, new) in
            [(sends, &mut entry.send_at, send_at), (ticks, &mut entry.tick_at, tick_at)]
        {
            if *known != new {
                known.inspect(|at| _ = index.remove(&(*at, key)));
                index.extend(new.map(|at| (at, key)));
                *known = new;
            }
        }
        if !entry.claim.is_pending() {
            self.unmoved.remove(&key);
        }
        if entry.claim.to_send().is_none() {
            self.resources.forget_if_unused(entry.claim.resource(), *at);
            by_request.remove(&entry.request);
            entries.remove(&key);
        } else if entry.request != entry.claim.request() {
            by_request.remove(&std::mem::replace(&mut entry.request, entry.claim.request()));
            by_request.insert(entry.request, key);
        }
        self.events.extend(events.into_iter().map(|event| (key, event)));
        true
    }
}

/// The part of a response that belongs to one claim.
enum Item {
    Claim(ClaimAnswer),
    Ended(bool),
    Problem(Problem),
}

fn split_per_claim(
    answer: Reply,
    to_send: MessageKind,
    count: usize,
) -> (Vec<Item>, Option<Duration>) {
    let mismatch = || {
        let why = "the response does not match the request: wrong type or count of results";
        let answer = Problem::from(outcome_unknown(why));
        (0..count).map(|_| Item::Problem(answer.clone())).collect()
    };
    let items = match (to_send, answer) {
        (_, Reply::Failed { problem, retry_after }) => {
            return ((0..count).map(|_| Item::Problem(problem.clone())).collect(), retry_after);
        }
        (MessageKind::Acquire, Reply::Acquired(claim)) => vec![Item::Claim(claim)],
        (MessageKind::Renew, Reply::Renewed(results, _)) if results.len() == count => results
            .into_iter()
            .map(|result| result.map_or_else(Item::Problem, Item::Claim))
            .collect(),
        (MessageKind::End, Reply::Released { was_held }) => vec![Item::Ended(was_held)],
        (MessageKind::End, Reply::Cancelled { was_live }) => vec![Item::Ended(was_live)],
        _ => mismatch(),
    };
    (items, None)
}

fn deliver(
    claim: &mut Claim,
    number: u64,
    sent: Reading,
    to_send: MessageKind,
    item: &Item,
    retry_after: Option<Duration>,
    step: &mut Step<'_>,
) {
    match (to_send, item) {
        (MessageKind::Acquire, Item::Claim(answer)) => {
            claim.on_acquired(number, sent, answer, step)
        }
        (MessageKind::Acquire, Item::Problem(no)) => {
            claim.on_acquire_failed(number, no, retry_after, step)
        }
        (MessageKind::Renew, Item::Claim(answer)) => claim.on_renewed(number, sent, answer, step),
        (MessageKind::Renew, Item::Problem(no)) => {
            claim.on_renew_failed(number, no, retry_after, step)
        }
        (MessageKind::End, Item::Ended(now)) => {
            claim.on_end_response(number, Ok(*now), retry_after, step)
        }
        (MessageKind::End, Item::Problem(no)) => {
            claim.on_end_response(number, Err(no), retry_after, step)
        }
        (MessageKind::Acquire | MessageKind::Renew, Item::Ended(_))
        | (MessageKind::End, Item::Claim(_)) => {
            unreachable!("`split_per_claim` accepts only answers that fit the request")
        }
    }
}
