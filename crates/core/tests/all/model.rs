//! Compares the state machine with a simple model, on random sequences of commands.

use std::cell::RefCell;

use crate::support::history::History;
use crate::support::model::{Model, token_of};
use leasehold_core::{
    Acquire, Answer, ApplyResult, Batch, ClaimState, Command, DataVersion, EventKind, LeaseState,
    Renew, Settings, SettingsChange, StoreCounter, decode_commands, decode_outcomes,
    encode_commands, encode_outcomes,
};
use leasehold_types::{
    Caller, ClaimOptions, FencingToken, HoldTime, Holder, LeaseKind, LeaseTime, LeaseTtl,
    LockDelay, Note, Refusal, RequestId, ResourceName, Revision, SlotCount, WaitLimit,
};
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::{Config, TestRunner};

/// An action that proptest generates. It does not depend on the state, so that proptest can shrink
/// a scenario. [`Scenario::resolve`] turns it into a command.
#[derive(Clone, Debug)]
enum Action {
    Acquire { resource: Index, ttl: u16, wait: u16, caller: u64, choice: TermsChoice },
    AcquireAfter { resource: Index, predecessor: Pick, choice: TermsChoice },
    AcquireAgain { which: Pick, variation: u8 },
    Renew { tokens: Vec<Pick>, requests: Vec<Pick>, caller: u64 },
    Release { which: Pick, elsewhere: bool, caller: Option<u64>, work_stopped: bool },
    Revoke { which: Pick, elsewhere: bool },
    Cancel { which: Pick, caller: u64, work_stopped: bool },
    SetNote { which: Pick, note: u8, sequence: u64 },
    CancelUnknown { caller: u64 },
    Withdraw { which: Pick },
    Disconnect { which: Pick, revisions_ago: u64 },
    Reconnect { which: Index, caller: u64 },
    Configure { which: u8, value: u64, is_old: bool },
    ShortenGracePeriod { remaining_ms: u64 },
    SwapStoreCounter { id: u64, from: Option<u64>, to: u64 },
    RotateProofKey,
    Pulse,
}

/// The options of a claim. Most values of `kind` select the lease kind that is typical for the
/// resource.
#[derive(Clone, Debug)]
struct TermsChoice {
    kind: u8,
    lock_delay: u16,
    hold_at_least: u16,
    note: u8,
}

impl TermsChoice {
    fn terms(&self, resource: &str) -> ClaimOptions {
        let for_slots = resource.starts_with('b') != (self.kind >= 95);
        let slots = SlotCount::new(u64::from(self.kind % 3) + 1).expect("a count");
        let kind = match self.kind {
            _ if for_slots => LeaseKind::Slot { of: slots },
            0..60 => LeaseKind::Exclusive,
            _ => LeaseKind::Shared,
        };
        let lock_delay = LockDelay::from_ms(self.lock_delay.into()).expect("a lock-delay");
        let hold_at_least = HoldTime::from_ms(self.hold_at_least.into()).expect("a time");
        ClaimOptions { kind, lock_delay, hold_at_least, note: note(self.note) }
    }
}

fn note(number: u8) -> Note {
    Note::new(&"n".repeat(number.into())).expect("a note")
}

/// Selects a live claim, or any recent id or token. Some of these have ended, and some were never
/// used.
#[derive(Clone, Debug)]
enum Pick {
    Live(Index),
    Any(Index),
}

/// The timestamp of a batch, relative to the current lease time.
#[derive(Clone, Debug)]
enum TimestampChoice {
    After(u16),
    AtNextDeadline,
    JustBeforeNextDeadline,
    Before(u16),
}

