//! Tests of session streams, with one node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::common::*;
use leasehold_api::pb::admin::v1::ConfigureRequest;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::{COMMIT_DELAY_MAX, Failure, Problem, duration_from_std};
use leasehold_limits::table::SUBSCRIPTIONS_PER_CLAIM;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Status, Streaming};

pub(crate) struct Session {
    sender: Option<mpsc::Sender<pb::SessionRequest>>,
    stream: Streaming<pb::SessionResponse>,
    attempt: u64,
}

impl Session {
    pub(crate) async fn open(client: &mut Lease) -> (Self, pb::SessionWelcome) {
        let (sender, requests) = mpsc::channel(1_024);
        let stream = within(client.session(ReceiverStream::new(requests))).await.expect("open");
        let mut session = Self { sender: Some(sender), stream: stream.into_inner(), attempt: 0 };
        let first = session.next().await.expect("a first message").expect("no end");
        let Some(Message::Welcome(welcome)) = first.message else { panic!("{first:?}") };
        (session, *welcome)
    }

    /// Closes the request stream, and waits until the node has ended the session.
    pub(crate) async fn close(mut self) {
        self.sender = None;
        while self.next().await.expect("no error").is_some() {}
    }

    pub(crate) async fn send(&mut self, command: Command) -> u64 {
        self.attempt += 1;
        let request = pb::SessionRequest { attempt: self.attempt, command: Some(command) };
        self.send_raw(request).await;
        self.attempt
    }

    async fn send_raw(&self, request: pb::SessionRequest) {
        within(self.sender.as_ref().expect("open").send(request)).await.expect("taken");
    }

    pub(crate) async fn next(&mut self) -> Result<Option<pb::SessionResponse>, Status> {
        within(self.stream.message()).await
    }

    /// The response to an attempt. Skips the messages that the node sends without a request.
    async fn answer(&mut self, attempt: u64) -> Message {
        loop {
            let next = self.next().await.expect("no error").expect("no end");
            if next.attempt == attempt {
                return next.message.expect("a message");
            }
        }
    }

    pub(crate) async fn ask(&mut self, command: Command) -> Message {
        let attempt = self.send(command).await;
        self.answer(attempt).await
    }

    pub(crate) async fn next_pushed_event(&mut self) -> pb::Event {
        loop {
            let next = self.next().await.expect("no error").expect("no end");
            if let Some(Message::Pushed(event)) = next.message {
                assert_eq!(next.attempt, 0);
                return *event;
            }
        }
    }
}

pub(crate) fn lease_of(message: Message) -> pb::Lease {
    match message {
        Message::Acquired(pb::SessionAcquired {
            claim: Some(pb::Claim { state: Some(pb::claim::State::Lease(lease)) }),
            ..
        }) => *lease,
        other => panic!("{other:?}"),
    }
}

