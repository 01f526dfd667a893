//! Tests the session with a fake cluster on loopback. The test sets the clock, and no test measures
//! real time.

use std::time::Duration;

use super::support::fake_lease::{CLUSTER_ID, FakeCluster};
use super::support::{
    ManualClock, advance_clock_until, client, in_memory, lost_reason, ms, until, within,
};
use crate::lease::rules::message::Command;
use crate::{Error, LeaseState, LostReason};
use futures_util::FutureExt;
use leasehold_clock::Clock;
use leasehold_types::{
    Acquire, Caller, Fault, Holder, LeaseTtl, Refusal, RequestId, ResourceName, WaitLimit,
};

const TTL: Duration = Duration::from_secs(9);
const STEP: Duration = Duration::from_millis(20);

/// An Acquire of another client, for [`FakeCluster::apply`].
pub(super) fn rival_acquire(resource: &str, id: u8, wait_ms: u64) -> Command {
    Command::Acquire(Acquire {
        resource: ResourceName::new(resource).unwrap(),
        holder: Holder::new("somebody else").unwrap(),
        request: RequestId::from_bytes([id; 16]),
        ttl: LeaseTtl::from_ms(3_600_000).unwrap(),
        wait: WaitLimit::from_ms(wait_ms).unwrap(),
        caller: Caller::NODE,
        predecessor: None,
        terms: Default::default(),
        principal: Default::default(),
        connection: Default::default(),
    })
}

pub(super) fn some_if(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// Advances the clock until a renewal is due, and waits until the cluster has received it.
async fn renew(cluster: &FakeCluster, clock: &ManualClock) {
    let before = cluster.renewals().len();
    clock.advance(TTL / 3);
    until("a renewal", || some_if(cluster.renewals().len() > before)).await;
}

#[tokio::test]
async fn release_sets_work_stopped_only_for_a_valid_or_unused_lease() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let stopping = ["release", "release the set", "by token with", "by id with", "unused"];
    let others = [
        "abandon",
        "abandon the set",
        "drop",
        "drop the set",
        "panic",
        "lost",
        "by token",
        "by id",
    ];
    for way in stopping.into_iter().chain(others) {
        for kind in ["exclusive", "shared", "slot", "hold_at_least"] {
            let (name, before) = (format!("{way} {kind}"), cluster.ends().len());
            let one = client.acquire(&name).ttl(TTL).lock_delay(TTL);
            let all = client.acquire_all([&name]).ttl(TTL).lock_delay(TTL);
            let (one, all) = match kind {
                "shared" => (one.shared(), all.shared()),
                "slot" => (one.slots(2), all.slots(2)),
                "hold_at_least" => (one.hold_at_least(TTL), all.hold_at_least(TTL)),
                _ => (one, all),
            };
            let one = async || within(one).await.unwrap();
            match way {
                "release" => within(one().await.release()).await.unwrap(),
                "abandon" => within(one().await.abandon()).await.unwrap(),
                "drop" => drop(one().await),
                "panic" => {
                    let lease = one().await;
                    let work = async move { panic!("under {}", lease.resource()) };
                    assert!(tokio::spawn(work).await.unwrap_err().is_panic());
                }
                "release the set" => within(within(all).await.unwrap().release()).await.unwrap(),
                "abandon the set" => within(within(all).await.unwrap().abandon()).await.unwrap(),
                "drop the set" => drop(within(all).await.unwrap()),
                "lost" => {
                    let lost = one().await;
                    clock.advance(TTL);
                    assert_eq!(lost_reason(lost.release().await), LostReason::ValidityExpired);
                }
                "unused" => {
                    let taken = format!("{name}, taken");
                    cluster.apply(&rival_acquire(&taken, u8::try_from(before).unwrap(), 0));
                    let asked = cluster.acquires().len();
                    let both = client.acquire_all([&name, &taken]).ttl(TTL).wait(TTL);
                    let is_waiting = || some_if(cluster.acquires().len() == asked + 3);
                    tokio::select! {
                        answer = both.into_future() => panic!("{answer:?}"),
                        () = until("the wait", is_waiting) => {}
                    }
                    until("two ends", || some_if(cluster.ends().len() == before + 2)).await;
                }
                _ => {
                    let lease = one().await;
                    let (token, id) = (lease.token(), lease.request_id());
                    lease.detach();
                    match way {
                        "by token" => _ = client.release(&name, token).await.unwrap(),
                        "by token with" => {
                            _ = client.release_with(&name, token, true).await.unwrap()
                        }
                        "by id" => _ = client.cancel(id).await.unwrap(),
                        _ => _ = client.cancel_with(id, true).await.unwrap(),
                    }
                }
            }
            until("the end", || some_if(cluster.ends().len() > before)).await;
            for end in &cluster.ends()[before..] {
                let (Command::Release { work_stopped, is_abandoned, .. }
                | Command::Cancel { work_stopped, is_abandoned, .. }) = end
                else {
                    panic!("{end:?}")
                };
                let stays_blocked = kind == "hold_at_least" && way.starts_with("release");
                assert_eq!(*work_stopped, stopping.contains(&way) && !stays_blocked, "{name}");
                let is_given_up = others.contains(&way) && !way.starts_with("by");
                assert_eq!(*is_abandoned, is_given_up, "{name}");
            }
        }
    }
}