fn action() -> impl Strategy<Value = Action> {
    let pick = || {
        prop_oneof![
            4 => any::<Index>().prop_map(Pick::Live),
            1 => any::<Index>().prop_map(Pick::Any),
        ]
    };
    let wait = prop_oneof![1 => Just(0), 3 => 1..20_000_u16];
    let ttl = prop_oneof![9 => 1..25_000_u16, 1 => 25_000..45_000_u16];
    // Caller 1 sends most commands, so that it reaches the limits for one caller.
    let caller = || prop_oneof![3 => Just(1), 2 => 2..5_u64];
    let lock_delay = prop_oneof![4 => Just(0), 1 => 1..9_000_u16];
    let hold = prop_oneof![8 => Just(0), 1 => 1..20_000_u16];
    let choice = (0..100_u8, lock_delay, hold, prop_oneof![3 => Just(0), 1 => 0..3_u8]).prop_map(
        |(kind, lock_delay, hold_at_least, note)| TermsChoice {
            kind,
            lock_delay,
            hold_at_least,
            note,
        },
    );
    prop_oneof![
        2 => (any::<Index>(), pick(), choice.clone()).prop_map(
            |(resource, predecessor, choice)| Action::AcquireAfter { resource, predecessor, choice }
        ),
        10 => (any::<Index>(), ttl, wait, caller(), choice).prop_map(
            |(resource, ttl, wait, caller, choice)| {
                Action::Acquire { resource, ttl, wait, caller, choice }
            }
        ),
        3 => (pick(), any::<u8>())
            .prop_map(|(which, variation)| Action::AcquireAgain { which, variation }),
        5 => (prop::collection::vec(pick(), 0..3), prop::collection::vec(pick(), 0..3), caller())
            .prop_map(|(tokens, requests, caller)| Action::Renew { tokens, requests, caller }),
        4 => (
            pick(),
            prop::bool::weighted(0.1),
            prop::option::weighted(0.7, caller()),
            any::<bool>()
        ).prop_map(|(which, elsewhere, caller, work_stopped)| {
            Action::Release { which, elsewhere, caller, work_stopped }
        }),
        2 => (pick(), prop::bool::weighted(0.1))
            .prop_map(|(which, elsewhere)| Action::Revoke { which, elsewhere }),
        3 => (pick(), caller(), any::<bool>()).prop_map(
            |(which, caller, work_stopped)| Action::Cancel { which, caller, work_stopped }
        ),
        1 => (pick(), 0..3_u8, 0..4_u64)
            .prop_map(|(which, note, sequence)| Action::SetNote { which, note, sequence }),
        1 => caller().prop_map(|caller| Action::CancelUnknown { caller }),
        1 => (0..10_u8, 1..50_u64, prop::bool::weighted(0.2))
            .prop_map(|(which, value, is_old)| Action::Configure { which, value, is_old }),
        1 => pick().prop_map(|which| Action::Withdraw { which }),
        3 => (any::<Index>(), 0..5_u64).prop_map(|(which, caller)| Action::Reconnect { which, caller }),
        4 => (pick(), 0..12_u64)
            .prop_map(|(which, revisions_ago)| Action::Disconnect { which, revisions_ago }),
        1 => prop_oneof![Just(0), 0..60_000_u64, Just(u64::MAX)]
            .prop_map(|remaining_ms| Action::ShortenGracePeriod { remaining_ms }),
        1 => prop_oneof![
            2 => (0..4_u64, prop::option::of(0..3_u64), 0..3_u64)
                .prop_map(|(id, from, to)| Action::SwapStoreCounter { id, from, to }),
            1 => Just(Action::RotateProofKey),
            3 => Just(Action::Pulse),
        ],
    ]
}

fn stamp() -> impl Strategy<Value = TimestampChoice> {
    prop_oneof![
        6 => (0..600_u16).prop_map(TimestampChoice::After),
        1 => (600..30_000_u16).prop_map(TimestampChoice::After),
        1 => Just(TimestampChoice::AtNextDeadline),
        1 => Just(TimestampChoice::JustBeforeNextDeadline),
        1 => (1..5_000_u16).prop_map(TimestampChoice::Before),
    ]
}

fn scenario() -> impl Strategy<Value = Vec<(TimestampChoice, Vec<Action>)>> {
    prop::collection::vec((stamp(), prop::collection::vec(action(), 0..8)), 1..120)
}

