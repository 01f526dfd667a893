//! One worker of a shard group, in virtual time. The tests script the other workers.
//!
//! The fake cluster grants one shard at a time, so the rest of the share stays queued. Its clock
//! stands still, so no lease expires.

use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{Problem, duration_from_std};
use leasehold_types::{LimitReached, Refusal, WatchRefusal};
use tokio::time::{Instant, sleep, timeout};

use super::support::fake_lease::FakeCluster;
use super::support::{ManualClock, ms, within};
use crate::lease::rules::message::Command;
use crate::{Client, Error, LostReason, Shard, Shards, ShardsBuilder};

const TTL: Duration = Duration::from_secs(3);
/// Longer than the reconnect of a watch.
const RECONNECT: Duration = Duration::from_secs(6);
/// Longer than any backoff or request timeout.
const SETTLE: Duration = Duration::from_secs(40);
const OWN: &str = "orders/workers/1";

struct Fixture {
    cluster: FakeCluster,
    client: Client,
    clock: Arc<ManualClock>,
}

impl Fixture {
    fn new(listed: Vec<pb::Lease>) -> Self {
        let clock = Arc::default();
        let (cluster, config) = FakeCluster::in_memory(&clock);
        cluster.serve_sessions();
        cluster.set_listed(listed);
        cluster.next_watch(vec![Ok(pb::WatchResponse { events: vec![], revision: 7 })]);
        Self { cluster, client: Client::new(config).unwrap(), clock }
    }

    fn worker(&self, count: u32) -> ShardsBuilder {
        self.client.shards("orders", count, "1").ttl(TTL)
    }

    async fn share(&self) -> usize {
        sleep(RECONNECT).await;
        self.cluster.claims("orders").len()
    }

    /// The last note that the worker has set.
    fn note(&self) -> String {
        self.cluster.notes().pop().unwrap_or_default().0
    }

    fn shard_stats(&self) -> [u64; 3] {
        let stats = self.client.stats();
        [stats.running_shards, stats.idle_shards, stats.ready_workers]
    }

    /// The resources whose leases were abandoned.
    fn abandoned(&self) -> Vec<String> {
        self.cluster.commands(|command| match command {
            Command::Release { resource, is_abandoned: true, .. } => Some(resource.to_string()),
            _ => None,
        })
    }

    /// Whether the first shard was released without a lock-delay. `None` if it was not released.
    fn work_stopped(&self) -> Option<bool> {
        self.cluster.ends().into_iter().find_map(|end| match end {
            Command::Release { resource, work_stopped, .. } => {
                (resource.as_str() == "orders").then_some(work_stopped)
            }
            _ => None,
        })
    }
}

/// The lease of a worker, which is named after its token.
pub(super) fn member(token: u64, count: u32) -> pb::Lease {
    pb::Lease {
        resource: format!("orders/workers/{token}"),
        holder: token.to_string(),
        token,
        note: format!("shards={count}"),
        ttl: Some(duration_from_std(TTL)),
        valid_for: Some(duration_from_std(TTL)),
        ..Default::default()
    }
}

