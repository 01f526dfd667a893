//! The encodings of log entries, snapshots and outcomes. They must stay readable for years, and
//! invalid bytes must be refused.

use std::collections::BTreeSet;

use crate::support::script::*;
use leasehold_core::{
    Acquire, Answer, Author, Batch, ClaimAnswer, ClaimState, Command, DataVersion, DecodeError,
    Document, LeaseState, Outcome, Settings, SettingsChange, StoreCounter, decode_commands,
    decode_outcomes, encode_commands, encode_outcomes,
};
use leasehold_types::{
    ClaimOptions, EndReason, HeldBy, HoldTime, Holder, LeaseKind, LeaseTime, LimitReached,
    LockDelay, Refusal, RequestId, Revision, SlotCount, WaitLimit,
};
use proptest::prelude::*;
use proptest::sample::Index;

const BASIC_BATCH: &str = "0101 ac02 06 \
    01 046c6f636b 03616e6e 616e6e20202020202020202020202020 904e 8827 01 00000000 00 \
    02 02 01 ffffffffffffffffff01 01 626f6220202020202020202020202020 01 \
    03 046c6f636b 07 0101 00 00 \
    04 616e6e20202020202020202020202020 8780808001 00000000 00 00 \
    05 \
    06 80897a a08d06 00 00 e807 80b89929 e0d403 c0843d fa01 8002 80dddb01 80808040 \
    07 a08d06 00 00 e807 80b89929 e0d403 c0843d fa01 8002 80dddb01 80808040";

/// Golden bytes for the optional features: claim options, `work_stopped`, notes, `ReleaseRest`,
/// `Withdraw`, `Disconnect` and `Revoke`.
const EXTENDED_BATCH: &str = "0101 ac02 0b \
    01 046c6f636b 03616e6e 616e6e20202020202020202020202020 904e 00 01 00000000 \
    01 03 05 c0843d 026869 \
    01 046c6f636b 03616e6e 616e6e20202020202020202020202020 904e 00 01 00000000 00 \
    03 046c6f636b 07 0101 00 00 \
    04 616e6e20202020202020202020202020 01 00000000 01 01 \
    07 616e6e20202020202020202020202020 026869 09 01 01 01 02612f \
    08 046c6f636b 07 01 ac02 \
    09 616e6e20202020202020202020202020 \
    0b 616e6e20202020202020202020202020 07 \
    0a 046c6f636b 07 \
    0c ac02 \
    01 046c6f636b 03616e6e 616e6e20202020202020202020202020 904e 00 01 00000000 02 01 00 00 e0a712";

fn extended_batch() -> Batch {
    let of = SlotCount::new(5).expect("a count");
    let terms = ClaimOptions {
        kind: LeaseKind::Slot { of },
        lock_delay: LockDelay::from_ms(1_000_000).expect("a lock-delay"),
        hold_at_least: HoldTime::NONE,
        note: note("hi"),
    };
    let Command::Cancel { request, caller, .. } = cancel("ann") else { panic!("a cancel") };
    let commands = vec![
        Command::Acquire(Acquire { terms, ..acquire_request("ann") }),
        acquire("ann"),
        release("lock", 7),
        Command::Cancel {
            request,
            caller,
            work_stopped: true,
            is_abandoned: true,
            connection: Default::default(),
        },
        Command::SetNote {
            request,
            note: note("hi"),
            sequence: 9,
            author: Some(Author { caller, may_hold: vec!["a/".into()] }),
        },
        continue_forced_release(&stopped(force("lock", 7)), Revision(300)),
        Command::Withdraw { request },
        Command::Disconnect { request, last_request: Revision(7) },
        revoke("lock", 7),
        Command::ShortenGracePeriod { remaining_ms: 300 },
        with_hold_at_least(300_000, acquire("ann")),
    ];
    Batch {
        version: DataVersion::OLDEST,
        at: LeaseTime(300),
        skip_to: None,
        advance_to: None,
        commands,
    }
}

fn basic_batch() -> Batch {
    let commands = vec![
        wait("ann", 5_000),
        renew(&[1, u64::MAX], &["bob"]),
        release("lock", 7),
        by(0x1000_0007, cancel("ann")),
        PULSE,
        Command::Configure(Box::new(SettingsChange {
            from: Settings::default(),
            to: Settings { claims_max: 7, ..Settings::default() },
        })),
    ];
    Batch {
        version: DataVersion::OLDEST,
        at: LeaseTime(300),
        skip_to: None,
        advance_to: None,
        commands,
    }
}

