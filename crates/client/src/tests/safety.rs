//! Tests the claims of several clients with random faults, such as wrong clocks, suspended machines
//! and lost messages. The cluster is a simple [`Model`].
//!
//! After each step, the test checks:
//! - A client that trusts its lease holds it in the cluster (C1).
//! - After a client has reported a refusal, the request is never granted.
//!
//! It also checks each message. An Acquire has the options that the application has asked for. A
//! Release or Cancel says that the work has stopped only if the application has said so, or has
//! never received the lease.
//!
//! When the faults have ended and all clients have released, the resource must be free.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::Error;
use crate::internal::{Random, Validity};
use crate::lease::claim::{ClaimEvent, Settings};
use crate::lease::claims::{ClaimKey, Claims};
use crate::lease::message::{Command, Reply};
use leasehold_clock::Reading;
use leasehold_types::{
    Acquire, Caller, ClaimOptions, Fault, FencingToken, Holder, LeaseKind, LeaseTtl, LockDelay,
    Note, Refusal, RequestId, ResourceName, SlotCount, WaitLimit,
};
use proptest::prelude::*;

use super::support::model::Model;

const CLIENTS: usize = 3;
const STEPS: u64 = 1_500;
const FAULT_FREE_STEPS: u64 = 3_000;

/// The random generator SplitMix64 (Steele, Lea and Flood, OOPSLA 2014). It is small and seeded,
/// and good enough to choose faults.
#[derive(Debug)]
struct SplitMix64(parking_lot::Mutex<u64>);

impl SplitMix64 {
    fn below(&self, below: u64) -> u64 {
        let mut state = self.0.lock();
        *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = *state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % below
    }
}

impl Random for SplitMix64 {
    fn draw(&self) -> [u8; 16] {
        let half = || self.below(u64::MAX).to_le_bytes();
        [half(), half()].concat().try_into().unwrap()
    }
}

/// A client machine: its claims, its clock, and the lease that its application relies on.
struct Machine {
    claims: Claims,
    /// Rate error of the machine's oscillator, in parts per million.
    rate_ppm: i64,
    suspended_us: u64,
    stopped_until: u64,
    key: ClaimKey,
    asked: bool,
    trusted_lease: Option<(FencingToken, Validity)>,
    request: Option<RequestId>,
    terms: ClaimOptions,
    may_work: bool,
}

impl Machine {
    fn reading(&self, real_us: u64) -> Reading {
        let parts = u128::try_from(1_000_000 + self.rate_ppm).unwrap();
        let scaled = |us: u64| u64::try_from(u128::from(us) * parts / 1_000_000).unwrap();
        let awake = scaled(real_us - self.suspended_us);
        Reading {
            // NTP slews this clock by -2 %, so the client must use `raw`.
            monotonic: Duration::from_micros(awake - awake / 50),
            raw: Duration::from_micros(awake),
            boot: Duration::from_micros(awake - awake / 50 + scaled(self.suspended_us)),
        }
    }

    fn check_message(&mut self, command: &Command) {
        match command {
            Command::Acquire(ask) => {
                assert_eq!(ask.terms, self.terms);
                self.request = Some(ask.request);
            }
            Command::Release { work_stopped, .. } => {
                assert_ne!(self.terms.kind, LeaseKind::Shared, "other readers have this token");
                assert_eq!(*work_stopped, !self.may_work, "{command:?}");
            }
            Command::Cancel { work_stopped, .. } => {
                assert_eq!(*work_stopped, !self.may_work, "{command:?}");
            }
            Command::Renew(_) => {}
        }
    }

    fn trusted_token(&self, real_us: u64) -> Option<FencingToken> {
        let (token, validity) = self.trusted_lease?;
        validity.state(&self.reading(real_us)).may_act().then_some(token)
    }
}

enum Packet {
    Up { client: usize, attempt: u64, command: Command },
    Down { client: usize, attempt: u64, answer: Reply },
}

