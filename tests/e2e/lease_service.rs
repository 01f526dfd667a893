//! A smoke test of the lease service, with real processes and the generated client. The detailed
//! tests are in `crates/server/tests`.

use std::time::Duration;

use crate::harness::TIMEOUT;
use crate::harness::timing::{LONG_TTL as TTL, stable_cluster};
use crate::harness::wire::{self, acquire, acquire_waiting, reason};
use futures_util::{StreamExt, stream};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::std_from_duration;
use tonic::Code;

fn duration(raw: Option<prost_types::Duration>) -> Duration {
    std_from_duration("", &raw.expect("always there")).expect("never negative")
}

#[tokio::test]
async fn a_follower_serves_the_whole_lifecycle_of_a_lease() {
    let cluster = stable_cluster(3).await;
    let mut client = cluster.lease_client((cluster.wait_for_leader().await + 1) % 3);

    let request = acquire("smoke/a", "ann", TTL);
    let granted = client.acquire(request.clone()).await.unwrap().into_inner();
    let lease = granted.lease.clone().unwrap();
    assert_eq!((lease.resource.as_str(), lease.holder.as_str()), ("smoke/a", "ann"));
    assert_eq!(lease.request_id, request.request_id);
    assert_eq!(duration(lease.ttl), TTL);
    assert_eq!(duration(lease.valid_for), TTL, "granted just now");
    assert!(granted.cluster_id.starts_with("test-"), "{granted:?}");

    let again = client.acquire(request.clone()).await.unwrap().into_inner();
    assert_eq!(again.lease.unwrap().token, lease.token, "a repeated request is the same claim");

    let refused = client.acquire(acquire("smoke/a", "bob", TTL)).await.unwrap_err();
    assert_eq!((refused.code(), reason(&refused).as_str()), (Code::Aborted, "HELD"));
    assert!(refused.message().contains("ann"), "says who holds: {}", refused.message());

    let renew = pb::RenewRequest {
        tokens: vec![lease.token, u64::MAX],
        request_ids: vec![request.request_id.clone(), wire::request_id()],
        max_commit_delay: None,
    };
    let renewed = client.renew(renew).await.unwrap().into_inner();
    let results: Vec<bool> = renewed
        .results
        .iter()
        .map(|item| matches!(item.result, Some(pb::renew_result::Result::Claim(_))))
        .collect();
    assert_eq!(results, [true, false, true, false], "answered item by item, in order");

    let get = |resource: &str| pb::GetRequest { resource: resource.into() };
    let state = client.get(get("smoke/a")).await.unwrap().into_inner().state.unwrap();
    assert_eq!(state.lease.unwrap().token, lease.token);
    let free = client.get(get("smoke/never")).await.unwrap().into_inner().state.unwrap();
    assert!(free.lease.is_none(), "a free resource is an answer, not an error");

    let wrong = pb::ReleaseRequest {
        resource: "smoke/b".into(),
        token: lease.token,
        work_stopped: false,
        is_abandoned: false,
    };
    let wrong = client.release(wrong).await.unwrap_err();
    assert_eq!(
        (wrong.code(), reason(&wrong).as_str()),
        (Code::FailedPrecondition, "WRONG_RESOURCE")
    );
    let never = pb::ReleaseRequest {
        resource: "smoke/a".into(),
        token: u64::MAX,
        work_stopped: false,
        is_abandoned: false,
    };
    let never = client.release(never).await.unwrap_err();
    assert_eq!((never.code(), reason(&never).as_str()), (Code::NotFound, "TOKEN_NOT_FOUND"));
    let waiter = acquire_waiting("smoke/a", "bob", TTL, TTL);
    let command = Some(pb::session_request::Command::Acquire(Box::new(waiter.clone())));
    let requests = stream::iter([pb::SessionRequest { attempt: 1, command }]);
    let mut session = client.session(requests.chain(stream::pending())).await.unwrap().into_inner();
    let mut next = async || {
        let response = tokio::time::timeout(TIMEOUT, session.message()).await.unwrap();
        response.unwrap().expect("the session stays open").message.unwrap()
    };
    while !matches!(next().await, Message::Acquired(_)) {}

    let release = pb::ReleaseRequest {
        resource: "smoke/a".into(),
        token: lease.token,
        work_stopped: false,
        is_abandoned: false,
    };
    assert!(client.release(release.clone()).await.unwrap().into_inner().was_held);
    assert!(
        !client.release(release).await.unwrap().into_inner().was_held,
        "releasing twice is no error"
    );
    let grant = loop {
        if let Message::Pushed(event) = next().await {
            break event;
        }
    };
    assert_eq!((grant.kind(), &grant.request_id), (pb::EventKind::Granted, &waiter.request_id));
    assert!(grant.token > lease.token);
    let ended = client.acquire(request).await.unwrap_err();
    assert_eq!(reason(&ended), "ENDED", "one request id is granted at most once");

    let cancelled_early = acquire("smoke/c", "ann", TTL);
    let cancel = pb::CancelRequest {
        request_id: cancelled_early.request_id.clone(),
        work_stopped: false,
        is_abandoned: false,
    };
    assert!(!client.cancel(cancel).await.unwrap().into_inner().was_live);
    let late = client.acquire(cancelled_early).await.unwrap_err();
    assert_eq!(reason(&late), "ENDED", "a cancel that overtakes its acquire still counts");
}
