//! Tests of the limits, when a lease holder shares its address with clients that hold no lease.

use futures_util::future::join_all;
use leasehold_access::{Principal, rpcs};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::renew_result::Result as Renewed;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_host::{DaemonKind, Monitor, Protection};
use leasehold_server::NodeLimits;

use crate::common::*;
use crate::session::{Session, failure_of, lease_of};

fn renewal(token: u64) -> Command {
    Command::Renew(pb::RenewRequest {
        tokens: vec![token],
        request_ids: Vec::new(),
        max_commit_delay: None,
    })
}

async fn renews(session: &mut Session, token: u64) -> bool {
    let Message::Renewed(answer) = session.ask(renewal(token)).await else { return false };
    matches!(answer.results[0].result, Some(Renewed::Claim(_)))
}

fn rules(may: &str) -> String {
    format!("[[rule]]\nprincipals = ['anonymous']\nresources = ['']\nmay = [{may}]")
}

async fn revoke_hold(cluster: &Cluster) {
    std::fs::write(cluster.access_file(), rules("'read'")).unwrap();
    let get = pb::GetRequest { resource: "r".into() };
    eventually("the new rules hold", async || cluster.lease(0).get(get.clone()).await.err()).await;
}

#[tokio::test]
async fn idle_sessions_are_evicted_before_a_holder_from_the_same_ip() {
    let cluster = Cluster::start_with(1, |limits| limits.sessions_max = 8).await;
    let lease = granted(&mut cluster.lease(0), acquire_long("r")).await;
    let open = async || Session::open(&mut cluster.lease(0)).await.0;
    let mut oldest = open().await;
    let mut idle = join_all((0..3).map(|_| open())).await;
    let mut holder = open().await;
    assert!(renews(&mut holder, lease.token).await);
    let end = oldest.next().await.expect_err("evicted");
    assert!(reason(&end) == "QUEUE_FULL" && end.message().contains("sessions_max"), "{end:?}");
    idle.extend(join_all((0..20).map(|_| open())).await);
    assert!(renews(&mut holder, lease.token).await);
}

#[tokio::test]
async fn an_evicted_client_keeps_its_place_in_the_queue() {
    // One client gets half of each limit, so its second connection or session evicts its first.
    let limits: [fn(&mut NodeLimits); 2] = [|it| it.connections_max = 2, |it| it.sessions_max = 2];
    for limit in limits {
        let cluster = Cluster::start_with(1, limit).await;
        granted(&mut cluster.lease(0), acquire_long("r")).await;
        let enqueue = async |holder: &str| {
            let mut client = cluster.lease(0);
            let (mut session, _) = Session::open(&mut client).await;
            let claim = pb::AcquireRequest { holder: holder.into(), ..acquire_waiting("r") };
            let answer = session.ask(Command::Acquire(Box::new(claim))).await;
            assert!(matches!(answer, Message::Acquired(_)), "{answer:?}");
            (client, session)
        };
        let (_connection, mut evicted) = enqueue("evicted").await;
        let (client, closed) = enqueue("closed").await;
        while let Ok(Some(_)) = evicted.next().await {}
        // This session ends after the evicted one. So if the node marked both claims, the claim
        // "evicted" would be marked first.
        closed.close().await;
        wait_for_disconnected(&client, "r", &["closed"]).await;
    }
}

#[tokio::test]
async fn a_session_over_the_subscription_limit_keeps_its_leases_but_gets_no_events() {
    let cluster = Cluster::start_with(1, |limits| limits.subscriptions_max = 32).await;
    let (mut session, _) = Session::open(&mut cluster.lease(0)).await;
    let mut leases = Vec::new();
    for number in 0..33 {
        let claim = Command::Acquire(Box::new(acquire_long(&number.to_string())));
        leases.push(lease_of(session.ask(claim).await));
    }
    assert!(renews(&mut session, leases[32].token).await);
    release(&mut cluster.lease(0), &leases[32]).await;
    release(&mut cluster.lease(0), &leases[31]).await;
    assert_eq!(session.next_pushed_event().await.token, leases[31].token);
}

