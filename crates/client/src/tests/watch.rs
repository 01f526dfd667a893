//! After a disconnect, a watch resumes where it stopped. It neither misses nor repeats an event.

use super::support::fake_lease::FakeCluster;
use super::support::{client, ms, until, within};
use crate::{Client, ClientConfig, Error, WatchEventKind};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{Failure, Problem};
use leasehold_types::{AccessRefusal, Revision, WatchRefusal};
use tonic::{Code, Status};

fn event(revision: u64) -> pb::Event {
    pb::Event {
        revision,
        kind: pb::EventKind::Released.into(),
        resource: "r".into(),
        holder: "h".into(),
        request_id: Default::default(),
        claim_id: 1,
        token: 5,
        ttl: None,
        ..Default::default()
    }
}

fn message(revisions: &[u64], revision: u64) -> Result<pb::WatchResponse, Status> {
    let events = revisions.iter().map(|revision| event(*revision)).collect();
    Ok(pb::WatchResponse { events, revision })
}

fn requested_revisions(cluster: &FakeCluster) -> Vec<Option<u64>> {
    cluster.watched().iter().map(|request| request.after_revision).collect()
}

#[tokio::test]
async fn a_watch_resumes_from_its_start_revision_after_a_disconnect() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.next_watch(vec![message(&[], 10)]);
    cluster.next_watch(vec![message(&[], 10), message(&[12], 12)]);
    let mut watch = client(cluster.endpoints(), &clock).watch("r", None).await.unwrap();
    assert_eq!(watch.started_after(), Revision(10));
    assert_eq!(within(watch.next()).await.unwrap().unwrap().revision, Revision(12));
    assert_eq!(requested_revisions(&cluster), [None, Some(10)]);
}

#[tokio::test]
async fn a_watch_interrupted_mid_batch_resumes_without_gaps_or_duplicates() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.next_watch(vec![message(&[], 10), message(&[11, 12], 12), message(&[13], 20)]);
    // The next node also sends events that the client already has.
    cluster.next_watch(vec![message(&[], 20), message(&[13, 21], 21), message(&[21, 22], 22)]);
    cluster.next_watch(vec![message(&[], 22), message(&[23], 23)]);
    let mut watch =
        client(cluster.endpoints(), &clock).watch("", Some(Revision(10))).await.unwrap();
    let mut seen = Vec::new();
    while seen.len() < 6 {
        seen.push(within(watch.next()).await.unwrap().unwrap().revision.0);
    }
    assert_eq!(seen, [11, 12, 13, 21, 22, 23]);
    assert_eq!(requested_revisions(&cluster), [Some(10), Some(20), Some(22)]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_survives_repeated_hangs_and_long_outages() {
    let (cluster, config) = FakeCluster::in_memory(&Default::default());
    cluster.inject_fault(1, |faults| faults.watches_hang = true);
    cluster.next_watch(vec![message(&[], 10)]);
    let mut watch = Client::new(config).unwrap().watch("r", None).await.unwrap();
    for after in [10, 20] {
        assert!(tokio::time::timeout(ms(60_000), watch.next()).await.is_err());
        cluster.next_watch(vec![message(&[after + 1], after + 10)]);
        assert_eq!(within(watch.next()).await.unwrap().unwrap().revision, Revision(after + 1));
        let request = cluster.watched().pop().unwrap();
        assert_eq!((request.prefix.as_str(), request.after_revision), ("r", Some(after)));
    }
}

#[tokio::test(start_paused = true)]
async fn an_observer_reports_each_outage_and_then_the_unchanged_leader() {
    let (cluster, config) = FakeCluster::in_memory(&Default::default());
    let mut observer = Client::new(config).unwrap().observe("r");
    for _ in 0..2 {
        // The first reconnect succeeds, and the second does not.
        (0..2).for_each(|_| cluster.next_watch(vec![message(&[], 1)]));
        assert_eq!(within(observer.next()).await, Ok(None));
        assert!(within(observer.next()).await.unwrap_err().is_outage());
    }
    assert!(cluster.watched().iter().all(|request| request.exact));
}

#[tokio::test(start_paused = true)]
async fn an_observer_reports_the_current_leader_before_its_watch_has_started() {
    let (cluster, config) = FakeCluster::in_memory(&Default::default());
    let mut observer = Client::new(config).unwrap().observe("r");
    assert_eq!(within(observer.next()).await, Ok(None));
    until("the watch starts without another call", || cluster.watched().pop()).await;
    assert!(within(observer.next()).await.unwrap_err().is_outage(), "no watch was scripted");
}

#[tokio::test]
async fn watch_next_is_cancel_safe() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.next_watch(vec![message(&[], 10), message(&[11, 12], 12)]);
    cluster.next_watch(vec![message(&[], 12), message(&[13], 13)]);
    let mut watch = client(cluster.endpoints(), &clock).watch("", None).await.unwrap();
    let mut seen = Vec::new();
    while seen.len() < 3 {
        tokio::select! {
            biased;
            event = watch.next() => seen.push(event.unwrap().unwrap().revision.0),
            () = tokio::task::yield_now() => {}
        }
    }
    assert_eq!(seen, [11, 12, 13]);
}