fn place_of(message: Message) -> u64 {
    match message {
        Message::Acquired(pb::SessionAcquired {
            claim: Some(pb::Claim { state: Some(pb::claim::State::Waiting(waiting)) }),
            ..
        }) => waiting.position,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn failure_of(message: Message) -> Problem {
    match message {
        Message::Failed(failure) => Failure::from(*failure).problem(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn the_welcome_message_includes_the_leader_and_the_request_id_retention() {
    let cluster = Cluster::start(1).await;
    let (_session, welcome) = Session::open(&mut cluster.lease(0)).await;
    let status = cluster.status(0).await.expect("a status");
    assert!(status.cluster_id.starts_with("test-") && welcome.cluster_id == status.cluster_id);
    assert_eq!((welcome.node_id, welcome.leader_id), (status.node_id, status.node_id));
    let members = status.members;
    assert_eq!(welcome.leader_address, members[0].client_address);
    assert_eq!(std(welcome.request_id_retention), Duration::from_secs(7));
    assert_eq!(welcome.member_addresses, [welcome.leader_address]);

    let set = ConfigureRequest { setting: "request_id_retention".into(), value: "9s".into() };
    AdminServiceClient::new(cluster.channel(0)).configure(set).await.expect("changed");
    let (_session, welcome) = Session::open(&mut cluster.lease(0)).await;
    assert_eq!(std(welcome.request_id_retention), Duration::from_secs(9));
}

#[tokio::test]
async fn a_disconnect_marks_only_the_waiting_claims_whose_last_request_was_on_that_connection() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let named = |holder: &str| pb::AcquireRequest { holder: holder.into(), ..acquire_waiting("r") };
    let claims = ["holds", "dead", "renewed", "repeated"].map(named);
    let (mut old, _) = Session::open(&mut cluster.lease(0)).await;
    for claim in &claims {
        old.ask(Command::Acquire(Box::new(claim.clone()))).await;
    }
    let (mut caller, unary) = (cluster.lease(0), named("dead call"));
    let call = tokio::spawn(async move { caller.acquire(unary).await });
    wait_for_queue_length(&client, "r", 4).await;

    // A client that switches nodes uses its new connection before it closes the old one.
    let (mut new, _) = Session::open(&mut client).await;
    let request_ids = vec![claims[2].request_id.clone()];
    new.ask(Command::Renew(pb::RenewRequest {
        tokens: vec![],
        request_ids,
        max_commit_delay: None,
    }))
    .await;
    new.ask(Command::Acquire(Box::new(claims[3].clone()))).await;
    let request_ids = vec![claims[1].request_id.clone()];
    old.ask(Command::Renew(pb::RenewRequest {
        tokens: vec![],
        request_ids,
        max_commit_delay: None,
    }))
    .await;
    drop(old);
    call.abort();

    wait_for_disconnected(&client, "r", &["dead", "dead call"]).await;

    let held = get(&mut client, "r").await.lease.expect("a disconnect ends no lease");
    release(&mut client, &held).await;
    let state = get(&mut client, "r").await;
    assert_eq!(state.lease.expect("held").holder, "renewed");
    let queue = Vec::from_iter(state.queue.iter().map(|it| &it.holder));
    assert_eq!(queue, ["dead", "repeated", "dead call"]);
}

#[tokio::test]
async fn a_claim_is_marked_although_its_request_was_in_flight_at_the_disconnect() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    // The disconnect races with the responses. The node splits and throttles large renewals.
    for (round, items) in [1; 20].into_iter().chain([1_000; 5]).enumerate() {
        let resource = format!("r{round}");
        granted(&mut client, acquire_long(&resource)).await;
        let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
        let claim = pb::AcquireRequest { holder: "dead".into(), ..acquire_waiting(&resource) };
        let request_ids = vec![claim.request_id.clone(); items];
        let renew = pb::RenewRequest { tokens: vec![], request_ids, max_commit_delay: None };
        session.ask(Command::Acquire(Box::new(claim))).await;
        for _ in 0..20 {
            session.send(Command::Renew(renew.clone())).await;
        }
        // The node answers a malformed request without the log. It has read the renewals by then.
        session.ask(Command::Renew(pb::RenewRequest::default())).await;
        drop(session);
        wait_for_disconnected(&client, &resource, &["dead"]).await;
    }
}

/// An applied renewal would prevent the first mark, so a grant could still choose the dead waiter.
#[tokio::test]
async fn the_delayed_renewal_of_a_waiter_is_not_applied_after_its_disconnect() {
    let cluster = Cluster::start(1).await;
    let rounds = AtomicU64::new(0);
    // A round fails if a pulse takes the renewal along before the disconnect.
    eventually("a renewal that is withdrawn", async || {
        let resource = format!("r{}", rounds.fetch_add(1, Ordering::Relaxed));
        let (mut client, ttl) = (cluster.lease(0), Some(wire(Duration::from_secs(30))));
        let held = granted(&mut client, pb::AcquireRequest { ttl, ..acquire(&resource) }).await;
        let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
        let claim = pb::AcquireRequest { holder: "dead".into(), ttl, ..acquire_waiting(&resource) };
        let request_ids = vec![claim.request_id.clone()];
        session.ask(Command::Acquire(Box::new(claim))).await;
        // Now the holder's deadline is the later one, unless the waiter is renewed too.
        let renew = pb::RenewRequest { tokens: vec![held.token], ..Default::default() };
        within(client.renew(renew)).await.expect("renewed");
        let max_commit_delay = Some(wire(COMMIT_DELAY_MAX));
        let renew = pb::RenewRequest { tokens: Vec::new(), request_ids, max_commit_delay };
        session.send(Command::Renew(renew)).await;
        // The node answers a malformed request without the log. It has read the renewal by then.
        session.ask(Command::Renew(pb::RenewRequest::default())).await;
        drop(session);
        wait_for_disconnected(&client, &resource, &["dead"]).await;
        let state = get(&mut client, &resource).await;
        let (waiter, holder) = (state.queue[0].valid_for?, state.lease?.valid_for?);
        ((waiter.seconds, waiter.nanos) < (holder.seconds, holder.nanos)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_live_client_is_told_when_its_claim_is_marked() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    granted(&mut client, acquire_long("r")).await;
    let claim = acquire_waiting("r");
    let (mut caller, unary) = (cluster.lease(0), claim.clone());
    let call = tokio::spawn(async move { caller.acquire(unary).await });
    wait_for_queue_length(&client, "r", 1).await;
    let (mut live, _) = Session::open(&mut client).await;
    live.ask(Command::Acquire(Box::new(claim.clone()))).await;
    // A delayed attempt arrives last, on a connection that the client has given up.
    let (mut stale, _) = Session::open(&mut cluster.lease(0)).await;
    stale.ask(Command::Acquire(Box::new(claim))).await;
    drop(stale);

    assert_eq!(live.next_pushed_event().await.kind(), pb::EventKind::Disconnected);
    let ended = within(call).await.expect("no panic").expect_err("the resource is held");
    assert!(reason(&ended) == "OUTCOME_UNKNOWN" && ended.message().contains("retry"), "{ended:?}");
}

#[tokio::test]
async fn every_response_carries_the_attempt_number_of_its_request() {
    let cluster = Cluster::start(1).await;
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    let lease = lease_of(session.ask(Command::Acquire(Box::new(acquire_long("r")))).await);
    let renew =
        pb::RenewRequest { tokens: vec![lease.token], request_ids: vec![], max_commit_delay: None };
    let Message::Renewed(renewed) = session.ask(Command::Renew(renew)).await else { panic!() };
    assert_eq!(renewed.results.len(), 1);
    let release = pb::ReleaseRequest {
        resource: "r".into(),
        token: lease.token,
        work_stopped: false,
        is_abandoned: false,
    };
    let Message::Released(released) = session.ask(Command::Release(release)).await else {
        panic!()
    };
    assert!(released.was_held);
    let cancel = pb::CancelRequest {
        request_id: lease.request_id,
        work_stopped: false,
        is_abandoned: false,
    };
    let Message::Cancelled(cancelled) = session.ask(Command::Cancel(cancel)).await else {
        panic!()
    };
    assert!(!cancelled.was_live);
}

#[tokio::test]
async fn a_waiting_claim_gets_an_immediate_response_and_then_grant_and_end_events() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let held = granted(&mut client, acquire_long("r")).await;
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    let request = acquire_waiting_short("r");
    assert_eq!(place_of(session.ask(Command::Acquire(Box::new(request.clone()))).await), 1);
    release(&mut client, &held).await;
    let event = session.next_pushed_event().await;
    assert_eq!((event.kind(), &event.request_id), (pb::EventKind::Granted, &request.request_id));
    assert!(event.token > held.token);
    let grant = leasehold_access::Grant { resource: "r", token: event.token, is_shared: false };
    let proof = cluster.proof_key().await.prove(&grant);
    assert_eq!(event.proof.as_deref(), Some(&proof.as_bytes()[..]));
    // The lease expires because the test does not renew it.
    let end = session.next_pushed_event().await;
    assert_eq!((end.kind(), end.token), (pb::EventKind::Expired, event.token));
}

#[tokio::test]
async fn renewing_a_claim_subscribes_the_session_to_it() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let held = granted(&mut client, acquire_long("r")).await;
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    for _ in 0..3 {
        let renew = pb::RenewRequest {
            tokens: vec![held.token],
            request_ids: vec![],
            max_commit_delay: None,
        };
        assert!(matches!(session.ask(Command::Renew(renew)).await, Message::Renewed(_)));
    }
    release(&mut client, &held).await;
    let event = session.next_pushed_event().await;
    assert_eq!((event.kind(), event.token), (pb::EventKind::Released, held.token));
    // Three renewals subscribe the session only once, so the next event is about another resource.
    let other = lease_of(session.ask(Command::Acquire(Box::new(acquire_long("s")))).await);
    let by_token =
        pb::RenewRequest { tokens: vec![other.token], request_ids: vec![], max_commit_delay: None };
    session.ask(Command::Renew(by_token)).await;
    release(&mut client, &other).await;
    assert_eq!(session.next_pushed_event().await.request_id, other.request_id);
}

#[tokio::test]
async fn a_session_that_lost_its_subscription_resubscribes_at_the_next_renewal() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let held = granted(&mut client, acquire_long("r")).await;
    let renew = Command::Renew(pb::RenewRequest {
        tokens: vec![held.token],
        request_ids: vec![],
        max_commit_delay: None,
    });
    // The last subscription evicts the first.
    let mut sessions = Vec::new();
    for _ in 0..=SUBSCRIPTIONS_PER_CLAIM.value {
        let (mut session, _) = Session::open(&mut client).await;
        assert!(matches!(session.ask(renew.clone()).await, Message::Renewed(_)));
        sessions.push(session);
    }
    let [first, .., last] = &mut sessions[..] else { panic!("too few sessions") };
    // The hub handles subscriptions in order, so this event arrives after the eviction.
    let other = lease_of(last.ask(Command::Acquire(Box::new(acquire_long("s")))).await);
    release(&mut client, &other).await;
    last.next_pushed_event().await;

    assert!(matches!(first.ask(renew).await, Message::Renewed(_)));
    release(&mut client, &held).await;
    assert_eq!(first.next_pushed_event().await.token, held.token);
}

#[tokio::test]
async fn a_release_is_pushed_to_all_subscribed_sessions_except_its_sender() {
    let cluster = Cluster::start(1).await;
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    let (mut other, _) = Session::open(&mut cluster.lease(0)).await;
    let lease = lease_of(session.ask(Command::Acquire(Box::new(acquire_long("r")))).await);
    let renew =
        pb::RenewRequest { tokens: vec![lease.token], request_ids: vec![], max_commit_delay: None };
    assert!(matches!(other.ask(Command::Renew(renew)).await, Message::Renewed(_)));
    let next = lease_of(session.ask(Command::Acquire(Box::new(acquire_long("s")))).await);
    let release = pb::ReleaseRequest {
        resource: "r".into(),
        token: lease.token,
        work_stopped: false,
        is_abandoned: false,
    };
    assert!(matches!(session.ask(Command::Release(release)).await, Message::Released(_)));
    let event = other.next_pushed_event().await;
    assert_eq!((event.kind(), event.token), (pb::EventKind::Released, lease.token));
    // The first session receives no event about its own release. Its next event is about the next
    // lease.
    crate::common::release(&mut cluster.lease(0), &next).await;
    assert_eq!(session.next_pushed_event().await.token, next.token);
}

#[tokio::test]
async fn only_a_successful_release_unsubscribes_a_session_from_a_new_lease() {
    let cluster = Cluster::start(1).await;
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    let release = |resource: &str, token| {
        Command::Release(pb::ReleaseRequest {
            resource: resource.into(),
            token,
            work_stopped: false,
            is_abandoned: false,
        })
    };
    for _ in 0..20 {
        let token =
            lease_of(session.ask(Command::Acquire(Box::new(acquire_long("r")))).await).token;
        let renew =
            pb::RenewRequest { tokens: vec![token], request_ids: vec![], max_commit_delay: None };
        session.send(Command::Renew(renew)).await;
        assert!(matches!(session.ask(release("r", token)).await, Message::Released(_)));
        let kept = lease_of(session.ask(Command::Acquire(Box::new(acquire_long("s")))).await);
        failure_of(session.ask(release("r", kept.token)).await);
        crate::common::release(&mut cluster.lease(0), &kept).await;
        assert_eq!(session.next_pushed_event().await.token, kept.token);
    }
}

#[tokio::test]
async fn a_lease_survives_a_broken_session() {
    let cluster = Cluster::start_with(1, |limits| limits.sessions_max = 1).await;
    let mut client = cluster.lease(0);
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    let lease = lease_of(session.ask(Command::Acquire(Box::new(acquire_long("r")))).await);
    drop(session);
    // Either the node has already ended the first session, or the new session evicts it.
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    let renew =
        pb::RenewRequest { tokens: vec![lease.token], request_ids: vec![], max_commit_delay: None };
    assert!(matches!(session.ask(Command::Renew(renew)).await, Message::Renewed(_)));
    assert_eq!(get(&mut client, "r").await.lease.expect("held").token, lease.token);
}

#[tokio::test]
async fn a_refused_or_invalid_request_does_not_end_the_session() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    granted(&mut client, acquire_long("r")).await;
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    let refused = failure_of(session.ask(Command::Acquire(Box::new(acquire("r")))).await);
    assert_eq!(refused.reason(), "HELD");

    let id = bytes::Bytes::from(vec![1; 3]);
    let bad = [
        (
            "resource",
            Command::Acquire(Box::new(pb::AcquireRequest {
                resource: String::new(),
                ..acquire("r")
            })),
        ),
        ("ttl", Command::Acquire(Box::new(pb::AcquireRequest { ttl: None, ..acquire("r") }))),
        (
            "request_id",
            Command::Acquire(Box::new(pb::AcquireRequest {
                request_id: id.clone(),
                ..acquire("r")
            })),
        ),
        ("tokens", Command::Renew(pb::RenewRequest::default())),
        (
            "token",
            Command::Release(pb::ReleaseRequest {
                resource: "r".into(),
                token: 0,
                work_stopped: false,
                is_abandoned: false,
            }),
        ),
        (
            "request_id",
            Command::Cancel(pb::CancelRequest {
                request_id: id,
                work_stopped: false,
                is_abandoned: false,
            }),
        ),
    ];
    for (field, command) in bad {
        let Problem::BadField(bad) = failure_of(session.ask(command).await) else {
            panic!("{field}")
        };
        assert_eq!(bad.field, field);
    }
    session.send_raw(pb::SessionRequest { attempt: 77, command: None }).await;
    let Problem::BadField(bad) = failure_of(session.answer(77).await) else { panic!("no command") };
    assert_eq!(bad.field, "command");
    lease_of(session.ask(Command::Acquire(Box::new(acquire("s")))).await);
}

#[tokio::test]
async fn an_unnumbered_or_oversized_message_ends_the_stream_after_pending_responses() {
    let cluster = Cluster::start(1).await;
    let large = Some(Command::Acquire(Box::new(acquire(&"x".repeat(5 << 20)))));
    for (attempt, command, why) in [(0, None, "attempt"), (2, large, "message_bytes_max")] {
        let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
        let earlier = session.send(Command::Acquire(Box::new(acquire_long(why)))).await;
        session.send_raw(pb::SessionRequest { attempt, command }).await;
        lease_of(session.answer(earlier).await);
        let end = session.next().await.expect_err("the stream ends");
        assert!(end.message().contains(why), "{end:?}");
        if attempt == 0 {
            let Problem::BadField(bad) = problem(&end) else { panic!("{end:?}") };
            assert_eq!(bad.field, "attempt");
        }
    }
}

#[tokio::test]
async fn a_half_closed_session_gets_its_last_responses_and_ends_cleanly() {
    let cluster = Cluster::start(1).await;
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    let attempt = session.send(Command::Acquire(Box::new(acquire("r")))).await;
    session.sender = None;
    lease_of(session.answer(attempt).await);
    while let Some(said) = session.next().await.expect("no error") {
        assert_eq!(said.attempt, 0);
    }
}

#[tokio::test]
async fn attempts_above_the_limit_fail_immediately_but_renewals_succeed() {
    let cluster = Cluster::start_with(1, |limits| limits.session_attempts_max = 1).await;
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    let lease = lease_of(session.ask(Command::Acquire(Box::new(acquire_long("r")))).await);
    let mut acquires = Vec::new();
    for number in 0..40 {
        acquires
            .push(session.send(Command::Acquire(Box::new(acquire(&format!("r/{number}"))))).await);
    }
    let renew =
        pb::RenewRequest { tokens: vec![lease.token], request_ids: vec![], max_commit_delay: None };
    let renewal = session.send(Command::Renew(renew)).await;
    let (mut full, mut renewed, mut answered) = (0, false, 0);
    while answered < acquires.len() + 1 {
        let said = session.next().await.expect("no error").expect("no end");
        answered += usize::from(said.attempt != 0);
        match said.message.expect("a message") {
            Message::Failed(failure) => {
                let problem = Failure::from(*failure).problem();
                assert_eq!(problem.reason(), "QUEUE_FULL");
                assert!(problem.surely_not_applied() && said.attempt != renewal);
                full += 1;
            }
            Message::Renewed(_) => renewed = said.attempt == renewal,
            _ => {}
        }
    }
    assert!(renewed && full > 0, "renewed: {renewed}, full: {full}");
}

#[tokio::test]
async fn renewals_from_a_client_that_stops_reading_apply_until_its_stream_is_closed() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    let request = acquire_waiting_short("r");
    let lease = lease_of(session.ask(Command::Acquire(Box::new(request))).await);
    // From here on the test reads no responses. Each of these responses is larger than half a
    // megabyte.
    let unknown = |tokens| {
        Command::Renew(pb::RenewRequest { tokens, request_ids: vec![], max_commit_delay: None })
    };
    let own = || unknown(vec![lease.token]);
    for _ in 0..5 {
        session.send(unknown((1_000_000..1_005_000).collect())).await;
        session.send(own()).await;
    }
    // If the unread responses delayed the renewals, the lease would expire in this time.
    let started = tokio::time::Instant::now();
    while started.elapsed() < RENEWED_TTL * 5 / 4 {
        session.send(own()).await;
        tokio::time::sleep(TTL / 8).await;
        let state = get(&mut client, "r").await;
        assert_eq!(state.lease.expect("still held").token, lease.token);
    }
    for _ in 0..100 {
        session.send(unknown((1_000_000..1_005_000).collect())).await;
    }
    eventually("the stream is ended, so its renewals have no effect", async || {
        session.send(unknown((1_000_000..1_001_000).collect())).await;
        session.send(own()).await;
        get(&mut cluster.lease(0), "r").await.lease.is_none().then_some(())
    })
    .await;
    let end = loop {
        match session.next().await {
            Ok(said) => assert!(said.is_some(), "an end without a status"),
            Err(status) => break status,
        }
    };
    assert_eq!(reason(&end), "OUTCOME_UNKNOWN");
    assert!(end.message().contains("not read"), "{end:?}");
}

/// The cluster has no lease, so no other log entry ends a delay early.
#[tokio::test]
async fn each_node_delays_a_renewal_as_long_as_its_client_allows_and_reports_that_delay() {
    let renew = |delay: Option<Duration>| pb::RenewRequest {
        tokens: vec![1],
        request_ids: Vec::new(),
        max_commit_delay: delay.map(duration_from_std),
    };
    let delay_in = |message| {
        let Message::Renewed(response) = message else { panic!("{message:?}") };
        response.commit_delay
    };
    let cluster = Cluster::start_with(3, |limits| limits.session_renewals_max = 4).await;
    let (short, long) = (Some(Duration::from_millis(20)), Some(Duration::from_secs(3_600)));
    for node in 0..3 {
        let mut client = cluster.lease(node);
        within(client.renew(renew(None))).await.expect("a response");
        let (mut session, _) = Session::open(&mut client).await;
        for (allowed, used) in [(None, None), (short, short), (long, Some(COMMIT_DELAY_MAX))] {
            let used = used.map(duration_from_std);
            let unary = within(client.renew(renew(allowed))).await.expect("a response");
            assert_eq!(unary.into_inner().commit_delay, used);
            assert_eq!(delay_in(session.ask(Command::Renew(renew(allowed))).await), used);
        }
        // Delayed renewals use only half of the session's limit.
        let is_undelayed = async || {
            let (mut session, _) = Session::open(&mut cluster.lease(node)).await;
            for _ in 0..2 {
                session.send(Command::Renew(renew(long))).await;
            }
            delay_in(session.ask(Command::Renew(renew(long))).await).is_none().then_some(())
        };
        eventually("a third renewal without a delay", is_undelayed).await;

        let max_commit_delay = Some(prost_types::Duration { seconds: -1, nanos: 0 });
        let negative = client.renew(pb::RenewRequest { max_commit_delay, ..renew(None) });
        let status = within(negative).await.expect_err("a bad field");
        assert!(status.message().contains("max_commit_delay"), "{status}");
    }
}

/// A stream of many small attempts, each in its own HTTP/2 frame. `sent` counts the attempts that
/// the connection has taken.
fn flood(
    attempts: u64,
    sent: &Arc<AtomicU64>,
    command: impl Fn(u64) -> Command + Send + 'static,
) -> impl Stream<Item = pb::SessionRequest> + Send + 'static {
    let sent = sent.clone();
    tokio_stream::iter(1..=attempts).then(move |attempt| {
        sent.store(attempt, Ordering::Relaxed);
        let command = Some(command(attempt));
        async move {
            // Without this yield, messages that are ready together would share a frame.
            tokio::task::yield_now().await;
            pb::SessionRequest { attempt, command }
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_20000_small_requests_gets_all_responses() {
    let cluster = Cluster::start(1).await;
    let attempts = flood(20_000, &Arc::default(), |attempt| {
        Command::Acquire(Box::new(acquire_long(&format!("r/{attempt}"))))
    });
    let answers = within(cluster.lease(0).session(attempts)).await.expect("open");
    let mut answers = answers.into_inner();
    let mut answered = 0;
    while let Some(said) = within(answers.message()).await.expect("no error") {
        answered += usize::from(said.attempt != 0);
    }
    assert_eq!(answered, 20_000);
}

#[tokio::test]
async fn an_unread_session_does_not_block_other_streams_on_its_connection() {
    // The responses take about twice the memory that one connection may use.
    const ATTEMPTS: u64 = 200_000;
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let (mut other, _) = Session::open(&mut client).await;
    let sent = Arc::default();
    let attempts = flood(ATTEMPTS, &sent, |_| {
        Command::Renew(pb::RenewRequest {
            tokens: vec![1_000_000],
            request_ids: vec![],
            max_commit_delay: None,
        })
    });
    let unread = within(client.session(attempts)).await.expect("open");
    // Checks the progress in parts, because all attempts together can exceed the timeout on a busy
    // machine.
    for part in 1..=20 {
        eventually("another part is taken", async || {
            (sent.load(Ordering::Relaxed) >= part * ATTEMPTS / 20).then_some(())
        })
        .await;
    }
    lease_of(other.ask(Command::Acquire(Box::new(acquire("r")))).await);
    let mut unread = unread.into_inner();
    let end = loop {
        match within(unread.message()).await {
            Ok(said) => assert!(said.is_some(), "an end without a status"),
            Err(status) => break status,
        }
    };
    assert_eq!(reason(&end), "OUTCOME_UNKNOWN");
}

/// Each call has its own connection, because the limits apply per client, not per connection.
#[tokio::test]
async fn each_stream_type_has_a_per_client_limit() {
    let cluster = Cluster::start_with(1, |limits| limits.streams_per_client_max = 1).await;
    granted(&mut cluster.lease(0), acquire_long("r")).await;
    let (mut evicted, _) = Session::open(&mut cluster.lease(0)).await;
    let _session = Session::open(&mut cluster.lease(0)).await;
    let _watch =
        open_watch(&mut cluster.lease(0), pb::WatchRequest::default()).await.expect("open");
    let mut other = cluster.lease(0);
    let _waiting = tokio::spawn(async move { granted(&mut other, acquire_waiting("r")).await });
    wait_for_queue_length(&cluster.lease(0), "r", 1).await;
    for second in [
        evicted.next().await.map(drop),
        open_watch(&mut cluster.lease(0), pb::WatchRequest::default()).await.map(drop),
        cluster.lease(0).acquire(acquire_waiting("r")).await.map(drop),
    ] {
        assert_eq!(reason(&second.expect_err("one too many")), "QUEUE_FULL");
    }
}

#[tokio::test]
async fn all_requests_are_rate_limited_except_renew_release_and_cancel() {
    let cluster =
        Cluster::start_with(1, |limits| limits.requests_per_second_per_client_max = 1).await;
    let mut client = cluster.lease(0);
    let (mut session, _) = Session::open(&mut client).await;
    let request_id = acquire("r").request_id;
    let renew =
        pb::RenewRequest { tokens: vec![1], request_ids: Vec::new(), max_commit_delay: None };
    let release = pb::ReleaseRequest {
        resource: "r".into(),
        token: 1,
        work_stopped: false,
        is_abandoned: false,
    };
    let cancel = pb::CancelRequest {
        request_id: request_id.clone(),
        work_stopped: false,
        is_abandoned: false,
    };
    let set_note = pb::SetNoteRequest { request_id, ..Default::default() };
    // Five unary calls and two session commands are rate-limited.
    let mut limited = [false; 7];
    let is_limited = |answer: Result<(), Status>| {
        answer.is_err_and(|status| reason(&status) == "TOO_MANY_REQUESTS")
    };
    let mut fails = async |command| match session.ask(command).await {
        Message::Failed(failure) => failure.reason == "TOO_MANY_REQUESTS",
        _ => false,
    };
    eventually("each of them was refused once", async || {
        let now = [
            is_limited(client.get(pb::GetRequest { resource: "r".into() }).await.map(drop)),
            is_limited(client.list(pb::ListRequest::default()).await.map(drop)),
            is_limited(client.watch(pb::WatchRequest::default()).await.map(drop)),
            is_limited(client.acquire(acquire("r")).await.map(drop)),
            is_limited(client.set_note(set_note.clone()).await.map(drop)),
            fails(Command::Acquire(Box::new(acquire("r")))).await,
            fails(Command::SetNote(set_note.clone())).await,
        ];
        let others = [
            is_limited(client.renew(renew.clone()).await.map(drop)),
            is_limited(client.release(release.clone()).await.map(drop)),
            is_limited(client.cancel(cancel.clone()).await.map(drop)),
            fails(Command::Renew(renew.clone())).await,
            fails(Command::Release(release.clone())).await,
            fails(Command::Cancel(cancel.clone())).await,
        ];
        assert_eq!(others, [false; 6]);
        limited = std::array::from_fn(|at| limited[at] || now[at]);
        (limited == [true; 7]).then_some(())
    })
    .await;
}