fn hex(text: &str) -> Vec<u8> {
    let digits: String = text.split_whitespace().collect();
    let bytes = (0..digits.len()).step_by(2);
    bytes.map(|at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hex")).collect()
}

#[test]
fn the_log_entry_format_of_version_1_is_stable() {
    assert_eq!(basic_batch().encode(), hex(BASIC_BATCH));
    assert_eq!(Batch::decode(&hex(BASIC_BATCH)), Ok(basic_batch()));
    assert_eq!(extended_batch().encode(), hex(EXTENDED_BATCH));
    assert_eq!(Batch::decode(&hex(EXTENDED_BATCH)), Ok(extended_batch()));
}

#[test]
fn the_snapshot_format_of_version_1_is_stable() {
    let mut state = LeaseState::new(settings());
    let [ann, bob, eve] = [acquire("ann"), wait("bob", 30_000), cancel("eve")];
    state.apply(LeaseTime(1_000), &[ann, bob, eve, revoke("lock", 1)]);
    let golden = "0401 \
        80897a a08d06 00 00 e807 e0d403 e0d403 c0843d fa01 8002 80dddb01 80808040 \
        e807 00 06 02 00 \
        02 \
        046c6f636b 03616e6e 616e6e20202020202020202020202020 01 00000000 01 904e 904e f855 \
        02 01 e807 00 \
        046c6f636b 03626f62 626f6220202020202020202020202020 01 00000000 03 904e 904e f855 \
        01 e807 b0ea01 03 00 00 \
        01 \
        65766520202020202020202020202020 02 e807 01 00000000 00 \
        01 01";
    assert_eq!(state.snapshot(), hex(golden));
    assert_eq!(LeaseState::restore(&hex(golden)).expect("it reads").snapshot(), hex(golden));
}

fn batch_of_version_2() -> Batch {
    let first = StoreCounter { count: 1, value: 300, floor: 9, is_retired: false };
    let retired = StoreCounter { count: 2, is_retired: true, ..first };
    let commands = vec![
        Command::SwapStoreCounter { id: 5, from: None, to: first },
        Command::SwapStoreCounter { id: 5, from: Some(first), to: retired },
        Command::RotateProofKey,
    ];
    Batch {
        version: DataVersion::V2,
        at: LeaseTime(300),
        skip_to: Some(token(1 << 51)),
        advance_to: None,
        commands,
    }
}

/// The state after [`batch_of_version_2`], and the outcomes of that batch.
fn state_of_version_2() -> (LeaseState, Vec<Outcome>) {
    let mut state = LeaseState::after_lost_cluster(settings(), token((1 << 50) + 1), 0);
    let outcomes = state.apply_batch(&batch_of_version_2()).outcomes;
    (state, outcomes)
}

#[test]
fn the_formats_of_version_2_are_stable() {
    let batch = "0102 ac02 01 8080808080808004 03 \
        0d 05 00 01ac020900 \
        0d 05 01 01ac020900 02ac020901 \
        0e";
    assert_eq!(batch_of_version_2().encode(), hex(batch));
    assert_eq!(Batch::decode(&hex(batch)), Ok(batch_of_version_2()));
    let (state, outcomes) = state_of_version_2();
    let snapshot = "0402 \
        80897a a08d06 00 00 e807 e0d403 e0d403 c0843d fa01 8002 80dddb01 80808040 \
        ac02 00 8280808080808004 8080808080808004 00 8080808080808002 \
        00 00 00 \
        01 01 05 02ac020901";
    assert_eq!(state.snapshot(), hex(snapshot));
    assert_eq!(LeaseState::restore(&hex(snapshot)).expect("it reads").snapshot(), hex(snapshot));
    let answers = "0302 02 \
        8180808080808004 8180808080808004 ac02 0c 01 \
        8280808080808004 8280808080808004 ac02 0d 01";
    assert_eq!(encode_outcomes(DataVersion::V2, &outcomes[1..]), hex(answers));
    assert_eq!(decode_outcomes(&hex(answers)).as_deref(), Ok(&outcomes[1..]));
}

#[test]
fn the_format_of_an_advance_in_version_5_is_stable() {
    let batch = Batch {
        version: DataVersion::V5,
        at: LeaseTime(300),
        skip_to: None,
        advance_to: Some(token(1 << 51)),
        commands: vec![Command::Pulse],
    };
    let bytes = hex("0105 ac02 00 01 8080808080808004 01 05");
    assert_eq!(batch.encode(), bytes);
    assert_eq!(Batch::check(&bytes), Ok(()));
    assert_eq!(Batch::decode(&bytes), Ok(batch));
}

#[test]
fn the_format_of_an_acquire_in_version_3_is_stable() {
    let ann = acquire_request("ann");
    let chained = Acquire { predecessor: Some(request("bob")), ..ann.clone() };
    let old = encode_commands(DataVersion::V2, &[Command::Acquire(ann.clone())]);
    for (acquire, end) in [(ann, "00"), (chained, "01 626f6220202020202020202020202020")] {
        let (commands, bytes) =
            ([Command::Acquire(acquire)], [&[2, 3], &old[2..], &hex(end)].concat());
        assert_eq!(encode_commands(DataVersion::V3, &commands), bytes);
        assert_eq!(decode_commands(&bytes), Ok((DataVersion::V3, commands.to_vec())));
    }
}

#[test]
fn unknown_command_tags_are_refused() {
    for (version, last) in [(DataVersion::OLDEST, 12), (DataVersion::V2, 14)] {
        let known: BTreeSet<u8> = [basic_batch(), extended_batch(), batch_of_version_2()]
            .iter()
            .flat_map(|batch| &batch.commands)
            .filter(|command| command.since_version() <= version)
            .map(|command| encode_commands(version, std::slice::from_ref(command))[3])
            .collect();
        assert!(known.iter().copied().eq(1..=last));
        let unknown = (0..=u8::MAX).filter(|byte| !known.contains(byte));
        for byte in unknown {
            let refused =
                decode_commands(&[2, version.number(), 1, byte]).expect_err("no such kind");
            assert_eq!(refused, DecodeError::BadValue { what: "command", got: byte.to_string() });
        }
    }
}

#[test]
fn a_wrong_document_kind_or_version_is_reported() {
    let batch = basic_batch().encode();
    let other = |expected, kind, version| DecodeError::OtherDocument { expected, kind, version };
    assert_eq!(decode_commands(&batch), Err(other(Document::Commands, 1, 1)));
    assert_eq!(decode_outcomes(&batch), Err(other(Document::Outcomes, 1, 1)));
    assert_eq!(LeaseState::restore(&batch).err(), Some(other(Document::Snapshot, 1, 1)));
    for (version, hint) in [(0, ""), (6, ", which only a newer version of leasehold reads")] {
        let refused = Batch::decode(&[1, version, 0, 0]).expect_err("another version");
        let expected = "expected a batch (document 1 in version 5), found document 1 in version";
        assert_eq!(refused.to_string(), format!("{expected} {version}{hint}"));
    }
}

#[test]
fn truncated_input_and_trailing_bytes_are_refused() {
    let state = check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[cancel("bob")], &["cancelled nothing"]),
    ]);
    let outcomes = every_outcome();
    let (batch, snapshot, outcomes) =
        (basic_batch().encode(), state.snapshot(), encode_outcomes(DataVersion::NEWEST, &outcomes));
    let refused = |bytes: &[u8]| {
        Batch::decode(bytes).is_err()
            && LeaseState::restore(bytes).is_err()
            && decode_outcomes(bytes).is_err()
    };
    for document in [batch, snapshot, outcomes] {
        assert!((0..document.len()).all(|end| refused(&document[..end])));
        assert!(refused(&[&document[..], &[0]].concat()));
    }
}

