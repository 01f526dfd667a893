//! A request gets the same response over every transport.

use leasehold_api::pb::admin::v1::ClaimState;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::claim::State;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::{Failure, Problem};
use tonic::Response;

use crate::common::*;
use crate::session::Session;

/// Nobody may hold the resources outside `open/`.
const ACCESS: &str = r#"rule = [
    { principals = ["anonymous"], may = ["admin", "inspect"], resources = [""] },
    { principals = ["anonymous"], may = ["hold"], resources = ["open/"] },
]"#;

/// Picks from a few names, ids and tokens, so that requests conflict. Any field can be invalid.
fn random_request(random: &mut fastrand::Rng, step: u8, last_token: u64) -> Command {
    let folder = if random.u8(..8) == 0 { "shut" } else { "open" };
    let invalid = if random.u8(..8) == 0 { "\n" } else { "" };
    let resource = format!("{folder}/{}{invalid}", step / 10 + random.u8(..2));
    let id = |random: &mut fastrand::Rng| {
        vec![step.saturating_sub(random.u8(..8)).max(1); if random.u8(..20) == 0 { 3 } else { 16 }]
    };
    let token = |random: &mut fastrand::Rng| (last_token + 1).saturating_sub(random.u64(..5));
    let note = random.choice(["", "one", "two", "\0"]).unwrap().to_owned();
    let work_stopped = random.bool();
    match random.u8(..9) {
        0..4 => {
            let (kind, slots) = random.choice([(0, 0), (0, 0), (2, 0), (3, 2), (9, 0)]).unwrap();
            Command::Acquire(Box::new(pb::AcquireRequest {
                request_id: id(random).into(),
                lock_delay: acquire_long("").ttl.filter(|_| random.u8(..30) == 0),
                kind,
                slots,
                note,
                ..acquire_long(&resource)
            }))
        }
        4..6 => Command::Renew(pb::RenewRequest {
            tokens: (0..random.u8(..3)).map(|_| token(random)).collect(),
            request_ids: (0..random.u8(..3)).map(|_| id(random).into()).collect(),
            max_commit_delay: None,
        }),
        6 => Command::Release(pb::ReleaseRequest {
            resource,
            token: token(random),
            work_stopped,
            is_abandoned: false,
        }),
        7 => Command::Cancel(pb::CancelRequest {
            request_id: id(random).into(),
            work_stopped,
            is_abandoned: false,
        }),
        _ => {
            let (request_id, sequence) = (id(random).into(), random.u64(..3));
            Command::SetNote(pb::SetNoteRequest { request_id, note, sequence })
        }
    }
}

/// Makes the unary call, and returns its response as a session message.
async fn call(client: &mut Lease, request: Command) -> Message {
    let acquired = |answer: pb::AcquireResponse| {
        let claim = Some(pb::Claim { state: answer.lease.map(Box::new).map(State::Lease) });
        Message::Acquired(pb::SessionAcquired { claim, revision: answer.revision })
    };
    let answer = match request {
        Command::Acquire(it) => client.acquire(*it).await.map(|it| it.map(acquired)),
        Command::Renew(it) => client.renew(it).await.map(|it| it.map(Message::Renewed)),
        Command::Release(it) => client.release(it).await.map(|it| it.map(Message::Released)),
        Command::Cancel(it) => client.cancel(it).await.map(|it| it.map(Message::Cancelled)),
        Command::SetNote(it) => client.set_note(it).await.map(|it| it.map(Message::NoteSet)),
    };
    let failed = |status| Message::Failed(Box::new(Failure::from(&Problem::from(&status)).into()));
    answer.map_or_else(failed, Response::into_inner)
}

/// Removes durations, revisions and the bytes of proofs, because each cluster has its own lease
/// time, pulses and key.
fn without_times(mut answer: Message) -> Message {
    let of_claim = |claim: &mut pb::Claim| {
        if let Some(State::Lease(lease)) = &mut claim.state {
            (lease.valid_for, lease.proof) = (None, vec![0; lease.proof.len()].into());
        }
    };
    if let Message::Acquired(pb::SessionAcquired { revision, .. })
    | Message::Renewed(pb::RenewResponse { revision, .. })
    | Message::Released(pb::ReleaseResponse { revision, .. })
    | Message::Cancelled(pb::CancelResponse { revision, .. })
    | Message::NoteSet(pb::SetNoteResponse { revision }) = &mut answer
    {
        assert!(std::mem::take(revision) > 0);
    }
    match &mut answer {
        Message::Acquired(answer) => answer.claim.iter_mut().for_each(of_claim),
        Message::Renewed(answer) => {
            for item in &mut answer.results {
                if let Some(pb::renew_result::Result::Claim(claim)) = &mut item.result {
                    of_claim(claim);
                }
            }
        }
        Message::Failed(failure) if failure.metadata.keys().any(|key| key.ends_with("_ms")) => {
            failure.metadata.retain(|key, _| !key.ends_with("_ms"));
            failure.message.clear();
        }
        _ => {}
    }
    answer
}

