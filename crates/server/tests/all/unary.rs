//! Tests of the unary calls, with one node.

use std::time::{Duration, Instant};

use crate::common::*;
use leasehold_api::Problem;
use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_types::{Refusal, WatchRefusal};
use prost::Message;

#[tokio::test]
async fn a_free_resource_is_granted_renewed_read_and_released() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let request = acquire_long("jobs/nightly");
    let lease = granted(&mut client, request.clone()).await;
    assert_eq!((lease.resource.as_str(), lease.holder.as_str()), ("jobs/nightly", "test/1/holder"));
    assert_eq!(lease.request_id, request.request_id);
    assert!(std(lease.valid_for) <= std(lease.ttl) && std(lease.ttl) == Duration::from_secs(600));

    let items = pb::RenewRequest {
        tokens: vec![lease.token, lease.token + 100],
        request_ids: vec![lease.request_id.clone(), vec![7; 16].into()],
        max_commit_delay: None,
    };
    let renewed = within(client.renew(items)).await.expect("answered").into_inner();
    let held = |at: usize| match &renewed.results[at].result {
        Some(pb::renew_result::Result::Claim(claim)) => match &claim.state {
            Some(pb::claim::State::Lease(held)) => Some((held.token, held.request_id.len())),
            _ => None,
        },
        _ => None,
    };
    assert_eq!(
        (held(0), held(1), held(2), held(3)),
        (Some((lease.token, 0)), None, Some((lease.token, 16)), None)
    );

    let state = get(&mut client, "jobs/nightly").await;
    assert_eq!(state.lease.expect("taken").token, lease.token);
    assert_eq!(state.queue_length, 0);
    assert!(release(&mut client, &lease).await.was_held);
    assert!(!release(&mut client, &lease).await.was_held);
    assert_eq!(get(&mut client, "jobs/nightly").await.lease, None);
    assert!(granted(&mut client, acquire("jobs/nightly")).await.token > lease.token);
}

#[tokio::test]
async fn a_retried_acquire_returns_the_same_lease() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let request = acquire_long("r");
    let first = granted(&mut client, request.clone()).await;
    let again = granted(&mut client, request.clone()).await;
    assert_eq!(again.token, first.token);
    let other = pb::AcquireRequest { resource: "s".into(), ..request };
    let reused = client.acquire(other).await.expect_err("another resource");
    assert_eq!(reason(&reused), "REQUEST_REUSED");
}

#[tokio::test]
async fn acquiring_a_held_resource_fails_and_reports_the_holder() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let lease = granted(&mut client, acquire_long("r")).await;
    let refused = client.acquire(acquire("r")).await.expect_err("taken");
    assert_eq!(refused.code(), tonic::Code::Aborted);
    let Problem::Refusal(Refusal::Held { resource, by: Some(by) }) = problem(&refused) else {
        panic!("{refused:?}")
    };
    assert_eq!((resource.as_str(), by.holder.as_str()), ("r", "test/1/holder"));
    assert_eq!(by.token.get(), lease.token);
}

#[tokio::test]
async fn the_ttl_bounds_of_the_cluster_are_enforced() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let short = pb::AcquireRequest { ttl: Some(wire(Duration::from_millis(1))), ..acquire("r") };
    assert_eq!(std(granted(&mut client, short).await.ttl), TTL);
}

#[tokio::test]
async fn a_lease_that_is_not_renewed_expires() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let sent = Instant::now();
    let lease = granted(&mut client, acquire("r")).await;
    eventually("the resource is free", async || {
        get(&mut client.clone(), "r").await.lease.is_none().then_some(())
    })
    .await;
    assert!(sent.elapsed() >= TTL, "expired early, after {:?}", sent.elapsed());
    assert!(!release(&mut client, &lease).await.was_held);
}

#[tokio::test]
async fn an_unknown_token_or_a_token_for_another_resource_is_refused() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let lease = granted(&mut client, acquire_long("r")).await;
    let wrong = pb::ReleaseRequest {
        resource: "s".into(),
        token: lease.token,
        work_stopped: false,
        is_abandoned: false,
    };
    assert_eq!(reason(&client.release(wrong).await.expect_err("wrong")), "WRONG_RESOURCE");
    let unknown = pb::ReleaseRequest {
        resource: "r".into(),
        token: u64::MAX,
        work_stopped: false,
        is_abandoned: false,
    };
    assert_eq!(reason(&client.release(unknown).await.expect_err("unknown")), "TOKEN_NOT_FOUND");
    assert_eq!(get(&mut client, "r").await.lease.expect("still held").token, lease.token);
}

