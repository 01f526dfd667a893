//! The leader: elections, timestamps and the log.

use leasehold_core::{Answer, ClaimAnswer, ClaimState, Command, EventKind};
use leasehold_types::Refusal;

use crate::checks::check_entry;
use crate::config::{Config, GrantDelivery};
use crate::coverage::CoveragePoint;
use crate::ghost::Violation;
use crate::lease::{acquire, cancel, release, renew_requests, renew_token};
use crate::mutant::Mutant;
use crate::protocol;
use crate::state::{Body, DeposedLeader, Entry, Leader, Message, Reply, SystemState, number};

impl Leader {
    /// The timestamp that the leader would assign now. A freeze counts for at most `cap_ms`.
    fn timestamp_ms(&self, config: &Config) -> u64 {
        let owed = match config.mutant {
            Mutant::NoStepCap => self.uncounted_ms,
            _ => self.uncounted_ms.min(config.cap_ms),
        };
        (self.ahead_ms + owed).min(config.horizon_ms())
    }

    fn assign_timestamp(&mut self, config: &Config) -> u64 {
        let stamp = self.timestamp_ms(config);
        let counted = stamp.saturating_sub(self.ahead_ms);
        let keeps = config.mutant == Mutant::CapCaughtUpLater;
        self.uncounted_ms = if keeps { self.uncounted_ms.saturating_sub(counted) } else { 0 };
        self.ahead_ms = stamp;
        stamp
    }

    /// Advances the leader's clock by one tick, which it measures as `passed_ms`.
    pub(crate) fn advance_clock(&mut self, config: &Config, passed_ms: u64, awake: bool) {
        if !self.is_anchored && config.mutant != Mutant::AnchorAtElection {
            return;
        }
        self.uncounted_ms += passed_ms;
        if awake {
            self.assign_timestamp(config);
        } else if config.mutant.drops_above_cap() {
            self.uncounted_ms = self.uncounted_ms.min(config.cap_ms);
        } else {
            self.uncounted_ms = self.uncounted_ms.min(config.horizon_ms());
        }
    }
}

impl SystemState {
    /// Whether there is a leader that can propose an entry now.
    pub(crate) fn may_propose(&self) -> bool {
        self.entry.is_none() && self.leader.as_ref().is_some_and(|leader| leader.is_anchored)
    }

    pub(crate) fn timestamp_lead_ms(&self, config: &Config) -> u64 {
        self.leader.as_ref().map_or(0, |leader| leader.timestamp_ms(config))
    }

    /// Whether the leader must write a pulse (an entry with only a timestamp): a claim's deadline
    /// has passed, or a whole tick has passed since the last timestamp.
    pub(crate) fn is_pulse_due(&self, config: &Config) -> bool {
        let lead = self.timestamp_lead_ms(config);
        let view = self.lease.view();
        let is_due = view.claims.iter().any(|claim| claim.deadline <= view.now + lead);
        let has_interest = !view.claims.is_empty() || !view.ended.is_empty();
        let periodic = config.mutant != Mutant::OnlyDuePulses;
        is_due || (periodic && has_interest && lead + 1 >= crate::config::TICK_MS)
    }

    /// Opens a batch with these requests. Without requests, the entry is a pulse.
    pub(crate) fn open(&mut self, config: &Config, requests: Vec<Message>) {
        let leader = self.leader.as_mut().expect("only a leader opens a batch");
        let timestamp_ms = leader.assign_timestamp(config);
        self.entry = Some(Entry { requests, timestamp_ms, closed: false });
    }

    /// Closes the batch and assigns its timestamp.
    pub(crate) fn close(&mut self, config: &Config) {
        let leader = self.leader.as_mut().expect("only a leader closes a batch");
        let timestamp_ms = leader.assign_timestamp(config);
        let entry = self.entry.as_mut().expect("an open batch is closed");
        entry.closed = true;
        if config.mutant != Mutant::StampWhenOpened {
            entry.timestamp_ms = timestamp_ms;
        }
    }

    /// Commits the entry, applies it and answers its requests.
    pub(crate) fn commit(&mut self, config: &Config) {
        let entry = self.entry.take().expect("a proposed entry is committed");
        let lead = self.timestamp_lead_ms(config);
        if lead > entry.timestamp_ms {
            self.coverage.insert(CoveragePoint::LateCommit);
        }
        self.apply_entry(config, &entry);
    }

