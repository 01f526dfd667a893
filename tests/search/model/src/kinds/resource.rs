//! The state, steps and checks of the lease-kinds model.

use leasehold_core::{Acquire, Answer, Command, Event, EventKind, LeaseState, Renew, Settings};
use leasehold_fence::Mark;
use leasehold_types::{
    Caller, ClaimOptions, FencingToken, Holder, LeaseKind, LeaseTime, LeaseTtl, LockDelay, Refusal,
    RequestId, ResourceName, SlotCount, WaitLimit,
};
use stateright::Property;

use super::{Config, F3, I2, I6, I7, I8, L1, S5};
use crate::config::TICK_MS;
use crate::coverage::{CoveragePoint, CoverageSet};
use crate::model::{ModelState, ProtocolModel};
use crate::mutant::Mutant;

/// The length of a ttl and of a lock-delay, in ticks.
const TICKS: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    Acquire {
        kind: LeaseKind,
        has_lock_delay: bool,
    },
    Renew(usize),
    End {
        claim: usize,
        work_stopped: bool,
    },
    /// A holder reads or writes the store.
    Access(usize),
    /// A holder sends a write that arrives at any later time.
    DelayWrite(usize),
    DeliverWrite,
    Tick,
}

/// The expected state of a claim, derived from the events.
#[derive(Clone, Copy, Debug)]
struct Claim {
    request: u8,
    kind: LeaseKind,
    has_lock_delay: bool,
    phase: Phase,
    slot: Option<u32>,
    ticks_left: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    Waiting,
    Held(FencingToken),
    InLockDelay,
}

#[derive(Clone, Copy, Debug)]
struct LateWrite {
    token: FencingToken,
    slot: Option<u32>,
    /// Whether a later holder has accessed the same data since this write was sent.
    is_overtaken: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Resource {
    snapshot: Vec<u8>,
    requests: u8,
    last_token: Option<FencingToken>,
    /// The claims, in order of arrival.
    claims: Vec<Claim>,
    /// The marks of the resource and of its slots.
    marks: [Mark; 4],
    late: Option<LateWrite>,
    broken: Vec<&'static str>,
    coverage: CoverageSet,
}

fn slots(count: u32) -> LeaseKind {
    LeaseKind::Slot { of: SlotCount::new(count.into()).expect("a small count") }
}

fn id(request: u8) -> RequestId {
    RequestId::from_bytes(std::array::from_fn(|at| if at == 0 { request } else { 1 }))
}

fn cancel(claim: &Claim, work_stopped: bool) -> Command {
    Command::Cancel {
        request: id(claim.request),
        caller: Caller::NODE,
        work_stopped,
        connection: Default::default(),
        is_abandoned: false,
    }
}

/// The slot that a claim of this kind must get, given the `others`. `None` if it conflicts with
/// them.
fn placement(kind: LeaseKind, others: &[Claim]) -> Option<Option<u32>> {
    match kind {
        LeaseKind::Exclusive => others.is_empty().then_some(None),
        LeaseKind::Shared => others.iter().all(|other| other.kind == kind).then_some(None),
        LeaseKind::Slot { of } => {
            let fits =
                others.len() < of.get() as usize && others.iter().all(|other| other.kind.is_slot());
            let is_free = |slot: &u32| others.iter().all(|other| other.slot != Some(*slot));
            fits.then(|| (0..of.get()).find(is_free))
        }
    }
}

impl Resource {
    fn require(&mut self, property: &'static str, holds: bool) {
        if !holds {
            self.broken.push(property);
        }
    }

    fn claims_in(&self, phases: impl Fn(Phase) -> bool) -> Vec<Claim> {
        self.claims.iter().filter(|claim| phases(claim.phase)).copied().collect()
    }

    fn acquire(&mut self, config: &Config, kind: LeaseKind, has_lock_delay: bool) {
        let mut commands = Vec::new();
        if config.mutant == Mutant::ReadersOvertake && kind == LeaseKind::Shared {
            let waiting = self.claims_in(|phase| phase == Phase::Waiting);
            commands.extend(waiting.iter().map(|claim| cancel(claim, true)));
        }
        self.requests += 1;
        let (request, phase) = (self.requests, Phase::Waiting);
        self.claims.push(Claim {
            request,
            kind,
            has_lock_delay,
            phase,
            slot: None,
            ticks_left: TICKS,
        });
        let kind = match (config.mutant, kind) {
            (Mutant::WriterJoinsReaders, LeaseKind::Exclusive) => LeaseKind::Shared,
            (Mutant::OneSlotTooMany, LeaseKind::Slot { of }) => slots(of.get() + 1),
            _ => kind,
        };
        let lock_delay = LockDelay::from_ms(u64::from(has_lock_delay) * TICKS * TICK_MS);
        commands.push(Command::Acquire(Acquire {
            resource: ResourceName::new("r").expect("a name"),
            holder: Holder::new("").expect("may be empty"),
            request: id(request),
            ttl: LeaseTtl::from_ms(TICKS * TICK_MS).expect("a ttl"),
            wait: WaitLimit::MAX,
            predecessor: None,
            terms: ClaimOptions {
                kind,
                lock_delay: lock_delay.expect("short"),
                ..ClaimOptions::default()
            },
            caller: Caller::NODE,
            principal: Default::default(),
            connection: Default::default(),
        }));
        self.apply(config, 0, &commands);
    }

