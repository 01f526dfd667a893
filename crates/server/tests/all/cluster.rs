//! Tests with three nodes: forwarding, retries through other nodes, stops and restarts.

use crate::common::*;
use futures_util::FutureExt;
use futures_util::future::join_all;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::admin::v1::{BackupRequest, ConfigureRequest, TransferLeaderRequest};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::session_response::Message;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_serves_every_call_and_sees_writes_made_through_other_nodes() {
    let cluster = Cluster::start(3).await;
    let mut last = 0;
    for at in 0..3 {
        let mut client = cluster.lease(at);
        let lease = granted(&mut client, acquire_long(&format!("r/{at}"))).await;
        assert!(lease.token > last);
        last = lease.token;
        for other in 0..3 {
            let state = get(&mut cluster.lease(other), &lease.resource).await;
            assert_eq!(state.lease.expect("held").token, lease.token, "{at} as read at {other}");
        }
        let renew = pb::RenewRequest {
            tokens: vec![lease.token],
            request_ids: vec![],
            max_commit_delay: None,
        };
        let mut next = cluster.lease((at + 1) % 3);
        let renewed = with_retries(async || next.renew(renew.clone()).await).await;
        assert!(matches!(
            renewed.results[0].result,
            Some(pb::renew_result::Result::Claim(pb::Claim { .. }))
        ));
        assert!(release(&mut cluster.lease((at + 2) % 3), &lease).await.was_held);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_on_a_follower_is_never_stale() {
    let cluster = Cluster::start(3).await;
    let mut at_leader = cluster.lease(cluster.wait_for_leader().await);
    let at_follower = cluster.lease(cluster.follower().await);
    let list = async || {
        with_retries(async || at_follower.clone().list(pb::ListRequest::default()).await).await
    };
    let start_of_watch = async |after_revision| {
        let request = pb::WatchRequest { after_revision, ..Default::default() };
        let mut events =
            with_retries(async || at_follower.clone().watch(request.clone()).await).await;
        within(events.message()).await.expect("no error").expect("a first message").revision
    };
    let (mut getter, mut held) = (at_follower.clone(), None);
    for _ in 0..60 {
        let revision = match held.take() {
            Some(lease) => release(&mut at_leader, &lease).await.revision,
            None => {
                let request = acquire_long("r");
                let answer = with_retries(async || at_leader.acquire(request.clone()).await).await;
                held = answer.lease;
                answer.revision
            }
        };
        // Start all kinds of reads concurrently, so that no read benefits from another read's
        // barrier.
        let (resumed, from_now, state, list) = tokio::join!(
            start_of_watch(Some(revision)),
            start_of_watch(None),
            get(&mut getter, "r"),
            list()
        );
        assert_eq!(state.lease.map(|lease| lease.token), held.as_ref().map(|lease| lease.token));
        assert_eq!(list.resources.len(), usize::from(held.is_some()));
        assert_eq!(resumed, revision);
        assert!(from_now >= revision && list.revision >= revision, "{from_now}, {list:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_forwards_a_renewal_of_the_maximum_size() {
    use leasehold_api::pb::lease::v1::session_request::Command;
    const CLAIMS: u64 = 5_000;
    let cluster = Cluster::start(3).await;
    let mut leader = cluster.lease(cluster.wait_for_leader().await);
    let attempts = (1..=CLAIMS).map(|attempt| {
        let name = format!("{attempt:0>256}");
        let request = pb::AcquireRequest { holder: name.clone(), ..acquire_long(&name) };
        pb::SessionRequest { attempt, command: Some(Command::Acquire(Box::new(request))) }
    });
    // Sends the acquires in parts, because a session limits its unfinished attempts.
    let attempts: Vec<_> = attempts.collect();
    let mut request_ids = Vec::new();
    for piece in attempts.chunks(200) {
        let session = leader.session(tokio_stream::iter(piece.to_vec())).await.expect("open");
        let mut answers = session.into_inner();
        while let Some(answer) = within(answers.message()).await.expect("no error") {
            assert!(!matches!(answer.message, Some(Message::Failed(_))), "{answer:?}");
        }
        request_ids.extend(piece.iter().filter_map(|asked| match &asked.command {
            Some(Command::Acquire(request)) => Some(request.request_id.clone()),
            _ => None,
        }));
    }
    let renew = pb::RenewRequest { tokens: vec![], request_ids, max_commit_delay: None };
    let mut follower = cluster.lease(cluster.follower().await);
    let renewed = with_retries(async || follower.renew(renew.clone()).await).await;
    let is_claim = |result: &pb::RenewResult| {
        matches!(result.result, Some(pb::renew_result::Result::Claim(_)))
    };
    assert_eq!(renewed.results.iter().filter(|result| is_claim(result)).count() as u64, CLAIMS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_on_another_node_resumes_the_claim_of_a_broken_call() {
    let cluster = Cluster::start(3).await;
    let mut holder = cluster.lease(0);
    let held = granted(&mut holder, acquire_long("r")).await;
    let request = acquire_waiting_short("r");

    let (mut through_b, mut through_c) = (cluster.lease(1), cluster.lease(2));
    let (first, second) = (request.clone(), request.clone());
    let broken = tokio::spawn(async move { through_b.acquire(first).await });
    wait_for_queue_length(&holder, "r", 1).await;
    let kept = tokio::spawn(async move { granted(&mut through_c, second).await });
    broken.abort();
    assert!(broken.await.expect_err("aborted").is_cancelled());
    // Waits longer than the ttl. The second call keeps the claim alive, and node B has not ended
    // the claim.
    let since = tokio::time::Instant::now();
    while since.elapsed() < RENEWED_TTL * 5 / 4 {
        tokio::time::sleep(RENEWED_TTL / 100).await;
        assert_eq!(get(&mut holder, "r").await.queue_length, 1);
    }
    release(&mut holder, &held).await;
    let lease = within(kept).await.expect("granted through C");
    assert_eq!(lease.request_id, request.request_id);
    assert_eq!(get(&mut holder, "r").await.lease.expect("held").token, lease.token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_calls_with_one_id_through_two_nodes_get_one_lease() {
    let cluster = Cluster::start(3).await;
    let mut holder = cluster.lease(0);
    let held = granted(&mut holder, acquire_long("r")).await;
    let request = acquire_waiting("r");
    let calls = [1, 2].map(|at| {
        let (mut client, request) = (cluster.lease(at), request.clone());
        tokio::spawn(async move { granted(&mut client, request).await })
    });
    wait_for_queue_length(&holder, "r", 1).await;
    release(&mut holder, &held).await;
    let [one, two] = calls;
    let (one, two) = (within(one).await.expect("one"), within(two).await.expect("two"));
    assert_eq!(one.token, two.token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_call_on_a_follower_survives_a_leader_failure() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.wait_for_leader().await;
    let follower = cluster.follower().await;
    let mut client = cluster.lease(follower);
    let held = granted(&mut client, acquire_long("r")).await;
    let mut other = cluster.lease(follower);
    let waiting = tokio::spawn(async move { granted(&mut other, acquire_waiting("r")).await });
    wait_for_queue_length(&client, "r", 1).await;

    let all = pb::WatchRequest { prefix: "r".into(), after_revision: None, exact: false };
    let mut watch = open_watch(&mut client, all).await.expect("watching");
    cluster.stop(leader).await.expect("a clean shutdown");
    assert_ne!(cluster.wait_for_leader().await, leader);
    assert!(release(&mut client, &held).await.was_held);
    let lease = within(waiting).await.expect("granted");
    assert!(lease.token > held.token);

    let mut kinds = Vec::new();
    while kinds.len() < 2 {
        let message = within(watch.message()).await.expect("no error").expect("no end");
        kinds.extend(message.events.iter().map(pb::Event::kind));
    }
    assert_eq!(kinds[..2], [pb::EventKind::Released, pb::EventKind::Granted]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_gets_a_new_welcome_message_when_the_leader_changes() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.wait_for_leader().await;
    let follower = cluster.follower().await;
    let mut client = cluster.lease(follower);
    let silent = tokio_stream::pending::<pb::SessionRequest>();
    let mut session = client.session(silent).await.expect("open").into_inner();
    let first = within(session.message()).await.expect("no error").expect("no end");
    let Some(Message::Welcome(first)) = first.message else { panic!("{first:?}") };
    assert_eq!(first.leader_id, cluster.status(leader).await.expect("it answers").node_id);

    cluster.stop(leader).await.expect("a clean shutdown");
    let next = loop {
        let said = within(session.message()).await.expect("no error").expect("no end");
        match said.message {
            Some(Message::Welcome(next)) if next.leader_id != 0 => break next,
            _ => {}
        }
    };
    assert_ne!(next.leader_id, first.leader_id);
    assert_ne!(next.leader_address, first.leader_address);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_shutdown_ends_calls_and_streams_with_a_grpc_status() {
    let mut cluster = Cluster::start(3).await;
    let at = cluster.follower().await;
    let mut client = cluster.lease(at);
    granted(&mut client, acquire_long("r")).await;
    let mut waiter = cluster.lease(at);
    let waiting = tokio::spawn(async move { waiter.acquire(acquire_waiting("r")).await });
    wait_for_queue_length(&client, "r", 1).await;
    let silent = tokio_stream::pending::<pb::SessionRequest>();
    let mut session = client.session(silent).await.expect("open").into_inner();
    let mut watch = open_watch(&mut client, pb::WatchRequest::default()).await.expect("watching");

    cluster.stop(at).await.expect("a clean shutdown");
    // The claim may still be granted, so the status must not say that it had no effect.
    let ended = within(waiting).await.expect("no panic").expect_err("the node stopped");
    assert_eq!(reason(&ended), "OUTCOME_UNKNOWN");
    assert!(!problem(&ended).surely_not_applied());
    let end = loop {
        match within(session.message()).await {
            Ok(said) => assert!(said.is_some(), "an end without a status"),
            Err(status) => break status,
        }
    };
    assert_eq!(reason(&end), "SHUTTING_DOWN");
    let end = loop {
        match within(watch.message()).await {
            Ok(said) => assert!(said.is_some(), "an end without a status"),
            Err(status) => break status,
        }
    };
    assert_eq!(reason(&end), "SHUTTING_DOWN");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_survive_a_restart_of_every_node() {
    let mut cluster = Cluster::start_with_quick_elections().await;
    let mut client = cluster.lease(0);
    let lease = granted(&mut client, acquire_long("r")).await;
    let before = cluster.status(0).await.expect("a status").incarnation;
    for at in 0..3 {
        cluster.stop(at).await.expect("a clean shutdown");
        cluster.restart(at).await;
    }
    let mut client = cluster.lease(1);
    assert_eq!(get(&mut client, "r").await.lease.expect("still held").token, lease.token);
    assert!(granted(&mut client, acquire("s")).await.token > lease.token);
    assert_eq!(cluster.status(0).await.expect("a status").incarnation, before + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_returns_an_error_and_is_unhealthy() {
    let mut cluster = Cluster::start_with_quick_elections().await;
    let health = async |cluster: &Cluster| {
        let service = "leasehold.lease.v1.LeaseService".to_owned();
        let mut client = HealthClient::new(cluster.channel(0));
        let answer = client.check(HealthCheckRequest { service }).await.ok()?;
        Some(answer.into_inner().status())
    };
    eventually("healthy", async || {
        (health(&cluster).await? == ServingStatus::Serving).then_some(())
    })
    .await;
    let mut waiter = cluster.lease(0);
    granted(&mut waiter, acquire_long("r")).await;
    let waiting = tokio::spawn(async move { waiter.acquire(acquire_waiting_short("r")).await });
    wait_for_queue_length(&cluster.lease(0), "r", 1).await;
    cluster.stop(1).await.expect("a clean shutdown");
    // This node cannot transfer leadership, because the last other node has no majority alone. It
    // must stop anyway.
    cluster.stop(2).await.expect("an end");
    eventually("unhealthy", async || {
        (health(&cluster).await? == ServingStatus::NotServing).then_some(())
    })
    .await;
    let refused = within(cluster.lease(0).acquire(acquire("r"))).await.expect_err("no majority");
    // On a busy machine, the command can exceed its time in the queue first.
    assert!(
        ["NO_LEADER", "OUTCOME_UNKNOWN", "QUEUE_FULL"].contains(&reason(&refused)),
        "{refused:?}"
    );
    // Every kind of read must fail, because this node's state could be stale. The reads run
    // concurrently, because each waits for a leader until its deadline.
    let (lease, admin) = (cluster.lease(0), AdminServiceClient::new(cluster.channel(0)));
    let list = async |page_token: &str, principal: &str| {
        let (page_token, principal) = (page_token.into(), principal.into());
        let request = pb::ListRequest { page_token, principal, ..Default::default() };
        lease.clone().list(request).await.map(drop)
    };
    let watch = async |after_revision: Option<u64>, exact: bool| {
        let request = pb::WatchRequest { prefix: "r".into(), after_revision, exact };
        lease.clone().watch(request).await.map(drop)
    };
    let get = async { lease.clone().get(pb::GetRequest { resource: "r".into() }).await.map(drop) };
    let settings = async { admin.clone().configure(ConfigureRequest::default()).await.map(drop) };
    let backup = async { admin.clone().backup(BackupRequest { local: false }).await.map(drop) };
    let (kinds, reads): (Vec<_>, Vec<_>) = [
        ("get", get.boxed_local()),
        ("first page", list("", "").boxed_local()),
        ("later page", list("a", "").boxed_local()),
        ("first page of a principal", list("", "cn:ann").boxed_local()),
        ("later page of a principal", list("a", "cn:ann").boxed_local()),
        ("new watch", watch(None, false).boxed_local()),
        ("resumed watch", watch(Some(0), false).boxed_local()),
        ("watch of one resource", watch(None, true).boxed_local()),
        ("settings", settings.boxed_local()),
        ("backup", backup.boxed_local()),
    ]
    .into_iter()
    .unzip();
    for (kind, answer) in kinds.into_iter().zip(within(join_all(reads)).await) {
        assert_eq!(reason(&answer.expect_err(kind)), "NO_LEADER", "{kind}");
    }
    let refused = within(admin.clone().transfer_leader(TransferLeaderRequest::default())).await;
    assert_eq!(reason(&refused.expect_err("no majority")), "NO_LEADER");
    // The claim is queued, so the status must not say that the call had no effect.
    let ended = within(waiting).await.expect("no panic").expect_err("its renewals fail");
    assert_eq!(reason(&ended), "OUTCOME_UNKNOWN");
    let status = cluster.status(0).await.expect("status is always answered");
    assert_eq!((status.name.as_str(), status.members.len()), ("node-1", 3));
}

#[tokio::test]
async fn the_services_can_be_found_by_reflection() {
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let cluster = Cluster::start(1).await;
    let request = tonic_reflection::pb::v1::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut client = ServerReflectionClient::new(cluster.channel(0));
    let answers =
        client.server_reflection_info(tokio_stream::once(request)).await.expect("answered");
    let answer =
        within(answers.into_inner().message()).await.expect("no error").expect("an answer");
    let Some(MessageResponse::ListServicesResponse(list)) = answer.message_response else {
        panic!()
    };
    let names: Vec<_> = list.service.iter().map(|service| service.name.as_str()).collect();
    for name in [
        "leasehold.lease.v1.LeaseService",
        "leasehold.lease.v1.ClusterService",
        "grpc.health.v1.Health",
    ] {
        assert!(names.contains(&name), "{names:?}");
    }
}
