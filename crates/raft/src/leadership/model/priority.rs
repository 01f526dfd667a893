//! What a node concludes from its probes and fsyncs: its leadership priority, and the latencies to
//! which its timeouts adapt. The result must not depend on earlier conditions.

use std::sync::Arc;

use leasehold_api::pb::peer::v1 as pb;
use leasehold_sequences::{States, check};
use leasehold_sim_runtime::{SimInstant, SimRuntime};
use leasehold_types::NodeId;
use openraft_rt::{AsyncRuntime, Instant};
use proptest::collection::vec;
use proptest::sample::select;
use proptest::strategy::Strategy;

use super::{OWN, PEERS, QUORUM_TIMEOUT, TICK, VOTERS, Voters, is_quorum, members, ms};
use crate::config::Member;
use crate::config::timing::Timing;
use crate::log::sync_timer::SyncTimer;
use crate::peer::latency::{Latencies, Priority};

/// A disk with this latency hangs. No latency counts as longer.
const HANG: u64 = 5_000;
/// The ticks between two probes.
const PROBE_TICKS: u64 = 9;

#[derive(Clone, Copy, Debug)]
struct Peer {
    answers: bool,
    can_call_us: bool,
    round_trip: u64,
    sync: u64,
}

#[derive(Clone, Debug)]
struct Conditions {
    voters: Voters,
    own_sync: u64,
    /// In the order of [`PEERS`].
    peers: Vec<Peer>,
}

fn conditions() -> impl Strategy<Value = Conditions> {
    let mut peers = Vec::new();
    for (answers, can_call_us) in [(true, true), (true, false), (false, false)] {
        for (round_trip, sync) in [(1, 0), (2, 1), (100, 0), (1, 60), (1, HANG)] {
            peers.push(Peer { answers, can_call_us, round_trip, sync });
        }
    }
    (select(VOTERS), select(vec![0, 0, 0, 80, HANG, 2 * HANG]), vec(select(peers), PEERS.len()))
        .prop_map(|(voters, own_sync, peers)| Conditions { voters, own_sync, peers })
}

fn respond(latencies: &Latencies<SimRuntime>, id: u64, peer: &Peer, round_trip: u64) {
    let reply = pb::IntroduceReply {
        sync_us: peer.sync * 1_000,
        unreachable_node_ids: vec![if peer.can_call_us { 9 } else { OWN }],
        priority: peer.can_call_us.into(),
        ..Default::default()
    };
    latencies.record_probe_response(NodeId(id), SimInstant::now() - ms(round_trip), &reply);
}

/// Runs until the node has had time to notice the new conditions.
async fn measure(latencies: &Latencies<SimRuntime>, conditions: &Conditions, states: &States) {
    let (members, before) = (members(conditions.voters), latencies.report().round_trips);
    latencies.track(&PEERS.map(|id| Member::example(id as u8)));
    // One write, and one probe of the disk. The node is paused meanwhile.
    for has_records in [true, false] {
        latencies.syncs.begin();
        SimRuntime::sleep(ms(conditions.own_sync)).await;
        assert!(latencies.max_sync_latency() >= ms(conditions.own_sync.min(HANG)));
        latencies.syncs.end(has_records);
    }
    for tick in 1..=4 * PROBE_TICKS {
        SimRuntime::sleep(ms(TICK)).await;
        latencies.tick(SimInstant::now(), members.membership());
        for (id, peer) in PEERS.into_iter().zip(&conditions.peers) {
            let old_round_trip = before.get(&NodeId(id)).copied().unwrap_or(Some(ms(0)));
            if !peer.answers {
                let timeout = old_round_trip.map(|time| ms(QUORUM_TIMEOUT) + 2 * time);
                assert_eq!(latencies.answers(NodeId(id)), Some(ms(tick * TICK)) <= timeout);
            } else if tick == 1 && old_round_trip.is_none() {
                states.reach("the probes of an outage are answered late");
                (0..3).for_each(|_| respond(latencies, id, peer, 1_000));
                assert!(latencies.report().round_trips[&NodeId(id)] < Some(ms(1_000)));
            } else if tick % PROBE_TICKS == 0 {
                respond(latencies, id, peer, peer.round_trip);
                if peer.can_call_us {
                    latencies.record_incoming_probe();
                }
            }
        }
    }
}

fn check_conclusions(latencies: &Latencies<SimRuntime>, conditions: &Conditions, states: &States) {
    let Conditions { voters, own_sync, peers } = conditions;
    let peer = |id| peers[PEERS.binary_search(&id).expect("a peer")];
    let commits = |id| peer(id).answers && peer(id).sync < HANG;
    let (priority, state) = if *own_sync >= HANG {
        (Priority::UNFIT, "its disk hangs")
    } else if !is_quorum(voters, commits) {
        (Priority::UNFIT, "it cannot commit")
    } else if is_quorum(voters, |id| commits(id) && peer(id).can_call_us) {
        (Priority::HIGH, "a majority can call it")
    } else if peers.iter().any(|peer| peer.can_call_us) {
        (Priority(1), "a minority can call it")
    } else {
        (Priority::UNFIT, "no member can call it")
    };
    assert_eq!(latencies.own_priority(), priority, "{state}");
    states.reach(state);

    assert_eq!(latencies.disk_hangs(NodeId(OWN)), *own_sync >= HANG);
    for id in PEERS {
        let Peer { answers, can_call_us, sync, .. } = peer(id);
        assert_eq!(latencies.priority(NodeId(id)), answers.then_some(Priority(can_call_us.into())));
        assert!(!answers || latencies.disk_hangs(NodeId(id)) == (sync >= HANG));
    }

    let latency = |id| if id == OWN { *own_sync } else { peer(id).round_trip + peer(id).sync };
    let slowest =
        PEERS.into_iter().filter(|id| peer(*id).answers).map(latency).fold(*own_sync, u64::max);
    assert_eq!(latencies.allowance(), 8 * ms(slowest.min(HANG)));
    if let [set] = voters {
        // The time until a majority has acknowledged, or all voters that can.
        let able = set.iter().copied().filter(|id| *id == OWN || commits(*id));
        let times: Vec<_> = able.map(latency).collect();
        let suffices = |time: &u64| {
            let count = times.iter().filter(|it| *it <= time).count();
            2 * count > set.len() || count == times.len()
        };
        let needed = times.iter().copied().filter(suffices).fold(HANG, u64::min);
        assert_eq!(latencies.majority(), ms(needed), "the majority's latency");
        states.reach_if(times.iter().any(|time| *time > needed + 50), "a minority is slow");
    }
}

#[test]
fn a_nodes_priority_and_timeouts_follow_its_current_disks_and_links() {
    let required = [
        "its disk hangs",
        "it cannot commit",
        "a majority can call it",
        "a minority can call it",
        "no member can call it",
        "a minority is slow",
        "the probes of an outage are answered late",
    ];
    check(60, vec(conditions(), 1..8), &required, |sequence, states| {
        SimRuntime::with_seed(0).block_on(async {
            let latencies =
                Latencies::new(NodeId(OWN), Arc::new(SyncTimer::new()), Timing::quick());
            for conditions in &sequence {
                measure(&latencies, conditions, states).await;
                check_conclusions(&latencies, conditions, states);
            }
        });
    });
}
