//! Microbenchmarks ("parts"), in pairs: the same commands on a small and on a large state.

use std::hint::black_box;

use leasehold_core::{Acquire, Command, LeaseState, Renew, Settings};
use leasehold_types::{
    Caller, FencingToken, Holder, LeaseKind, LeaseTime, LeaseTtl, RequestId, ResourceName,
    SlotCount, WaitLimit,
};

/// Number of commands in a batch, as in the log entries of a busy leader.
const BATCH: u64 = 64;

/// A microbenchmark of the state machine.
pub(crate) struct Microbenchmark {
    pub(crate) name: &'static str,
    /// Describes the measured operation.
    pub(crate) operation: &'static str,
    /// Number of commands in the shorter of the two runs.
    pub(crate) times: u32,
    work: fn(u32, &dyn Fn()),
}

/// All microbenchmarks.
pub(crate) const ALL: &[Microbenchmark] = &[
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
            hand_over(None, 10, 0, times, begin);
        },
    ),
    part(
        "hand-over-to-10000",
        "a release with 10,000 waiters, plus a new waiter",
        2_000,
        |times, begin| {
            hand_over(None, 10_000, 0, times, begin);
        },
    ),
    part(
        "hand-over-past-10000",
        "a release with 10 waiters behind 10,000 disconnected ones, plus a new waiter",
        2_000,
        |times, begin| {
            hand_over(None, 10_010, 10_000, times, begin);
        },
    ),
    part(
        "hand-over-10-slots",
        "a release of one of 10 slots, plus a new waiter",
        2_000,
        |times, begin| {
            hand_over(SlotCount::new(10).ok(), 10, 0, times, begin);
        },
    ),
    part(
        "hand-over-10000-slots",
        "a release of one of 10,000 slots, plus a new waiter",
        2_000,
        |times, begin| {
            hand_over(SlotCount::new(10_000).ok(), 10, 0, times, begin);
        },
    ),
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
        predecessor: None,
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
        claims_per_client_max: 0,
        waiters_per_client_max: 0,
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
                is_abandoned: false,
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

fn hand_over(
    slots: Option<SlotCount>,
    waiters: u64,
    disconnected: u64,
    times: u32,
    begin: &dyn Fn(),
) {
    let waiting = |number| {
        let mut acquire = waiting(number);
        acquire.terms.kind = slots.map_or(LeaseKind::Exclusive, |of| LeaseKind::Slot { of });
        acquire
    };
    let claims = waiters + slots.map_or(1, |slots| u64::from(slots.get()));
    let mut state = state_with(0);
    apply_all(&mut state, &batches((0..claims).map(|number| Command::Acquire(waiting(number)))));
    let last_request = state.revision();
    let disconnect =
        |number| Command::Disconnect { request: waiting(number).request, last_request };
    apply_all(&mut state, &batches((1..=disconnected).map(disconnect)));
    let resource = ResourceName::new("one").expect("a name");
    let turns = batches((1..=u64::from(times)).flat_map(|number| {
        let release = Command::Release {
            resource: resource.clone(),
            token: token(number),
            caller: Some(Caller::NODE),
            work_stopped: false,
            is_abandoned: false,
        };
        [release, Command::Acquire(waiting(claims + number))]
    }));
    begin();
    apply_all(&mut state, &turns);
    assert_eq!(state.claims_len() as u64, claims);
    std::mem::forget(state);
}