#[tokio::test]
async fn refusals_and_forced_releases_are_redacted_by_the_permissions_for_their_own_resource() {
    let rules = |may_force: &[&str]| {
        format!(
            "rule = [
                {{ principals = ['anonymous'], may = ['admin', 'hold'], resources = [''] }},
                {{ principals = ['anonymous'], may = ['inspect'], resources = ['any', 'open/'] }},
                {{ principals = ['anonymous'], may = ['force'], resources = {may_force:?} }},
            ]"
        )
    };
    let cluster = Cluster::start_with_access(&rules(&[""])).await;
    let (mut client, mut operator) =
        (cluster.lease(0), AdminServiceClient::new(cluster.channel(0)));
    for name in ["open/a", "open/b", "secret/a"] {
        let token = granted(&mut client, acquire_long(name)).await.token;
        for asked in ["open/other", "secret/other"] {
            let wrong = pb::ReleaseRequest {
                resource: asked.into(),
                token,
                work_stopped: false,
                is_abandoned: false,
            };
            let refused = problem(&client.release(wrong).await.expect_err("another resource"));
            let Problem::Refusal(Refusal::WrongResource { actual, .. }) = refused else {
                panic!("{refused:?}")
            };
            assert_eq!(actual.is_some(), name.starts_with("open/"), "{name} as {asked}");
        }
        let (resource, reason) = (name.into(), "stuck".into());
        let force = admin::ForceReleaseRequest { resource, token, reason, work_stopped: true };
        let forged = admin::ForceReleaseRequest { reason: "a\nb".into(), ..force.clone() };
        refused_field("reason", operator.force_release(forged).await.map(drop));
        operator.force_release(force.clone()).await.expect("released");
        operator.force_release(force).await.expect_err("it has ended");
    }

    let digest = async || cluster.status(0).await.map(|status| status.access_digest);
    let old = digest().await.expect("a status");
    std::fs::write(cluster.access_file(), rules(&["open/a", "open/c/", "secret/"])).unwrap();
    eventually("the new rules hold", async || digest().await.filter(|new| *new != old)).await;
    let forced = cluster.history("open/", false).await.forced_releases;
    let forced: Vec<_> = forced.iter().map(|it| (&*it.resource, &*it.principal)).collect();
    assert_eq!(forced, [("open/a", "anonymous"), ("open/b", "")]);

    for name in ["open/a", "open/b", "open/c/d"] {
        granted(&mut client, acquire_long(name)).await;
    }
    let resources = cluster.history("open/", false).await.resources;
    assert_eq!(Vec::from_iter(resources.iter().map(|it| it.may_force)), [true, false, true]);
    // A listing by principal needs both permissions for its whole prefix.
    for prefix in ["", "open/", "open/a", "open/b", "open/c/", "secret/"] {
        let (principal, is_allowed) = ("cn:ann".into(), prefix == "open/c/");
        let list = pb::ListRequest { prefix: prefix.into(), principal, ..Default::default() };
        let refusal = client.list(list).await.err().map(|status| reason(&status));
        assert_eq!(refusal, (!is_allowed).then_some("NOT_ALLOWED"), "{prefix:?}");
    }
}

#[tokio::test]
async fn a_holder_that_has_lost_the_permission_to_hold_cannot_change_its_note() {
    let rules = |held: &str| {
        format!(
            "rule = [
                {{ principals = ['anonymous'], may = ['admin', 'inspect'], resources = [''] }},
                {{ principals = ['anonymous'], may = ['hold'], resources = ['{held}'] }},
            ]"
        )
    };
    let cluster = Cluster::start_with_access(&rules("")).await;
    let mut client = cluster.lease(0);
    let kept = granted(&mut client, acquire_long("kept/a")).await;
    let lost = granted(&mut client, acquire_long("lost/a")).await;
    let digest = async || cluster.status(0).await.map(|status| status.access_digest);
    let old = digest().await.expect("a status");
    std::fs::write(cluster.access_file(), rules("kept/")).unwrap();
    eventually("the new rules hold", async || digest().await.filter(|new| *new != old)).await;
    for (pb::Lease { request_id, resource, .. }, is_allowed) in [(kept, true), (lost, false)] {
        let request = pb::SetNoteRequest { request_id, note: "new".into(), sequence: 0 };
        assert_eq!(within(client.set_note(request)).await.is_ok(), is_allowed, "{resource}");
    }
}