    pub(crate) fn apply_entry(&mut self, config: &Config, entry: &Entry) {
        let before = self.lease.clone();
        let at = before.now() + entry.timestamp_ms;
        let commands = entry.requests.iter().map(|request| command(config, request)).collect();
        let result = protocol::apply_entry(config, &before, at, commands);
        check_entry(self, config, entry, &before, &result);
        let advance = result.lease.now() - before.now();
        self.lease = result.lease;
        self.move_clocks(advance);
        for (request, outcome) in entry.requests.iter().zip(&result.applied.outcomes) {
            let reply = reply(config, request, &outcome.answer);
            if reply == Reply::Waiting && matches!(request.body, Body::Acquire { .. }) {
                self.keep_open(config, request);
            }
            self.answer(request, reply);
        }
        self.reply_to_overwritten_proposal(entry, &result.applied.outcomes);
        for event in &result.applied.events {
            if let EventKind::Granted { token, deadline, .. } = event.kind {
                let request = event.request.as_bytes()[0];
                self.notify_waiter(config, request, token.get(), deadline.0);
            }
        }
        let view = self.lease.view().clone();
        self.calls.retain(|call| view.claim(number(call.client, call.ordinal)).is_some());
    }

    /// Clamps how far the leader's clock is ahead of lease time. Beyond the limit, every claim has
    /// ended and every id is forgotten. Skipped while a proposal is in flight, because the age of
    /// its timestamp still matters.
    pub(crate) fn clamp_clock_lead(&mut self, config: &Config) {
        if self.entry.is_some() || config.checks_expiry_bound || !config.mutant.drops_above_cap() {
            return;
        }
        let view = self.lease.view();
        let deadlines = view.claims.iter().map(|claim| claim.last_ms() - view.now);
        let mentioned = view.ended.iter().filter(|ended| self.is_referenced(ended.request));
        let memories = mentioned.map(|ended| ended.at + config.memory_ms - view.now);
        let lead = deadlines.chain(memories).max().unwrap_or(0);
        let Some(leader) = &mut self.leader else { return };
        if leader.ahead_ms >= lead {
            (leader.ahead_ms, leader.uncounted_ms) = (lead, 0);
        }
    }

    fn move_clocks(&mut self, advance: u64) {
        if let Some(leader) = &mut self.leader {
            leader.ahead_ms = leader.ahead_ms.saturating_sub(advance);
        }
        if let Some(deposed) = &mut self.deposed {
            deposed.ahead_ms = deposed.ahead_ms.saturating_sub(advance);
        }
        for call in &mut self.calls {
            call.applied_ms_ago += advance;
        }
    }

    pub(crate) fn answer(&mut self, request: &Message, reply: Reply) {
        self.send(Message { body: Body::Reply(reply), ..request.clone() });
    }

    /// Informs a waiting client of its grant, by a push or through its open call.
    fn notify_waiter(&mut self, config: &Config, request: u8, token: u64, deadline: u64) {
        let (client, ordinal) =
            (usize::from(request / crate::state::CLAIMS_MAX), request % crate::state::CLAIMS_MAX);
        match config.grants {
            GrantDelivery::Push => {
                let body = Body::Reply(Reply::Granted { token });
                let waits = self.clients[client].claim.as_ref().is_some_and(|claim| claim.waits);
                if waits {
                    self.send(Message { client, ordinal, age: 0, body });
                }
            }
            GrantDelivery::OpenCall => {
                let is_for =
                    |call: &crate::state::OpenCall| number(call.client, call.ordinal) == request;
                let (answered, open) = self.calls.drain(..).partition(is_for);
                self.calls = open;
                for call in answered {
                    let valid_for_ms = deadline - self.lease.now() + call.applied_ms_ago;
                    let body = Body::Reply(Reply::Held { token, valid_for_ms });
                    self.send(Message { client, ordinal, age: call.age, body });
                }
            }
        }
    }

    /// For the mutant `ReplyByIndex`: answers a lost proposal with the outcome of the entry that
    /// took its index.
    fn reply_to_overwritten_proposal(
        &mut self,
        entry: &Entry,
        outcomes: &[leasehold_core::Outcome],
    ) {
        let Some(waiting) = self.deposed.as_mut().and_then(|deposed| deposed.replaced.take())
        else {
            return;
        };
        if entry.requests.contains(&waiting) {
            return;
        }
        if let Some(Answer::Claim(claim)) = outcomes.first().map(|outcome| &outcome.answer) {
            let request = number(waiting.client, waiting.ordinal);
            let granted = self.ghost.request_mut(request).token != 0;
            self.ghost.flag_if(!granted, Violation::AnsweredWithoutEffect);
            self.answer(&waiting, status_reply(claim, claim.valid_for_ms));
        }
    }