#[tokio::test]
async fn a_lease_set_applies_max_hold_and_stops_when_any_of_its_leases_ends() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let all = client(cluster.endpoints(), &clock).acquire_all(["a", "b", "c"]);
    let set = within(all.ttl(TTL).max_hold(STEP)).await.unwrap();
    let state = || (set.check(), set.should_stop(), set.notice().now_or_never().is_some());
    assert_eq!(state(), (Ok(()), false, false));
    within(set[1].end(true)).await.unwrap();
    assert_eq!(state(), (Err(LostReason::Released.into()), true, true));
    clock.advance(STEP);
    assert!(set[0].should_stop() && set[2].should_stop());
    assert_eq!(set.lost().now_or_never(), Some(LostReason::Released.into()));
    let request = set.get("c").unwrap().request_id();
    cluster.apply(&Command::Cancel { request, work_stopped: true, is_abandoned: false });
    assert_eq!(within(set.release()).await, Err(Error::Lost(LostReason::NotHolder.into())));
    assert!(cluster.is_free("a"));
}

#[tokio::test]
async fn acquire_all_has_one_wait_limit_and_starts_over_if_an_earlier_lease_is_lost() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.apply(&rival_acquire("b", 9, 0));
    let all = client(cluster.endpoints(), &clock).acquire_all(["a", "b"]);
    let mut all = all.ttl(TTL * 6).wait(ms(900_000)).into_future();
    assert!((&mut all).now_or_never().is_none());
    tokio::time::pause();
    tokio::time::advance(ms(100)).await;
    tokio::time::resume();
    let all = tokio::spawn(all);
    let wait_for_b = |command: &Command| match command {
        Command::Acquire(ask) if ask.resource.as_str() == "b" && !ask.wait.is_none() => {
            Some(ask.wait.as_ms())
        }
        _ => None,
    };
    assert!(until("the second claim", || cluster.commands(wait_for_b).pop()).await <= 899_900);
    for request in [cluster.acquires()[0], RequestId::from_bytes([9; 16])] {
        cluster.apply(&Command::Cancel { request, work_stopped: true, is_abandoned: false });
    }
    clock.advance(TTL * 2);
    advance_clock_until("both leases", &clock, STEP, || some_if(all.is_finished())).await;
    let set = all.await.unwrap().unwrap();
    assert_eq!((set.check(), cluster.holder("a")), (Ok(()), Some(set[0].token().get())));
    assert!(cluster.commands(wait_for_b).pop().unwrap() <= 899_900);
}