    fn end(&mut self, index: usize, work_stopped: bool) {
        let claim = &mut self.claims[index];
        if matches!(claim.phase, Phase::Held(_)) && claim.has_lock_delay && !work_stopped {
            (claim.phase, claim.ticks_left) = (Phase::InLockDelay, TICKS);
        } else {
            self.claims.remove(index);
        }
    }

    fn tick(&mut self, config: &Config) {
        let is_closed = self.claims_in(|phase| matches!(phase, Phase::Held(_))).is_empty();
        for index in (0..self.claims.len()).rev() {
            self.claims[index].ticks_left -= 1;
            if self.claims[index].ticks_left == 0 {
                self.end(index, false);
            }
        }
        let before = self.last_token;
        self.apply(config, TICK_MS, &[Command::Pulse]);
        if is_closed && self.last_token != before {
            self.coverage.insert(CoveragePoint::LockDelayOpened);
        }
    }

    /// Applies a log entry to a restored snapshot, and checks its grants.
    fn apply(&mut self, config: &Config, after_ms: u64, commands: &[Command]) {
        let mut state = LeaseState::restore(&self.snapshot).expect("the invariants hold");
        let applied = state.apply(LeaseTime(state.now().0 + after_ms), commands);
        self.snapshot = state.snapshot();
        let answer = &applied.outcomes[commands.len() - 1].answer;
        if let Answer::Refused(Refusal::KindMismatch { .. }) = answer {
            self.coverage.insert(CoveragePoint::KindRefused);
            let is_slot = self.claims.pop().is_some_and(|refused| refused.kind.is_slot());
            self.require(L1, self.claims.iter().any(|claim| claim.kind.is_slot() != is_slot));
        }
        applied.events.iter().for_each(|event| self.check_grant(config, event));
        let first = self.claims.iter().find(|claim| claim.phase == Phase::Waiting);
        let taken = self.claims_in(|phase| phase != Phase::Waiting);
        self.require(L1, first.is_none_or(|first| placement(first.kind, &taken).is_none()));
    }

    fn check_grant(&mut self, config: &Config, event: &Event) {
        let EventKind::Granted { mut token, .. } = event.kind else { return };
        let first = self.claims.iter().position(|claim| claim.phase == Phase::Waiting);
        let Some(index) = first.filter(|first| id(self.claims[*first].request) == event.request)
        else {
            return self.require(I7, false);
        };
        let kind = self.claims[index].kind;
        let held = self.claims_in(|phase| matches!(phase, Phase::Held(_)));
        let taken = self.claims_in(|phase| phase != Phase::Waiting);
        let property = if held.len() == taken.len() { I6 } else { I8 };
        self.require(property, placement(kind, &taken) == Some(event.slot));
        let joins = kind == LeaseKind::Shared && !held.is_empty();
        self.require(
            I2,
            if joins { Some(token) == self.last_token } else { Some(token) > self.last_token },
        );
        if !held.is_empty() {
            self.coverage.insert(if joins {
                CoveragePoint::ReaderJoined
            } else {
                CoveragePoint::SecondSlot
            });
        }
        self.last_token = Some(token);
        if config.mutant == Mutant::TokenForEachReader {
            token = crate::lease::token(event.revision.0);
        }
        (self.claims[index].phase, self.claims[index].slot) = (Phase::Held(token), event.slot);
    }

    /// Presents a token to the store. Returns whether the store accepts it.
    fn fence(&mut self, config: &Config, token: FencingToken, slot: Option<u32>) -> bool {
        let slot = slot.filter(|_| config.mutant != Mutant::SlotsFencedTogether);
        let mark = &mut self.marks[slot.map_or(0, |slot| slot as usize + 1)];
        mark.raise(token).map(|raised| *mark = raised).is_ok()
    }

    fn lease(&self, index: usize) -> (FencingToken, Option<u32>) {
        let Phase::Held(token) = self.claims[index].phase else { unreachable!("only holders act") };
        (token, self.claims[index].slot)
    }

    fn access(&mut self, config: &Config, index: usize) {
        let (token, slot) = self.lease(index);
        if let Some(late) = &mut self.late {
            late.is_overtaken |= late.slot == slot && late.token != token;
        }
        if config.mutant != Mutant::ReadersRaiseNoMark
            || self.claims[index].kind != LeaseKind::Shared
        {
            let is_accepted = self.fence(config, token, slot);
            self.require(F3, is_accepted);
        }
    }
}

impl ModelState for Resource {
    type Config = Config;
    type Action = Action;