#[test]
fn an_oversized_list_length_is_refused_before_allocating() {
    let huge = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    let lists = [&[2, 1][..], &[2, 1, 1, 2], &[2, 1, 1, 2, 0], &[2, 1, 1, 1]];
    for list in lists {
        let refused = decode_commands(&[list, &huge].concat()).expect_err("too long");
        assert!(matches!(refused, DecodeError::Truncated { .. }), "{refused}");
    }
}

/// One outcome for each kind of response and refusal.
fn every_outcome() -> Vec<Outcome> {
    let (lock, holder) = (resource_name("lock"), Holder::new("ann").expect("a holder"));
    let claim = |state| ClaimAnswer {
        resource: lock.clone(),
        holder: holder.clone(),
        request: RequestId::from_bytes([9; 16]),
        ttl: ttl(10_000),
        kind: LeaseKind::Exclusive,
        slot: None,
        state,
        valid_for_ms: 1 << 40,
        proof: None,
        is_foreign: false,
        is_revoked: false,
        is_disconnected: false,
    };
    let by = HeldBy {
        holder: holder.clone(),
        token: token(7),
        held_for_ms: 1,
        ends_in_ms: 2,
        queue_length: 3,
    };
    let reasons =
        [EndReason::Released, EndReason::Cancelled, EndReason::Expired, EndReason::WaitOver];
    let reached = |per_caller| LimitReached {
        name: "any_max".into(),
        limit: 3,
        unit: "things".into(),
        per_caller,
    };
    let mut refusals = vec![
        Refusal::Held { resource: lock.clone(), by: Some(by) },
        Refusal::KindMismatch { resource: lock.clone(), has_slots: true },
        Refusal::InLockDelay { resource: lock.clone(), remaining_ms: 6 },
        Refusal::SharedToken { token: token(3) },
        Refusal::TooManyNotes { reached: reached(true) },
        Refusal::WaitOver,
        Refusal::RequestReused { field: "ttl".into() },
        Refusal::NotHolder { token: token(1) },
        Refusal::TokenNotFound { token: token(u64::MAX) },
        Refusal::WrongResource { token: token(2), asked: lock.clone(), actual: Some(lock.clone()) },
        Refusal::TooManyClaims { reached: reached(false) },
        Refusal::TooManyWaiters { resource: lock.clone(), reached: reached(true) },
        Refusal::GracePeriod { remaining_ms: 5 },
        Refusal::CounterExhausted,
    ];
    refusals.extend(reasons.map(|why| Refusal::Ended { why }));
    let (waiting, held) =
        (ClaimState::Waiting { position: 3 }, ClaimState::Held { token: token(4) });
    let mut items: Vec<_> = refusals.iter().cloned().map(Err).collect();
    items.extend([Ok(claim(waiting)), Ok(claim(held))]);
    let slot = LeaseKind::Slot { of: SlotCount::new(3).expect("a count") };
    items.extend([
        Ok(ClaimAnswer { kind: LeaseKind::Shared, ..claim(held) }),
        Ok(ClaimAnswer { kind: slot, ..claim(waiting) }),
        Ok(ClaimAnswer { kind: slot, slot: Some(2), ..claim(held) }),
    ]);
    let mut answers = vec![
        Answer::Claim(claim(waiting)),
        Answer::Renewed(items),
        Answer::Renewed(Vec::new()),
        Answer::Released { was_held: true },
        Answer::Released { was_held: false },
        Answer::Cancelled { ended: None },
        Answer::Cancelled { ended: Some(None) },
        Answer::Cancelled { ended: Some(Some(token(5))) },
        Answer::ReleasedPart { up_to: Revision(6) },
        Answer::Configured { done: true },
        Answer::Forbidden(lock.clone()),
        Answer::Pulsed,
    ];
    answers.extend(refusals.into_iter().map(Answer::Refused));
    let (revision, last_revision) = (Revision(u64::MAX - 1), Revision(u64::MAX));
    let outcome =
        |answer| Outcome { revision, last_revision, at: LeaseTime(1), commit_delay_us: 0, answer };
    answers.into_iter().map(outcome).collect()
}