#[tokio::test]
async fn acquire_all_starts_over_after_its_wait_limit_because_no_other_client_has_the_resources() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let mut all = client.acquire_all(["a", "b"]).ttl(TTL).into_future();
    assert!((&mut all).now_or_never().is_none());
    within(async { while !client.holds("a").await {} }).await;
    clock.suspend(TTL * 95 / 100);
    assert!(!within(all).await.unwrap().should_stop());
    assert_eq!(cluster.grants("a"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_closed_client_renews_a_lease_until_its_max_hold_or_else_for_two_minutes() {
    for (max_hold, reason) in [(None, LostReason::Closed), (Some(200), LostReason::MaxHold)] {
        let (_cluster, client, clock) = in_memory();
        let (began, mut request) = (clock.read(), client.acquire("r").ttl(TTL));
        if let Some(seconds) = max_hold {
            request = request.max_hold(Duration::from_secs(seconds));
        }
        let lease = within(request).await.unwrap();
        within(client.close()).await.unwrap();
        assert_eq!(lease.stop_reason(), Some(LostReason::Closed.into()));
        let loss = advance_clock_until("the loss", &clock, STEP, || lease.check().err()).await;
        let limit = Duration::from_secs(max_hold.unwrap_or(120));
        assert!((limit..limit + TTL).contains(&clock.read().holder_elapsed_since(&began)));
        assert_eq!(loss.reason, reason);
    }
}

#[tokio::test]
async fn the_max_hold_of_a_set_counts_from_its_last_grant() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.apply(&rival_acquire("b", 9, 0));
    let all = client(cluster.endpoints(), &clock).acquire_all(["a", "b"]);
    let all = tokio::spawn(all.wait(Duration::MAX).max_hold(STEP).into_future());
    until("the wait", || some_if(cluster.acquires().len() == 3)).await;
    clock.advance(STEP * 2);
    cluster.apply(&Command::Cancel {
        request: RequestId::from_bytes([9; 16]),
        work_stopped: true,
        is_abandoned: false,
    });
    assert!(!within(all).await.unwrap().unwrap().should_stop());
    assert_eq!(cluster.grants("a"), 1);
}

#[tokio::test]
async fn a_campaign_sends_its_options_and_numbers_its_note_updates() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let campaign = client(cluster.endpoints(), &clock).campaign("r").max_hold(STEP);
    let leader = within(campaign.ttl(TTL).holder("ann").note("a").lock_delay(ms(7))).await.unwrap();
    let Command::Acquire(Acquire { ttl, holder, terms, .. }) = &cluster.log()[0].command else {
        panic!()
    };
    assert_eq!((ttl.as_duration(), holder.as_str()), (TTL, "ann"));
    assert_eq!(
        (terms.kind.name(), terms.note.as_str(), terms.lock_delay.as_ms()),
        ("exclusive", "a", 7)
    );
    for note in ["b", "c"] {
        within(leader.set_note(note)).await.unwrap();
    }
    assert_eq!(cluster.notes(), [("b".into(), 1), ("c".into(), 2)]);
    clock.advance(STEP);
    assert!(leader.should_stop());
    within(leader.resign()).await.unwrap();
    assert!(matches!(cluster.ends()[..], [Command::Release { work_stopped: true, .. }]));
}

#[tokio::test]
async fn a_claim_keeps_its_request_id_when_retried_on_another_node() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.advertise_leader("leader.invalid:1");
    let client = client(cluster.endpoints(), &clock);
    for node in [1, 2] {
        cluster.inject_fault(node, |faults| faults.answers_to_lose = 1);
    }
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).into_future());
    until("the first attempt", || some_if(cluster.acquires().len() == 1)).await;
    let first = cluster.log()[0].node;
    cluster.inject_fault(first, |faults| faults.down = true);
    cluster.inject_fault(3 - first, |faults| faults.answers_to_lose = 0);
    cluster.break_streams(first);
    advance_clock_until("the grant", &clock, ms(5), || some_if(pending.is_finished())).await;
    let guard = within(pending).await.unwrap().unwrap();
    let ids = cluster.acquires();
    assert!(ids.iter().all(|id| *id == ids[0]));
    assert_eq!((cluster.grants("r"), guard.token().get()), (1, 1));
    assert_eq!(cluster.log().last().unwrap().node, 3 - first);
}

#[tokio::test]
async fn a_pushed_grant_without_a_proof_is_renewed_before_acquire_returns() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.apply(&rival_acquire("r", 9, 0));
    let client = client(cluster.endpoints(), &clock);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).wait(TTL).into_future());
    until("the claim waits", || some_if(cluster.acquires().len() == 1)).await;
    // The client leaves a minimum gap between two messages of one claim. Without this advance, it
    // would not send the renewal.
    clock.advance(ms(50));
    assert!(cluster.renewals().is_empty());
    cluster.apply(&Command::Cancel {
        request: RequestId::from_bytes([9; 16]),
        work_stopped: true,
        is_abandoned: false,
    });
    let guard = within(pending).await.unwrap().unwrap();
    assert_eq!(guard.token().get(), 2);
    assert_eq!(cluster.renewals(), [cluster.acquires()]);
}

