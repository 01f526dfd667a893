//! Tests the session with a fake cluster on loopback. The test sets the clock, and no test measures
//! real time.

use std::time::Duration;

use super::support::fake_lease::{CLUSTER_ID, FakeCluster};
use super::support::{ManualClock, client, ms, until, until_as_time_passes, within};
use crate::lease::message::{Command, Reply};
use crate::{Error, LeaseState, LostReason};
use leasehold_clock::Clock;
use leasehold_types::{
    Acquire, Caller, EndReason, Fault, Holder, LeaseTtl, Refusal, RequestId, ResourceName,
    WaitLimit,
};

const TTL: Duration = Duration::from_secs(9);
const STEP: Duration = Duration::from_millis(20);

/// An Acquire of another client, for [`FakeCluster::apply`].
fn foreign(resource: &str, id: u8, wait_ms: u64) -> Command {
    Command::Acquire(Acquire {
        resource: ResourceName::new(resource).unwrap(),
        holder: Holder::new("somebody else").unwrap(),
        request: RequestId::from_bytes([id; 16]),
        ttl: LeaseTtl::from_ms(3_600_000).unwrap(),
        wait: WaitLimit::from_ms(wait_ms).unwrap(),
        caller: Caller::NODE,
        terms: Default::default(),
        principal: Default::default(),
        connection: Default::default(),
    })
}

fn yes(so: bool) -> Option<()> {
    so.then_some(())
}

/// Advances the clock until a renewal is due, and waits until the cluster has received it.
async fn renew(cluster: &FakeCluster, clock: &ManualClock) {
    let before = cluster.renewals().len();
    clock.advance(TTL / 3);
    until("a renewal", || yes(cluster.renewals().len() > before)).await;
}

#[tokio::test]
async fn a_lease_is_acquired_renewed_and_released() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    assert_eq!((guard.resource(), guard.token().get(), guard.ttl()), ("r", 1, TTL));
    assert_eq!(guard.cluster_id(), CLUSTER_ID);
    let bound = guard.bound();
    renew(&cluster, &clock).await;
    until("the bound moves on", || yes(guard.bound() != bound)).await;
    assert_eq!(guard.check().unwrap().get(), 1);
    within(guard.release()).await.unwrap();
    assert!(cluster.is_free("r"));
}

#[tokio::test]
async fn dropping_a_guard_releases() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    drop(within(client.acquire("r").ttl(TTL)).await.unwrap());
    until("the release", || yes(cluster.is_free("r"))).await;
    assert!(matches!(cluster.ends()[..], [Command::Release { .. }]));
}

#[tokio::test]
async fn closing_ends_every_claim_and_only_leases_keep_their_lock_delay() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    let waiter = tokio::spawn(client.acquire("r").shared().wait(Duration::MAX).into_future());
    until("the wait", || yes(cluster.acquires().len() == 2)).await;
    within(client.close()).await.unwrap();
    assert!(matches!(
        cluster.ends()[..],
        [Command::Release { work_stopped: false, .. }, Command::Cancel { work_stopped: true, .. }]
    ));
    assert_eq!(guard.check(), Err(LostReason::Released));
    assert_eq!(within(waiter).await.unwrap().unwrap_err(), Error::Closed);
    assert_eq!(within(client.acquire("later")).await.unwrap_err(), Error::Closed);
    within(client.close()).await.unwrap();
}

#[tokio::test]
async fn a_flush_waits_for_a_release_and_ends_no_lease() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let kept = within(client.acquire("kept").ttl(TTL)).await.unwrap();
    let ended = within(client.acquire("ended").ttl(TTL)).await.unwrap();
    drop(ended.end(true));
    assert_eq!(ended.check(), Err(LostReason::Released));
    within(client.flush()).await.unwrap();
    assert!(cluster.is_free("ended") && !cluster.is_free("kept") && kept.check().is_ok());
}

