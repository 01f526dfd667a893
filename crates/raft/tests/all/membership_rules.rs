//! The rules for the member list, in virtual time: what it contains after each change, and which
//! changes are refused.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::any_runtime::SimCluster;
use crate::members::{change_sim_members, ids};
use crate::support::{Options, config, disk_id, init};
use leasehold_api::Problem;
use leasehold_core::Command;
use leasehold_raft::{
    AsyncRuntime, LaggingLearner, Member, MembersChange, NodeConfig, NodeFailure,
};
use leasehold_sim_runtime::SimRuntime;
use leasehold_types::Source;

/// The member that runs on this host with its original disk. The node need not be running.
fn member(host: u64) -> Member {
    let NodeConfig { name, client_address, peer_address, .. } = config(host, &Options::default());
    Member { disk_id: disk_id(host), name, client_address, peer_address }
}

fn members(hosts: impl IntoIterator<Item = u64>) -> Vec<Member> {
    hosts.into_iter().map(member).collect()
}

/// The kind of a refusal, or the name of the invalid field.
fn refusal<T: std::fmt::Debug>(answer: Result<T, Problem>) -> String {
    match answer.expect_err("a refusal") {
        Problem::BadField(bad) => bad.field.into_owned(),
        Problem::Members(kind) => format!("{kind:?}").split(' ').next().unwrap().to_owned(),
        other => panic!("{other:?}"),
    }
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    for _ in 0..1_000 {
        if holds() {
            return;
        }
        SimRuntime::sleep(Duration::from_millis(20)).await;
    }
    panic!("not within 20 s of virtual time: {what}");
}

/// The membership that every node must report.
#[derive(Debug)]
struct Model {
    voters: BTreeSet<u64>,
    /// All removed nodes, the oldest first.
    removed: Vec<u64>,
}

impl Model {
    /// Makes a change in the cluster and in the model. The removed nodes must stop by themselves.
    async fn change(&mut self, sim: &mut SimCluster, add: &[u64], remove: &[u64]) {
        for host in add {
            sim.start_node(*host).await;
        }
        change_sim_members(sim, &members(add.iter().copied()), &ids(remove.iter().copied())).await;
        self.voters.extend(add);
        self.voters.retain(|id| !remove.contains(id));
        self.removed.extend(remove);
        for id in remove {
            let (host, node) =
                sim.nodes.iter().find(|(_, node)| node.own().node_id().0 == *id).unwrap();
            until("the removal", || node.status().failed == Some(NodeFailure::Removed)).await;
            sim.kill(*host).await;
        }
        self.check(sim).await;
    }

    /// Compares every node's membership with the model, and tries the changes that must be refused.
    async fn check(&self, sim: &SimCluster) {
        let leavers = &self.removed[self.removed.len().saturating_sub(32)..];
        let numbers =
            |nodes: &[Member]| nodes.iter().map(|one| one.node_id().0).collect::<Vec<_>>();
        let all = ids(self.voters.iter().copied());
        for node in sim.nodes.values() {
            let agrees = || {
                node.committed_members().is_some_and(|list| {
                    numbers(&list.members).iter().eq(&self.voters)
                        && list.voters == all
                        && numbers(&list.leavers) == leavers
                })
            };
            until(&format!("{node:?} agrees with {self:?}"), agrees).await;
        }
        let leader = &sim.nodes[&sim.leader().await];
        let Member { name, peer_address, .. } = sim.nodes.values().next().unwrap().own().clone();
        let too_many = members((500..510).skip(all.len()));
        let mut slips = vec![(Vec::new(), all.clone(), "MembersOutOfBounds")];
        slips.push((too_many, ids([]), "MembersOutOfBounds"));
        if all.len() < 9 {
            slips.push((vec![Member { name, ..member(500) }], ids([]), "NameTaken"));
            slips.push((vec![Member { peer_address, ..member(500) }], ids([]), "peer_address"));
            slips.push((members([500]), ids([]), "CannotJoin"));
        }
        for id in leavers {
            slips.push((members([*id]), ids([]), "WasRemoved"));
            assert_eq!(refusal(leader.readdress(&members([*id])).await), "WasRemoved");
        }
        for (add, remove, expected) in slips {
            assert_eq!(refusal(leader.change_members(add, &remove).await), expected, "{self:?}");
        }
    }
}

