//! Microbenchmarks ("parts"), one for each stage of a command in a node.

use std::hint::black_box;
use std::sync::Arc;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{acquire_from_wire, claim_from_answer, duration_from_ms};
use leasehold_core::{
    Acquire, Answer, Batch, Command, DataVersion, LeaseState, Renew, Settings, decode_outcomes,
    encode_outcomes,
};
use leasehold_disk::{DiskId, MachineDisk, RecordRef, RecordStream, StreamOptions};
use leasehold_fence::Mark;
use leasehold_types::{
    Caller, FencingToken, Holder, LeaseKind, LeaseTime, LeaseTtl, RequestId, ResourceName,
    SlotCount, WaitLimit,
};
use prost::Message;

/// Number of commands in a batch, as in the log entries of a busy leader.
const BATCH: u64 = 64;

/// A microbenchmark for one step of a command.
pub(crate) struct Microbenchmark {
    pub(crate) name: &'static str,
    /// Describes the measured operation.
    pub(crate) operation: &'static str,
    /// Number of commands in the shorter of the two runs.
    pub(crate) times: u32,
    work: fn(u32, &dyn Fn()),
}

/// All microbenchmarks, in the order of the stages that they measure.
pub(crate) const ALL: &[Microbenchmark] = &[
    part("session-decode", "an acquire read from its message and checked", 2_000, session_decode),
    part("batch-encode", "a command written into a log entry", 64 * 40, batch_encode),
    part("log-append", "an append of a 4 KiB record group", 200, log_append),
    part("batch-decode", "a command read from a log entry", 64 * 40, batch_decode),
    part(
        "apply-pair-at-1000",
        "an acquire and a release among 1,000 leases",
        2_000,
        |times, begin| {
            apply_pairs(1_000, times, begin);
        },
    ),
    part(
        "apply-pair-at-1000000",
        "an acquire and a release among 1,000,000 leases",
        2_000,
        |times, begin| apply_pairs(1_000_000, times, begin),
    ),
    part("apply-renewal-at-1000", "a lease renewed among 1,000 others", 4_000, |times, begin| {
        apply_renewals(1_000, times, begin);
    }),
    part(
        "apply-renewal-at-1000000",
        "a lease renewed among 1,000,000 others",
        4_000,
        |times, begin| {
            apply_renewals(1_000_000, times, begin);
        },
    ),
    part(
        "hand-over-to-10",
        "a release with 10 waiters, plus a new waiter",
        2_000,
        |times, begin| {
            hand_over(None, 10, times, begin);
        },
    ),
    part(
        "hand-over-to-10000",
        "a release with 10,000 waiters, plus a new waiter",
        2_000,
        |times, begin| {
            hand_over(None, 10_000, times, begin);
        },
    ),
    part(
        "hand-over-10-slots",
        "a release of one of 10 slots, plus a new waiter",
        2_000,
        |times, begin| {
            hand_over(SlotCount::new(10).ok(), 10, times, begin);
        },
    ),
    part(
        "hand-over-10000-slots",
        "a release of one of 10,000 slots, plus a new waiter",
        2_000,
        |times, begin| {
            hand_over(SlotCount::new(10_000).ok(), 10, times, begin);
        },
    ),
    part("outcomes", "an outcome encoded and decoded", 64 * 40, outcomes),
    part("session-encode", "an acquire response encoded", 2_000, session_encode),
    part("admit", "a write checked against the high-water mark", 20_000, admit),
];

const fn part(
    name: &'static str,
    operation: &'static str,
    times: u32,
    work: fn(u32, &dyn Fn()),
) -> Microbenchmark {
    Microbenchmark { name, operation, times, work }
}

impl Microbenchmark {
    /// Finds the part with this name.
    ///
    /// # Errors
    /// The name is unknown. The message lists the valid names.
    pub(crate) fn named(name: &str) -> Result<&'static Self, String> {
        let known = || ALL.iter().map(|part| part.name).collect::<Vec<_>>().join(", ");
        ALL.iter()
            .find(|part| part.name == name)
            .ok_or_else(|| format!("unknown part {name:?}; expected one of {}", known()))
    }

    /// Runs this many commands. Calls `begin` when everything is prepared.
    pub(crate) fn work(&self, times: u32, begin: fn()) {
        (self.work)(times, &begin);
    }
}