#[tokio::test]
async fn concurrent_changes_of_different_settings_all_take_effect() {
    let cluster = Cluster::start(1).await;
    let operator = AdminServiceClient::new(cluster.channel(0));
    let set = async |setting: &str, value: &str| {
        let request = admin::ConfigureRequest { setting: setting.into(), value: value.into() };
        with_retries(async || operator.clone().configure(request.clone()).await).await.settings
    };
    let names = ["claims_per_client_max", "claims_max"];
    for value in ["101", "102", "103", "104", "105"] {
        tokio::join!(set(names[0], value), set(names[1], value));
        let settings = set("", "").await;
        assert_eq!(names.map(|name| &settings[name]), [value; 2]);
    }
}

#[tokio::test]
async fn a_cancel_ends_a_lease_and_blocks_an_acquire_that_arrives_after_it() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let lease = granted(&mut client, acquire_long("r")).await;
    let cancel = pb::CancelRequest {
        request_id: lease.request_id.clone(),
        work_stopped: false,
        is_abandoned: false,
    };
    let cancelled = client.cancel(cancel).await.expect("cancelled").into_inner();
    assert!(cancelled.was_live && cancelled.released_token == lease.token);

    let late = acquire("r");
    let cancel = pb::CancelRequest {
        request_id: late.request_id.clone(),
        work_stopped: false,
        is_abandoned: false,
    };
    let cancelled = client.cancel(cancel).await.expect("remembered").into_inner();
    assert!(!cancelled.was_live && cancelled.released_token == 0);
    assert_eq!(reason(&client.acquire(late).await.expect_err("cancelled")), "ENDED");
}

#[tokio::test]
async fn list_results_are_paginated_in_byte_order() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let names = ["a/b", "b", "b/1", "b/10", "b/2", "c"];
    for name in names.iter().rev() {
        granted(&mut client, acquire_long(name)).await;
    }
    for prefix in ["", "b", "b/", "b/1", "d"] {
        for after in names.into_iter().chain(["", "b/"]) {
            let is_wanted = |name: &&str| name.starts_with(prefix) && *name > after;
            let rest: Vec<&str> = names.into_iter().filter(is_wanted).collect();
            let request = pb::ListRequest {
                prefix: prefix.into(),
                page_size: 2,
                page_token: after.into(),
                ..Default::default()
            };
            let page = with_retries(async || client.list(request.clone()).await).await;
            let found: Vec<&str> = page.resources.iter().map(|state| &*state.resource).collect();
            assert_eq!(found, rest[..rest.len().min(2)], "{request:?}");
            let next = if rest.len() > 2 { rest[1] } else { "" };
            assert!(page.next_page_token == next && page.revision > 0, "{request:?}: {page:?}");
        }
    }
}

#[tokio::test]
async fn a_large_page_ends_at_3_mib_and_the_next_one_has_the_rest() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let names: Vec<String> = (0..2_600).map(|number| format!("{number:0>250}")).collect();
    for names in names.chunks(50) {
        let acquires = names.iter().map(|name| {
            let request = pb::AcquireRequest { note: "n".repeat(1_024), ..acquire_long(name) };
            let mut client = client.clone();
            async move { granted(&mut client, request).await }
        });
        futures_util::future::join_all(acquires).await;
    }
    let request = pb::ListRequest { page_size: 10_000, ..Default::default() };
    let first = with_retries(async || client.list(request.clone()).await).await;
    assert!(first.encoded_len().abs_diff(3 << 20) < 2_000, "{}", first.encoded_len());
    let request = pb::ListRequest { page_token: first.next_page_token, ..request };
    let last = with_retries(async || client.list(request.clone()).await).await;
    assert_eq!(last.next_page_token, "");
    let found = first.resources.iter().chain(&last.resources).map(|state| &state.resource);
    assert!(found.eq(&names));
}