#[tokio::test]
async fn only_the_release_of_a_valid_or_unused_lease_says_that_the_work_has_stopped() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let stopping = ["release", "release the set", "by token with", "by id with", "unused"];
    let others = ["abandon", "drop", "drop the set", "lost", "by token", "by id"];
    for way in stopping.into_iter().chain(others) {
        for kind in ["exclusive", "shared", "slot"] {
            let (name, before) = (format!("{way} {kind}"), cluster.ends().len());
            let one = client.acquire(&name).ttl(TTL).lock_delay(TTL);
            let all = client.acquire_all([&name]).ttl(TTL).lock_delay(TTL);
            let (one, all) = match kind {
                "shared" => (one.shared(), all.shared()),
                "slot" => (one.slots(2), all.slots(2)),
                _ => (one, all),
            };
            let one = async || within(one).await.unwrap();
            match way {
                "release" => within(one().await.release()).await.unwrap(),
                "abandon" => within(one().await.abandon()).await.unwrap(),
                "drop" => drop(one().await),
                "release the set" => within(within(all).await.unwrap().release()).await.unwrap(),
                "drop the set" => drop(within(all).await.unwrap()),
                "lost" => {
                    let lost = one().await;
                    clock.advance(TTL);
                    assert_eq!(lost.release().await, Err(Error::Lost(LostReason::BoundPassed)));
                }
                "unused" => {
                    let taken = format!("{name}, taken");
                    cluster.apply(&foreign(&taken, u8::try_from(before).unwrap(), 0));
                    let asked = cluster.acquires().len();
                    let both = client.acquire_all([&name, &taken]).ttl(TTL).wait(TTL);
                    tokio::select! {
                        answer = both.into_future() => panic!("{answer:?}"),
                        () = until("the wait", || yes(cluster.acquires().len() == asked + 2)) => {}
                    }
                    until("two ends", || yes(cluster.ends().len() == before + 2)).await;
                }
                _ => {
                    let lease = one().await;
                    let (token, id) = (lease.token(), lease.request_id());
                    lease.leave();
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
            until("the end", || yes(cluster.ends().len() > before)).await;
            for end in &cluster.ends()[before..] {
                let (Command::Release { work_stopped, .. } | Command::Cancel { work_stopped, .. }) =
                    end
                else {
                    panic!("{end:?}")
                };
                assert_eq!(*work_stopped, stopping.contains(&way), "{name}");
            }
        }
    }
}

#[tokio::test]
async fn the_options_of_a_campaign_reach_the_cluster_and_its_notes_are_numbered() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let campaign = client(cluster.endpoints(), &clock).campaign("r");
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
    within(leader.resign()).await.unwrap();
    assert!(matches!(cluster.ends()[..], [Command::Release { work_stopped: true, .. }]));
}

#[tokio::test]
async fn a_release_that_fails_is_repeated() {
    let (cluster, clock) = FakeCluster::start(2).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    cluster.lead(0);
    let release = tokio::spawn(guard.release());
    until_as_time_passes("refused releases", &clock, STEP, || yes(cluster.ends().len() > 2)).await;
    cluster.lead(1);
    until_as_time_passes("the release", &clock, STEP, || yes(release.is_finished())).await;
    within(release).await.unwrap().unwrap();
}

#[tokio::test]
async fn dropping_a_pending_acquire_cancels_it() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.apply(&foreign("r", 9, 0));
    let client = client(cluster.endpoints(), &clock);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).wait(TTL).into_future());
    let id = until("the acquire", || cluster.acquires().first().copied()).await;
    pending.abort();
    until("the cancel", || {
        yes(cluster.ends() == [Command::Cancel { request: id, work_stopped: true }])
    })
    .await;
}

#[tokio::test]
async fn story_1_a_lost_answer_is_repeated_with_its_id_and_the_bound_counts_from_the_first() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    cluster.harm(1, |faults| faults.answers_to_lose = 1);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).into_future());
    until("the first attempt", || yes(cluster.acquires().len() == 1)).await;
    let granted = clock.read();
    until_as_time_passes("an answer", &clock, STEP, || yes(pending.is_finished())).await;
    let guard = within(pending).await.unwrap().unwrap();
    let ids = cluster.acquires();
    assert!(ids.len() >= 2 && ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    assert_eq!(cluster.grants("r"), 1);
    let most = TTL.saturating_sub(clock.read().holder_elapsed_since(&granted));
    assert!(guard.bound().remaining(&clock.read()) <= most, "not from the repetition");
}

#[tokio::test]
async fn story_4_a_claim_whose_node_broke_is_the_same_claim_through_another() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.say_leader_is_at("leader.invalid:1");
    let client = client(cluster.endpoints(), &clock);
    for node in [1, 2] {
        cluster.harm(node, |faults| faults.answers_to_lose = 1);
    }
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).into_future());
    until("the first attempt", || yes(cluster.acquires().len() == 1)).await;
    let first = cluster.log()[0].node;
    cluster.harm(first, |faults| faults.down = true);
    cluster.harm(3 - first, |faults| faults.answers_to_lose = 0);
    cluster.break_streams(first);
    until_as_time_passes("the grant", &clock, ms(5), || yes(pending.is_finished())).await;
    let guard = within(pending).await.unwrap().unwrap();
    let ids = cluster.acquires();
    assert!(ids.iter().all(|id| *id == ids[0]));
    assert_eq!((cluster.grants("r"), guard.token().get()), (1, 1));
    assert_eq!(cluster.log().last().unwrap().node, 3 - first);
}