/// The limits are so small that the scenarios reach all of them.
fn settings(ends_per_entry: u64) -> Settings {
    Settings {
        claims_max: 24,
        waiters_per_resource_max: 5,
        claims_per_client_max: 10,
        waiters_per_client_max: 3,
        ttl_min: LeaseTtl::from_ms(1_000).expect("a ttl"),
        ttl_max: LeaseTtl::from_ms(40_000).expect("a ttl"),
        request_id_retention_ms: 5_000,
        request_ids_retained_max: 24,
        stamp_interval_ms: 250,
        ends_per_entry,
        ..Settings::default()
    }
}

/// Principals 3 and 4 are one team.
fn name_of(caller: Caller) -> leasehold_types::PrincipalName {
    let name = match caller.number() % 8 {
        _ if !caller.is_principal() => String::new(),
        number @ (3 | 4) => format!("jwt:k8s:system:serviceaccount:team:{number}"),
        _ => format!("cn:{}", caller.number()),
    };
    leasehold_types::PrincipalName::new(&name).expect("a name")
}

/// Callers 1 and 2 are addresses, and the others are principals.
fn caller_of(number: u64) -> Caller {
    if number < 3 { Caller::from_number(number) } else { Caller::principal(number) }
}

const RESOURCES: [&str; 6] = ["a", "a/b", "a/c", "b", "b/a", "ÿ"];

/// One run: the state, a copy that is restored from a snapshot after every batch, and the model.
struct Scenario {
    original: LeaseState,
    restored: LeaseState,
    model: Model,
    history: History,
    start: LeaseState,
    log: Vec<Vec<u8>>,
    requests: Vec<Acquire>,
    unknown_ids: u32,
    commands: u64,
    effective: u64,
    /// The number of batches that left overdue claims to the next batch.
    left: u64,
    exhausted: bool,
    coverage: Coverage,
}

/// Coverage counters, which show that the scenarios exercised every kind of lease.
#[derive(Clone, Copy, Debug, Default)]
struct Coverage {
    shared_with_others: u64,
    slots: u64,
    slots_from_the_queue: u64,
    in_lock_delay: u64,
    revoked_readers: u64,
    renewals_after_revocation: u64,
    free_with_waiters: u64,
    reconnections: u64,
    /// Slots that were granted beside the lease of a claim that came later.
    slots_after_a_skip: u64,
    shortened_grace_periods: u64,
}

impl Coverage {
    fn least(self) -> u64 {
        let Self { shared_with_others, slots, slots_from_the_queue, in_lock_delay, .. } = self;
        let revoked = self.revoked_readers.min(self.renewals_after_revocation);
        // These two states are rare, because they need several events on one resource.
        let rare = (2 * self.free_with_waiters).min(10 * self.slots_after_a_skip);
        let skipped = self.reconnections.min(rare);
        let kinds = shared_with_others.min(slots).min(slots_from_the_queue);
        kinds.min(in_lock_delay).min(revoked).min(skipped)
    }

    fn add(&mut self, other: Self) {
        self.shared_with_others += other.shared_with_others;
        self.slots += other.slots;
        self.slots_from_the_queue += other.slots_from_the_queue;
        self.in_lock_delay += other.in_lock_delay;
        self.revoked_readers += other.revoked_readers;
        self.renewals_after_revocation += other.renewals_after_revocation;
        self.free_with_waiters += other.free_with_waiters;
        self.reconnections += other.reconnections;
        self.slots_after_a_skip += other.slots_after_a_skip;
        self.shortened_grace_periods += other.shortened_grace_periods;
    }
}

impl Scenario {
    fn new(ends_per_entry: u64) -> Self {
        Self::starting_at(LeaseState::new(settings(ends_per_entry)), 0)
    }

    /// Starts a cluster that replaces a lost one. All new tokens are larger than `token`.
    fn above(token: u64) -> Self {
        let first = FencingToken::new(token + 1).expect("a token");
        Self::starting_at(LeaseState::after_lost_cluster(settings(2), first, 40_000), 40_000)
    }

    fn starting_at(original: LeaseState, grace_period_ms: u64) -> Self {
        Self {
            restored: original.clone(),
            start: original.clone(),
            log: Vec::new(),
            model: Model::from_state(&original, grace_period_ms),
            original,
            history: History::default(),
            requests: Vec::new(),
            unknown_ids: 0,
            commands: 0,
            effective: 0,
            left: 0,
            exhausted: false,
            coverage: Coverage::default(),
        }
    }

