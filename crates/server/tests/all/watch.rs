//! Tests of watches.

use crate::common::*;
use futures_util::stream::{self, StreamExt};
use leasehold_api::Problem;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_types::WatchRefusal;
use tonic::Status;

async fn watch(
    client: &mut Lease,
    prefix: &str,
    after: Option<u64>,
) -> Result<(Watch, u64), Status> {
    let request = pb::WatchRequest { prefix: prefix.into(), after_revision: after, exact: false };
    let mut stream = open_watch(client, request).await?;
    let first = within(stream.message()).await?.expect("a first message");
    assert_eq!(first.events, []);
    Ok((stream, first.revision))
}

/// The next message with events. Skips messages that only report the watch's progress.
async fn events(stream: &mut Watch) -> Result<pb::WatchResponse, Status> {
    loop {
        let message = within(stream.message()).await?.expect("a watch does not end by itself");
        if !message.events.is_empty() {
            return Ok(message);
        }
    }
}

/// Omits the timestamps, because they differ between nodes.
async fn collect(stream: &mut Watch, count: usize) -> Vec<pb::Event> {
    let mut seen = Vec::new();
    while seen.len() < count {
        let more = events(stream).await.expect("events").events.into_iter();
        seen.extend(more.map(|event| pb::Event { time: None, ..event }));
    }
    seen
}

fn kinds(events: &[pb::Event]) -> Vec<pb::EventKind> {
    events.iter().map(pb::Event::kind).collect()
}

#[tokio::test]
async fn a_new_watch_receives_all_later_events_for_its_prefix_in_order() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    granted(&mut client, acquire_long("a/before")).await;
    let (mut stream, start) = watch(&mut client, "a/", None).await.expect("watching");

    granted(&mut client, acquire_long("b")).await;
    let held = granted(&mut client, acquire_long("a/1")).await;
    let mut other = cluster.lease(0);
    let waiting =
        tokio::spawn(async move { granted(&mut other, acquire_waiting_short("a/1")).await });
    wait_for_queue_length(&client, "a/1", 1).await;
    release(&mut client, &held).await;
    let next = within(waiting).await.expect("granted");

    let seen = collect(&mut stream, 5).await;
    use pb::EventKind::{Expired, Granted, Queued, Released};
    assert_eq!(kinds(&seen[..4]), [Granted, Queued, Released, Granted]);
    // The second lease expires because the test does not renew it.
    assert_eq!((seen[4].kind(), seen[4].token), (Expired, next.token));
    assert!(seen.iter().all(|event| event.resource == "a/1" && event.revision > start));
    assert!(seen.windows(2).all(|pair| pair[0].revision < pair[1].revision));
    assert_eq!((seen[2].token, seen[3].token), (held.token, next.token));
}

#[tokio::test]
async fn a_watch_with_any_filter_resumes_after_any_event() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let (mut stream, start) = watch(&mut client, "", None).await.expect("watching");
    if watch(&mut client, "", Some(start + 1)).await.is_ok() {
        let (_, now) = watch(&mut client, "", None).await.expect("watching");
        assert!(now > start, "the next revision is in the future");
    }
    let held = granted(&mut client, acquire_long("r")).await;
    for name in ["r/1", "q/r", "rr"] {
        granted(&mut client, acquire_long(name)).await;
    }
    let mut other = cluster.lease(0);
    let waiting = tokio::spawn(async move { granted(&mut other, acquire_waiting("r")).await });
    wait_for_queue_length(&client, "r", 1).await;
    // One command causes two events: the end of one lease and the grant of the next.
    release(&mut client, &held).await;
    within(waiting).await.expect("granted");
    let whole = &collect(&mut stream, 7).await[..7];
    let last = whole[6].revision;

    let mut resumed = Vec::new();
    let prefixes = ["", "r", "r/"].map(|prefix| (prefix, false));
    for (prefix, exact) in [prefixes, ["r", "r/", "r#0"].map(|name| (name, true))].concat() {
        for after in whole.iter().map(|event| event.revision).chain([start]) {
            let request =
                pb::WatchRequest { prefix: prefix.into(), after_revision: Some(after), exact };
            resumed.push((
                open_watch(&mut client, request).await.expect("resumed"),
                prefix,
                exact,
                after,
            ));
        }
    }
    for (mut stream, prefix, exact, after) in resumed {
        let matches = |name: &str| if exact { name == prefix } else { name.starts_with(prefix) };
        let (mut seen, mut reached) = (Vec::new(), 0);
        while reached < last {
            let message = within(stream.message()).await.expect("a message").expect("no end");
            reached = message.revision;
            let events = message.events.into_iter().filter(|event| event.revision <= last);
            seen.extend(events.map(|event| pb::Event { time: None, ..event }));
            let is_due = |event: &&pb::Event| {
                matches(&event.resource) && (after + 1..=reached).contains(&event.revision)
            };
            let due: Vec<_> = whole.iter().filter(is_due).cloned().collect();
            assert!(reached >= after && seen == due, "{prefix:?}, {exact}, {after}: {seen:?}");
        }
    }
}

