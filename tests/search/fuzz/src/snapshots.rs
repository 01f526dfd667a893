//! Snapshots. A restored state breaks no invariant, encodes to exactly the input bytes, and
//! continues to work. The document around the state, which goes to disks and peers, survives an
//! encoding round trip.

use bytes::Bytes;
use leasehold_core::{Command, LeaseState};
use leasehold_raft::fuzz::{make_snapshot, open_snapshot};
use leasehold_raft::pb;

/// The first byte selects the kind of input: a state, or a document without its checksum.
pub fn check(bytes: &[u8]) {
    match bytes.split_first() {
        Some((mode, body)) if mode % 2 == 0 => state(body),
        Some((_, body)) => document(body),
        None => {}
    }
}

fn state(body: &[u8]) {
    let checked = LeaseState::check_snapshot(body);
    let Ok(mut state) = LeaseState::restore(body) else { return };
    checked.expect("a snapshot that can be restored passes the check");
    assert_eq!(state.snapshot(), body);
    check_document_round_trip(&state);
    for _ in 0..3 {
        let at = state.next_deadline().unwrap_or(state.now());
        state.apply(at, &[Command::Pulse]);
        assert_eq!(state.broken_invariants(), Vec::<&str>::new());
    }
}

fn check_document_round_trip(state: &LeaseState) {
    let log_id = Some(pb::LogId { term: 3, index: 9 });
    let head = pb::SnapshotHead {
        last_log_id: log_id,
        membership: Some(pb::Membership::default()),
        membership_log_id: log_id,
    };
    let document = make_snapshot(head, Some(state)).expect("a head");
    let (head, again) = open_snapshot(document).expect("just made");
    assert_eq!(head.last_log_id, log_id);
    assert_eq!(again.expect("initialised").snapshot(), state.snapshot());
}

fn document(body: &[u8]) {
    let whole = [&crc32c::crc32c(body).to_le_bytes(), body].concat();
    let torn = [&(!crc32c::crc32c(body)).to_le_bytes(), body].concat();
    assert!(open_snapshot(Bytes::from(torn)).is_err());
    let Ok((head, state)) = open_snapshot(Bytes::from(whole)) else { return };
    let again = make_snapshot(head.clone(), state.as_ref()).expect("a head");
    let (same_head, same_state) = open_snapshot(again).expect("just made");
    assert_eq!(same_head, head);
    let bytes = |state: Option<LeaseState>| state.map(|state| state.snapshot());
    assert_eq!(bytes(same_state), bytes(state));
}