    fn run(&mut self, scenario: &[(TimestampChoice, Vec<Action>)]) -> Result<(), TestCaseError> {
        for (stamp, actions) in scenario {
            let at = self.resolve_timestamp(stamp);
            let commands = actions.iter().map(|action| self.resolve(action)).collect();
            // Some entries skip or advance, forwards or backwards.
            let to =
                FencingToken::new(self.model.next_token.wrapping_add(at.0 % 70).wrapping_sub(9));
            let skip_to = to.filter(|_| at.0.is_multiple_of(7));
            let advance_to = to.filter(|_| at.0.is_multiple_of(3));
            self.apply(Batch { version: DataVersion::NEWEST, at, skip_to, advance_to, commands })?;
        }
        self.replay()
    }

    /// Applies the log to a new state, as another node would, and compares the snapshots.
    fn replay(&self) -> Result<(), TestCaseError> {
        let mut replayed = self.start.clone();
        for entry in &self.log {
            replayed.apply_batch(&Batch::decode(entry).expect("it was written as a batch"));
        }
        prop_assert_eq!(replayed.snapshot(), self.original.snapshot(), "I5");
        Ok(())
    }

    fn apply(&mut self, batch: Batch) -> Result<(), TestCaseError> {
        let (frozen, before) = (self.original.freeze(), self.original.snapshot());
        let due = self.original.next_deadline();
        let commands = decode_commands(&encode_commands(DataVersion::NEWEST, &batch.commands));
        prop_assert_eq!(commands, Ok((DataVersion::NEWEST, batch.commands.clone())));
        self.log.push(batch.encode());

        let applied = self.original.apply_batch(&batch);
        prop_assert_eq!(&applied, &self.model.apply_batch(&batch));
        prop_assert_eq!(&applied, &self.restored.apply_batch(&batch));

        prop_assert_eq!(self.original.broken_invariants(), Vec::<&str>::new());
        prop_assert_eq!(self.original.next_deadline(), self.model.next_deadline());
        prop_assert_eq!(self.original.next_token().get(), self.model.next_token);
        prop_assert_eq!(self.original.revision().0, self.model.revision);
        prop_assert_eq!(self.original.claims_len(), self.model.claims.len());
        prop_assert_eq!(self.original.ended_len(), self.model.ended.len());
        prop_assert_eq!(self.original.proof_epoch(), self.model.proof_epoch);
        let counters = self.model.store_counters.iter().copied().collect();
        prop_assert_eq!(self.original.store_counters(), &counters);
        self.history.watch(&applied, &self.original);
        self.check_reads()?;

        let snapshot = self.original.snapshot();
        prop_assert_eq!(&frozen.encode(), &before, "a frozen state sees no later change");
        prop_assert_eq!(&self.restored.snapshot(), &snapshot, "I5");
        LeaseState::check_snapshot(&snapshot).expect("a snapshot can be read");
        self.restored = LeaseState::restore(&snapshot).expect("a snapshot can be restored");
        prop_assert_eq!(&self.restored.snapshot(), &snapshot);
        prop_assert_eq!(
            decode_outcomes(&encode_outcomes(DataVersion::NEWEST, &applied.outcomes)),
            Ok(applied.outcomes.clone())
        );

        self.record_coverage(&applied);
        let exhausted = Answer::Refused(Refusal::CounterExhausted);
        self.left += u64::from(self.original.has_overdue_claims());
        self.exhausted |= applied.outcomes.iter().any(|outcome| outcome.answer == exhausted);
        self.commands += batch.commands.len() as u64;
        self.effective +=
            count_effective_commands(&batch, &applied, due <= Some(self.original.now()));
        Ok(())
    }