#[tokio::test]
async fn a_compacted_revision_ends_the_watch_with_a_clear_error() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let refusal = WatchRefusal::NotRetained { asked: 10, oldest_revision: 15 };
    cluster.next_watch(vec![message(&[], 10)]);
    cluster.next_watch(vec![Err(Problem::from(refusal).into())]);
    let mut watch = client(cluster.endpoints(), &clock).watch("", None).await.unwrap();
    assert_eq!(within(watch.next()).await.unwrap(), Err(Error::Watch(refusal)));
    assert!(within(watch.next()).await.is_none());
}

#[tokio::test]
async fn a_watch_that_cannot_start_reports_the_cause() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let refusal = WatchRefusal::InFuture { asked: 99, current_revision: 10 };
    cluster.next_watch(vec![Err(Problem::from(refusal).into())]);
    let outcome = client(cluster.endpoints(), &clock).watch("", Some(Revision(99))).await;
    assert_eq!(outcome.unwrap_err(), Error::Watch(refusal));
    let config = ClientConfig {
        endpoints: cluster.endpoints(),
        request_timeout: ms(100),
        ..ClientConfig::default()
    };
    let outcome = Client::new(config).unwrap().watch("", None).await;
    assert!(matches!(outcome, Err(Error::Fault(_))));
}

#[tokio::test]
async fn an_event_has_its_kind_resource_and_holder() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.next_watch(vec![message(&[], 10), message(&[11], 11)]);
    let mut watch = client(cluster.endpoints(), &clock).watch("", None).await.unwrap();
    let event = within(watch.next()).await.unwrap().unwrap();
    assert_eq!((event.resource.as_str(), event.holder.as_str()), ("r", "h"));
    let WatchEventKind::Released { token: Some(token) } = event.kind else { panic!("{event:?}") };
    assert_eq!(token.get(), 5);
}

#[tokio::test]
async fn an_observer_reports_each_change_of_the_exclusive_lease_and_nothing_else() {
    use pb::EventKind::{Expired, Granted, NoteSet, Queued, Released};
    use pb::LeaseKind::{Exclusive, Shared, Slot};
    let mut script = vec![
        (Granted, "r", Shared, 1, "a reader"),
        (Granted, "r", Slot, 2, "a slot"),
        (Granted, "r", Exclusive, 4, "a"),
    ];
    // Events of queued candidates.
    script.extend([Queued, NoteSet, Released, Expired].map(|kind| (kind, "r", Exclusive, 0, "")));
    script.extend(
        [(NoteSet, 4, "b"), (Expired, 4, ""), (Granted, 5, "b"), (Released, 5, "")]
            .map(|(kind, token, note)| (kind, "r", Exclusive, token, note)),
    );
    let events =
        script.into_iter().zip(2..).map(|((kind, name, of, token, note), revision)| pb::Event {
            kind: kind.into(),
            resource: name.into(),
            lease_kind: of.into(),
            slots: u32::from(of == Slot),
            token,
            note: note.into(),
            ttl: Some(Default::default()),
            ..event(revision)
        });
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.next_watch(vec![
        message(&[], 1),
        Ok(pb::WatchResponse { events: events.collect(), revision: 99 }),
    ]);
    let mut observer = client(cluster.endpoints(), &clock).observe("r");
    for expected in [None, Some((4, "a")), Some((4, "b")), None, Some((5, "b")), None] {
        let leader = within(observer.next()).await.unwrap();
        assert_eq!(leader.as_ref().map(|it| (it.token.get(), it.note.as_str())), expected);
    }
    assert_eq!(
        requested_revisions(&cluster),
        [Some(1)],
        "the watch begins at the revision of the read"
    );
}

#[tokio::test]
async fn an_observer_rereads_the_election_after_compaction() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let compacted = Problem::from(WatchRefusal::NotRetained { asked: 1, oldest_revision: 7 });
    cluster.next_watch(vec![message(&[], 1)]);
    cluster.next_watch(vec![Err(compacted.into())]);
    let events = vec![pb::Event { kind: pb::EventKind::NoteSet.into(), ..event(8) }];
    // On a slow machine, a retry can consume a scripted watch.
    for _ in 0..10 {
        cluster.next_watch(vec![Ok(pb::WatchResponse { events: events.clone(), revision: 8 })]);
    }
    let mut observer = client(cluster.endpoints(), &clock).observe("r");
    assert_eq!(within(observer.next()).await, Ok(None));
    assert_eq!(within(observer.next()).await.unwrap().unwrap().token.get(), 5);
}