#[test]
fn every_outcome_round_trips() {
    assert_eq!(
        decode_outcomes(&encode_outcomes(DataVersion::NEWEST, &every_outcome())),
        Ok(every_outcome())
    );
}

/// A state with leases, queues and remembered ids.
fn busy_state() -> LeaseState {
    let mut state = LeaseState::new(settings());
    for number in 0..12 {
        let who = format!("h{number}@r{}", number % 4);
        let commands = [wait(&who, 30_000), cancel(&format!("x{number}"))];
        state.apply(LeaseTime(number * 900), &commands);
    }
    let mut number = 0;
    let mut of_kind = |resource: &str, kind| {
        number += 1;
        let lock_delay = LockDelay::from_ms(20_000 * (number % 2)).expect("a lock-delay");
        let terms = ClaimOptions { kind, lock_delay, note: note("hi"), ..ClaimOptions::default() };
        let who = format!("k{number}@{resource}");
        let wait = WaitLimit::from_ms(30_000).expect("a wait");
        Command::Acquire(Acquire { wait, terms, ..acquire_request(&who) })
    };
    let slot = LeaseKind::Slot { of: SlotCount::new(2).expect("a count") };
    let (shared, exclusive) = (LeaseKind::Shared, LeaseKind::Exclusive);
    let mut commands: Vec<_> = [slot; 4].map(|kind| of_kind("pool", kind)).into();
    commands.extend([shared, shared, exclusive, shared].map(|kind| of_kind("file", kind)));
    commands.extend([cancel("k1"), cancel("k5")]);
    state.apply_batch(&Batch {
        version: DataVersion::OLDEST,
        at: LeaseTime(10_900),
        skip_to: None,
        advance_to: None,
        commands,
    });
    state
}