#[tokio::test]
async fn a_call_can_wait_longer_than_its_ttl_and_is_granted_with_a_safe_validity() {
    let cluster = Cluster::start(1).await;
    let mut holder = cluster.lease(0);
    let held = granted(&mut holder, acquire_long("r")).await;

    let mut client = cluster.lease(0);
    let sent = Instant::now();
    let waiting = tokio::spawn(async move { client.acquire(acquire_waiting_short("r")).await });
    wait_for_queue_length(&holder, "r", 1).await;
    // Waits longer than the ttl. The claim survives only because the node renews it.
    let queued = Instant::now();
    while queued.elapsed() < RENEWED_TTL * 3 / 2 {
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(get(&mut holder, "r").await.queue_length, 1);
    }
    let state = get(&mut holder, "r").await;
    assert!(
        (Duration::from_millis(1)..=std(state.held_for)).contains(&std(state.queue[0].waited_for))
    );
    release(&mut holder, &held).await;
    let lease = within(waiting).await.expect("no panic").expect("granted").into_inner().lease;
    let answered = sent.elapsed();
    let lease = lease.expect("a lease");
    assert!(lease.token > held.token);
    let valid_for = std(lease.valid_for);
    // `valid_for` counts from before the call was sent. So it is longer than one ttl, but ends at
    // most one ttl from now.
    assert!(valid_for > std(lease.ttl), "{valid_for:?} says the renewals did not count");
    assert!(valid_for > answered, "{valid_for:?} had passed when the response arrived");
    assert!(valid_for <= answered + std(lease.ttl), "{valid_for:?} after {answered:?} is too long");
}

#[tokio::test]
async fn a_long_lease_gets_its_full_ttl_after_waiting() {
    let cluster = Cluster::start(1).await;
    let mut holder = cluster.lease(0);
    let held = granted(&mut holder, acquire_long("r")).await;
    let mut client = cluster.lease(0);
    let long = acquire_waiting("r");
    let waiting = tokio::spawn(async move { client.acquire(long).await });
    wait_for_queue_length(&holder, "r", 1).await;
    release(&mut holder, &held).await;
    let lease = within(waiting).await.expect("no panic").expect("granted").into_inner().lease;
    let lease = lease.expect("a lease");
    assert!(std(lease.valid_for) >= std(lease.ttl), "{lease:?}");
}

#[tokio::test]
async fn a_waiting_call_times_out_at_its_wait_limit() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    granted(&mut client, acquire_long("r")).await;
    let wait = Some(wire(Duration::from_millis(300)));
    let over = within(client.acquire(pb::AcquireRequest { wait, ..acquire("r") })).await;
    let over = over.expect_err("the wait is over");
    assert_eq!((over.code(), reason(&over)), (tonic::Code::Aborted, "WAIT_OVER"));
    assert_eq!(get(&mut client, "r").await.queue_length, 0);
}

#[tokio::test]
async fn a_waiting_call_fails_when_its_claim_is_cancelled() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    granted(&mut client, acquire_long("r")).await;
    let request = acquire_waiting("r");
    let cancel = pb::CancelRequest {
        request_id: request.request_id.clone(),
        work_stopped: false,
        is_abandoned: false,
    };
    let mut other = cluster.lease(0);
    let waiting = tokio::spawn(async move { other.acquire(request).await });
    wait_for_queue_length(&client, "r", 1).await;
    let cancelled = client.cancel(cancel).await.expect("cancelled").into_inner();
    assert!(cancelled.was_live && cancelled.released_token == 0);
    let ended = within(waiting).await.expect("no panic").expect_err("cancelled");
    assert_eq!(reason(&ended), "ENDED");
}