    fn initial(_: &Config) -> Vec<Self> {
        vec![Self {
            snapshot: LeaseState::new(Settings::default()).snapshot(),
            requests: 0,
            last_token: None,
            claims: Vec::new(),
            marks: [Mark::NONE; 4],
            late: None,
            broken: Vec::new(),
            coverage: CoverageSet::default(),
        }]
    }

    fn actions(&self, config: &Config, actions: &mut Vec<Action>) {
        if !self.broken.is_empty() {
            return;
        }
        actions.push(Action::Tick);
        actions.extend(self.late.map(|_| Action::DeliverWrite));
        if self.claims.len() < config.claims {
            for kind in [LeaseKind::Exclusive, LeaseKind::Shared, slots(1), slots(2)] {
                actions.extend(
                    [false, true].map(|has_lock_delay| Action::Acquire { kind, has_lock_delay }),
                );
            }
        }
        for (claim, Claim { phase, kind, .. }) in self.claims.iter().enumerate() {
            if *phase != Phase::InLockDelay {
                actions.extend([Action::Renew(claim), Action::End { claim, work_stopped: false }]);
            }
            if let Phase::Held(_) = phase {
                actions.extend([Action::Access(claim), Action::End { claim, work_stopped: true }]);
                let may_write = *kind != LeaseKind::Shared && self.late.is_none();
                actions.extend(may_write.then_some(Action::DelayWrite(claim)));
            }
        }
    }

    fn after(&self, config: &Config, action: Action) -> Self {
        let mut next = Self { coverage: CoverageSet::default(), ..self.clone() };
        match action {
            Action::Acquire { kind, has_lock_delay } => next.acquire(config, kind, has_lock_delay),
            Action::Renew(claim) => {
                next.claims[claim].ticks_left = TICKS;
                let requests = vec![id(self.claims[claim].request)];
                let renew = Renew { tokens: Vec::new(), requests, caller: Caller::NODE };
                next.apply(config, 0, &[Command::Renew(renew)]);
            }
            Action::End { claim, work_stopped } => {
                next.end(claim, work_stopped);
                let said = match config.mutant {
                    Mutant::LossSkipsLockDelay => true,
                    Mutant::EveryEndHasLockDelay => false,
                    _ => work_stopped,
                };
                next.apply(config, 0, &[cancel(&self.claims[claim], said)]);
            }
            Action::Access(claim) => next.access(config, claim),
            Action::DelayWrite(claim) => {
                let (token, slot) = self.lease(claim);
                next.late = Some(LateWrite { token, slot, is_overtaken: false });
            }
            Action::DeliverWrite => {
                let late = next.late.take().expect("a write is in flight");
                let is_accepted = next.fence(config, late.token, late.slot);
                next.require(S5, !(is_accepted && late.is_overtaken));
            }
            Action::Tick => next.tick(config),
        }
        next
    }

    fn coverage(&self) -> CoverageSet {
        self.coverage
    }

    /// Omits request ids and absolute times. Tokens and marks are replaced by their rank among the
    /// tokens in use.
    fn key(&self, _: &Config) -> Box<[u8]> {
        let token_of =
            |claim: &Claim| if let Phase::Held(token) = claim.phase { Some(token) } else { None };
        let in_use =
            || self.claims.iter().filter_map(token_of).chain(self.late.map(|late| late.token));
        let rank = |token| in_use().filter(|other| Some(*other) < token).count() as u8;
        let slot = |slot: Option<u32>| slot.map_or(0, |slot| slot as u8 + 1);
        let mut key = Vec::from(self.marks.map(|mark| rank(mark.token())));
        key.extend(self.late.map_or([u8::MAX; 3], |late| {
            [rank(Some(late.token)), slot(late.slot), late.is_overtaken.into()]
        }));
        for claim in &self.claims {
            let kind = match claim.kind {
                LeaseKind::Exclusive => 0,
                LeaseKind::Shared => 1,
                LeaseKind::Slot { of } => 1 + of.get() as u8,
            };
            let phase = match claim.phase {
                Phase::Waiting => 0,
                Phase::InLockDelay => 1,
                Phase::Held(token) => 2 + rank(Some(token)),
            };
            key.extend([
                kind,
                phase,
                slot(claim.slot),
                claim.has_lock_delay.into(),
                claim.ticks_left as u8,
            ]);
        }
        key.extend(self.broken.concat().bytes());
        key.into()
    }

    fn properties() -> Vec<Property<ProtocolModel<Self>>> {
        macro_rules! always {
            ($($name:ident),*) => {
                vec![$(Property::<ProtocolModel<Self>>::always($name, |_, state| {
                    !state.broken.contains(&$name)
                })),*]
            };
        }
        always!(I2, I6, I7, I8, L1, F3, S5)
    }

    fn describe_action(&self, action: Action) -> String {
        format!("{action:?}")
    }

    fn describe(&self) -> String {
        let claims = self.claims.iter().map(|claim| format!("{}: {:?}", claim.kind, claim.phase));
        claims.collect::<Vec<_>>().join("; ")
    }
}