/// These documents are too long to write out, so the test compares their FNV-1a hashes.
#[test]
fn the_encoding_of_outcomes_and_claims_is_stable() {
    let hash = |bytes: &[u8]| {
        let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
    };
    let outcomes = encode_outcomes(DataVersion::OLDEST, &every_outcome());
    let snapshot = busy_state().snapshot();
    assert_eq!([hash(&outcomes), hash(&snapshot)], [7419783812391507556, 958718986209884097]);
}

/// A small change to a document. The result may still be valid.
#[derive(Clone, Debug)]
enum Damage {
    Set(Index, u8),
    Flip(Index, u8),
    Insert(Index, u8),
    Remove(Index),
    Swap(Index, Index),
}

fn damage() -> impl Strategy<Value = Vec<Damage>> {
    let one = prop_oneof![
        (any::<Index>(), any::<u8>()).prop_map(|(at, byte)| Damage::Set(at, byte)),
        (any::<Index>(), 0..8_u8).prop_map(|(at, bit)| Damage::Flip(at, bit)),
        (any::<Index>(), any::<u8>()).prop_map(|(at, byte)| Damage::Insert(at, byte)),
        any::<Index>().prop_map(Damage::Remove),
        (any::<Index>(), any::<Index>()).prop_map(|(a, b)| Damage::Swap(a, b)),
    ];
    prop::collection::vec(one, 1..4)
}

fn damaged(mut bytes: Vec<u8>, damages: &[Damage]) -> Vec<u8> {
    for damage in damages {
        let at = |index: &Index| index.index(bytes.len());
        match damage {
            Damage::Set(index, byte) => *index.get_mut(&mut bytes) = *byte,
            Damage::Flip(index, bit) => *index.get_mut(&mut bytes) ^= 1 << bit,
            Damage::Insert(index, byte) => bytes.insert(at(index), *byte),
            Damage::Remove(index) => drop(bytes.remove(at(index))),
            Damage::Swap(a, b) => {
                let (a, b) = (at(a), at(b));
                bytes.swap(a, b);
            }
        }
    }
    bytes
}

/// Decodes the bytes as each kind of document. Accepted bytes must encode to the same bytes again,
/// and an accepted state must keep its invariants when commands are applied.
fn decode_as_every_document(bytes: &[u8]) -> Result<(), TestCaseError> {
    prop_assert_eq!(Batch::check(bytes), Batch::decode(bytes).map(drop));
    if let Ok(batch) = Batch::decode(bytes) {
        prop_assert_eq!(batch.encode(), bytes);
    }
    if let Ok((version, commands)) = decode_commands(bytes) {
        prop_assert_eq!(encode_commands(version, &commands), bytes);
    }
    if let Ok(outcomes) = decode_outcomes(bytes) {
        let version = DataVersion::shared_with(bytes[1].into());
        prop_assert_eq!(encode_outcomes(version, &outcomes), bytes);
    }
    if let Ok(mut state) = LeaseState::restore(bytes) {
        prop_assert_eq!(state.snapshot(), bytes);
        let next = state.next_deadline().unwrap_or(state.now());
        for at in [state.now(), next, next.plus_ms(60_000)] {
            state.apply(at, &[wait("new", 9_000), renew(&[1, 2, 3], &["h1"]), release("r0", 1)]);
            prop_assert_eq!(state.broken_invariants(), Vec::<&str>::new());
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 3_000, failure_persistence: None, ..Default::default()
    })]

    #[test]
    fn arbitrary_bytes_are_refused_or_round_trip(
        (kind, rest) in (1..5_u8, any::<Vec<u8>>()),
    ) {
        decode_as_every_document(&rest)?;
        decode_as_every_document(&[&[kind, 1], &rest[..]].concat())?;
        decode_as_every_document(&[&[kind, 2], &rest[..]].concat())?;
    }

    #[test]
    fn damaged_documents_are_refused_or_round_trip(damage in damage()) {
        let outcomes = encode_outcomes(DataVersion::NEWEST, &every_outcome());
        let batches = [basic_batch().encode(), extended_batch().encode()];
        let of_version_2 = [batch_of_version_2().encode(), state_of_version_2().0.snapshot()];
        let others = [busy_state().snapshot(), outcomes];
        for document in batches.into_iter().chain(of_version_2).chain(others) {
            decode_as_every_document(&damaged(document, &damage))?;
        }
    }
}