    /// The leader loses its leadership and does not notice.
    pub(crate) fn depose(&mut self, config: &Config) {
        let leader = self.leader.take().expect("a leader is deposed");
        if self.entry.as_ref().is_some_and(|entry| !entry.closed) {
            self.entry = None;
            self.coverage.insert(CoveragePoint::EntryLost);
        }
        if config.mutant == Mutant::StaleClockAnchor && self.deposed.is_some() {
            return; // The earlier leader keeps its clock anchor.
        }
        self.deposed = Some(DeposedLeader {
            ahead_ms: leader.ahead_ms,
            uncounted_ms: leader.uncounted_ms,
            replica: self.lease.clone(),
            replica_age_ms: leader.ahead_ms,
            replaced: None,
        });
    }

    /// Elects a new leader, and decides whether the old leader's proposal survives.
    pub(crate) fn elect(&mut self, config: &Config, again: bool, keeps_entry: bool) {
        self.budget.elections -= 1;
        if self.lease.view().lease().is_some() {
            self.coverage.insert(CoveragePoint::LeaderChanged);
        }
        if self.entry.is_some() {
            self.coverage.insert(if keeps_entry {
                CoveragePoint::EntryKept
            } else {
                CoveragePoint::EntryLost
            });
        }
        if !keeps_entry && let Some(entry) = self.entry.take() {
            let deposed = self.deposed.as_mut().expect("an election follows a deposition");
            if config.mutant == Mutant::ReplyByIndex {
                deposed.replaced = entry.requests.into_iter().next();
            }
        }
        let mut leader = Leader { is_anchored: config.is_atomic(), ahead_ms: 0, uncounted_ms: 0 };
        if again && let Some(deposed) = self.deposed.take() {
            leader.uncounted_ms = deposed.uncounted_ms;
            if config.mutant == Mutant::StaleClockAnchor {
                leader.ahead_ms = deposed.ahead_ms;
            }
        }
        self.leader = Some(leader);
        for history in &mut self.ghost.requests {
            history.changes = history.changes.saturating_add(u8::from(config.checks_expiry_bound));
        }
        if config.mutant == Mutant::NewLeaderRestartsTtls {
            let live = self.lease.view().claims.iter().map(|claim| claim.request);
            let renew = renew_requests(live.collect::<Vec<_>>().into_iter());
            self.lease = self.lease.apply(self.lease.now(), &[renew]).lease;
        }
    }

    /// The new leader applies its first entry and anchors its clock to the current lease time.
    pub(crate) fn anchor_clock(&mut self, config: &Config) {
        let leader = self.leader.as_mut().expect("only a leader anchors its clock");
        leader.is_anchored = true;
        if config.mutant != Mutant::AnchorAtElection {
            leader.ahead_ms = 0;
        }
    }
}

fn command(config: &Config, message: &Message) -> Command {
    let request = number(message.client, message.ordinal);
    match message.body {
        Body::Acquire { waits } => acquire(request, config, waits),
        Body::RenewRequest => renew_requests(std::iter::once(request)),
        Body::RenewToken { token } => renew_token(token),
        Body::Release { token } => release(token),
        Body::Cancel => cancel(request),
        Body::Reply(_) => unreachable!("replies go to clients"),
    }
}

fn reply(config: &Config, request: &Message, answer: &Answer) -> Reply {
    match answer {
        Answer::Claim(claim) => {
            let full = config.mutant == Mutant::RepeatedAcquireSaysFullTtl;
            status_reply(claim, if full { config.ttl_ms } else { claim.valid_for_ms })
        }
        Answer::Renewed(items) => match items.first() {
            Some(Ok(_))
                if config.mutant == Mutant::RenewAnswerWithoutToken
                    && request.body == Body::RenewRequest =>
            {
                Reply::Waiting
            }
            Some(Ok(claim)) => status_reply(claim, claim.valid_for_ms),
            Some(Err(refusal)) => refusal_reply(refusal),
            None => unreachable!("each renewal of the model has one item"),
        },
        Answer::Released { .. } => Reply::Released,
        Answer::Cancelled { .. } => Reply::Cancelled,
        Answer::Configured { .. }
        | Answer::Disconnected { .. }
        | Answer::Shortened { .. }
        | Answer::Swapped { .. }
        | Answer::Rotated { .. }
        | Answer::ReleasedPart { .. }
        | Answer::Forbidden(_)
        | Answer::Pulsed => {
            unreachable!("the model sends no such command")
        }
        Answer::Refused(refusal) => refusal_reply(refusal),
    }
}

fn status_reply(claim: &ClaimAnswer, valid_for_ms: u64) -> Reply {
    match claim.state {
        ClaimState::Waiting { .. } => Reply::Waiting,
        ClaimState::Held { token } => Reply::Held { token: token.get(), valid_for_ms },
    }
}

fn refusal_reply(refusal: &Refusal) -> Reply {
    match refusal {
        Refusal::Held { .. } => Reply::Refused,
        Refusal::NotHolder { .. } => Reply::NotHolder,
        _ => Reply::Ended,
    }
}