fn acquire(number: u64) -> Acquire {
    let mut id = [1; 16];
    // A multiplicative hash (Knuth, TAOCP 6.4). The ids are spread like random ones, but are the
    // same in every run.
    id[..8].copy_from_slice(&number.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes());
    Acquire {
        resource: ResourceName::new(&format!("jobs/{number:016x}")).expect("a name"),
        holder: Holder::new("worker-1").expect("a holder"),
        request: RequestId::from_bytes(id),
        ttl: LeaseTtl::from_ms(10_000).expect("a ttl"),
        wait: WaitLimit::NONE,
        caller: Caller::NODE,
        terms: Default::default(),
        principal: Default::default(),
        connection: Default::default(),
    }
}

fn waiting(number: u64) -> Acquire {
    let resource = ResourceName::new("one").expect("a name");
    Acquire { resource, wait: WaitLimit::MAX, ..acquire(number) }
}

fn token(number: u64) -> FencingToken {
    FencingToken::new(number).expect("a token")
}

/// Bytes of the names in [`acquire`]: `jobs/` with sixteen digits, and the holder.
pub(crate) const NAMES_BYTES: u64 = 21 + 8;

pub(crate) fn state_with(leases: u64) -> LeaseState {
    let settings = Settings {
        // One caller may have at most half of these claims.
        claims_max: 4_000_000,
        waiters_per_resource_max: 100_000,
        claims_per_client_max: 100_000_000,
        waiters_per_client_max: 100_000_000,
        ..Settings::default()
    };
    let mut state = LeaseState::new(settings);
    let numbers: Vec<u64> = (0..leases).collect();
    for some in numbers.chunks(1_000) {
        let commands: Vec<Command> = some.iter().map(|n| Command::Acquire(acquire(*n))).collect();
        state.apply(LeaseTime(0), &commands);
    }
    state
}

/// Splits commands into batches.
fn batches(commands: impl Iterator<Item = Command>) -> Vec<Vec<Command>> {
    let commands: Vec<Command> = commands.collect();
    commands.chunks(BATCH as usize).map(<[Command]>::to_vec).collect()
}

/// Applies all batches. The callers then leak the state, because the cost of freeing a million
/// claims must not be counted.
fn apply_all(state: &mut LeaseState, batches: &[Vec<Command>]) {
    for batch in batches {
        black_box(state.apply(LeaseTime(0), batch));
    }
}

fn apply_pairs(leases: u64, times: u32, begin: &dyn Fn()) {
    let mut state = state_with(leases);
    let pairs = batches((leases..leases + u64::from(times)).flat_map(|number| {
        let acquire = acquire(number);
        let resource = acquire.resource.clone();
        [
            Command::Acquire(acquire),
            Command::Release {
                resource,
                token: token(number + 1),
                caller: Some(Caller::NODE),
                work_stopped: false,
            },
        ]
    }));
    begin();
    apply_all(&mut state, &pairs);
    assert_eq!(state.claims_len() as u64, leases);
    std::mem::forget(state);
}

fn apply_renewals(leases: u64, times: u32, begin: &dyn Fn()) {
    let mut state = state_with(leases);
    let tokens: Vec<FencingToken> =
        (0..u64::from(times)).map(|n| token(n * 7 % leases + 1)).collect();
    let renewals = tokens.chunks(100).map(|tokens| {
        Command::Renew(Renew {
            tokens: tokens.to_vec(),
            requests: Vec::new(),
            caller: Caller::NODE,
        })
    });
    let renewals: Vec<Vec<Command>> = renewals.map(|renewal| vec![renewal]).collect();
    begin();
    for (at, batch) in (1..).zip(&renewals) {
        black_box(state.apply(LeaseTime(at), batch));
    }
    std::mem::forget(state);
}

