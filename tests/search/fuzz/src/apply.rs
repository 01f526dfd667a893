//! Compares the state machine with the naive model of its own tests. Outcomes and events must be
//! equal, and every invariant must hold after every batch. A state that is restored from a snapshot
//! after every batch must behave in the same way.

use arbitrary::{Arbitrary, Unstructured};
use leasehold_core::{
    Acquire, Batch, Command, DataVersion, LeaseState, Renew, Settings, StoreCounter,
};
use leasehold_types::{
    Caller, ClaimOptions, FencingToken, HoldTime, Holder, LeaseKind, LeaseTime, LeaseTtl,
    LockDelay, RequestId, ResourceName, SlotCount, WaitLimit,
};

use crate::input::{pieces, value};

#[allow(dead_code, reason = "shared with the tests of the state machine, which use more of it")]
#[path = "../../../../crates/core/tests/all/support/history.rs"]
mod history;
#[allow(dead_code, reason = "shared with the tests of the state machine, which use more of it")]
#[path = "../../../../crates/core/tests/all/support/model.rs"]
mod model;

const BATCHES_MAX: usize = 48;
const COMMANDS_MAX: usize = 24;

/// The first byte selects the kind of input: recorded log entries, or generated steps.
pub fn check(bytes: &[u8]) {
    match bytes.split_first() {
        Some((0, body)) => run(pieces(body).filter_map(|piece| Batch::decode(piece).ok())),
        Some((_, body)) => {
            if let Some(Steps(steps)) = value(body) {
                run_steps(steps);
            }
        }
        None => {}
    }
}

/// The limits are so small that the steps reach all of them.
fn settings() -> Settings {
    Settings {
        claims_max: 12,
        waiters_per_resource_max: 4,
        claims_per_client_max: 0,
        waiters_per_client_max: 0,
        ttl_min: LeaseTtl::from_ms(1_000).expect("a ttl"),
        ttl_max: LeaseTtl::from_ms(20_000).expect("a ttl"),
        request_id_retention_ms: 5_000,
        request_ids_retained_max: 8,
        stamp_interval_ms: 250,
        ends_per_entry: 2,
        ..Settings::default()
    }
}

fn run(batches: impl Iterator<Item = Batch>) {
    let mut harness = Harness::new();
    batches.take(BATCHES_MAX).for_each(|batch| harness.apply(batch.at, &batch.commands));
}

/// One run: the state, the state that is restored after every batch, the model, and the checks of
/// the history.
struct Harness {
    state: LeaseState,
    restored: LeaseState,
    model: model::Model,
    history: history::History,
}

impl Harness {
    fn new() -> Self {
        let state = LeaseState::new(settings()).with_version(DataVersion::NEWEST);
        let model = model::Model::from_state(&state, 0);
        Self { restored: state.clone(), state, model, history: history::History::default() }
    }

    fn apply(&mut self, at: LeaseTime, commands: &[Command]) {
        let commands = &commands[..commands.len().min(COMMANDS_MAX)];
        let applied = self.state.apply(at, commands);
        assert_eq!(applied, self.model.apply(at, commands), "as the model");
        assert_eq!(applied, self.restored.apply(at, commands), "as if restored");
        self.history.watch(&applied, &self.state);
        assert_eq!(self.state.broken_invariants(), Vec::<&str>::new());
        assert_eq!(self.state.next_deadline(), self.model.next_deadline());
        let snapshot = self.state.snapshot();
        assert_eq!(self.restored.snapshot(), snapshot);
        self.restored = LeaseState::restore(&snapshot).expect("as written");
    }
}

/// A generated sequence of steps, with values from small ranges.
#[derive(Debug)]
struct Steps(Vec<Step>);

impl<'a> Arbitrary<'a> for Steps {
    fn arbitrary(bytes: &mut Unstructured<'a>) -> arbitrary::Result<Self> {
        bytes.arbitrary_iter()?.take(BATCHES_MAX).collect::<arbitrary::Result<_>>().map(Self)
    }
}

#[derive(Arbitrary, Debug)]
struct Step {
    stamp: TimestampChoice,
    commands: Vec<Op>,
}

#[derive(Arbitrary, Clone, Copy, Debug)]
enum TimestampChoice {
    After(u8),
    LongAfter(u16),
    AtNextDeadline,
    JustBeforeNextDeadline,
    Before(u16),
}