#[tokio::test]
async fn story_5_a_no_comes_after_a_cancel_and_the_attempt_that_wakes_up_later_is_granted_nothing()
{
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    cluster.harm(1, |faults| faults.acquires_to_hold_back = 1);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).into_future());
    until("the first attempt", || yes(cluster.acquires().len() == 1)).await;
    cluster.apply(&foreign("r", 9, 0));
    until_as_time_passes("an answer", &clock, STEP, || yes(pending.is_finished())).await;
    let no = within(pending).await.unwrap().unwrap_err();
    assert!(matches!(no, Error::Refused(Refusal::Held { .. })), "{no}");
    assert_eq!(
        cluster.ends(),
        [Command::Cancel { request: cluster.acquires()[0], work_stopped: true }],
        "before it was said"
    );
    cluster.apply(&Command::Cancel { request: RequestId::from_bytes([9; 16]), work_stopped: true });
    let answers = cluster.wake_held_back();
    assert!(matches!(answers[..], [Reply::Failed { .. }]), "{answers:?}");
    assert!(cluster.is_free("r"));
}

#[tokio::test]
async fn story_6_a_grant_whose_push_was_lost_is_found_by_the_next_renewal() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.harm(1, |faults| faults.no_pushes = true);
    cluster.apply(&foreign("r", 9, 0));
    let client = client(cluster.endpoints(), &clock);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).wait(TTL * 10).into_future());
    until("the claim waits", || yes(cluster.acquires().len() == 1)).await;
    cluster.apply(&Command::Cancel { request: RequestId::from_bytes([9; 16]), work_stopped: true });
    until_as_time_passes("the grant", &clock, STEP, || yes(pending.is_finished())).await;
    assert_eq!(within(pending).await.unwrap().unwrap().token().get(), 2);
}

#[tokio::test]
async fn a_grant_that_is_pushed_without_its_proof_is_renewed_before_it_is_a_lease() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.apply(&foreign("r", 9, 0));
    let client = client(cluster.endpoints(), &clock);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).wait(TTL).into_future());
    until("the claim waits", || yes(cluster.acquires().len() == 1)).await;
    // The client leaves a minimum gap between two messages of one claim. Without this advance, it
    // would not send the renewal.
    clock.advance(ms(50));
    assert!(cluster.renewals().is_empty());
    cluster.apply(&Command::Cancel { request: RequestId::from_bytes([9; 16]), work_stopped: true });
    let guard = within(pending).await.unwrap().unwrap();
    assert_eq!(guard.token().get(), 2);
    assert_eq!(cluster.renewals(), [cluster.acquires()]);
}

#[tokio::test]
async fn silence_makes_a_lease_uncertain_and_then_lost_at_the_bound_and_it_is_released_afterwards()
{
    let (cluster, clock) = FakeCluster::start(2).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    let bound = guard.bound();
    let lost = {
        let mut changes = guard.changes();
        tokio::spawn(async move {
            let mut seen = Vec::new();
            while changes.changed().await.is_ok() {
                let state = *changes.borrow_and_update();
                seen.push(state);
                if !state.may_act() {
                    break;
                }
            }
            seen
        })
    };
    for node in [1, 2] {
        cluster.harm(node, |faults| faults.mute = true);
    }
    until_as_time_passes("the loss", &clock, STEP, || {
        let state = guard.state();
        assert_eq!(state.may_act(), !bound.has_come(&clock.read()), "at the bound, not later");
        yes(!state.may_act())
    })
    .await;
    assert_eq!(within(guard.lost()).await, LostReason::BoundPassed);
    assert_eq!(guard.check(), Err(LostReason::BoundPassed));
    let seen = within(lost).await.unwrap();
    assert!(
        matches!(
            seen[..],
            [LeaseState::Uncertain { .. }, LeaseState::Stopping { .. }, LeaseState::Lost { .. }]
        ),
        "{seen:?}"
    );
    for node in [1, 2] {
        cluster.harm(node, |faults| faults.mute = false);
    }
    until_as_time_passes("the release of the ghost", &clock, STEP, || {
        yes(matches!(cluster.ends().last(), Some(Command::Release { .. })))
    })
    .await;
    assert_eq!(guard.check(), Err(LostReason::BoundPassed), "once lost, always lost");
}