#[tokio::test]
async fn a_closed_call_is_marked_before_a_poll_that_has_reached_its_deadline() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    granted(&mut client, acquire_long("r")).await;
    let call = |holder: &str, timeout| {
        let claim = pb::AcquireRequest { holder: holder.into(), ..acquire_waiting("r") };
        let (mut request, mut caller) = (tonic::Request::new(claim), cluster.lease(0));
        request.set_timeout(timeout);
        tokio::spawn(async move { caller.acquire(request).await })
    };
    let closed = call("closed", TIMEOUT);
    wait_for_queue_length(&client, "r", 1).await;
    let mut watch = open_watch(&mut client, pb::WatchRequest::default()).await.expect("a watch");
    within(call("poll", TTL)).await.expect("no panic").expect_err("the deadline has passed");
    closed.abort();
    let mut marked = Vec::new();
    while marked.len() < 2 {
        let events = within(watch.message()).await.expect("no error").expect("open").events;
        let marks = events.into_iter().filter(|it| it.kind() == pb::EventKind::Disconnected);
        marked.extend(marks.map(|event| event.holder));
    }
    assert_eq!(marked, ["closed", "poll"]);
}

#[tokio::test]
async fn the_pending_renewal_of_a_closed_connection_does_not_keep_its_waiter_connected() {
    use tokio::io::AsyncWriteExt;
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let rounds = std::sync::atomic::AtomicU8::new(1);
    // A round fails if a pulse takes the renewal along before the disconnect.
    eventually("a waiter that is marked", async || {
        let round = rounds.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let resource = format!("r{round}");
        granted(&mut client, acquire_long(&resource)).await;
        let mut id = vec![0; 16];
        id[2] = round;
        let base64 = format!("AAA{}AAAAAAAAAAAAAAAAAA==", char::from(b'A' + round));
        let claim = pb::AcquireRequest { request_id: id.into(), ..acquire_waiting(&resource) };
        let mut caller = cluster.lease(0);
        let call = tokio::spawn(async move { caller.acquire(claim).await });
        wait_for_queue_length(&client, &resource, 1).await;

        let body = format!(r#"{{"requestIds": ["{base64}"], "maxCommitDelay": "0.25s"}}"#);
        let request = format!(
            "POST /leasehold.lease.v1.LeaseService/Renew HTTP/1.1\r\nHost: 127.0.0.1\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let address = ("127.0.0.1", cluster.ports(0)[0]);
        let mut connection = tokio::net::TcpStream::connect(address).await.unwrap();
        connection.write_all(request.as_bytes()).await.unwrap();
        // A new connection needs more round trips than the node needs to read the renewal.
        cluster.status(0).await;
        drop(connection);
        call.abort();
        let is_marked =
            async { while !get(&mut client, &resource).await.queue[0].is_disconnected {} };
        tokio::time::timeout(TTL, is_marked).await.ok()
    })
    .await;
}

#[tokio::test]
async fn a_non_waiting_retry_attaches_to_the_waiting_claim_with_the_same_request_id() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let held = granted(&mut client, acquire_long("r")).await;
    let request = acquire_waiting("r");
    let repeat = pb::AcquireRequest { wait: None, ..request.clone() };
    let (mut one, mut two) = (cluster.lease(0), cluster.lease(0));
    let first = tokio::spawn(async move { granted(&mut one, request).await });
    wait_for_queue_length(&client, "r", 1).await;
    let second = tokio::spawn(async move { granted(&mut two, repeat).await });
    release(&mut client, &held).await;
    let (first, second) = (within(first).await.expect("ok"), within(second).await.expect("ok"));
    assert_eq!(first.token, second.token);
}

#[tokio::test]
async fn a_waiting_call_above_the_limit_is_refused_as_not_applied() {
    let cluster = Cluster::start_with(1, |limits| limits.waiting_calls_max = 1).await;
    let mut client = cluster.lease(0);
    granted(&mut client, acquire_long("r")).await;
    let mut other = cluster.lease(0);
    let waiting = tokio::spawn(async move { other.acquire(acquire_waiting("r")).await });
    wait_for_queue_length(&client, "r", 1).await;
    let full = client.acquire(acquire_waiting("r")).await.expect_err("full");
    assert_eq!((full.code(), reason(&full)), (tonic::Code::ResourceExhausted, "QUEUE_FULL"));
    assert!(problem(&full).surely_not_applied());
    assert_eq!(get(&mut client, "r").await.queue_length, 1);
    granted(&mut client, acquire_waiting("free")).await;
    waiting.abort();
}

#[tokio::test]
async fn a_queued_claim_keeps_its_turn_if_a_new_waiter_fills_the_limit_between_its_polls() {
    let cluster = Cluster::start_with(1, |limits| limits.waiting_calls_max = 1).await;
    let (mut client, mut other, mut poller) =
        (cluster.lease(0), cluster.lease(0), cluster.lease(0));
    let held = granted(&mut client, acquire_long("r")).await;
    let old = pb::AcquireRequest { holder: "old".into(), ..acquire_waiting("r") };
    let batch = pb::BatchRequest { cancels: Vec::new(), acquires: vec![old.clone()] };
    within(client.batch(batch)).await.expect("queued");
    let new = tokio::spawn(async move { granted(&mut other, acquire_waiting("r")).await });
    wait_for_queue_length(&client, "r", 2).await;
    wait_for_disconnected(&client, "r", &["old"]).await;
    let poll = tokio::spawn(async move { granted(&mut poller, old).await });
    wait_for_disconnected(&client, "r", &[]).await;
    release(&mut client, &held).await;
    let first = within(poll).await.expect("granted");
    assert!(!new.is_finished());
    release(&mut client, &first).await;
    assert!(within(new).await.expect("granted").token > first.token);
}

#[tokio::test]
async fn every_invalid_field_is_reported_without_side_effects() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let before = granted(&mut client, acquire_long("before")).await;
    let long = "x".repeat(257);
    let duration = |seconds, nanos| Some(prost_types::Duration { seconds, nanos });

    let good = acquire("r");
    let acquires = [
        ("resource", pb::AcquireRequest { resource: String::new(), ..good.clone() }),
        ("resource", pb::AcquireRequest { resource: long.clone(), ..good.clone() }),
        ("resource", pb::AcquireRequest { resource: "a\u{7}".into(), ..good.clone() }),
        ("holder", pb::AcquireRequest { holder: long.clone(), ..good.clone() }),
        ("holder", pb::AcquireRequest { holder: "a\nb".into(), ..good.clone() }),
        ("request_id", pb::AcquireRequest { request_id: vec![1; 15].into(), ..good.clone() }),
        ("request_id", pb::AcquireRequest { request_id: vec![].into(), ..good.clone() }),
        ("ttl", pb::AcquireRequest { ttl: None, ..good.clone() }),
        ("ttl", pb::AcquireRequest { ttl: duration(0, 0), ..good.clone() }),
        ("ttl", pb::AcquireRequest { ttl: duration(-1, 0), ..good.clone() }),
        ("ttl", pb::AcquireRequest { ttl: duration(i64::MAX, 0), ..good.clone() }),
        ("wait", pb::AcquireRequest { wait: duration(0, -1), ..good.clone() }),
        ("wait", pb::AcquireRequest { wait: duration(86_401, 0), ..good }),
    ];
    for (field, request) in acquires {
        refused_field(field, client.acquire(request).await.map(drop));
    }
    let renews = [
        ("tokens", vec![], vec![]),
        ("tokens[1]", vec![1, 0], vec![]),
        ("tokens", vec![1; 10_001], vec![]),
        ("request_ids[0]", vec![], vec![vec![1; 17].into()]),
    ];
    for (field, tokens, request_ids) in renews {
        refused_field(
            field,
            client
                .renew(pb::RenewRequest { tokens, request_ids, max_commit_delay: None })
                .await
                .map(drop),
        );
    }
    let releases =
        [("resource", String::new(), 1), ("token", "r".into(), 0), ("resource", long.clone(), 1)];
    for (field, resource, token) in releases {
        refused_field(
            field,
            client
                .release(pb::ReleaseRequest {
                    resource,
                    token,
                    work_stopped: false,
                    is_abandoned: false,
                })
                .await
                .map(drop),
        );
    }
    let cancel = pb::CancelRequest {
        request_id: vec![1; 3].into(),
        work_stopped: false,
        is_abandoned: false,
    };
    refused_field("request_id", client.cancel(cancel).await.map(drop));
    refused_field(
        "resource",
        client.get(pb::GetRequest { resource: long.clone() }).await.map(drop),
    );
    for seconds in [-1, 367 * 86_400, i64::MAX] {
        let grace_period = Some(prost_types::Duration { seconds, nanos: 0 });
        let init = admin::InitRequest { first_token: 1, grace_period, ..Default::default() };
        let refused = AdminServiceClient::new(cluster.channel(0)).init(init).await;
        refused_field("grace_period", refused.map(drop));
    }
    let lists = [
        ("prefix", pb::ListRequest { prefix: long.clone(), ..Default::default() }),
        ("page_size", pb::ListRequest { page_size: 10_001, ..Default::default() }),
        ("page_token", pb::ListRequest { page_token: long.clone(), ..Default::default() }),
    ];
    for (field, request) in lists {
        refused_field(field, client.list(request).await.map(drop));
    }
    let watch = pb::WatchRequest { prefix: long, after_revision: None, exact: false };
    refused_field("prefix", client.watch(watch).await.map(drop));

    assert_eq!(
        get(&mut client, "r").await,
        pb::ResourceState { resource: "r".into(), ..Default::default() }
    );
    // Only grants issue tokens, so the next token proves that nothing was granted in between.
    assert_eq!(granted(&mut client, acquire("r")).await.token, before.token + 1);
}