#[test]
fn membership_matches_the_model_and_invalid_changes_are_refused() {
    SimRuntime::with_seed(1).block_on(async {
        let mut sim = SimCluster::prepare(1).await;
        let twin = Member { name: member(1).name, ..member(2) };
        for (slip, expected) in [
            (members([2, 3]), "members"),
            (members(1..=10), "MembersOutOfBounds"),
            (vec![member(1), twin], "NameTaken"),
        ] {
            assert_eq!(refusal(sim.nodes[&1].init(slip).await), expected);
        }
        init(sim.nodes.values()).await;
        assert_eq!(refusal(sim.nodes[&1].init(members([1])).await), "AlreadyInitialised");
        let mut model = Model { voters: (1..=3).collect(), removed: Vec::new() };
        // Use descending ids, because the list of removed nodes is read from the member with the
        // smallest id.
        let mut stay = vec![1, 2, 3];
        for first in [90, 80, 70, 60, 50, 40] {
            let new: Vec<u64> = (first..first + 6).collect();
            model.change(&mut sim, &new, &[]).await;
            let leave = [&new[3..], &stay].concat().into_iter().collect::<BTreeSet<_>>();
            model.change(&mut sim, &[], &Vec::from_iter(leave)).await;
            stay = new[..3].to_vec();
        }
        model.change(&mut sim, &[30], &[41]).await;

        // The list of removed nodes survives an address change, a snapshot and a restart of all
        // nodes.
        sim.restart(30, 31).await;
        let moved = [sim.nodes[&31].own().clone()];
        SimRuntime::sleep(Duration::from_secs(3)).await;
        assert_eq!(sim.nodes[&sim.leader().await].readdress(&moved).await, Ok(true));
        model.check(&sim).await;
        for node in sim.nodes.values() {
            node.take_snapshot().await;
            until("a snapshot", || node.status().snapshot_index.is_some()).await;
        }
        for host in [31, 40, 42] {
            sim.restart(host, host).await;
        }
        model.check(&sim).await;

        // A node with the id of a member, but with another disk key, must not be sent any request.
        sim.start_node(20).await;
        let (leader, mut forged) = (&sim.nodes[&sim.leader().await], member(20));
        forged.disk_id.0[..8].copy_from_slice(&disk_id(40).0[..8]);
        drop(leader.readdress(&[forged, member(20)]).await);
        assert_eq!(sim.net.answers(20), 0);

        // A lagging learner cannot vote or become the leader, but it can be removed.
        leader.change_members(members([20]), &ids([])).await.expect("it is up");
        let has_log = || sim.nodes[&20].status().applied_index == leader.status().last_log_index;
        SimRuntime::sleep(Duration::from_millis(100)).await;
        until("the learner has the log", has_log).await;
        assert!(!leader.transfer_leadership_to(|id| id.0 == 20).await);
        sim.net.hold_entries(20);
        for _ in 0..17 {
            leader.propose(Source::NODE, Command::Pulse).unwrap().await.expect("it still leads");
        }
        SimRuntime::sleep(Duration::from_millis(10)).await;
        let lacking = vec![LaggingLearner { member: member(20), entries_behind: 17 }];
        let step = leader.change_members(members([20]), &ids([])).await;
        assert_eq!(step, Ok(MembersChange::InProgress(lacking)));
        model.change(&mut sim, &[], &[20]).await;
        for node in sim.nodes.values() {
            node.shutdown().await;
        }
    });
}