#[tokio::test(start_paused = true)]
async fn an_existing_lease_is_the_leader_only_if_it_is_exclusive_or_the_observed_slot() {
    use pb::LeaseKind::{Exclusive, Shared, Slot};
    for (name, kind, leads) in
        [("r", Exclusive, true), ("r", Shared, false), ("r", Slot, false), ("r#0", Slot, true)]
    {
        let (cluster, config) = FakeCluster::in_memory(&Default::default());
        let mut lease = super::shards::member(5, 1);
        (lease.resource, lease.kind, lease.slots) =
            (name.into(), kind.into(), (kind == Slot).into());
        cluster.set_listed(vec![lease]);
        cluster.next_watch(vec![message(&[], 1)]);
        let leader = within(Client::new(config).unwrap().observe(name).next()).await.unwrap();
        assert_eq!(leader.is_some(), leads, "{name} {kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_keeps_its_details_and_a_malformed_event_is_not_skipped() {
    let (cluster, config) = FakeCluster::in_memory(&Default::default());
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(4);
    let forced = pb::Event { slot: Some(3), time: Some(time.into()), is_forced: true, ..event(11) };
    let events = vec![forced, pb::Event { kind: 0, ..event(12) }, event(13)];
    cluster.next_watch(vec![Ok(pb::WatchResponse { events, revision: 13 })]);
    let mut watch = Client::new(config).unwrap().watch("", None).await.unwrap();
    let it = within(watch.next()).await.unwrap().unwrap();
    assert_eq!((it.claim_id, it.slot, it.time, it.is_forced), (1, Some(3), time, true));
    within(watch.next()).await.unwrap().unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_watch_skips_unknown_events_and_resumes_after_them() {
    let (cluster, config) = FakeCluster::in_memory(&Default::default());
    let new_event = |revision| pb::Event { revision, kind: 99, ..Default::default() };
    let events = vec![new_event(11), pb::Event { lease_kind: 99, ..event(12) }, new_event(13)];
    cluster.next_watch(vec![Ok(pb::WatchResponse { events, revision: 13 })]);
    cluster.next_watch(vec![message(&[14], 14)]);
    let mut watch = Client::new(config).unwrap().watch("", None).await.unwrap();
    for revision in [12, 14] {
        assert_eq!(within(watch.next()).await.unwrap().unwrap().revision, Revision(revision));
    }
    assert_eq!(requested_revisions(&cluster), [None, Some(13)]);
}

#[tokio::test(start_paused = true)]
async fn a_lease_of_an_unknown_kind_is_listed_but_is_not_the_leader() {
    let (cluster, config) = FakeCluster::in_memory(&Default::default());
    let lease = pb::Lease { resource: "r".into(), kind: 99, ..super::shards::member(5, 1) };
    cluster.set_listed(vec![lease]);
    cluster.next_watch(vec![message(&[], 1)]);
    let client = Client::new(config).unwrap();
    assert!(within(client.list("")).await.unwrap().resources.pop().unwrap().lease.is_some());
    assert_eq!(within(client.observe("r").next()).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_fault_is_retried_after_its_delay_and_an_unknown_refusal_is_reported() {
    let (cluster, config) = FakeCluster::in_memory(&Default::default());
    let delay = ms(3_000);
    for (reason, retry_after) in [("BUSY", Some(delay)), ("NOVA", None)] {
        let (reason, message) = (reason.into(), "a new error".into());
        let (code, metadata) = (Code::Aborted, [("applied".into(), "no".into())].into());
        let failure = Failure { code, reason, message, metadata, retry_after };
        cluster.next_watch(vec![Err(failure.into_status())]);
    }
    let began = tokio::time::Instant::now();
    let error = Client::new(config).unwrap().watch("", None).await.unwrap_err();
    assert_eq!((error.reason(), error.is_outage(), cluster.watched().len()), ("NOVA", false, 2));
    assert!(began.elapsed() >= delay);
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_on_a_new_stream_if_the_bearer_token_of_its_stream_was_removed() {
    let (cluster, config) = FakeCluster::in_memory(&Default::default());
    let removed =
        || Err(Problem::from(AccessRefusal::NotAuthenticated { why: "old".into() }).into());
    cluster.next_watch(vec![message(&[], 10), removed()]);
    cluster.next_watch(vec![removed()]);
    cluster.next_watch(vec![message(&[11], 11)]);
    let mut watch = Client::new(config).unwrap().watch("", None).await.unwrap();
    assert_eq!(within(watch.next()).await.unwrap().unwrap().revision, Revision(11));
    assert_eq!(requested_revisions(&cluster), [None, Some(10), Some(10)]);
}
