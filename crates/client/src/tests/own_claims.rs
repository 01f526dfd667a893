//! A client does not mistake its own claims for those of others, and does not wait for itself.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join;
use leasehold_clock::Clock;
use leasehold_types::{EndReason, Refusal, ResourceName, StoreRefusal};
use tokio::time::sleep;

use super::support::fake_lease::FakeCluster;
use super::support::{ManualClock, advance_clock_until, in_memory, log, ms, until, within};
use crate::{Client, Error};

const TTL: Duration = Duration::from_secs(9);
const HOUR: Duration = Duration::from_secs(3_600);

fn in_lock_delay() -> Refusal {
    Refusal::InLockDelay { resource: ResourceName::new("r").unwrap(), remaining_ms: 1_000 }
}

/// The error of a job whose Acquires get these refusals.
async fn refused(
    (cluster, client, clock): &(FakeCluster, Client, Arc<ManualClock>),
    refusals: &[Refusal],
) -> Error {
    cluster.inject_fault(1, |faults| faults.refusals.extend(refusals.iter().rev().cloned()));
    let job = tokio::spawn(client.acquire("r").ttl(TTL).hold_at_least(HOUR).into_future());
    advance_clock_until("the error", clock, ms(10), || job.is_finished().then_some(())).await;
    job.await.unwrap().unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn the_lock_delay_of_an_unused_grant_is_an_outage_until_it_must_have_passed() {
    let world = in_memory();
    let expired = Refusal::Ended { why: EndReason::Expired };
    assert!(refused(&world, &[expired, in_lock_delay()]).await.is_outage());
    assert!(refused(&world, &[in_lock_delay()]).await.is_outage());
    world.2.advance(HOUR);
    assert!(refused(&world, &[in_lock_delay()]).await.is_held());
}

#[tokio::test(start_paused = true)]
async fn the_lock_delay_of_a_lease_is_an_outage_only_if_the_lease_was_lost() {
    for is_lost in [true, false] {
        let world @ (cluster, client, clock) = &in_memory();
        let lease = within(client.acquire("r").ttl(TTL).hold_at_least(HOUR)).await.unwrap();
        clock.suspend(if is_lost { TTL } else { Duration::ZERO });
        assert_eq!(within(lease.release()).await.is_err(), is_lost);
        until("the end of the claim", || (!cluster.ends().is_empty()).then_some(())).await;
        within(client.flush()).await.unwrap();
        assert_eq!(refused(world, &[in_lock_delay()]).await.is_outage(), is_lost);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_lease_that_keeps_its_claim_is_an_outage_and_a_valid_one_is_held() {
    let (_cluster, client, _) = in_memory();
    let lease = within(client.acquire("r")).await.unwrap();
    assert!(within(client.acquire("r")).await.unwrap_err().is_held());
    lease.loss_reporter().report(&StoreRefusal::BelowFloor { token: 1, floor: 9 }.into());
    let error = within(client.acquire("r")).await.unwrap_err();
    assert!(error.is_outage() && error.to_string().contains("this client has lost"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn work_does_not_wait_for_its_own_resource_but_concurrent_work_does() {
    let (_cluster, client, clock) = in_memory();
    tokio::spawn(async move { advance_clock_until("the end", &clock, ms(2), || None::<()>).await });
    let request = || client.acquire("r").wait(Duration::MAX);
    let nested = within(request().run(async |_| request().await)).await.unwrap_err();
    assert!(nested.is_held() && nested.to_string().contains("not reentrant"), "{nested}");
    assert_eq!(log::lines("not reentrant").len(), 1);

    let step = || request().run(async |_| sleep(ms(50)).map(Ok::<_, Error>).await);
    let siblings =
        client.acquire("outer").run(async |_| Ok::<_, Error>(join(step(), step()).await));
    assert_eq!(within(siblings).await, Ok((Ok(()), Ok(()))));
}

#[tokio::test(start_paused = true)]
async fn waiters_warn_once_about_a_lease_of_their_own_client() {
    let (cluster, client, clock) = in_memory();
    let _lease = within(client.acquire("r")).await.unwrap();
    let _waiters = [(); 2].map(|()| tokio::spawn(client.acquire("r").wait(HOUR).into_future()));
    until("the queue", || (cluster.claims("r").len() == 3).then_some(())).await;
    assert!(log::lines("not reentrant").is_empty());
    advance_clock_until("the warning", &clock, ms(20), || log::lines("not reentrant").pop()).await;
    let enough = cluster.renewals().len() + 6;
    let has_renewed = || (cluster.renewals().len() >= enough).then_some(());
    advance_clock_until("more renewals", &clock, ms(20), has_renewed).await;
    assert_eq!(log::lines("not reentrant").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_try_of_a_nested_acquire_counts_towards_its_deadline() {
    let ((_cluster, outer, _), (silent, inner, clock)) = (in_memory(), in_memory());
    silent.inject_fault(1, |faults| faults.down = true);
    let (began, limit) = (clock.read(), inner.config().request_timeout + ms(2_000));
    let ticking = Arc::clone(&clock);
    tokio::spawn(
        async move { advance_clock_until("the end", &ticking, ms(2), || None::<()>).await },
    );
    let nested = outer.acquire("r").run(async |_| inner.acquire("r").wait(ms(1_000)).await);
    assert!(within(nested).await.unwrap_err().is_outage());
    assert!(clock.read().holder_elapsed_since(&began) < limit);
}
