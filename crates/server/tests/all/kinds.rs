//! Follows a lease of each kind from its request to its end, and compares every field that clients
//! get.

use std::time::Duration;

use crate::common::*;
use crate::session::Session;
use leasehold_access::Grant;
use leasehold_api::claim_id;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::admin::v1::{self as admin, ClaimRecord, ClaimState, ForceReleaseRequest};
use leasehold_api::pb::lease::v1 as pb;
use pb::session_request::Command;
use pb::session_response::Message;
use pb::{EventKind, LeaseKind, claim::State};

const LONG_TTL: Duration = Duration::from_secs(1_800);
const TTL_IN_QUEUE: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Release,
    Cancel,
    Force,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    kind: LeaseKind,
    in_session: bool,
    waits: bool,
    end: End,
    work_stopped: bool,
}

/// Sends a command in the session, or else as a unary call. Returns the claim in the response.
async fn send(client: &Lease, session: &mut Option<Session>, command: Command) -> Option<State> {
    let unary = || client.clone();
    let renewed = match (session, command) {
        (Some(session), command) => match session.ask(command).await {
            Message::Acquired(answer) => return answer.claim?.state,
            Message::Renewed(answer) => answer,
            Message::Failed(failure) => panic!("{failure:?}"),
            _ => return None,
        },
        (None, Command::Acquire(it)) => {
            return Some(State::Lease(Box::new(granted(&mut unary(), *it).await)));
        }
        (None, Command::Renew(it)) => with_retries(async || unary().renew(it.clone()).await).await,
        (None, Command::Release(it)) => {
            with_retries(async || unary().release(it.clone()).await).await;
            return None;
        }
        (None, Command::Cancel(it)) => {
            with_retries(async || unary().cancel(it.clone()).await).await;
            return None;
        }
        (None, Command::SetNote(it)) => {
            with_retries(async || unary().set_note(it.clone()).await).await;
            return None;
        }
    };
    match renewed.results.into_iter().next()?.result? {
        pb::renew_result::Result::Claim(claim) => claim.state,
        refused => panic!("{refused:?}"),
    }
}

/// The history of a prefix, without the rivals' claims and without wall-clock times of claims.
async fn history(cluster: &Cluster, prefix: &str) -> admin::HistoryResponse {
    let mut history = cluster.history(prefix, false).await;
    history.claims.retain(|claim| claim.holder == "ann");
    for claim in &mut history.claims {
        (claim.since_ms, claim.renewed_ms, claim.end_ms) = (0, 0, 0);
    }
    history
}