    /// Checks that the first lease of a resource has its smallest token, which a prune relies on,
    /// and that pages of one claim list each claim once.
    fn check_reads(&self) -> Result<(), TestCaseError> {
        for view in self.restored.list("", None, 10) {
            let claims = self.model.claims.iter().filter(|claim| claim.resource == view.resource);
            let smallest =
                claims.filter_map(token_of).min().map(|token| ClaimState::Held { token });
            prop_assert_eq!(view.lease.map(|lease| lease.claim.state), smallest);
        }
        let (mut listed, mut start) = (0, None);
        while {
            let (items, next) =
                self.restored.list_claims("", |it| it.as_str().is_empty(), start.as_ref(), 1);
            (listed, start) = (listed + items.len(), next);
            start.is_some()
        } {}
        let anonymous = self.model.claims.iter().filter(|claim| !claim.caller.is_principal());
        prop_assert_eq!(listed, anonymous.count());
        Ok(())
    }

    fn record_coverage(&mut self, applied: &ApplyResult) {
        let at_once = |request| {
            applied.outcomes.iter().any(|outcome| {
                matches!(&outcome.answer, Answer::Claim(claim) if claim.request == request)
            })
        };
        for outcome in &applied.outcomes {
            let is_shortened = matches!(outcome.answer, Answer::Shortened { done: true, .. });
            self.coverage.shortened_grace_periods += u64::from(is_shortened);
            let Answer::Renewed(items) = &outcome.answer else { continue };
            let revoked = items.iter().flatten().filter(|claim| claim.is_revoked);
            self.coverage.renewals_after_revocation += revoked.count() as u64;
        }
        for event in &applied.events {
            let is_revoked = matches!(event.kind, EventKind::Revoked { .. });
            self.coverage.revoked_readers +=
                u64::from(is_revoked && event.lease_kind == LeaseKind::Shared);
            self.coverage.reconnections += u64::from(event.kind == EventKind::Reconnected);
            let EventKind::Granted { .. } = event.kind else { continue };
            self.coverage.slots += u64::from(event.slot.is_some());
            let arrival = |request| self.requests.iter().position(|it| it.request == request);
            let mut older_leases =
                self.model.claims.iter().take_while(|it| it.request != event.request);
            let was_skipped = event.slot.is_some()
                && older_leases.any(|it| {
                    it.resource == event.resource
                        && it.lease.is_some()
                        && arrival(it.request) > arrival(event.request)
                });
            self.coverage.slots_after_a_skip += u64::from(was_skipped);
            let from_queue = event.slot.is_some() && !at_once(event.request);
            self.coverage.slots_from_the_queue += u64::from(from_queue);
            let shares = self
                .original
                .get(event.resource.as_str())
                .is_some_and(|view| event.lease_kind == LeaseKind::Shared && view.holders > 1);
            self.coverage.shared_with_others += u64::from(shares);
        }
        let listed = self.original.list("", None, 10);
        self.coverage.in_lock_delay += u64::from(listed.iter().any(|view| view.in_lock_delay > 0));
        self.coverage.free_with_waiters +=
            u64::from(listed.iter().any(|view| view.holders + view.in_lock_delay == 0));
    }

    fn resolve_timestamp(&self, stamp: &TimestampChoice) -> LeaseTime {
        let now = self.original.now();
        let next = self.original.next_deadline().unwrap_or(now);
        match stamp {
            TimestampChoice::After(ms) => now.plus_ms(u64::from(*ms)),
            TimestampChoice::AtNextDeadline => next,
            TimestampChoice::JustBeforeNextDeadline => LeaseTime(next.0.saturating_sub(1)),
            TimestampChoice::Before(ms) => LeaseTime(now.0.saturating_sub(u64::from(*ms))),
        }
    }