fn hand_over(slots: Option<SlotCount>, waiters: u64, times: u32, begin: &dyn Fn()) {
    let waiting = |number| {
        let mut acquire = waiting(number);
        acquire.terms.kind = slots.map_or(LeaseKind::Exclusive, |of| LeaseKind::Slot { of });
        acquire
    };
    let claims = waiters + slots.map_or(1, |slots| u64::from(slots.get()));
    let mut state = state_with(0);
    apply_all(&mut state, &batches((0..claims).map(|number| Command::Acquire(waiting(number)))));
    let resource = ResourceName::new("one").expect("a name");
    let turns = batches((1..=u64::from(times)).flat_map(|number| {
        let release = Command::Release {
            resource: resource.clone(),
            token: token(number),
            caller: Some(Caller::NODE),
            work_stopped: false,
        };
        [release, Command::Acquire(waiting(claims + number))]
    }));
    begin();
    apply_all(&mut state, &turns);
    assert_eq!(state.claims_len() as u64, claims);
    std::mem::forget(state);
}

fn batch_of_acquires() -> Batch {
    let commands = (0..BATCH).map(|number| Command::Acquire(acquire(number))).collect();
    Batch { version: DataVersion::NEWEST, at: LeaseTime(1), commands }
}

fn batch_encode(times: u32, begin: &dyn Fn()) {
    let batch = batch_of_acquires();
    begin();
    for _ in 0..u64::from(times) / BATCH {
        black_box(black_box(&batch).encode());
    }
}

fn batch_decode(times: u32, begin: &dyn Fn()) {
    let bytes = batch_of_acquires().encode();
    begin();
    for _ in 0..u64::from(times) / BATCH {
        black_box(Batch::decode(black_box(&bytes)).expect("the encoding round-trips"));
    }
}

fn outcomes(times: u32, begin: &dyn Fn()) {
    let applied = state_with(0).apply(LeaseTime(1), &batch_of_acquires().commands);
    begin();
    for _ in 0..u64::from(times) / BATCH {
        let bytes = encode_outcomes(DataVersion::NEWEST, black_box(&applied.outcomes));
        black_box(decode_outcomes(&bytes).expect("the encoding round-trips"));
    }
}

fn log_append(times: u32, begin: &dyn Fn()) {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = Arc::new(MachineDisk::open(directory.path()).expect("an empty directory"));
    let options = StreamOptions::new(DiskId([7; 16]));
    let (mut stream, ..) = RecordStream::open(disk, options).expect("an empty disk");
    let payload = vec![7; 4 << 10];
    begin();
    for _ in 0..times {
        let group = [RecordRef { kind: 1, payload: black_box(&payload) }];
        black_box(stream.append_group(&group, Vec::new, false).is_ok());
    }
}

fn session_decode(times: u32, begin: &dyn Fn()) {
    let claim = acquire(7);
    let asked = pb::AcquireRequest {
        resource: claim.resource.to_string(),
        holder: claim.holder.to_string(),
        request_id: claim.request.as_bytes().to_vec().into(),
        ttl: Some(duration_from_ms(claim.ttl.as_ms())),
        wait: None,
        ..Default::default()
    };
    let command = Some(pb::session_request::Command::Acquire(Box::new(asked)));
    let message = pb::SessionRequest { attempt: 7, command };
    let bytes = message.encode_to_vec();
    begin();
    for _ in 0..times {
        let message =
            pb::SessionRequest::decode(black_box(&*bytes)).expect("the encoding round-trips");
        let Some(pb::session_request::Command::Acquire(raw)) = message.command else {
            unreachable!("the encoding round-trips")
        };
        black_box(acquire_from_wire(*raw, Caller::NODE).is_ok());
    }
}

fn session_encode(times: u32, begin: &dyn Fn()) {
    let applied = state_with(0).apply(LeaseTime(1), &[Command::Acquire(acquire(7))]);
    let outcome = &applied.outcomes[0];
    let Answer::Claim(claim) = &outcome.answer else { unreachable!("it was free") };
    begin();
    for _ in 0..times {
        let claim = Some(claim_from_answer(black_box(claim)));
        let acquired = pb::SessionAcquired { claim, revision: outcome.revision.0 };
        let message = Some(pb::session_response::Message::Acquired(acquired));
        black_box(pb::SessionResponse { attempt: 7, message }.encode_to_vec());
    }
}

fn admit(times: u32, begin: &dyn Fn()) {
    let token = token(7);
    let mut mark = Mark::NONE;
    begin();
    for sequence in 1..=u64::from(times) {
        if let Ok(leasehold_fence::Admission::Accept(next)) = black_box(mark).admit(token, sequence)
        {
            mark = next;
        }
    }
    assert_eq!(mark.to_parts(), (7, u64::from(times)));
}
