//! Tests invariants, snapshots and backups on states that exceed all internal size thresholds.
//!
//! The model tests compare every response, but their states have only a few claims.

use std::collections::BTreeSet;

use leasehold_core::{
    Acquire, Answer, ApplyResult, Batch, ClaimState, Command, DataVersion, EventKind, FrozenState,
    LeaseState, ResourceView, Settings,
};
use leasehold_types::{LeaseKind, LeaseTime, WaitLimit};

use crate::support::history::History;
use crate::support::script::{
    PULSE, acquire_request, by, cancel, continue_forced_release, force, renew, revoke,
    set_note_numbered, settings, slot_of, stopped, ttl, with_kind, with_lock_delay, with_note,
};

/// The number of new claims per log entry, and the number of entries.
const CLAIMS_PER_ENTRY: u64 = 500;
const ENTRIES: u64 = 48;
/// Smaller than the number of claims that end, so that the table of ended ids fills up.
const REQUEST_IDS_RETAINED_MAX: u64 = 10_000;
/// One resource with thousands of readers, one with thousands of slots, and one with thousands of
/// waiting claims.
const CROWDED: [&str; 3] = ["file", "pool", "queue"];

/// A pseudo-random number below `end`, which depends only on `number` and `purpose`.
fn random(number: u64, purpose: u64, end: u64) -> u64 {
    let mixed = (number << 8 | purpose).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    ((mixed ^ (mixed >> 29)).wrapping_mul(0xBF58_476D_1CE4_E5B9) >> 32) % end
}

/// Sets the command's caller to the owner of claim `number`.
fn by_owner(number: u64, command: Command) -> Command {
    by(1 + random(number, 0, 20) * random(number, 1, 20), command)
}

/// The claim with this number, of any kind, with or without a lock-delay and a note.
fn claim(number: u64) -> Command {
    let (resource, kind) = match random(number, 2, 10) {
        0..3 => ("file".to_owned(), LeaseKind::Shared),
        3..5 => ("pool".to_owned(), slot_of(2_500)),
        5 => ("queue".to_owned(), LeaseKind::Exclusive),
        _ => (format!("r/{}", random(number, 3, 20_000)), LeaseKind::Exclusive),
    };
    let acquire = Acquire {
        ttl: ttl(20_000 + random(number, 4, 40_000)),
        wait: WaitLimit::from_ms(10_000 + random(number, 5, 50_000)).unwrap(),
        ..acquire_request(&format!("c{number}@{resource}"))
    };
    let note = "n".repeat([0, 0, 0, 5, 200][random(number, 6, 5) as usize]);
    let lock_delay_ms = [0, 0, 700, 30_000][random(number, 7, 4) as usize];
    by_owner(
        number,
        with_note(
            &note,
            with_lock_delay(lock_delay_ms, with_kind(kind, Command::Acquire(acquire))),
        ),
    )
}

/// A random command for one of the first `claims` claims, which may have ended.
fn follow_up(step: u64, claims: u64) -> Command {
    let number = random(step, 8, claims);
    let name = format!("c{number}");
    let command = match random(step, 9, 8) {
        0 | 1 => claim(number),
        2 | 3 => renew(&[], &[&name]),
        4 => set_note_numbered(&name, &format!("step {step}"), random(step, 10, 4)),
        5 => cancel(&name),
        6 => stopped(cancel(&name)),
        _ => cancel(&format!("unknown{step}")),
    };
    by_owner(number, command)
}

/// Two replicas: one never restarts, and the other often restarts from a snapshot.
struct ReplicaPair {
    state: LeaseState,
    restored: LeaseState,
    /// The state at the last restart, and its bytes at that time.
    frozen: (FrozenState, Vec<u8>),
    history: History,
    steps: u64,
}

impl ReplicaPair {
    fn new() -> Self {
        let state = LeaseState::new(Settings {
            request_ids_retained_max: REQUEST_IDS_RETAINED_MAX,
            ..settings()
        });
        let frozen = (state.freeze(), state.snapshot());
        Self { restored: state.clone(), state, frozen, history: History::default(), steps: 0 }
    }

    fn apply(&mut self, after_ms: u64, commands: Vec<Command>) -> ApplyResult {
        let at = LeaseTime(self.state.now().0 + after_ms);
        let batch =
            Batch { version: DataVersion::NEWEST, at, skip_to: None, advance_to: None, commands };
        let applied = self.state.apply_batch(&batch);
        let again = self.restored.apply_batch(&Batch::decode(&batch.encode()).unwrap());
        assert!(applied == again, "the restored state answers differently at {at:?}");
        self.history.watch(&applied, &self.state);
        applied
    }

    fn follow_ups(&mut self, count: u64, claims: u64) -> Vec<Command> {
        self.steps += count;
        (self.steps - count..self.steps).map(|step| follow_up(step, claims)).collect()
    }