async fn follow(cluster: &Cluster, case: Case) {
    let Case { kind, in_session, waits, end, work_stopped } = case;
    let (resource, holder, mut client) = (format!("{case:?}"), "ann".to_owned(), cluster.lease(0));
    let watch = pb::WatchRequest { prefix: resource.clone(), after_revision: None, exact: true };
    let mut watch = open_watch(&mut client, watch).await.unwrap();
    let mut session = if in_session { Some(Session::open(&mut client).await.0) } else { None };
    let (slots, slot) = if kind == LeaseKind::Slot { (2, Some(1)) } else { (0, None) };
    let rival_kind = if slot.is_some() { kind } else { LeaseKind::Exclusive }.into();
    let mut rivals = Vec::new();
    for _ in 0..slot.unwrap_or(0) + u32::from(waits) {
        let rival = pb::AcquireRequest { kind: rival_kind, slots, ..acquire_long(&resource) };
        rivals.push(granted(&mut client, rival).await);
    }

    let (kind, ttl, request_id) =
        (kind.into(), Some(wire(LONG_TTL)), bytes::Bytes::from(fresh_id()));
    let request = Command::Acquire(Box::new(pb::AcquireRequest {
        resource: resource.clone(),
        holder: holder.clone(),
        request_id: request_id.clone(),
        ttl,
        wait: waits.then(|| wire(LONG_TTL)),
        kind,
        slots,
        lock_delay: Some(wire(LONG_TTL * 2)),
        hold_at_least: None,
        predecessor_id: Default::default(),
        note: "first".into(),
    }));
    let let_in = async {
        let (true, Some(rival)) = (waits, rivals.last()) else { return };
        wait_for_queue_length(&client, &resource, 1).await;
        let queue = get(&mut client.clone(), &resource).await.queue;
        let waiting = pb::Waiting {
            principal: String::new(),
            resource: resource.clone(),
            position: 1,
            holder: holder.clone(),
            ttl: Some(wire(TTL_IN_QUEUE)),
            valid_for: queue[0].valid_for,
            waited_for: Some(queue[0].waited_for.expect("a Get shows it")),
            request_id: Default::default(),
            kind,
            slots,
            is_disconnected: false,
        };
        assert_eq!(queue, [waiting]);
        release(&mut client.clone(), rival).await;
    };
    let (first, ()) = tokio::join!(send(&client, &mut session, request.clone()), let_in);
    let pushed = match &mut session {
        Some(session) if waits => Some(session.next_pushed_event().await),
        _ => None,
    };
    let renew = pb::RenewRequest {
        tokens: vec![],
        request_ids: vec![request_id.clone()],
        max_commit_delay: None,
    };
    let renewed = send(&client, &mut session, Command::Renew(renew)).await;
    let Some(State::Lease(held)) = &renewed else { panic!("{case:?}") };
    let token = held.token;
    let fenced_as = slot.map(|slot| format!("{resource}#{slot}"));
    let proof = cluster.proof_key().await.prove(&Grant {
        resource: fenced_as.as_ref().unwrap_or(&resource),
        token,
        is_shared: case.kind == LeaseKind::Shared,
    });
    let proof = bytes::Bytes::copy_from_slice(proof.as_bytes());
    let lease = pb::Lease {
        resource: resource.clone(),
        token,
        holder: holder.clone(),
        ttl,
        valid_for: ttl,
        request_id: request_id.clone(),
        kind,
        slot,
        slots,
        fenced_as: fenced_as.unwrap_or_default(),
        proof: proof.clone(),
        ..Default::default()
    };
    assert_eq!(renewed, Some(State::Lease(Box::new(lease.clone()))));
    let first = first.filter(|_| !(in_session && waits));
    for answer in first.into_iter().chain(send(&client, &mut session, request).await) {
        let State::Lease(answer) = answer else { panic!("{case:?}: {answer:?}") };
        assert!((LONG_TTL / 2..LONG_TTL * 3 / 2).contains(&std(answer.valid_for)), "{answer:?}");
        assert_eq!(pb::Lease { valid_for: ttl, ..*answer }, lease);
    }

    for (note, sequence) in [("second", 2), ("delayed", 1)] {
        let (request_id, note) = (request_id.clone(), note.into());
        let set_note = pb::SetNoteRequest { request_id, note, sequence };
        send(&client, &mut session, Command::SetNote(set_note)).await;
    }
    let state = get(&mut client, &resource).await;
    assert_eq!(state.holder_count, if slot.is_some() { 2 } else { 1 });
    let shown = state.lease.into_iter().chain(state.other_leases).next_back().unwrap();
    let public = pb::Lease {
        note: "second".into(),
        request_id: Default::default(),
        proof: Default::default(),
        ..lease
    };
    assert_eq!(pb::Lease { valid_for: ttl, ..shown }, public);
    let record = |state: ClaimState| ClaimRecord {
        resource: resource.clone(),
        holder: holder.clone(),
        token,
        slot,
        state: state.into(),
        ..Default::default()
    };
    let ttl_ms = LONG_TTL.as_millis() as u64;
    let live =
        ClaimRecord { kind, slots, ttl_ms, note: "second".into(), ..record(ClaimState::Held) };
    assert_eq!(history(cluster, &resource).await.claims, [live]);

    let (claim, name) = (claim_id(&request_id), resource.clone());
    match end {
        End::Release => {
            let release =
                pb::ReleaseRequest { resource: name, token, work_stopped, is_abandoned: false };
            send(&client, &mut session, Command::Release(release)).await;
        }
        End::Cancel => {
            let cancel = pb::CancelRequest {
                request_id: request_id.clone(),
                work_stopped,
                is_abandoned: false,
            };
            send(&client, &mut session, Command::Cancel(cancel)).await;
        }
        End::Force => {
            let reason = "test".into();
            let force = ForceReleaseRequest { resource: name, token, reason, work_stopped };
            within(AdminServiceClient::new(cluster.channel(0)).force_release(force)).await.unwrap();
        }
    }
    let state = get(&mut client, &resource).await;
    let ends_in = state.lock_delay_ends_in;
    assert!(ends_in.is_none_or(|_| (LONG_TTL..=LONG_TTL * 2).contains(&std(ends_in))), "{state:?}");
    let closed = pb::LeaseInLockDelay {
        principal: String::new(),
        token,
        holder: holder.clone(),
        slot,
        ends_in,
    };
    assert_eq!(state.lock_delays, Vec::from_iter((!work_stopped).then_some(closed)), "{case:?}");
    assert_eq!(state.lock_delay_count, u64::from(!work_stopped));
    let ended = record(if end == End::Force { ClaimState::Forced } else { ClaimState::Released });
    let lock_delay_ms = if work_stopped { 0 } else { 2 * ttl_ms };
    let records = history(cluster, &resource).await.claims;
    // On a busy machine, the first renewal after the queue can be late.
    let late_renewal_ms = if waits { records[0].late_renewal_ms } else { 0 };
    assert_eq!(
        records[0],
        ClaimRecord { kind, slots, ttl_ms, lock_delay_ms, late_renewal_ms, ..ended }
    );
    assert_eq!(
        records[1..],
        Vec::from_iter((!work_stopped).then(|| record(ClaimState::LockDelay)))
    );

    let event = |what: EventKind, ttl, note: &str| pb::Event {
        kind: what.into(),
        resource: resource.clone(),
        holder: holder.clone(),
        token: if what == EventKind::Queued { 0 } else { token },
        slot: slot.filter(|_| what != EventKind::Queued),
        ttl,
        claim_id: claim,
        lease_kind: kind,
        slots,
        note: note.into(),
        ..Default::default()
    };
    let events = [
        event(EventKind::Queued, Some(wire(TTL_IN_QUEUE)), ""),
        event(EventKind::Granted, ttl, "first"),
        event(EventKind::NoteSet, None, "second"),
        pb::Event {
            is_forced: matches!(case.end, End::Force),
            ..event(EventKind::Released, None, "")
        },
    ];
    if let Some(pushed) = pushed {
        let valid_for = pushed.valid_for.filter(|it| std(Some(*it)) > TTL_IN_QUEUE);
        let grant = pb::Event { request_id, proof: Some(proof), valid_for, ..events[1].clone() };
        assert_eq!(pb::Event { revision: 0, ..pushed }, grant);
    }
    let (events, mut seen) = (&events[usize::from(!waits)..], Vec::new());
    within(async {
        while seen.len() < events.len() {
            let more = watch.message().await.unwrap().unwrap().events.into_iter();
            let own = more.filter(|event| event.claim_id == claim);
            seen.extend(own.map(|event| pb::Event { revision: 0, time: None, ..event }));
        }
    })
    .await;
    assert_eq!(seen, events);
}