#[tokio::test]
async fn suspension_is_noticed_at_the_next_check_without_any_timer() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    assert!(guard.check().is_ok());
    clock.suspend(TTL);
    assert_eq!(guard.check(), Err(LostReason::BoundPassed));
}

#[tokio::test]
async fn lost_resolves_when_the_clock_has_passed_the_bound() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    let waiting = guard.lost();
    tokio::pin!(waiting);
    tokio::select! {
        biased;
        reason = &mut waiting => panic!("{reason}"),
        () = tokio::task::yield_now() => {}
    }
    clock.suspend(TTL);
    assert_eq!(within(waiting).await, LostReason::BoundPassed);
}

#[tokio::test]
async fn a_lease_that_somebody_ended_by_force_is_lost_with_that_reason() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    cluster.apply(&Command::Cancel { request: cluster.acquires()[0], work_stopped: true });
    clock.advance(TTL / 3);
    assert_eq!(within(guard.lost()).await, LostReason::Ended(EndReason::Cancelled));
}

#[tokio::test]
async fn all_renewals_that_are_due_go_in_one_message() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let mut guards = Vec::new();
    for at in 0..50 {
        guards.push(within(client.acquire(&format!("r{at}")).ttl(TTL)).await.unwrap());
    }
    clock.advance(TTL / 3);
    let first = until("a renewal", || cluster.renewals().first().cloned()).await;
    assert_eq!(first.len(), guards.len());
}

#[tokio::test]
async fn a_client_goes_to_the_leader_and_follows_it() {
    let (cluster, clock) = FakeCluster::start(3).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    // The client limits how often it moves to another leader, and measures this by the test's
    // clock.
    until_as_time_passes("the stream to node 1", &clock, ms(1), || yes(cluster.streams(1) == 1))
        .await;
    clock.advance(ms(500));
    cluster.lead(3);
    until("the stream to node 3", || yes(cluster.streams(3) == 1)).await;
    until("the old stream closes", || yes(cluster.streams(1) == 0)).await;
    renew(&cluster, &clock).await;
    assert_eq!(cluster.log().last().unwrap().node, 3);
    assert!(guard.check().is_ok());
}

#[tokio::test]
async fn a_node_that_does_not_forward_names_the_leader_and_the_client_goes_there() {
    let (cluster, clock) = FakeCluster::start(2).await;
    let client = client(vec![cluster.endpoint(2)], &clock);
    cluster.harm(2, |faults| faults.does_not_forward = true);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).into_future());
    until_as_time_passes("the grant", &clock, ms(5), || yes(pending.is_finished())).await;
    drop(within(pending).await.unwrap().unwrap());
    assert_eq!(cluster.log().last().unwrap().node, 1);
}

#[tokio::test]
async fn where_the_leaders_address_cannot_be_reached_any_node_forwards() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.say_leader_is_at("127.0.0.1:1");
    let client = client(vec![cluster.endpoint(2)], &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    renew(&cluster, &clock).await;
    assert!(cluster.log().iter().all(|logged| logged.node == 2));
    assert!(guard.check().is_ok());
}

#[tokio::test]
async fn a_stream_that_is_silent_is_left_for_another_node_before_the_lease_is_lost() {
    let (cluster, clock) = FakeCluster::start(2).await;
    // This is no valid address, so the client does not move to the leader.
    cluster.say_leader_is_at("nowhere");
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    let silent = cluster.log()[0].node;
    cluster.harm(silent, |faults| faults.mute = true);
    until_as_time_passes("a renewal elsewhere", &clock, STEP, || {
        yes(cluster.log().iter().any(|logged| logged.node != silent))
    })
    .await;
    until("it is held again", || yes(matches!(guard.state(), LeaseState::Held { .. }))).await;
    assert_eq!(cluster.grants("r"), 1);
}