#[tokio::test]
async fn a_client_can_renew_and_release_after_its_hold_permission_is_revoked() {
    let cluster = Cluster::start_with_access(&rules("'admin', 'hold', 'inspect'")).await;
    let (mut client, claim) = (cluster.lease(0), acquire_long("s"));
    let token = granted(&mut client, acquire_long("r")).await.token;
    granted(&mut client, claim.clone()).await;
    revoke_hold(&cluster).await;

    let (mut holder, _) = Session::open(&mut client).await;
    assert!(renews(&mut holder, token).await);
    let refused = holder.ask(Command::Acquire(Box::new(acquire_long("t")))).await;
    assert_eq!(failure_of(refused).reason(), "NOT_ALLOWED");
    let release = pb::ReleaseRequest {
        resource: "r".into(),
        token,
        work_stopped: false,
        is_abandoned: false,
    };
    assert!(client.release(release).await.unwrap().into_inner().was_held);
    let cancel = pb::CancelRequest {
        request_id: claim.request_id,
        work_stopped: false,
        is_abandoned: false,
    };
    assert!(client.cancel(cancel).await.unwrap().into_inner().was_live);
}

#[tokio::test]
async fn unread_watches_do_not_block_other_watches() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let watch = async || cluster.lease(0).watch(pb::WatchRequest::default()).await.unwrap();
    let _unread = join_all((0..3).map(|_| watch())).await;
    let mut read = watch().await.into_inner();
    for number in 0..300 {
        let claim = acquire_long(&number.to_string());
        granted(&mut client, pb::AcquireRequest { note: "n".repeat(1_024), ..claim }).await;
        while within(read.message()).await.unwrap().unwrap().events.is_empty() {}
    }
    // A watch that catches up needs several messages.
    let from_start = pb::WatchRequest { after_revision: Some(0), ..Default::default() };
    let mut late = open_watch(&mut client, from_start).await.unwrap();
    let mut names = Vec::<String>::new();
    within(async {
        while names.last().is_none_or(|name| name != "299") {
            let events = late.message().await.unwrap().unwrap().events;
            names.extend(events.into_iter().map(|event| event.resource));
        }
    })
    .await;
    assert_eq!(names, Vec::from_iter((0..300).map(|number| number.to_string())));
    for (prefix, listed) in [("", (100, true)), ("29", (11, false))] {
        let history = cluster.history(prefix, false).await;
        assert_eq!((history.resources.len(), history.more_resources), listed);
    }
}

#[tokio::test]
async fn reflection_is_subject_to_request_size_and_memory_limits() {
    use futures_util::stream::{self, StreamExt};
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

    let cluster = Cluster::start(1).await;
    let mut client = ServerReflectionClient::new(cluster.channel(0));
    let mut ask = async |host_bytes| {
        let message_request = Some(MessageRequest::ListServices(String::new()));
        let request = ServerReflectionRequest { host: "h".repeat(host_bytes), message_request };
        let requests = stream::iter([request]).chain(stream::pending());
        let mut answers = client.server_reflection_info(requests).await?.into_inner();
        Ok::<_, tonic::Status>((answers.message().await?.is_some(), answers))
    };
    assert!(!within(ask(20_000)).await.is_ok_and(|(is_answered, _)| is_answered));
    let mut open = Vec::new();
    while let Ok((true, answers)) = within(ask(100)).await {
        open.push(answers);
        assert!(open.len() < 1_000, "the streams take more than the memory of the port");
    }
    assert!(open.len() > 100, "{}", open.len());
}

#[tokio::test]
async fn only_an_operator_sees_which_other_client_has_reached_a_limit() {
    let clock = std::sync::Arc::new(leasehold_clock::MachineClock);
    let monitor = Monitor::new(DaemonKind::Node, Default::default(), clock);
    let full: leasehold_api::Problem = NodeLimits::default().watches_max().exceeded().into();
    let ann = Principal::new("cn:ann").unwrap();
    for client in [&ann, &Principal::ANONYMOUS, &ann] {
        monitor.count(&rpcs::WATCH, (client, None), Some(&full));
    }
    for (may, other) in [("'hold', 'inspect'", ""), ("'force'", "cn:ann"), ("'admin'", "cn:ann")] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, rules(may)).unwrap();
        let protection = Protection::load(Some(file.path()), None, false).unwrap();
        let report = monitor.diagnose(&protection.context(&tonic::Request::new(()))).await;
        let shown = report.limit_refusals.iter().map(|it| (&*it.client, it.count));
        assert_eq!(Vec::from_iter(shown), [("anonymous", 1), (other, 2)], "{may}");
    }
}