/// Reads a resource with more leases, and then more lock-delays, than a small response has.
async fn check_crowded_resource(cluster: &Cluster) {
    let (mut client, mut leases) = (cluster.lease(0), Vec::new());
    let (kind, lock_delay) = (LeaseKind::Slot.into(), Some(wire(LONG_TTL)));
    for _ in 0..10 {
        let slot = pb::AcquireRequest { kind, slots: 12, lock_delay, ..acquire_long("pool") };
        leases.push(granted(&mut client, slot).await);
    }
    granted(&mut client, acquire_long("pool/other")).await;
    let (state, history) = (get(&mut client, "pool").await, cluster.history("pool", true).await);
    assert_eq!((state.other_leases.len(), history.claims.len()), (9, 10));
    assert!(state.slot_map.is_some() && history.resources[0].slot_map == state.slot_map);
    for lease in &leases {
        release(&mut client, lease).await;
    }
    assert_eq!(get(&mut client, "pool").await.lock_delays.len(), 10);
}

#[tokio::test]
async fn every_response_and_event_includes_the_lease_options() {
    let mut cluster = Cluster::start(1).await;
    let mut cases = Vec::new();
    for kind in [LeaseKind::Exclusive, LeaseKind::Shared, LeaseKind::Slot] {
        for end in [End::Release, End::Cancel, End::Force] {
            for (in_session, work_stopped) in
                [(false, false), (false, true), (true, false), (true, true)]
            {
                let waits = work_stopped == (end == End::Force);
                cases.push(Case { kind, in_session, waits, end, work_stopped });
            }
        }
    }
    // The token of a shared lease does not identify a single reader.
    cases.retain(|case| (case.kind, case.end) != (LeaseKind::Shared, End::Release));
    futures_util::future::join_all(cases.into_iter().map(|case| follow(&cluster, case))).await;
    check_crowded_resource(&cluster).await;

    let before = history(&cluster, "").await;
    cluster.stop(0).await.expect("a clean shutdown");
    cluster.restart(0).await;
    let after = history(&cluster, "").await;
    assert_eq!(after.claims, before.claims);
    assert_eq!(after.forced_releases, before.forced_releases);
}