#[track_caller]
fn refused_field(field: &str, answer: Result<(), tonic::Status>) {
    let status = answer.expect_err(field);
    assert_eq!(status.code(), tonic::Code::InvalidArgument, "{field}: {status:?}");
    let Problem::BadField(bad) = problem(&status) else { panic!("{field}: {status:?}") };
    assert_eq!(bad.field, field);
    assert!(status.message().contains(field), "{status:?}");
}

#[tokio::test]
async fn a_leadership_transfer_without_a_successor_fails() {
    let cluster = Cluster::start(1).await;
    let mut admin = AdminServiceClient::new(cluster.channel(0));
    let failure = eventually("the node serves", async || {
        let answer = admin.transfer_leader(admin::TransferLeaderRequest::default()).await;
        Some(reason(&answer.expect_err("no other voter"))).filter(|it| *it != "NO_LEADER")
    });
    assert_eq!(failure.await, "OUTCOME_UNKNOWN");
}

#[tokio::test]
async fn a_revision_from_the_future_cannot_be_watched() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let request =
        pb::WatchRequest { prefix: String::new(), after_revision: Some(u64::MAX), exact: false };
    let refused = client.watch(request).await.expect_err("the future");
    assert_eq!(refused.code(), tonic::Code::OutOfRange);
    let Problem::Watch(WatchRefusal::InFuture { asked, .. }) = problem(&refused) else {
        panic!("{refused:?}")
    };
    assert_eq!(asked, u64::MAX);
}