#[tokio::test]
async fn all_due_renewals_are_batched_in_one_message() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    cluster.inject_fault(1, |faults| faults.no_pushes = true);
    // More acquires than fit into the send queue.
    let acquires = (0..260).map(|at| client.acquire(&format!("r{at}")).ttl(TTL).into_future());
    let guards = within(futures_util::future::try_join_all(acquires)).await.unwrap();
    clock.advance(TTL / 3);
    let first = until("a renewal", || cluster.renewals().first().cloned()).await;
    assert_eq!(first.len(), guards.len());
}

#[tokio::test]
async fn the_client_connects_to_the_leader_and_follows_leader_changes() {
    let (cluster, clock) = FakeCluster::start(3).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    // The client limits how often it moves to another leader, and measures this by the test's
    // clock.
    advance_clock_until("the stream to node 1", &clock, ms(1), || some_if(cluster.streams(1) == 1))
        .await;
    clock.advance(ms(500));
    cluster.lead(3);
    until("the stream to node 3", || some_if(cluster.streams(3) == 1)).await;
    until("the old stream closes", || some_if(cluster.streams(1) == 0)).await;
    renew(&cluster, &clock).await;
    assert_eq!(cluster.log().last().unwrap().node, 3);
    assert!(guard.check().is_ok());
}

#[tokio::test]
async fn a_busy_client_moves_to_a_new_leader_that_it_had_to_avoid_at_first() {
    let (cluster, clock) = FakeCluster::start(2).await;
    let client = client(vec![cluster.endpoint(1)], &clock);
    let _guard = within(client.acquire("r").ttl(TTL * 100)).await.unwrap();
    cluster.lead(2);
    until("the move to node 2", || some_if(cluster.streams(1) == 0)).await;
    // The clock stands still, so this failover comes within the minimum time between two moves.
    cluster.lead(1);
    within(within(client.acquire("work")).await.unwrap().release()).await.unwrap();
    assert_eq!(cluster.streams(1), 0);
    clock.advance(ms(500));
    // Each call is an event, so the timer of the background task never fires.
    within(async {
        while cluster.streams(1) == 0 {
            client.holds("r").await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_session_follows_a_redirect_to_the_leader() {
    let (cluster, clock) = FakeCluster::start(2).await;
    let client = client(vec![cluster.endpoint(2)], &clock);
    cluster.inject_fault(2, |faults| faults.does_not_forward = true);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).into_future());
    advance_clock_until("the grant", &clock, ms(5), || some_if(pending.is_finished())).await;
    drop(within(pending).await.unwrap().unwrap());
    assert_eq!(cluster.log().last().unwrap().node, 1);
}

#[tokio::test]
async fn a_follower_forwards_if_the_leader_is_unreachable() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.advertise_leader("127.0.0.1:1");
    let client = client(vec![cluster.endpoint(2)], &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    renew(&cluster, &clock).await;
    assert!(cluster.log().iter().all(|logged| logged.node == 2));
    assert!(guard.check().is_ok());
}

#[tokio::test]
async fn the_client_leaves_an_unresponsive_node_before_the_lease_is_lost() {
    let (cluster, clock) = FakeCluster::start(2).await;
    // This address is invalid, so the client does not move to the leader.
    cluster.advertise_leader("nowhere");
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    let silent = cluster.log()[0].node;
    cluster.inject_fault(silent, |faults| faults.mute = true);
    advance_clock_until("a renewal elsewhere", &clock, STEP, || {
        some_if(cluster.log().iter().any(|logged| logged.node != silent))
    })
    .await;
    until("it is held again", || some_if(matches!(guard.state(), LeaseState::Held { .. }))).await;
    assert_eq!(cluster.grants("r"), 1);
}

#[tokio::test]
async fn a_late_response_on_an_old_stream_counts_validity_from_its_request() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.advertise_leader("nowhere");
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    let (bound, slow) = (guard.bound(), cluster.log()[0].node);
    cluster.inject_fault(slow, |faults| faults.slow = true);
    cluster.inject_fault(3 - slow, |faults| faults.mute = true);
    renew(&cluster, &clock).await;
    let sent = clock.read();
    let has_moved = || some_if(cluster.log().last().unwrap().node != slow);
    advance_clock_until("a renewal elsewhere", &clock, ms(2), has_moved).await;
    // The slow node responds only to the first renewal.
    cluster.inject_fault(slow, |faults| (faults.slow, faults.mute) = (false, true));
    until("the validity is extended", || some_if(guard.bound() != bound)).await;
    assert_eq!(guard.bound(), crate::internal::valid_until_from_response(sent, TTL));
}

#[tokio::test]
async fn a_waiting_claim_is_renewed_after_its_old_stream_was_closed() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.apply(&rival_acquire("r", 9, 0));
    cluster.advertise_leader("nowhere");
    (1..=2).for_each(|node| cluster.inject_fault(node, |faults| faults.mute = true));
    let acquire = client(cluster.endpoints(), &clock).acquire("r").wait(Duration::MAX);
    let _waiter = tokio::spawn(acquire.into_future());
    let first = until("the acquire", || cluster.log().first().map(|it| it.node)).await;
    cluster.inject_fault(3 - first, |faults| faults.mute = false);
    advance_clock_until("the move", &clock, ms(2), || some_if(cluster.streams(first) == 0)).await;
    clock.advance(STEP);
    until("the renewal", || some_if(!cluster.renewals().is_empty())).await;
}