#[tokio::test]
async fn unary_calls_and_sessions_return_the_same_responses_to_random_requests() {
    let start = || Cluster::start_with_access(ACCESS);
    let (one, other) = tokio::join!(start(), start());
    let (mut unary, (mut session, _)) = (one.lease(0), Session::open(&mut other.lease(0)).await);
    let (mut random, mut last_token) = (fastrand::Rng::with_seed(33), 0);
    let mut seen = std::collections::BTreeSet::new();
    for step in (1..=250).flat_map(|step| [step; 3]) {
        let request = random_request(&mut random, step, last_token);
        let answers = tokio::join!(call(&mut unary, request.clone()), session.ask(request.clone()));
        let answer = without_times(answers.0);
        assert_eq!(answer, without_times(answers.1), "step {step}: {request:?}");
        if let Message::Acquired(pb::SessionAcquired { claim: Some(claim), .. }) = &answer
            && let Some(State::Lease(lease)) = &claim.state
        {
            last_token = last_token.max(lease.token);
        }
        seen.insert(match answer {
            Message::Failed(failure) => failure.reason,
            other => format!("{other:?}").split('(').next().unwrap().to_owned(),
        });
    }
    let answers = "Acquired Renewed Released Cancelled NoteSet BAD_FIELD NOT_ALLOWED HELD ENDED \
        REQUEST_REUSED WRONG_RESOURCE TOKEN_NOT_FOUND KIND_MISMATCH";
    let missing: Vec<_> = answers.split(' ').filter(|answer| !seen.contains(*answer)).collect();
    assert!(missing.is_empty(), "never answered: {missing:?}, but {seen:?}");
}

/// If each withdrawn claim needed its own commit, renewals would wait for all these commits.
#[tokio::test]
async fn revoking_a_permission_cancels_waiting_claims_but_keeps_leases() {
    const WAITING: u64 = 300;
    let cluster = Cluster::start_with_access(&ACCESS.replace("open/", "")).await;
    let mut client = cluster.lease(0);
    let mut sessions = Vec::new();
    for resource in ["shut/followed", "shut/renewed"] {
        let (mut session, _) = Session::open(&mut client).await;
        let held = acquire_long(resource);
        let waiting = |_| pb::AcquireRequest { wait: held.ttl, ..acquire_long(resource) };
        let claims: Vec<_> = [held.clone()].into_iter().chain((0..WAITING).map(waiting)).collect();
        let request_ids = claims.iter().map(|claim| claim.request_id.clone()).collect();
        for claim in claims {
            session.send(Command::Acquire(Box::new(claim))).await;
        }
        wait_for_queue_length(&client, resource, WAITING).await;
        sessions.push((
            session,
            pb::RenewRequest { tokens: Vec::new(), request_ids, max_commit_delay: None },
        ));
    }
    assert_eq!(get(&mut client, "shut/renewed").await.queue.len(), 100);
    let history = cluster.history("shut/renewed", true).await;
    let waiting = history.claims.iter().filter(|it| it.state() == ClaimState::Waiting).count();
    let summary = &history.resources[0];
    assert_eq!((waiting, summary.holders, summary.queue_length), (100, 1, WAITING));
    // These claims keep their permission.
    granted(&mut client, acquire_long("open/kept")).await;
    sessions[0].0.send(Command::Acquire(Box::new(acquire_waiting("open/kept")))).await;
    let mut caller = client.clone();
    tokio::spawn(async move { caller.acquire(acquire_waiting("open/kept")).await });
    wait_for_queue_length(&client, "open/kept", 2).await;
    let (closed, renewal) = sessions.pop().unwrap();
    // Renew the claims on another connection, so that closing their session does not mark them.
    client.renew(renewal.clone()).await.unwrap();
    closed.close().await;
    let entries = async || cluster.status(0).await.unwrap().last_log_index;
    let before = entries().await;

    std::fs::write(cluster.access_file(), ACCESS).unwrap();
    wait_for_queue_length(&client, "shut/followed", 0).await;
    assert_eq!(get(&mut client, "open/kept").await.queue_length, 2);
    assert_eq!(get(&mut client, "shut/renewed").await.queue_length, WAITING);
    client.renew(renewal).await.unwrap();
    wait_for_queue_length(&client, "shut/renewed", 0).await;

    assert!(entries().await - before < WAITING, "the claims shared log entries");
    for resource in ["shut/followed", "shut/renewed"] {
        assert!(get(&mut client, resource).await.lease.is_some(), "{resource} is still held");
    }
}