struct Simulation {
    rng: Arc<SplitMix64>,
    real_us: u64,
    leader_ppm: i64,
    lease_us: u64,
    cluster: Model,
    machines: Vec<Machine>,
    network: BTreeMap<(u64, u64), Packet>,
    packets: u64,
    denied: BTreeSet<RequestId>,
    grants_when_denied: BTreeMap<RequestId, usize>,
    faulty: bool,
    grants: u64,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let rng = Arc::new(SplitMix64(parking_lot::Mutex::new(seed)));
        let settings = Settings {
            request_timeout: Duration::from_secs(3),
            request_memory: Duration::from_secs(60),
        };
        let machines = (0..CLIENTS).map(|_| Machine {
            claims: Claims::new(settings.clone(), rng.clone(), Reading::default()),
            rate_ppm: i64::try_from(rng.below(2_001)).unwrap() - 1_000,
            suspended_us: 0,
            stopped_until: 0,
            key: ClaimKey(0),
            asked: false,
            trusted_lease: None,
            request: None,
            terms: ClaimOptions::default(),
            may_work: false,
        });
        Self {
            real_us: 0,
            leader_ppm: i64::try_from(rng.below(2_001)).unwrap() - 1_000,
            lease_us: 0,
            cluster: Model::default(),
            machines: machines.collect(),
            network: BTreeMap::new(),
            packets: 0,
            denied: BTreeSet::new(),
            grants_when_denied: BTreeMap::new(),
            faulty: true,
            grants: 0,
            rng,
        }
    }

    fn step(&mut self) {
        let passed = 200 + self.rng.below(20_000);
        self.real_us += passed;
        // In one of ten steps there is no leader, so lease time stops.
        if !self.faulty || self.rng.below(10) > 0 {
            let parts = u64::try_from(1_000_000 + self.leader_ppm).unwrap();
            self.lease_us += passed * parts / 1_000_000;
        }
        self.cluster.advance_to(self.lease_us / 1_000);
        self.deliver();
        for client in 0..CLIENTS {
            if self.faulty {
                self.inject_fault(client);
            }
            if self.machines[client].stopped_until <= self.real_us {
                self.run(client);
            }
        }
    }

    fn inject_fault(&mut self, client: usize) {
        let (real_us, rng) = (self.real_us, &self.rng);
        let machine = &mut self.machines[client];
        match rng.below(400) {
            0 => {
                let slept = rng.below(3_000_000).min(real_us - machine.suspended_us);
                self.real_us += slept;
                machine.suspended_us += slept;
            }
            1 => machine.stopped_until = real_us + rng.below(4_000_000),
            2..4 => {
                let now = machine.reading(real_us);
                match rng.below(2) {
                    0 => _ = machine.claims.on_stream_switched(now),
                    _ => machine.claims.on_stream_lost(now),
                }
                machine.claims.on_stream_opened(Duration::from_secs(60), now);
            }
            _ => {}
        }
    }

    fn run(&mut self, client: usize) {
        self.run_application(client);
        let machine = &mut self.machines[client];
        let now = machine.reading(self.real_us);
        machine.claims.tick(now);
        self.deliver_events(client);
        let machine = &mut self.machines[client];
        for (attempt, command) in machine.claims.take_messages(now, 10) {
            self.machines[client].check_message(&command);
            self.send(Packet::Up { client, attempt, command });
        }
        self.deliver_events(client);
    }

    /// At random times, the application acquires the resource or gives it up.
    fn run_application(&mut self, client: usize) {
        let rng = Arc::clone(&self.rng);
        let machine = &mut self.machines[client];
        let now = machine.reading(self.real_us);
        if machine.asked && rng.below(if self.faulty { 150 } else { 20 }) == 0 {
            // The application stops using the lease before the client releases it.
            let holds = machine.trusted_token(self.real_us).is_some();
            // If the release has already started, `finish` no longer affects `work_stopped`.
            let has_lease = machine.trusted_lease.take().is_some();
            if holds == has_lease && rng.below(2) == 0 {
                machine.may_work &= !holds;
                machine.claims.finish(machine.key, now);
            } else {
                machine.claims.give_up(machine.key, now);
            }
        } else if !machine.asked && self.faulty {
            machine.key = ClaimKey(machine.key.0 + 1);
            (machine.asked, machine.may_work) = (true, false);
            // The model treats all kinds as exclusive.
            let kind = match rng.below(3) {
                0 => LeaseKind::Exclusive,
                1 => LeaseKind::Shared,
                _ => LeaseKind::Slot { of: SlotCount::new(1).unwrap() },
            };
            let lock_delay = LockDelay::from_ms(rng.below(3)).unwrap();
            machine.terms = ClaimOptions {
                kind,
                lock_delay,
                note: Note::new("n").unwrap(),
                ..ClaimOptions::default()
            };
            let ask = Acquire {
                resource: ResourceName::new("r").unwrap(),
                holder: Holder::new("h").unwrap(),
                request: RequestId::from_bytes(rng.draw()),
                ttl: LeaseTtl::from_ms(300 + rng.below(2_000)).unwrap(),
                wait: WaitLimit::from_ms(rng.below(3) * 1_500).unwrap(),
                caller: Caller::NODE,
                terms: machine.terms.clone(),
                principal: Default::default(),
                connection: Default::default(),
            };
            machine.claims.acquire(machine.key, ask, Duration::ZERO, now);
        }
    }

    fn deliver_events(&mut self, client: usize) {
        let machine = &mut self.machines[client];
        for (key, change) in machine.claims.take_events() {
            if key != machine.key {
                continue;
            }
            match change {
                ClaimEvent::Granted { token, validity, .. } => {
                    machine.trusted_lease = Some((token, validity));
                    machine.may_work = true;
                    self.grants += 1;
                }
                ClaimEvent::ValidityChanged(validity) => {
                    if let Some((_, known)) = &mut machine.trusted_lease {
                        *known = validity;
                    }
                }
                ClaimEvent::Lost(_) => machine.trusted_lease = None,
                ClaimEvent::Failed(Error::Refused(_)) => self.denied.extend(machine.request),
                ClaimEvent::Failed(_) => {}
                ClaimEvent::Over(_) => machine.asked = false,
            }
        }
    }

    fn send(&mut self, packet: Packet) {
        let lost = self.faulty && self.rng.below(10) == 0;
        if lost {
            return;
        }
        let slow = self.faulty && self.rng.below(15) == 0;
        let delay = self.rng.below(if slow { 3_000_000 } else { 30_000 });
        self.packets += 1;
        self.network.insert((self.real_us + delay, self.packets), packet);
    }

    fn deliver(&mut self) {
        let later = self.network.split_off(&(self.real_us + 1, 0));
        let due = std::mem::replace(&mut self.network, later);
        for packet in due.into_values() {
            match packet {
                // The cluster applies a request that has arrived, even if its stream has ended
                // since.
                Packet::Up { client, attempt, command } => {
                    let answer = self.apply(&command);
                    self.send(Packet::Down { client, attempt, answer });
                }
                Packet::Down { client, attempt, answer } => {
                    let machine = &mut self.machines[client];
                    if machine.stopped_until <= self.real_us {
                        let now = machine.reading(self.real_us);
                        machine.claims.on_response(attempt, answer, now);
                        self.deliver_events(client);
                    }
                }
            }
        }
    }

    /// Applies a request once or twice, or not at all.
    fn apply(&mut self, command: &Command) -> Reply {
        let failed = |fault: Fault| Reply::Failed { problem: fault.into(), retry_after: None };
        match self.rng.below(60) {
            0 if self.faulty => {
                return failed(Fault::QueueFull {
                    reached: leasehold_types::LimitReached {
                        name: "any_max".into(),
                        limit: 1,
                        unit: "things".into(),
                        per_caller: true,
                    },
                });
            }
            1 if self.faulty => return failed(Fault::NoLeader { leader_address: None }),
            2..5 if self.faulty => _ = self.cluster.apply(command),
            5 if self.faulty => {
                self.cluster.apply(command);
                return failed(Fault::OutcomeUnknown { why: "the leader changed".into() });
            }
            // The client has a new certificate, so the cluster refuses its token.
            6..20 => {
                if let Command::Release { token, .. } = *command {
                    let problem = Refusal::NotOwner { token }.into();
                    return Reply::Failed { problem, retry_after: None };
                }
            }
            _ => {}
        }
        self.cluster.apply(command)
    }

    fn check(&mut self) -> Result<(), TestCaseError> {
        for machine in &self.machines {
            if let Some(token) = machine.trusted_token(self.real_us) {
                prop_assert_eq!(self.cluster.holder(), Some(token), "C1");
            }
        }
        for id in &self.denied {
            let grants = self.cluster.granted.iter().filter(|granted| *granted == id).count();
            let before = *self.grants_when_denied.entry(*id).or_insert(grants);
            prop_assert_eq!(grants, before, "granted after a refusal");
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn a_client_trusts_only_a_lease_that_it_holds_and_no_claim_leaks(seed: u64) {
        let mut simulation = Simulation::new(seed);
        for _ in 0..STEPS {
            simulation.step();
            simulation.check()?;
        }
        prop_assert!(simulation.grants > 0, "nothing was ever granted: the test tests nothing");
        simulation.faulty = false;
        for _ in 0..FAULT_FREE_STEPS {
            simulation.step();
            simulation.check()?;
        }
        prop_assert!(simulation.machines.iter().all(|machine| machine.claims.is_empty()));
        prop_assert!(simulation.cluster.is_free());
    }
}
