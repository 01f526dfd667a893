//! Tests the statistics and the causes of losses. The model-based test checks their invariants.

use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::Clock;

use super::support::fake_lease::FakeCluster;
use super::support::{ManualClock, advance_clock_until, in_memory, log, ms, until, within};
use crate::LostReason;

const TTL: Duration = Duration::from_secs(9);

#[tokio::test(start_paused = true)]
async fn a_lease_that_is_never_polled_logs_its_notice_and_its_loss_with_the_last_error() {
    for (fault, cause) in [
        ("mute", "last renewal error: no response from node:1"),
        ("no majority", "no majority"),
        ("down", "down"),
    ] {
        let (cluster, client, clock) = in_memory();
        let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
        match fault {
            "mute" => cluster.inject_fault(1, |faults| faults.mute = true),
            "no majority" => cluster.inject_fault(1, |faults| faults.cut_off = true),
            _ => {
                cluster.inject_fault(1, |faults| faults.down = true);
                cluster.break_streams(1);
            }
        }
        advance_clock_until("the loss", &clock, ms(2), || log::lines("lease lost").pop()).await;
        let loss = guard.check().unwrap_err().to_string();
        let lines = log::lines("resource=r token=1");
        let [notice, lost] = &lines[..] else { panic!("{lines:?}") };
        assert!(notice.starts_with("WARN") && notice.contains("stop notice"), "{notice}");
        for text in [notice, lost, &loss] {
            assert!(text.contains(cause) && text.contains("node:1"), "{text}");
            assert!(!text.contains("paused"), "{text}");
        }
        let stats = client.stats();
        assert_eq!((stats.held, stats.losses, stats.min_remaining), (0, 1, None));
        assert!(stats.failed_renewals > 1, "{fault}: {stats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_logs_an_outage_after_the_request_timeout_and_then_once_a_minute() {
    for cause in ["no response", "no majority", "down"] {
        let (cluster, client, clock) = in_memory();
        cluster.inject_fault(1, |faults| match cause {
            "no response" => faults.mute = true,
            "no majority" => faults.cut_off = true,
            _ => faults.down = true,
        });
        let began = clock.read();
        let waiter = tokio::spawn(client.acquire("r").wait(Duration::MAX).into_future());
        for minutes in 0..2 {
            let warning = || log::lines("the cluster is unavailable").get(minutes).cloned();
            let line = advance_clock_until("a warning", &clock, ms(50), warning).await;
            assert!(line.starts_with("WARN") && line.contains(cause), "{line}");
            let least = client.config().request_timeout + ms(60_000 * minutes as u64);
            assert!(clock.read().holder_elapsed_since(&began) >= least, "{cause}");
        }
        waiter.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn the_cause_of_a_loss_omits_what_happened_before_the_last_confirmed_renewal() {
    let (cluster, client, clock) = in_memory();
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    let first = guard.bound();
    cluster.inject_fault(1, |faults| faults.cut_off = true);
    clock.suspend(TTL / 2);
    until("a failed renewal", || (client.stats().failed_renewals > 0).then_some(())).await;
    cluster.inject_fault(1, |faults| faults.cut_off = false);
    advance_clock_until("a renewal", &clock, ms(2), || (guard.bound() != first).then_some(()))
        .await;
    clock.suspend(TTL * 2);
    let loss = guard.stop_reason().unwrap();
    assert_eq!(loss.reason, LostReason::ValidityExpired);
    let cause = loss.cause.unwrap();
    assert!(
        cause.starts_with("this process was paused for 18.") && !cause.contains(';'),
        "{cause}"
    );
    assert_eq!((log::lines("stop notice").len(), log::lines("lease lost").len()), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn the_hand_over_of_a_shard_is_no_warning_and_no_stop_reason() {
    let (_cluster, client, _) = in_memory();
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    guard.give_notice(None, Duration::MAX);
    assert_eq!((guard.should_stop(), guard.stop_reason()), (true, None));
    assert!(matches!(&log::lines("stop notice")[..], [line] if line.starts_with("INFO")));
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_stops_for_a_problem_of_its_worker_logs_that_problem() {
    let (_cluster, client, _) = in_memory();
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    guard.give_notice(Some("no route".into()), Duration::MAX);
    let [line] = &log::lines("stop notice")[..] else { panic!("not logged once") };
    assert!(line.starts_with("WARN") && line.contains("no route"), "{line}");
}

#[tokio::test(start_paused = true)]
async fn the_leases_of_a_failed_acquire_all_are_not_counted() {
    let (_cluster, client, _) = in_memory();
    let _guard = within(client.acquire("b").ttl(TTL)).await.unwrap();
    assert!(within(client.acquire_all(["a", "b"]).ttl(TTL)).await.unwrap_err().is_held());
    assert_eq!((client.stats().grants, client.stats().held), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn the_wait_time_includes_a_cancelled_acquire_and_survives_close() {
    let (_cluster, client, clock) = in_memory();
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    let waiter = tokio::spawn(client.acquire("r").wait(TTL).into_future());
    until("the wait", || (client.stats().waiting == 1).then_some(())).await;
    clock.advance(ms(300));
    assert_eq!(client.stats().wait_time, Duration::ZERO);
    waiter.abort();
    waiter.await.unwrap_err();
    within(client.close()).await.unwrap();
    within(guard.release()).await.unwrap();
    let expected = crate::Stats { grants: 1, wait_time: ms(300), ..Default::default() };
    assert_eq!(client.stats(), expected);
}

#[tokio::test]
async fn the_cause_after_a_lost_quorum_names_the_missing_leader_and_each_node() {
    let (cluster, clock) = FakeCluster::start(3).await;
    [1, 3].into_iter().for_each(|node| cluster.inject_fault(node, |faults| faults.down = true));
    let client = super::support::client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL * 10)).await.unwrap();
    cluster.inject_fault(2, |faults| faults.mute = true);
    cluster.lead(0);
    clock.advance(TTL * 3);
    let silent = format!("no response from {}", cluster.endpoint(2));
    let parts = [cluster.endpoint(1), cluster.endpoint(3), silent, "there is no leader".into()];
    advance_clock_until("the whole cause", &clock, ms(10), || {
        let cause = crate::internal::expected_loss(&guard).to_string();
        parts.iter().all(|part| cause.contains(part)).then_some(())
    })
    .await;
}

#[test]
fn the_cause_has_the_sum_of_the_pauses_since_the_last_confirmed_renewal() {
    let clock = Arc::new(ManualClock::default());
    let monitor = crate::lease::monitor::Monitor::new(clock.clone());
    let pause = |length| {
        clock.advance(ms(length));
        monitor.record_awake(clock.read());
    };
    pause(9_000);
    let confirmed = clock.read();
    [1_000, 100, 3_000, 2_000].into_iter().for_each(pause);
    clock.advance(ms(500));
    let cause = monitor.cause_since(&confirmed, LostReason::ValidityExpired);
    assert_eq!(cause.as_deref(), Some("this process was paused for 6.5s"));
}