#[tokio::test]
async fn a_late_answer_on_a_stream_that_was_left_counts_from_its_own_attempt() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.say_leader_is_at("nowhere");
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    let (bound, slow) = (guard.bound(), cluster.log()[0].node);
    cluster.harm(slow, |faults| faults.slow = true);
    cluster.harm(3 - slow, |faults| faults.mute = true);
    renew(&cluster, &clock).await;
    let sent = clock.read();
    let has_moved = || yes(cluster.log().last().unwrap().node != slow);
    until_as_time_passes("a renewal elsewhere", &clock, ms(2), has_moved).await;
    // The slow node answers nothing but the first renewal.
    cluster.harm(slow, |faults| (faults.slow, faults.mute) = (false, true));
    until("the bound moves on", || yes(guard.bound() != bound)).await;
    assert_eq!(guard.bound(), crate::internal::proven_until(sent, TTL));
}

#[tokio::test]
async fn a_waiting_claim_is_renewed_after_its_old_stream_was_closed() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.apply(&foreign("r", 9, 0));
    cluster.say_leader_is_at("nowhere");
    (1..=2).for_each(|node| cluster.harm(node, |faults| faults.mute = true));
    let acquire = client(cluster.endpoints(), &clock).acquire("r").wait(Duration::MAX);
    let _waiter = tokio::spawn(acquire.into_future());
    let first = until("the acquire", || cluster.log().first().map(|it| it.node)).await;
    cluster.harm(3 - first, |faults| faults.mute = false);
    until_as_time_passes("the move", &clock, ms(2), || yes(cluster.streams(first) == 0)).await;
    clock.advance(STEP);
    until("the renewal", || yes(!cluster.renewals().is_empty())).await;
}

#[tokio::test]
async fn a_slow_node_is_used_while_no_other_stream_opens() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    cluster.harm(1, |faults| (faults.slow, faults.down) = (true, true));
    renew(&cluster, &clock).await;
    clock.advance(ms(300));
    until("the timeout", || yes(matches!(guard.state(), LeaseState::Uncertain { .. }))).await;
    cluster.harm(1, |faults| faults.slow = false);
    within(guard.release()).await.unwrap();
}

#[tokio::test]
async fn a_leader_that_is_cut_off_from_the_others_is_left_though_it_answers() {
    let (cluster, clock) = FakeCluster::start(2).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    until_as_time_passes("the stream to node 1", &clock, ms(1), || yes(cluster.streams(1) == 1))
        .await;
    cluster.harm(1, |faults| faults.cut_off = true);
    until_as_time_passes("a renewal elsewhere", &clock, STEP, || {
        yes(cluster.log().last().is_some_and(|logged| logged.node == 2))
    })
    .await;
    until("it is held again", || yes(matches!(guard.state(), LeaseState::Held { .. }))).await;
    assert_eq!(cluster.grants("r"), 1);
}

#[tokio::test]
async fn a_broken_stream_is_made_again_and_the_lease_goes_on() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    for _ in 0..3 {
        cluster.break_streams(1);
        until("a new stream", || yes(cluster.streams(1) == 1)).await;
        renew(&cluster, &clock).await;
    }
    assert!(guard.check().is_ok());
}

#[tokio::test]
async fn answers_that_come_twice_change_nothing() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.harm(1, |faults| faults.twice = true);
    let client = client(cluster.endpoints(), &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    for _ in 0..3 {
        renew(&cluster, &clock).await;
    }
    within(guard.release()).await.unwrap();
    assert_eq!(cluster.grants("r"), 1);
}

#[tokio::test]
async fn a_taken_resource_is_refused_with_who_holds_it() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.apply(&foreign("r", 9, 0));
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
async fn a_cluster_that_never_answers_is_a_fault_and_not_a_no() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.harm(1, |faults| faults.mute = true);
    let client = client(cluster.endpoints(), &clock);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).into_future());
    until_as_time_passes("the timeout ends", &clock, STEP, || yes(pending.is_finished())).await;
    match within(pending).await.unwrap().unwrap_err() {
        Error::Fault(Fault::OutcomeUnknown { why }) => {
            assert!(why.contains(&format!("{} has not answered for", cluster.endpoint(1))), "{why}")
        }
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn a_campaign_outlasts_an_outage_at_the_end_of_the_longest_wait() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.harm(1, |faults| faults.answers_to_lose = u32::MAX);
    let client = client(cluster.endpoints(), &clock);
    let campaign = tokio::spawn(client.campaign("r").ttl(TTL).into_future());
    until("the first request", || yes(!cluster.acquires().is_empty())).await;
    cluster.harm(1, |faults| faults.answers_to_lose = 0);
    clock.advance(2 * ms(WaitLimit::MAX.as_ms()));
    until_as_time_passes("the end of the campaign", &clock, STEP, || yes(campaign.is_finished()))
        .await;
    drop(within(campaign).await.unwrap().unwrap());
}