    fn resolve(&mut self, action: &Action) -> Command {
        match action {
            Action::Acquire { resource, ttl, wait, caller, choice } => {
                let number = self.requests.len() as u32;
                let resource = RESOURCES[resource.index(RESOURCES.len())];
                let acquire = Acquire {
                    predecessor: None,
                    terms: choice.terms(resource),
                    resource: ResourceName::new(resource).expect("a name"),
                    holder: Holder::new(&format!("h{}", number % 3)).expect("a holder"),
                    request: request(number),
                    ttl: LeaseTtl::from_ms(u64::from(*ttl)).expect("a ttl"),
                    wait: WaitLimit::from_ms(u64::from(*wait)).expect("a wait"),
                    caller: caller_of(*caller),
                    principal: name_of(caller_of(*caller)),
                    connection: leasehold_types::ConnectionTag(u32::from(*ttl % 3)),
                };
                self.requests.push(acquire.clone());
                Command::Acquire(acquire)
            }
            Action::AcquireAfter { resource, predecessor, choice } => {
                let (resource, choice) = (*resource, choice.clone());
                let predecessor = Some(self.request(predecessor));
                self.resolve(&Action::Acquire { resource, ttl: 9_000, wait: 0, caller: 1, choice });
                let acquire = self.requests.last_mut().expect("it was just added");
                acquire.predecessor = predecessor;
                Command::Acquire(acquire.clone())
            }
            Action::AcquireAgain { which, variation } => self.acquire_again(which, *variation),
            Action::Renew { tokens, requests, caller } => Command::Renew(Renew {
                tokens: tokens.iter().map(|pick| self.token(pick).1).collect(),
                requests: requests.iter().map(|pick| self.request(pick)).collect(),
                caller: caller_of(*caller),
            }),
            Action::Release { which, elsewhere, caller, work_stopped } => {
                let (resource, token) = self.token(which);
                let resource = if *elsewhere { "elsewhere" } else { &resource };
                let resource = ResourceName::new(resource).expect("a name");
                let (caller, work_stopped) = (caller.map(caller_of), *work_stopped);
                let is_abandoned = token.get() % 2 == 0;
                Command::Release { resource, token, caller, work_stopped, is_abandoned }
            }
            Action::Cancel { which, caller, work_stopped } => {
                let (caller, work_stopped) = (caller_of(*caller), *work_stopped);
                Command::Cancel {
                    request: self.request(which),
                    caller,
                    work_stopped,
                    is_abandoned: self.requests.len().is_multiple_of(2),
                    connection: Default::default(),
                }
            }
            Action::SetNote { which, note: number, sequence } => Command::SetNote {
                request: self.request(which),
                note: note(*number),
                sequence: *sequence,
                author: None,
            },
            Action::CancelUnknown { caller } => {
                self.unknown_ids += 1;
                let caller = caller_of(*caller);
                let request = request(u32::MAX - self.unknown_ids);
                Command::Cancel {
                    request,
                    caller,
                    work_stopped: false,
                    connection: leasehold_types::ConnectionTag(self.unknown_ids % 3),
                    is_abandoned: false,
                }
            }
            Action::Revoke { which, elsewhere } => {
                let (resource, token) = self.token(which);
                let resource = ResourceName::new(if *elsewhere { "other" } else { &resource });
                Command::Revoke { resource: resource.expect("a name"), token }
            }
            Action::Configure { which, value, is_old } => self.configure(*which, *value, *is_old),
            Action::Withdraw { which } => Command::Withdraw { request: self.request(which) },
            Action::Disconnect { which, revisions_ago } => {
                let waiting = Vec::from_iter(self.model.claims.iter().filter(|it| it.waits()));
                let request = match which {
                    Pick::Live(index) if !waiting.is_empty() => index.get(&waiting).request,
                    _ => self.request(which),
                };
                let last_request = Revision(self.model.revision.saturating_sub(*revisions_ago));
                Command::Disconnect { request, last_request }
            }
            // Caller 0 is the node, whose renewal must not clear the mark.
            Action::Reconnect { which, caller } => {
                let marked = self.model.claims.iter().filter(|claim| claim.is_disconnected);
                let mut requests = Vec::from_iter(marked.map(|claim| claim.request));
                requests.truncate(1 + which.index(3));
                Command::Renew(Renew { tokens: Vec::new(), requests, caller: caller_of(*caller) })
            }
            &Action::ShortenGracePeriod { remaining_ms } => {
                Command::ShortenGracePeriod { remaining_ms }
            }
            &Action::SwapStoreCounter { id, from, to } => {
                let counter =
                    |count| StoreCounter { count, value: 7, floor: 9, is_retired: count == 2 };
                Command::SwapStoreCounter { id, from: from.map(counter), to: counter(to) }
            }
            Action::RotateProofKey => Command::RotateProofKey,
            Action::Pulse => Command::Pulse,
        }
    }