async fn next(shards: &Shards) -> Shard {
    timeout(SETTLE, shards.next()).await.unwrap().unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_share_follows_each_event_and_each_new_listing() {
    use pb::EventKind::{Expired, Granted, NoteSet, Queued, Released};
    let fixture = Fixture::new(vec![member(1, 12)]);
    let (cluster, shards) = (&fixture.cluster, fixture.worker(12).start().unwrap());
    let _shard = next(&shards).await;
    assert_eq!(fixture.share().await, 12);
    let compacted = Problem::from(WatchRefusal::NotRetained { asked: 7, oldest_revision: 9 });
    for workers in [3, 2, 1] {
        let empty = || Ok(pb::WatchResponse { events: vec![], revision: 7 });
        cluster.set_listed((1..=workers).map(|token| member(token, 12)).collect());
        cluster.next_watch(vec![empty(), Err(compacted.clone().into())]);
        cluster.next_watch(vec![empty()]);
        assert_eq!(fixture.share().await as u64, 12 / workers);
    }
    for request in cluster.watched() {
        assert_eq!((request.prefix.as_str(), request.after_revision), ("orders/workers/", Some(7)));
    }
    for (revision, (kind, token, note, share)) in (8..).zip([
        (Granted, 4, "shards=12", 6),
        (Granted, 5, "shards=12 at_most=2", 5),
        (Queued, 0, "shards=12", 5),
        (NoteSet, 4, "shards=12 capacity=0", 10),
        (NoteSet, 4, "shards=12 capacity=1", 9),
        (NoteSet, 4, "shards=12", 5),
        (Expired, 5, "shards=12", 6),
        (Released, 4, "shards=12", 12),
        // A flapping worker is ignored.
        (Expired, 5, "shards=12", 12),
        (Granted, 5, "shards=12", 12),
    ]) {
        let pb::Lease { resource, holder, ttl, .. } = member(token, 12);
        let mut event = pb::Event { revision, resource, holder, token, ttl, ..Default::default() };
        (event.kind, event.note) = (kind.into(), note.into());
        cluster.next_watch(vec![Ok(pb::WatchResponse { events: vec![event], revision })]);
        assert_eq!(fixture.share().await, share, "{kind:?} {token} {note}");
    }
    cluster.set_listed(vec![member(1, 12), member(5, 12)]);
    sleep(SETTLE).await;
    assert_eq!(fixture.share().await, 6, "it counts again without another event");
}

#[tokio::test(start_paused = true)]
async fn a_worker_queues_up_to_a_thousand_claims_at_a_time() {
    let fixture = Fixture::new(vec![member(1, 2_000)]);
    let shards = fixture.worker(2_000).start().unwrap();
    let _shard = next(&shards).await;
    assert_eq!(fixture.share().await, 1 + 1_000);
}

#[tokio::test(start_paused = true)]
async fn a_shard_is_released_after_its_work_and_skips_the_lock_delay_only_if_the_work_finished() {
    for cause in ["leave", "drop", "lost membership"] {
        for (delay, finishes) in [ms(10), TTL * 3].map(|it| [(it, true), (it, false)]).concat() {
            println!("{cause}, {delay:?}, finishes: {finishes}");
            let fixture = Fixture::new(vec![member(1, 1)]);
            let (cluster, shards) = (&fixture.cluster, fixture.worker(1).start().unwrap());
            let (shard, mut leaving) = (next(&shards).await, None);
            match cause {
                "leave" => leaving = Some(tokio::spawn(async move { shards.leave().await })),
                "drop" => drop(shards),
                _ => {
                    let request = cluster.claims(OWN)[0].request;
                    cluster.apply(&Command::Cancel {
                        request,
                        work_stopped: true,
                        is_abandoned: false,
                    });
                    cluster.set_listed(vec![member(2, 1)]);
                    fixture.clock.advance(TTL / 3);
                }
            }
            within(shard.notice()).await;
            sleep(delay).await;
            assert_eq!((fixture.work_stopped(), shard.check().is_ok()), (None, true));
            assert!(leaving.as_ref().is_none_or(|it| !it.is_finished()));
            let lease = shard.lease().clone();
            if finishes {
                shard.finish()
            } else {
                drop(shard)
            }
            match leaving {
                Some(leaving) => within(leaving).await.unwrap().unwrap(),
                None => sleep(TTL).await,
            }
            assert_eq!((fixture.work_stopped(), lease.check().is_ok()), (Some(finishes), false));
            assert_eq!(fixture.abandoned(), if finishes { &[][..] } else { &["orders"] });
            let has_left = cause != "lost membership";
            assert_eq!([cluster.is_free(OWN), cluster.grants("orders") == 1], [has_left; 2]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_shard_has_the_workers_options_and_needs_no_lock_delay_if_it_was_never_started() {
    for leaves in [true, false] {
        let fixture = Fixture::new(vec![member(1, 2)]);
        let shards = fixture.worker(2).lock_delay(TTL).note("host:1").at_most(2).start().unwrap();
        sleep(TTL / 6).await;
        for (name, note, delay) in [("orders", "host:1", 3_000), (OWN, "shards=2 at_most=2", 0)] {
            let ask = fixture.cluster.claims(name).remove(0);
            assert_eq!((ask.holder.as_str(), ms(ask.ttl.as_ms())), ("1", TTL));
            assert_eq!((ask.terms.note.as_str(), ask.terms.lock_delay.as_ms()), (note, delay));
        }
        if leaves {
            within(shards.leave()).await.unwrap()
        } else {
            drop(shards)
        }
        assert_eq!((fixture.share().await, fixture.work_stopped()), (0, Some(true)));
        assert_eq!(fixture.abandoned(), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_ends_without_a_notice_backs_off_and_lowers_the_capacity_for_a_while() {
    let fixture = Fixture::new(vec![member(1, 1)]);
    let shards = fixture.worker(1).start().unwrap();
    let mut shard = next(&shards).await;
    // The second failure starts the limit. It lasts until a second after the last backoff.
    for seconds in [1, 2, 4, 8, 16] {
        let ended = Instant::now();
        if seconds == 1 {
            shard.finish()
        } else {
            drop(shard)
        }
        sleep(ms(10)).await;
        assert_eq!(fixture.shard_stats()[..2], [0, 1]);
        shard = next(&shards).await;
        assert_eq!((ended.elapsed().as_secs(), fixture.work_stopped()), (seconds, Some(false)));
        assert_eq!(fixture.client.stats().ready_workers == 1, seconds == 1);
    }
    assert_eq!(fixture.note(), "shards=1 capacity=0");
    sleep(TTL).await;
    assert_eq!((fixture.note(), fixture.shard_stats()), ("shards=1".into(), [1, 0, 1]));
    shard.finish();
    within(fixture.client.close()).await.unwrap();
    assert_eq!(within(shards.next()).await.unwrap_err(), Error::Closed);
    assert_eq!(fixture.shard_stats(), [0; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_worker_releases_a_shard_that_is_not_fetched_and_claims_none_until_the_next_call() {
    let fixture = Fixture::new(vec![member(1, 2)]);
    let shards = fixture.worker(2).lock_delay(TTL).start().unwrap();
    assert_eq!((fixture.share().await, fixture.work_stopped()), (0, Some(true)));
    assert_eq!((fixture.note(), fixture.shard_stats()), ("shards=2 capacity=0".into(), [0; 3]));
    let _shard = next(&shards).await;
    assert_eq!((fixture.share().await, fixture.note()), (2, "shards=2".into()));
}

#[tokio::test(start_paused = true)]
async fn work_that_ignores_its_stop_notice_loses_its_lease_unless_the_stop_timeout_is_off() {
    for (stop_timeout, loss) in [(TTL, Some(LostReason::StopTimeout)), (Duration::MAX, None)] {
        let fixture = Fixture::new(vec![member(1, 1)]);
        let shards = fixture.worker(1).stop_timeout(stop_timeout).start().unwrap();
        let shard = next(&shards).await;
        drop(shards.leave());
        for tenths in 0..40 {
            sleep(TTL / 10).await;
            assert!(tenths >= 10 || shard.check().is_ok(), "lost before the stop timeout");
            fixture.clock.advance(TTL / 10);
        }
        assert_eq!(shard.check().err().map(|it| it.reason), loss);
    }
}

#[tokio::test(start_paused = true)]
async fn run_abandons_a_shard_after_an_error_or_a_panic_and_releases_it_otherwise() {
    for result in [Some(Ok(())), Some(Err("no input")), None] {
        let fixture = Fixture::new(vec![member(1, 1)]);
        let work = move |shard: Shard| async move {
            shard.notice().await;
            drop(shard);
            sleep(ms(10)).await;
            result.expect("the work panics on purpose")
        };
        let worker = fixture.client.run_shards("orders", 1, "1", work, sleep(RECONNECT));
        timeout(SETTLE, worker).await.unwrap().unwrap();
        assert_eq!(fixture.work_stopped(), Some(result == Some(Ok(()))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_does_not_join_if_any_worker_or_shard_has_another_count() {
    let shard = |slots| pb::Lease {
        resource: "orders".into(),
        kind: pb::LeaseKind::Slot.into(),
        slots,
        slot: Some(0),
        ..member(9, 2)
    };
    for listed in [vec![member(8, 2), member(9, 3)], vec![shard(1)], vec![shard(2), shard(3)]] {
        let fixture = Fixture::new(listed);
        fixture.cluster.inject_fault(1, |faults| faults.down = true);
        let shards = fixture.worker(2).start().unwrap();
        assert!(timeout(SETTLE, shards.next()).await.is_err(), "it waits during an outage");
        fixture.cluster.inject_fault(1, |faults| faults.down = false);
        let error = within(shards.next()).await.unwrap_err();
        assert_eq!(error.metadata()["field"], "count");
        assert_eq!(within(shards.leave()).await, Err(error));
        assert!(fixture.cluster.acquires().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_leaves_if_an_older_worker_with_another_count_joined_at_the_same_time() {
    for (other, stays) in [(1, false), (3, true)] {
        let fixture = Fixture::new(vec![]);
        let previous = within(fixture.client.acquire(OWN)).await.unwrap();
        let shards = fixture.worker(1).start().unwrap();
        assert_eq!(fixture.share().await, 0);
        fixture.cluster.set_listed(vec![member(2, 1), member(other, 9)]);
        fixture.clock.advance(ms(50));
        within(previous.release()).await.unwrap();
        assert_eq!(within(shards.next()).await.is_ok(), stays);
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_has_joined_outlasts_any_refusal_with_a_lower_capacity() {
    let reached = LimitReached { name: "max".into(), limit: 1, unit: "x".into(), per_caller: true };
    for refusal in [
        Refusal::TooManyClaims { reached },
        Refusal::TtlTooLong { ttl_ms: 3_000, ttl_max_ms: 2_000 },
    ] {
        let fixture = Fixture::new(vec![member(1, 1)]);
        let shards = fixture.worker(1).start().unwrap();
        let shard = next(&shards).await;
        fixture.cluster.inject_fault(1, |faults| faults.refusals = vec![refusal; 2]);
        // The worker must replace a shard that has a stop notice.
        shard.give_notice(None, Duration::MAX);
        shard.finish();
        let _shard = next(&shards).await;
        assert_eq!(fixture.cluster.notes()[0].0, "shards=1 capacity=0");
    }
}

#[tokio::test(start_paused = true)]
async fn a_shard_gets_its_stop_notice_as_early_as_configured() {
    let fixture = Fixture::new(vec![member(1, 1)]);
    let shards = fixture.worker(1).notice(TTL / 3).start().unwrap();
    let shard = next(&shards).await;
    fixture.clock.advance(TTL * 2 / 3);
    assert!(shard.should_stop());
}