#[tokio::test]
async fn another_cluster_at_an_endpoint_stops_new_claims_but_no_renewal() {
    let (mine, clock) = FakeCluster::start(1).await;
    let other = FakeCluster::of("another", 1, &clock).await;
    other.harm(1, |faults| faults.down = true);
    let client = client(vec![mine.endpoint(1), other.endpoint(1)], &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    other.harm(1, |faults| faults.down = false);
    mine.harm(1, |faults| faults.down = true);
    mine.break_streams(1);
    until("the client has met the other cluster", || client.identity().conflict()).await;
    mine.harm(1, |faults| faults.down = false);

    let stopped = tokio::spawn(client.acquire("s").ttl(TTL).into_future());
    // Lets time pass only while the lease is fresh, so that a slow machine cannot make it expire.
    until("the new claim has failed", || {
        if matches!(guard.state(), LeaseState::Held { .. }) {
            clock.advance(STEP);
        }
        clock.advance(ms(1));
        yes(stopped.is_finished())
    })
    .await;
    let error = stopped.await.unwrap().unwrap_err().to_string();
    assert!(error.contains(&format!("cluster another, not to {CLUSTER_ID}")), "{error}");
    assert_eq!((guard.check(), mine.acquires().len()), (Ok(guard.token()), 1));

    other.harm(1, |faults| faults.down = true);
    let pending = tokio::spawn(client.acquire("s").ttl(TTL).into_future());
    until_as_time_passes("the conflict is over", &clock, ms(1), || yes(pending.is_finished()))
        .await;
    assert_eq!(pending.await.unwrap().unwrap().cluster_id(), CLUSTER_ID);
    assert!(other.log().is_empty(), "{:?}", other.log());
}

#[tokio::test]
async fn a_silent_endpoint_keeps_a_client_from_following_a_new_cluster() {
    let (lost, clock) = FakeCluster::start(1).await;
    let new = FakeCluster::of("initialised anew", 1, &clock).await;
    new.harm(1, |faults| faults.down = true);
    let client = client(vec![lost.endpoint(1), new.endpoint(1)], &clock);
    let guard = within(client.acquire("r").ttl(TTL)).await.unwrap();
    within(guard.release()).await.unwrap();
    lost.harm(1, |faults| faults.down = true);
    lost.break_streams(1);
    new.harm(1, |faults| faults.down = false);
    let pending = tokio::spawn(client.acquire("r").ttl(TTL).into_future());
    until("the client has met the new cluster", || client.identity().conflict()).await;
    until_as_time_passes("the claim fails", &clock, STEP, || yes(pending.is_finished())).await;
    let error = pending.await.unwrap().unwrap_err().to_string();
    assert!(error.contains(&format!("cluster initialised anew, not to {CLUSTER_ID}")), "{error}");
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
    until("the release", || yes(cluster.is_free("r"))).await;
    until("the task ends and its stream closes", || yes(cluster.streams(1) == 0)).await;
}

#[tokio::test]
async fn a_lease_that_is_left_is_neither_released_nor_renewed() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    let bound = within(client.acquire("r").ttl(TTL)).await.unwrap().leave();
    assert!(!bound.has_come(&clock.read()));
    drop(client);
    until("the task ends and its stream closes", || yes(cluster.streams(1) == 0)).await;
    assert_eq!(cluster.holder("r"), Some(1));
    assert_eq!((cluster.ends(), cluster.renewals()), (vec![], vec![]));
}

#[tokio::test]
async fn waiters_of_two_clients_are_served_in_turn() {
    let (cluster, clock) = FakeCluster::start(2).await;
    let (one, two) = (client(cluster.endpoints(), &clock), client(cluster.endpoints(), &clock));
    let guard = one.acquire("r").ttl(TTL).await.unwrap();
    let pending = tokio::spawn(two.acquire("r").ttl(TTL).wait(TTL).into_future());
    until("the second waits", || yes(cluster.acquires().len() == 2)).await;
    drop(guard);
    until_as_time_passes("the second holds", &clock, ms(5), || yes(pending.is_finished())).await;
    assert_eq!(within(pending).await.unwrap().unwrap().token().get(), 2);
}

#[tokio::test]
async fn a_bad_field_is_named_and_nothing_is_sent() {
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
    assert!(cluster.log().is_empty());
}