    /// Builds a change of one setting, based on either the current or outdated settings.
    fn configure(&self, which: u8, value: u64, is_old: bool) -> Command {
        let from = if is_old { self.start.settings() } else { self.original.settings() };
        let mut to = from.clone();
        match which {
            0 => to.claims_max = value,
            1 => to.waiters_per_resource_max = value / 5,
            2 => to.ttl_min = LeaseTtl::from_ms(value * 50).expect("a ttl"),
            3 => to.ttl_max = LeaseTtl::from_ms(value * 1_000).expect("a ttl"),
            4 => to.request_id_retention_ms = value * 1_000,
            5 => to.request_ids_retained_max = value,
            6 => to.stamp_interval_ms = value,
            7 => to.claims_per_client_max = value / 2,
            8 => to.waiters_per_client_max = value / 10,
            _ => to.ends_per_entry = 1 + value / 10,
        }
        // Invalid settings would fail to decode.
        let to = if to.check().is_ok() { to } else { from.clone() };
        Command::Configure(Box::new(SettingsChange { from: from.clone(), to }))
    }

    /// A retry of an Acquire, unchanged or with one field changed.
    fn acquire_again(&self, which: &Pick, variation: u8) -> Command {
        let request = self.request(which);
        let asked = self.requests.iter().find(|acquire| acquire.request == request).cloned();
        let mut acquire = asked.unwrap_or_else(|| Acquire {
            resource: ResourceName::new("a").expect("a name"),
            holder: Holder::new("unknown").expect("a holder"),
            request,
            ttl: LeaseTtl::MIN,
            wait: WaitLimit::NONE,
            predecessor: None,
            terms: ClaimOptions::default(),
            caller: Caller::NODE,
            principal: Default::default(),
            connection: Default::default(),
        });
        match variation % 12 {
            0 => acquire.resource = ResourceName::new("b/a").expect("a name"),
            1 => acquire.holder = Holder::new("somebody else").expect("a holder"),
            2 => acquire.ttl = LeaseTtl::from_ms(acquire.ttl.as_ms() + 1).expect("a ttl"),
            3 => acquire.wait = WaitLimit::NONE,
            4 | 5 => acquire.wait = WaitLimit::from_ms(acquire.wait.as_ms() * 2).expect("a wait"),
            // The client has another address now.
            6 => acquire.caller = Caller::from_number(acquire.caller.number() + 1),
            7 => acquire.terms.kind = LeaseKind::Shared,
            8 => acquire.terms.lock_delay = LockDelay::from_ms(7).expect("a lock-delay"),
            9 => acquire.terms.hold_at_least = HoldTime::from_ms(7).expect("a time"),
            _ => {}
        }
        Command::Acquire(Acquire { principal: name_of(acquire.caller), ..acquire })
    }

    fn request(&self, pick: &Pick) -> RequestId {
        let live = &self.model.claims;
        match pick {
            Pick::Live(index) if !live.is_empty() => index.get(live).request,
            // The range goes beyond the last id, so that some ids are unknown.
            Pick::Live(index) | Pick::Any(index) => {
                let last = self.requests.len() as u32 + 3;
                let recent = last.min(40);
                request(last - 1 - index.index(recent as usize) as u32)
            }
        }
    }

    fn token(&self, pick: &Pick) -> (String, FencingToken) {
        let held: Vec<_> = self
            .model
            .claims
            .iter()
            .filter_map(|claim| token_of(claim).map(|token| (claim.resource.to_string(), token)))
            .collect();
        match pick {
            Pick::Live(index) if !held.is_empty() => index.get(&held).clone(),
            Pick::Live(index) | Pick::Any(index) => {
                let next = self.model.next_token.saturating_add(2);
                let token = next.saturating_sub(index.index(8) as u64).max(1);
                ("a".to_owned(), FencingToken::new(token).expect("not 0"))
            }
        }
    }
}