#[test]
fn a_wait_limit_above_the_maximum_fails_to_decode() {
    let mut bytes = encode_commands(DataVersion::OLDEST, &[acquire("ann")]);
    assert_eq!(
        bytes.split_off(bytes.len() - 7),
        [0, 1, 0, 0, 0, 0, 0],
        "wait, caller, connection and terms"
    );
    bytes.extend([0xff, 0xff, 0xff, 0xff, 0x0f, 1, 0, 0, 0, 0, 0]);
    let refused = decode_commands(&bytes).expect_err("more than a day");
    assert!(matches!(refused, DecodeError::BadValue { what: "wait", .. }), "{refused}");
    assert!(u64::from(u32::MAX) > WaitLimit::MAX.as_ms());
}

#[test]
fn restoring_an_inconsistent_snapshot_fails_and_reports_the_broken_invariant() {
    let mut state = LeaseState::new(settings());
    state.apply(
        LeaseTime(1_000),
        &[acquire("ann"), wait("bob", 30_000), acquire("cy@door"), cancel("eve")],
    );
    let good = state.snapshot();
    let breaks = |from: &str, to: &str| {
        let (from, to) = (hex(from), hex(to));
        let at = good.windows(from.len()).position(|window| window == from).expect("it is there");
        let bad = [&good[..at], &to, &good[at + from.len()..]].concat();
        match LeaseState::restore(&bad) {
            Err(DecodeError::BrokenInvariant { name }) => name[..2].to_owned(),
            other => format!("{other:?}"),
        }
    };
    let padding = "20202020202020202020202020";
    // Two corruptions: ann's claim is already due, and ann's deadline is 1 ms beyond her ttl.
    assert_eq!(breaks("01 904e 904e f855", "01 904e 904e e807"), "I1");
    assert_eq!(breaks("01 904e 904e f855", "01 904e 904e f955"), "I1");
    // Bob is still queued, although his wait has timed out.
    assert_eq!(breaks("01 e807 b0ea01 03", "01 e807 00 03"), "I1");
    // A token that was not issued yet, and a token that was issued twice.
    assert_eq!(breaks("02 01 e807", "02 03 e807"), "I2");
    assert_eq!(breaks("02 02 e807", "02 01 e807"), "I2");
    // A duplicate request id: bob's id replaces first cy's id, and then eve's remembered id.
    assert_eq!(
        breaks(&format!("026379 637920 {padding}"), &format!("026379 626f62 {padding}")),
        "I4"
    );
    assert_eq!(breaks(&format!("657665 {padding}"), &format!("626f62 {padding}")), "I4");
    // Two corruptions: cy's claim has the same `age` as bob's, and eve's id ended in the future.
    assert_eq!(breaks("04 904e 904e f855", "03 904e 904e f855"), "I5");
    assert_eq!(
        breaks(&format!("657665 {padding} 02 e807"), &format!("657665 {padding} 02 e907")),
        "I5"
    );
    // Two corruptions: ann and cy both hold the resource "lock" (I6), and bob waits for a free
    // resource (I7).
    assert_eq!(breaks("04646f6f72", "046c6f636b"), "I6");
    assert_eq!(breaks("046c6f636b 03626f62", "0477616c6c 03626f62"), "I7");
}

#[test]
fn commands_are_refused_when_tokens_are_exhausted_even_at_revision_zero() {
    let fresh = LeaseState::new(settings()).snapshot();
    // The last seven bytes: no expiry cursor, revision 0, next token 1, no grace period, no claims,
    // no ended ids and no revoked tokens.
    let settings_end = fresh.len() - 7;
    assert_eq!(fresh[settings_end..], [0, 0, 1, 0, 0, 0, 0]);
    let largest = hex("00 00 ffffffffffffffffff01 00 00 00 00");
    let snapshot = [&fresh[..settings_end], &largest].concat();
    let state = LeaseState::restore(&snapshot).expect("a state with all tokens issued");
    let snapshot = state.clone().with_version(DataVersion::NEWEST).snapshot();
    let state = check_from(state, &[(0, &[acquire("ann"), PULSE], &["COUNTER_EXHAUSTED"; 2])]);
    assert_eq!(state.snapshot(), snapshot);
}