    /// Checks both states, and restarts the second one.
    fn check(&mut self) {
        let (state, at) = (&self.state, self.state.now());
        assert_eq!(state.broken_invariants(), [""; 0], "at {at:?}");
        let bytes = state.snapshot();
        assert!(self.restored.snapshot() == bytes, "I5: the replicas differ at {at:?}");
        assert!(self.frozen.0.encode() == self.frozen.1, "a frozen state has changed at {at:?}");
        self.restored = LeaseState::restore(&bytes).unwrap();
        assert!(self.restored.snapshot() == bytes, "a restart changes the bytes at {at:?}");
        let views = |state: &LeaseState| {
            let many_claims = CROWDED.map(|resource| state.resource_claims(resource, usize::MAX));
            (all_pages(state), many_claims, state.ended_len(), state.next_deadline())
        };
        assert!(views(&self.restored) == views(state), "a restart changes a read at {at:?}");
        check_backup(state);
        self.frozen = (state.freeze(), bytes);
    }
}

fn all_pages(state: &LeaseState) -> Vec<ResourceView> {
    let mut listed: Vec<ResourceView> = Vec::new();
    loop {
        let page = state.list("", listed.last().map(|last| last.resource.as_str()), 1_000);
        if page.is_empty() {
            return listed;
        }
        listed.extend(page);
        assert!(
            listed.is_sorted_by(|one, next| one.resource < next.resource),
            "the pages repeat resources"
        );
    }
}

/// Checks that a backup considers every claim, and keeps the longest ones.
fn check_backup(state: &LeaseState) {
    let (all, few) = (state.freeze().summary(usize::MAX), state.freeze().summary(10));
    let listed = all_pages(state);
    let claims = listed.iter().map(|one| one.holders + one.in_lock_delay + one.queue_length);
    assert_eq!(all.longest.len() as u64, claims.sum::<u64>());
    assert!(all.longest.is_sorted_by(|one, next| one.lasts_ms >= next.lasts_ms));
    assert_eq!(few.longest, all.longest[..all.longest.len().min(10)]);
    let resources: BTreeSet<_> = all.longest.into_iter().map(|lease| lease.resource).collect();
    let listed = listed.into_iter().map(|view| view.resource);
    assert!(listed.eq(resources), "the list and the backup have different resources");
}

#[test]
fn a_large_state_keeps_its_invariants_and_is_the_same_after_a_restore() {
    let mut replicas = ReplicaPair::new();
    for entry in 1..=ENTRIES {
        let claims = entry * CLAIMS_PER_ENTRY;
        let mut commands: Vec<_> = (claims - CLAIMS_PER_ENTRY..claims).map(claim).collect();
        commands.extend(replicas.follow_ups(CLAIMS_PER_ENTRY / 2, claims));
        replicas.apply(200, commands);
        if entry % 12 == 0 {
            replicas.check();
        }
    }
    let [file, pool, queue] = CROWDED.map(|resource| replicas.state.get(resource).unwrap());
    assert!(replicas.state.claims_len() > 1 << 14 && replicas.frozen.1.len() > 1 << 20);
    assert!(pool.in_lock_delay > 32 && pool.queue_length > 1_024 && queue.queue_length > 1_024);

    let ClaimState::Held { token } = file.lease.unwrap().claim.state else { unreachable!() };
    let events = replicas.apply(1, vec![revoke("file", token.get())]).events;
    let revoked = events.iter().filter(|it| matches!(it.kind, EventKind::Revoked { .. })).count();
    let last = replicas.state.resource_claims("file", usize::MAX).others.pop().unwrap();
    assert!((revoked as u64) < file.holders && last.claim.is_revoked, "{revoked} events");
    let release = force("file", token.get());
    let answer = replicas.apply(1, vec![release.clone()]).outcomes.remove(0).answer;
    let Answer::ReleasedPart { up_to } = answer else { panic!("too few readers: {answer:?}") };
    replicas.check();
    replicas.apply(1, vec![continue_forced_release(&release, up_to)]);

    // More claims are due than one entry may end.
    let (mut with_ends_left, mut with_full_memory, mut grants) = (0, 0, 0);
    for entry in 1..=24 {
        let commands = replicas.follow_ups(200, ENTRIES * CLAIMS_PER_ENTRY);
        let events = replicas.apply(1_200, commands).events;
        grants += events.iter().filter(|one| matches!(one.kind, EventKind::Granted { .. })).count();
        if entry % 8 == 0 {
            replicas.check();
            with_ends_left += u32::from(replicas.state.has_overdue_claims());
            with_full_memory +=
                u32::from(replicas.state.ended_len() as u64 == REQUEST_IDS_RETAINED_MAX);
        }
    }
    assert!(with_ends_left > 1 && with_full_memory > 1 && grants > 256);

    // Most claims end early, so the indexes have more gaps than claims and are compacted.
    let leavers = (0..ENTRIES * CLAIMS_PER_ENTRY).filter(|number| random(*number, 11, 8) > 0);
    let leave = |number| by_owner(number, stopped(cancel(&format!("c{number}"))));
    replicas.apply(1, leavers.map(leave).collect());
    replicas.check();

    for _ in 0..200 {
        replicas.apply(2_000, vec![PULSE]);
    }
    replicas.check();
    assert!(!replicas.state.needs_pulses());
}
