//! `run` ends its lease in the right way, and reports each interruption as a loss.

use std::future::pending;

use super::support::fake_lease::FakeCluster;
use super::support::{in_memory, log, ms, until, within};
use crate::lease::rules::message::Command;
use crate::{Error, LeaseGuard, LostReason};

/// Whether the lease was released, and not abandoned.
fn was_released(cluster: &FakeCluster) -> bool {
    matches!(cluster.ends()[0], Command::Release { work_stopped: true, .. })
}

fn lost_reason(result: Result<(), Error>) -> LostReason {
    let Err(Error::Lost(loss)) = result else { panic!("{result:?}") };
    loss.reason
}

#[tokio::test(start_paused = true)]
async fn finished_work_releases_the_lease_and_failed_work_abandons_it() {
    for result in [Ok(7), Err(Error::Closed)] {
        let ((cluster, client, _), returned) = (in_memory(), result.clone());
        let task = tokio::spawn(async move {
            let work = async |lease: &LeaseGuard| {
                assert!(client.acquire(lease.resource()).await.unwrap_err().is_held());
                returned
            };
            client.acquire("r").run(work).await
        });
        assert_eq!(within(task).await.unwrap(), result);
        assert_eq!((cluster.is_free("r"), was_released(&cluster)), (true, result.is_ok()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_notice_cancels_the_work_before_the_lease_ends() {
    struct Work<'a>(&'a LeaseGuard);
    impl Drop for Work<'_> {
        fn drop(&mut self) {
            self.0.check().unwrap();
        }
    }
    let (cluster, client, clock) = in_memory();
    let run = client.acquire("r").max_hold(ms(100)).run(async |lease| {
        let _work = Work(lease);
        clock.advance(ms(100));
        pending().await
    });
    assert_eq!(lost_reason(within(run).await), LostReason::MaxHold);
    assert!(cluster.is_free("r") && !was_released(&cluster));
    assert_eq!((log::lines("lease lost: it has reached").len(), client.stats().losses), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn work_that_succeeds_after_a_stop_notice_or_a_loss_is_reported_as_lost() {
    for pause in [100, 60_000] {
        let (_cluster, client, clock) = in_memory();
        let run = client.acquire("r").max_hold(ms(100)).run(async |_| {
            clock.advance(ms(pause));
            Ok(())
        });
        assert_eq!(lost_reason(within(run).await), LostReason::MaxHold);
        assert_eq!((log::lines("lease lost").len(), client.stats().losses), (1, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_after_a_stop_notice_is_a_loss_only_if_it_is_reported_as_an_interruption() {
    let (_cluster, client, clock) = in_memory();
    let lease = within(client.acquire("r").max_hold(ms(100))).await.unwrap();
    crate::internal::report_interruption(&lease);
    clock.advance(ms(100));
    within(lease.end(true)).await.unwrap();
    assert_eq!(client.stats().losses, 0);
    (0..2).for_each(|_| drop(crate::internal::report_interruption(&lease)));
    assert_eq!((log::lines("lease lost").len(), client.stats().losses), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_or_dropping_the_future_cancels_the_work_and_abandons_the_lease() {
    for closes in [true, false] {
        let (cluster, client, _) = in_memory();
        let (started, has_started) = tokio::sync::oneshot::channel();
        let task = tokio::spawn(client.acquire("r").run(async move |_| {
            started.send(()).unwrap();
            pending().await
        }));
        within(has_started).await.unwrap();
        if closes {
            within(client.close()).await.unwrap();
            assert_eq!(lost_reason(within(task).await.unwrap()), LostReason::Closed);
        } else {
            task.abort();
        }
        until("the release", || cluster.is_free("r").then_some(())).await;
        assert!(!was_released(&cluster));
    }
}

#[tokio::test(start_paused = true)]
async fn finished_work_succeeds_even_if_its_release_is_not_confirmed() {
    let (cluster, client, _) = in_memory();
    let run = client.acquire("r").run(async |_| {
        cluster.inject_fault(1, |faults| faults.mute = true);
        Ok::<_, Error>(7)
    });
    assert_eq!(within(run).await, Ok(7));
    assert!(!cluster.is_free("r"));
    let lines = log::lines("is not confirmed resource=r token=1");
    assert!(matches!(&lines[..], [line] if line.contains("node:1")), "{lines:?}");
}