#[tokio::test]
async fn the_old_stream_stays_open_until_the_new_leader_has_renewed_the_waiting_claims() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.apply(&rival_acquire("r", 9, 0));
    let client = client(vec![cluster.endpoint(1)], &clock);
    let _waiter = tokio::spawn(client.acquire("r").wait(Duration::MAX).into_future());
    until("the claim waits", || some_if(cluster.claims("r").len() == 2)).await;
    // Responses arrive in order, so the old stream has no pending attempts after this.
    within(within(client.acquire("s")).await.unwrap().release()).await.unwrap();
    clock.advance(STEP);
    cluster.inject_fault(2, |faults| faults.slow = true);
    cluster.lead(2);
    until("the renewal", || some_if(cluster.log().last().unwrap().node == 2)).await;
    // These round trips give a closed stream the time to disappear.
    for _ in 0..3 {
        within(client.get("r")).await.unwrap();
    }
    assert_eq!(cluster.streams(1), 1);
    cluster.inject_fault(2, |faults| faults.slow = false);
    until("the old stream closes", || some_if(cluster.streams(1) == 0)).await;
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_is_cut_off_for_13_of_its_30_seconds_keeps_its_claim() {
    let (cluster, client, clock) = in_memory();
    cluster.apply(&rival_acquire("r", 9, 0));
    let waiter = tokio::spawn(client.acquire("r").wait(Duration::MAX).into_future());
    until("the claim waits", || some_if(cluster.claims("r").len() == 2)).await;
    let request = cluster.claims("r")[1].request;
    // The outage begins just before the first renewal.
    for (seconds, is_cut_off) in [(9, false), (13, true), (30, false)] {
        cluster.inject_fault(1, |faults| (faults.mute, faults.down) = (is_cut_off, is_cut_off));
        for _ in 0..seconds * 50 {
            clock.advance(STEP);
            tokio::time::sleep(STEP).await;
        }
    }
    cluster.apply(&Command::Cancel {
        request: RequestId::from_bytes([9; 16]),
        work_stopped: true,
        is_abandoned: false,
    });
    advance_clock_until("the grant", &clock, ms(2), || some_if(waiter.is_finished())).await;
    assert_eq!(waiter.await.unwrap().unwrap().request_id(), request);
}

#[tokio::test]
async fn a_slow_node_is_used_while_no_other_stream_opens() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    cluster.inject_fault(1, |faults| (faults.slow, faults.down) = (true, true));
    renew(&cluster, &clock).await;
    clock.advance(ms(300));
    until("the timeout", || some_if(matches!(guard.state(), LeaseState::Uncertain { .. }))).await;
    cluster.inject_fault(1, |faults| faults.slow = false);
    within(guard.release()).await.unwrap();
}