#[derive(Arbitrary, Debug)]
enum Op {
    Acquire { client: u8, resource: u8, ttl: u8, wait: u8, caller: u8 },
    Renew { tokens: Vec<u8>, client: Vec<u8> },
    Release { token: u8, resource: u8 },
    Cancel { client: u8, caller: u8 },
    Pulse,
    SwapStoreCounter { id: u8, from: Option<u8>, to: u8 },
    RotateProofKey,
}

fn run_steps(steps: Vec<Step>) {
    let mut harness = Harness::new();
    for Step { stamp, commands } in steps {
        let (now, due) = (harness.state.now(), harness.state.next_deadline().unwrap_or_default());
        let at = match stamp {
            TimestampChoice::After(ms) => now.plus_ms(ms.into()),
            TimestampChoice::LongAfter(ms) => now.plus_ms(ms.into()),
            TimestampChoice::AtNextDeadline => due,
            TimestampChoice::JustBeforeNextDeadline => LeaseTime(due.0.saturating_sub(1)),
            TimestampChoice::Before(ms) => LeaseTime(now.0.saturating_sub(ms.into())),
        };
        let commands: Vec<Command> = commands.iter().take(COMMANDS_MAX).map(command).collect();
        harness.apply(at, &commands);
    }
}

fn command(op: &Op) -> Command {
    match op {
        Op::Acquire { client, resource, ttl, wait, caller } => Command::Acquire(Acquire {
            resource: name(*resource),
            holder: Holder::new(&format!("h{}", client % 3)).expect("a holder"),
            request: request(*client),
            ttl: LeaseTtl::from_ms(1 + u64::from(*ttl) * 100).expect("a ttl"),
            wait: WaitLimit::from_ms(u64::from(*wait) * 64).expect("a wait"),
            caller: self::caller(*caller),
            predecessor: None,
            terms: terms(resource / 4),
            principal: Default::default(),
            connection: Default::default(),
        }),
        Op::Renew { tokens, client } => Command::Renew(Renew {
            tokens: tokens.iter().take(8).map(|number| token(*number)).collect(),
            requests: client.iter().take(8).map(|client| request(*client)).collect(),
            caller: self::caller(tokens.len() as u8),
        }),
        Op::Release { token: number, resource } => {
            let caller = (resource % 5 > 0).then(|| self::caller(*resource));
            Command::Release {
                resource: name(*resource),
                token: token(*number),
                caller,
                work_stopped: *number >= 128,
                is_abandoned: false,
            }
        }
        Op::Cancel { client, caller } => Command::Cancel {
            request: request(*client),
            caller: self::caller(*caller),
            work_stopped: *caller >= 128,
            connection: Default::default(),
            is_abandoned: false,
        },
        Op::Pulse => Command::Pulse,
        Op::SwapStoreCounter { id, from, to } => Command::SwapStoreCounter {
            id: (id % 3).into(),
            from: from.map(counter),
            to: counter(*to),
        },
        Op::RotateProofKey => Command::RotateProofKey,
    }
}

fn counter(number: u8) -> StoreCounter {
    StoreCounter { count: (number % 3).into(), value: 7, floor: 9, is_retired: number >= 224 }
}

fn terms(number: u8) -> ClaimOptions {
    let kind = match number % 8 {
        ..3 => LeaseKind::Exclusive,
        3..5 => LeaseKind::Shared,
        more => LeaseKind::Slot { of: SlotCount::new((more - 4).into()).expect("a count") },
    };
    let lock_delay = LockDelay::from_ms(u64::from(number / 32) * 700).expect("a lock-delay");
    let hold_at_least = HoldTime::from_ms(u64::from(number / 8 % 4) * 900).expect("a time");
    ClaimOptions { kind, lock_delay, hold_at_least, ..ClaimOptions::default() }
}

fn name(number: u8) -> ResourceName {
    ResourceName::new(["a", "a/b", "b", "ÿ"][usize::from(number % 4)]).expect("a name")
}

fn request(client: u8) -> RequestId {
    RequestId::from_bytes([client % 24 + 1; 16])
}

fn caller(number: u8) -> Caller {
    Caller::from_number((number % 4).into())
}

fn token(number: u8) -> FencingToken {
    FencingToken::new(u64::from(number % 32) + 1).expect("above 0")
}