#[tokio::test]
async fn unknown_compression_and_oversized_requests_get_actionable_errors() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let encoded = |encoding: &str| {
        let mut request = tonic::Request::new(acquire("jobs/a"));
        request.metadata_mut().insert("grpc-encoding", encoding.parse().unwrap());
        request
    };
    let refused = client.acquire(encoded("zstd")).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Unimplemented);
    assert_eq!(refused.metadata().get("grpc-accept-encoding").unwrap(), "gzip,identity");

    let refused = client.acquire(acquire(&"a".repeat(2 << 20))).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::OutOfRange);
    assert!(refused.message().contains("message_bytes_max"), "{refused}");

    client.acquire(encoded("identity")).await.unwrap();
}

#[tokio::test]
async fn calls_and_sessions_accept_gzip_within_the_size_limit() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0).send_compressed(tonic::codec::CompressionEncoding::Gzip);
    granted(&mut client, acquire("a")).await;
    let (mut session, _) = crate::session::Session::open(&mut client).await;
    let claim = |name: &str| pb::session_request::Command::Acquire(Box::new(acquire(name)));
    crate::session::lease_of(session.ask(claim("b")).await);

    let long = "a".repeat(1 << 20);
    let refused = client.acquire(acquire(&long)).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::OutOfRange);
    assert!(refused.message().contains("message_bytes_max"), "{refused}");
    session.send(claim(&long)).await;
    let end = loop {
        if let Err(end) = session.next().await.map(|message| message.expect("an error")) {
            break end;
        }
    };
    assert!(end.message().contains("message_bytes_max"), "{end}");
}