fn request(number: u32) -> RequestId {
    let mut bytes = [1; 16];
    // Mixes the bytes, so that ids are not sorted by their order of arrival.
    bytes[..4].copy_from_slice(&number.wrapping_mul(0x9e37_79b9).to_le_bytes());
    RequestId::from_bytes(bytes)
}

/// The number of commands that had a visible effect.
fn count_effective_commands(batch: &Batch, applied: &ApplyResult, was_due: bool) -> u64 {
    let changed = batch.commands.iter().zip(&applied.outcomes).filter(|(command, outcome)| {
        match &outcome.answer {
            Answer::Claim(claim) => applied.events.iter().any(|event| {
                event.request == claim.request
                    && matches!(command, Command::Acquire(_) | Command::Revoke { .. })
            }),
            Answer::Renewed(items) => items.iter().any(Result::is_ok),
            Answer::Released { was_held } => *was_held,
            Answer::Cancelled { ended } => ended.is_some(),
            Answer::ReleasedPart { .. } => true,
            Answer::Configured { done }
            | Answer::Disconnected { done }
            | Answer::Swapped { done }
            | Answer::Shortened { done, .. } => *done,
            Answer::Rotated { .. } => true,
            Answer::Pulsed => was_due,
            Answer::Refused(_) | Answer::Forbidden(_) => false,
        }
    });
    changed.count() as u64
}

#[derive(Default)]
struct Totals {
    scenarios: u64,
    commands: u64,
    effective: u64,
    left: u64,
    grants: u64,
    exhausted: u64,
    coverage: Coverage,
}

/// Runs `cases` random scenarios. Scenario `n` begins with `start(n)`.
fn run_scenarios(cases: u32, start: impl Fn(u64) -> Scenario) -> Totals {
    let totals = RefCell::new(Totals::default());
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    let outcome = TestRunner::new(config).run(&scenario(), |actions| {
        let mut totals = totals.borrow_mut();
        let mut scenario = start(totals.scenarios);
        let first = scenario.model.next_token;
        scenario.run(&actions)?;
        totals.scenarios += 1;
        totals.commands += scenario.commands;
        totals.effective += scenario.effective;
        totals.left += scenario.left;
        totals.grants += scenario.model.next_token - first;
        totals.exhausted += u64::from(scenario.exhausted);
        totals.coverage.add(scenario.coverage);
        Ok(())
    });
    outcome.unwrap_or_else(|failure| panic!("{failure}"));
    totals.into_inner()
}

#[test]
fn the_state_machine_matches_the_reference_model() {
    let totals =
        run_scenarios(1_100, |number| Scenario::new([1, 2, 5, 1_024][number as usize % 4]));
    let Totals { commands, effective, exhausted, left, .. } = totals;
    println!("{commands} commands, {effective} of them effective");
    assert!(commands >= 200_000, "only {commands} commands");
    assert!(effective * 10 >= commands * 3, "only {effective} of {commands} commands did anything");
    assert!(left >= 1_000, "only {left} batches reached the expiry limit");
    assert!(totals.coverage.least() >= 500, "{:?}", totals.coverage);
    assert_eq!(exhausted, 0);
}

#[test]
fn a_restored_cluster_matches_the_reference_model() {
    let totals = run_scenarios(60, |_| Scenario::above(77));
    assert!(totals.coverage.shortened_grace_periods >= 10, "{:?}", totals.coverage);
}

#[test]
fn a_cluster_that_skips_tokens_matches_the_reference_model() {
    run_scenarios(60, |_| Scenario::above(1 << 51));
}

#[test]
fn counters_do_not_wrap_at_common_integer_limits() {
    let starts = [u32::MAX.into(), (1 << 53) - 1, (1 << 63) - 1];
    let totals = run_scenarios(60, |number| Scenario::above(starts[number as usize % 3] - 5));
    assert!(totals.grants >= 10 * totals.scenarios, "only {} grants", totals.grants);
    assert_eq!(totals.exhausted, 0);
}

#[test]
fn commands_are_refused_before_a_counter_overflows() {
    let totals = run_scenarios(60, |number| Scenario::above(u64::MAX - 150 - 5 * number));
    assert!(totals.grants > 0 && totals.exhausted >= 10, "{} exhausted", totals.exhausted);
}