#[tokio::test]
async fn the_client_abandons_a_partitioned_leader_that_still_responds() {
    let (cluster, clock) = FakeCluster::start(2).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    advance_clock_until("the stream to node 1", &clock, ms(1), || some_if(cluster.streams(1) == 1))
        .await;
    cluster.inject_fault(1, |faults| faults.cut_off = true);
    advance_clock_until("a renewal elsewhere", &clock, STEP, || {
        some_if(cluster.log().last().is_some_and(|logged| logged.node == 2))
    })
    .await;
    until("it is held again", || some_if(matches!(guard.state(), LeaseState::Held { .. }))).await;
    assert_eq!(cluster.grants("r"), 1);
}

#[tokio::test]
async fn the_refusal_for_a_held_resource_includes_the_holder() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.apply(&rival_acquire("r", 9, 0));
    let client = client(cluster.endpoints(), &clock);
    match within(client.acquire("r").ttl(TTL)).await.unwrap_err() {
        Error::Refused(Refusal::Held { resource, by: Some(by) }) => {
            assert_eq!((resource.as_str(), by.token.get()), ("r", 1));
        }
        other => panic!("{other}"),
    }
    assert_eq!(cluster.ends(), [], "nothing to cancel");
}

#[tokio::test]
async fn an_unresponsive_cluster_causes_a_fault_and_not_a_refusal() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.inject_fault(1, |faults| faults.mute = true);
    let client = client(cluster.endpoints(), &clock);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).into_future());
    advance_clock_until("the timeout ends", &clock, STEP, || some_if(pending.is_finished())).await;
    match within(pending).await.unwrap().unwrap_err() {
        Error::Fault(Fault::OutcomeUnknown { why }) => {
            assert!(
                why.contains(&format!("{} has not responded for", cluster.endpoint(1))),
                "{why}"
            )
        }
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn a_campaign_continues_if_its_maximum_wait_expires_during_an_outage() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.inject_fault(1, |faults| faults.answers_to_lose = u32::MAX);
    let client = client(cluster.endpoints(), &clock);
    let campaign = tokio::spawn(client.campaign("r").ttl(TTL).into_future());
    until("the first request", || some_if(!cluster.acquires().is_empty())).await;
    cluster.inject_fault(1, |faults| faults.answers_to_lose = 0);
    clock.advance(2 * ms(WaitLimit::MAX.as_ms()));
    advance_clock_until("the end of the campaign", &clock, STEP, || {
        some_if(campaign.is_finished())
    })
    .await;
    drop(within(campaign).await.unwrap().unwrap());
}

#[tokio::test]
async fn a_campaign_queues_again_after_its_maximum_wait() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.apply(&rival_acquire("r", 9, 0));
    let campaign = tokio::spawn(client(cluster.endpoints(), &clock).campaign("r").into_future());
    until("the first request", || some_if(!cluster.acquires().is_empty())).await;
    clock.advance(ms(WaitLimit::MAX.as_ms()));
    advance_clock_until("the grant", &clock, ms(1), || some_if(campaign.is_finished())).await;
    assert_ne!(campaign.await.unwrap().unwrap().request_id(), cluster.acquires()[0]);
}