#[tokio::test]
async fn an_idle_watch_receives_progress_notifications() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let (mut stream, start) = watch(&mut client, "nothing/", None).await.expect("watching");
    granted(&mut client, acquire_long("r")).await;
    let progress = loop {
        let progress = within(stream.message()).await.expect("a message").expect("no end");
        assert_eq!(progress.events, []);
        if progress.revision > start {
            break progress;
        }
    };
    assert!(watch(&mut client, "", Some(progress.revision)).await.is_ok());
}

#[tokio::test]
async fn the_default_limits_allow_10000_watches_per_client() {
    let cluster = Cluster::start_with(1, |limits| limits.events_retained_max = 4).await;
    let mut client = cluster.lease(0);
    let request = pb::WatchRequest { prefix: "api".into(), after_revision: None, exact: true };
    let open = async |_| open_watch(&mut client.clone(), request.clone()).await.expect("room");
    let streams: Vec<_> = stream::iter(0..10_000).map(open).buffer_unordered(100).collect().await;
    // The node drops these events, which the watches do not need.
    for other in 0..10 {
        granted(&mut client, acquire_long(&format!("api/{other}"))).await;
    }
    let lease = granted(&mut client, acquire_long("api")).await;
    for mut stream in streams {
        assert_eq!(collect(&mut stream, 1).await[0].token, lease.token);
    }
}

#[tokio::test]
async fn a_compacted_revision_error_includes_the_oldest_available_revision() {
    let cluster = Cluster::start_with(1, |limits| limits.events_retained_max = 2).await;
    let mut client = cluster.lease(0);
    let (mut slow, start) = watch(&mut client, "", None).await.expect("watching");
    for name in ["a", "b", "c", "d", "e"] {
        granted(&mut client, acquire_long(name)).await;
    }
    let refused = watch(&mut client, "", Some(start)).await.expect_err("forgotten");
    assert_eq!(refused.code(), tonic::Code::OutOfRange);
    let Problem::Watch(WatchRefusal::NotRetained { asked, oldest_revision: oldest }) =
        problem(&refused)
    else {
        panic!("{refused:?}")
    };
    assert!(asked == start && oldest > start);
    let (mut resumed, _) = watch(&mut client, "", Some(oldest)).await.expect("the oldest there is");
    let resources: Vec<_> =
        collect(&mut resumed, 2).await.into_iter().map(|event| event.resource).collect();
    assert_eq!(resources, ["d", "e"]);
    // The watch that is already open receives all events or the same error, but never skips an
    // event.
    let mut seen = Vec::new();
    while seen.len() < 5 {
        match events(&mut slow).await {
            Ok(message) => seen.extend(message.events.into_iter().map(|event| event.resource)),
            Err(status) => {
                assert_eq!(reason(&status), "REVISION_NOT_RETAINED");
                break;
            }
        }
    }
    assert!(
        ["a", "b", "c", "d", "e"].starts_with(&seen.iter().map(String::as_str).collect::<Vec<_>>())
    );
}

#[tokio::test]
async fn a_restart_of_every_node_loses_no_event_that_is_still_in_the_log() {
    let mut cluster = Cluster::start_with_quick_elections().await;
    let leader = cluster.wait_for_leader().await;
    let mut client = cluster.lease(leader);
    for name in ["a", "b", "c"] {
        granted(&mut client, acquire_long(name)).await;
    }
    let (mut stream, _) = watch(&mut client, "", Some(0)).await.expect("from the beginning");
    let whole = collect(&mut stream, 3).await;
    drop(stream);
    // Committing lease time increases the revision without an event.
    let (_, later) = watch(&mut client, "", None).await.expect("watching");

    for at in 0..3 {
        cluster.stop(at).await.expect("a clean shutdown");
    }
    cluster.restart_all().await;
    for at in 0..3 {
        let mut client = cluster.lease(at);
        for (seen, after) in [(0, 0), (1, whole[0].revision), (2, whole[1].revision)] {
            let (mut resumed, _) = watch(&mut client, "", Some(after)).await.expect("resumed");
            assert_eq!(collect(&mut resumed, 3 - seen).await, whole[seen..], "node {}", at + 1);
        }
        for after in [whole[2].revision, later] {
            watch(&mut client, "", Some(after)).await.expect("nothing lies between");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_ends_when_its_node_loses_the_majority() {
    let mut cluster = Cluster::start_with_quick_elections().await;
    let left = cluster.follower().await;
    let (mut stream, _) = watch(&mut cluster.lease(left), "", None).await.expect("watching");
    for other in (0..3).filter(|at| *at != left) {
        cluster.stop(other).await.expect("a clean shutdown");
    }
    let end = events(&mut stream).await.expect_err("nothing happens any more");
    assert_eq!(reason(&end), "NO_LEADER");
}

#[tokio::test]
async fn the_watch_limit_is_enforced_and_closing_a_watch_frees_capacity() {
    let cluster = Cluster::start_with(1, |limits| limits.watches_max = 1).await;
    let mut client = cluster.lease(0);
    let (stream, _) = watch(&mut client, "", None).await.expect("watching");
    assert_eq!(reason(&watch(&mut client, "", None).await.expect_err("full")), "QUEUE_FULL");
    drop(stream);
    eventually("there is room", async || watch(&mut client.clone(), "", None).await.ok()).await;
}