#[tokio::test]
async fn a_cluster_id_mismatch_blocks_new_claims_but_not_renewals() {
    let (mine, clock) = FakeCluster::start(1).await;
    let other = FakeCluster::start_with_id("another", 1, &clock).await;
    other.inject_fault(1, |faults| faults.down = true);
    let client = client(vec![mine.endpoint(1), other.endpoint(1)], &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    other.inject_fault(1, |faults| faults.down = false);
    mine.inject_fault(1, |faults| faults.down = true);
    mine.break_streams(1);
    until("the client has met the other cluster", || client.identity().conflict()).await;
    mine.inject_fault(1, |faults| faults.down = false);

    let stopped = tokio::spawn(client.acquire("s").ttl(TTL).into_future());
    // Advances the clock only after a recent renewal, so that a slow machine cannot expire the
    // lease.
    until("the new claim has failed", || {
        if matches!(guard.state(), LeaseState::Held { .. }) {
            clock.advance(STEP);
        }
        clock.advance(ms(1));
        some_if(stopped.is_finished())
    })
    .await;
    let error = stopped.await.unwrap().unwrap_err().to_string();
    assert!(error.contains(&format!("cluster another, not to {CLUSTER_ID}")), "{error}");
    assert_eq!((guard.check(), mine.acquires().len()), (Ok(guard.token()), 1));

    other.inject_fault(1, |faults| faults.down = true);
    let pending = tokio::spawn(client.acquire("s").ttl(TTL).into_future());
    advance_clock_until("the conflict is over", &clock, ms(1), || some_if(pending.is_finished()))
        .await;
    assert_eq!(pending.await.unwrap().unwrap().cluster_id(), CLUSTER_ID);
    assert!(other.log().is_empty(), "{:?}", other.log());
}

#[tokio::test]
async fn the_client_does_not_switch_clusters_while_an_endpoint_is_unresponsive() {
    let (lost, clock) = FakeCluster::start(1).await;
    let new = FakeCluster::start_with_id("reinitialised", 1, &clock).await;
    new.inject_fault(1, |faults| faults.down = true);
    let client = client(vec![lost.endpoint(1), new.endpoint(1)], &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    within(guard.release()).await.unwrap();
    lost.inject_fault(1, |faults| faults.down = true);
    lost.break_streams(1);
    new.inject_fault(1, |faults| faults.down = false);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).into_future());
    until("the client has met the new cluster", || client.identity().conflict()).await;
    advance_clock_until("the claim fails", &clock, STEP, || some_if(pending.is_finished())).await;
    let error = pending.await.unwrap().unwrap_err().to_string();
    assert!(error.contains(&format!("cluster reinitialised, not to {CLUSTER_ID}")), "{error}");
    assert!(new.log().is_empty(), "{:?}", new.log());
}

#[tokio::test]
async fn a_guard_outlives_its_client() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    drop(client);
    renew(&cluster, &clock).await;
    assert!(guard.check().is_ok());
    drop(guard);
    until("the release", || some_if(cluster.is_free("r"))).await;
    until("the task ends and its stream closes", || some_if(cluster.streams(1) == 0)).await;
}

#[tokio::test]
async fn an_invalid_field_is_reported_before_any_request_is_sent() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let field = |error| match error {
        Error::BadField(bad) => bad.field.into_owned(),
        other => panic!("{other}"),
    };
    assert_eq!(field(within(client.acquire("")).await.unwrap_err()), "resource");
    assert_eq!(field(within(client.acquire("r").ttl(Duration::ZERO)).await.unwrap_err()), "ttl");
    assert_eq!(field(within(client.acquire("r").wait(TTL * 100_000)).await.unwrap_err()), "wait");
    assert_eq!(field(within(client.acquire("r").holder("a\nb")).await.unwrap_err()), "holder");
    assert_eq!(field(within(client.acquire("r").max_hold(ms(0))).await.unwrap_err()), "max_hold");
    let campaign = client.campaign("r").ttl(TTL).notice(TTL / 3 + ms(1));
    assert_eq!(field(within(campaign).await.unwrap_err()), "notice");
    for acquire in [client.acquire("r").shared(), client.acquire("r").wait(TTL)] {
        assert_eq!(field(within(acquire.hold_at_least(TTL)).await.unwrap_err()), "hold_at_least");
    }
    for (names, expected) in [(&[][..], "resources"), (&["a", "b\n"], "resource")] {
        assert_eq!(field(within(client.acquire_all(names)).await.unwrap_err()), expected);
    }
    assert!(cluster.log().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_lowered_default_ttl_keeps_the_wait_and_holds_reports_only_that_valid_lease() {
    for wait in [ms(0), TTL] {
        let (cluster, client, clock) = in_memory();
        let refusal = Refusal::TtlTooLong { ttl_ms: 30_000, ttl_max_ms: 9_000 };
        cluster.inject_fault(1, |faults| faults.refusals.push(refusal));
        let _guard = within(client.acquire("r").wait(wait)).await.unwrap();
        assert_eq!(ms(cluster.claims("r")[0].wait.as_ms()), wait);
        assert_eq!((client.holds("r").await, client.holds("rs").await), (true, false));
        clock.suspend(TTL);
        assert!(!client.holds("r").await);
    }
}

#[tokio::test(start_paused = true)]
async fn the_release_of_a_set_reports_a_loss_rather_than_a_fault() {
    let (cluster, client, clock) = in_memory();
    let set = within(client.acquire_all(["a", "b"]).ttl(TTL)).await.unwrap();
    cluster.apply(&Command::Cancel {
        request: set[1].request_id(),
        work_stopped: true,
        is_abandoned: false,
    });
    within(set[1].end(true)).await.unwrap_err();
    cluster.inject_fault(1, |faults| faults.mute = true);
    let release = tokio::spawn(set.release());
    advance_clock_until("the timeout", &clock, TTL / 3, || some_if(release.is_finished())).await;
    assert_eq!(release.await.unwrap(), Err(Error::Lost(LostReason::NotHolder.into())));
}

#[tokio::test(start_paused = true)]
async fn a_cluster_id_conflict_does_not_hide_an_unknown_outcome() {
    let (cluster, client, _) = in_memory();
    let guard = within(client.acquire("r")).await.unwrap();
    let other = leasehold_types::ClusterId::new("another").unwrap();
    assert!(client.identity().record_cluster_id(&client.config().endpoints[0], &other));
    cluster.inject_fault(1, |faults| faults.cut_off = true);
    let (token, id) = (guard.token(), guard.request_id());
    for error in [client.release("r", token).await.err(), client.cancel(id).await.err()] {
        let error = error.unwrap();
        assert!(error.reason() == "OUTCOME_UNKNOWN" && error.to_string().contains("another"));
    }
}

#[tokio::test(start_paused = true)]
async fn the_release_of_a_set_abandons_all_leases_if_one_has_a_stop_notice_or_is_lost() {
    for is_lost in [false, true] {
        let (cluster, client, clock) = in_memory();
        let set = within(client.acquire_all(["a", "b", "c"]).ttl(TTL)).await.unwrap();
        let view = &set[1].lease().view;
        match is_lost {
            true => {
                _ = view.mark_lost(LostReason::BelowFloor {
                    token: 1,
                    floor: 2,
                    is_from_database: false,
                })
            }
            false => view
                .hold_until(crate::internal::Moment::new(clock.read(), ms(0)), LostReason::MaxHold),
        }
        assert_eq!(within(set.release()).await.is_err(), is_lost);
        let ends = cluster.ends();
        let is_abandoned = |end: &&Command| {
            matches!(end, Command::Release { work_stopped: true, is_abandoned: true, .. })
        };
        assert_eq!(ends.iter().filter(is_abandoned).count(), 3, "{ends:?}");
    }
}

#[tokio::test]
async fn a_waiter_is_not_authenticated_only_if_every_node_refuses_or_fails() {
    let (cluster, clock) = FakeCluster::start(3).await;
    cluster.apply(&rival_acquire("r", 9, 0));
    cluster.advertise_leader("nowhere");
    let accept_only_on = |accepting| {
        for node in 1..=3 {
            cluster.inject_fault(node, |faults| faults.rejects_credential = node != accepting);
        }
        (1..=3).for_each(|node| cluster.break_streams(node));
    };
    accept_only_on(1);
    let acquire = client(cluster.endpoints(), &clock).acquire("r").wait(Duration::MAX);
    let waiter = tokio::spawn(acquire.into_future());
    // The order changes, so that the client cannot always dial the right node first.
    for node in [1, 3, 2, 3, 1] {
        accept_only_on(node);
        let has_moved = || cluster.log().last().is_some_and(|it| it.node == node);
        advance_clock_until("the move", &clock, ms(1), || {
            some_if(has_moved() || waiter.is_finished())
        })
        .await;
        assert!(!waiter.is_finished(), "node {node} accepts the credential");
    }
    cluster.inject_fault(2, |faults| faults.down = true);
    accept_only_on(2);
    assert_eq!(within(waiter).await.unwrap().unwrap_err().reason(), "NOT_AUTHENTICATED");
}
