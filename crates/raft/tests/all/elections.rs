//! A model-based test of L10 and L12: real nodes in virtual time, under sequences of faults.
//!
//! A fault lasts until it is repaired, and at most a minority of the nodes is faulty. The next event
//! follows as soon as the cluster serves again. `src/leadership/model` checks the single rules.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold_core::Command;
use leasehold_raft::transport::rpc;
use leasehold_raft::{AsyncRuntime, Node, pb};
use leasehold_sequences::{States, check};
use leasehold_sim_runtime::{SimRuntime, replace_sleep, virtual_now};
use proptest::strategy::{Just, Strategy};

use crate::any_runtime::{SimCluster, sync_time};
use crate::support::{Options, call, host_of, try_ask};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// The process dies, and the OS closes its connections.
    Crashes,
    Isolated,
    /// The node can send, but receives nothing.
    Deaf,
    /// A firewall drops the calls to the node.
    Uncallable,
    /// A firewall closes and refuses the node's own connections.
    CannotCall,
    /// Only small messages pass, as with a wrong MTU.
    LosesEntries,
    DiskHangs,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Leader(Fault),
    Follower(Fault),
    /// Ends the oldest fault.
    Repair,
    /// A proxy closes all connections to the leader once.
    ConnectionsClose,
    Transfer,
    /// The successor crashes as the transfer begins.
    FailedTransfer,
    /// The leader is isolated, while heartbeats of an earlier term reach a follower.
    StaleHeartbeats,
    /// A follower crashes, and the leader is isolated for some time. It then has the longest log.
    QuorumLoss,
    /// The leader is isolated while all disks and links are slow. Then they are fast again.
    SlowFailover,
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Leadership {
    host: u64,
    term: u64,
}

struct Model<'a> {
    sim: SimCluster,
    /// The faulty hosts, oldest first.
    faults: VecDeque<(u64, Fault)>,
    leader: Leadership,
    /// Until then, the leader may know only the priorities from the last quorum loss.
    stale_until: Duration,
    states: &'a States,
}

impl Model<'_> {
    async fn apply(&mut self, event: Event) {
        let adds_fault = !matches!(event, Event::Transfer | Event::ConnectionsClose);
        if adds_fault && self.faults.len() == self.sim.disks.len() / 2 {
            self.repair().await;
        }
        let old = self.leader;
        let followers: Vec<_> = self.healthy().filter(|host| *host != old.host).collect();
        let follower = followers[old.term as usize % followers.len()];
        println!("{:.3?}: {event:?}, with {old:?} and faults {:?}", virtual_now(), self.faults);
        match event {
            Event::Leader(fault) => self.fail_leader(fault).await,
            Event::Follower(fault) => self.fail_follower(follower, fault).await,
            Event::Repair => self.repair().await,
            Event::ConnectionsClose => {
                followers.iter().for_each(|host| self.sim.net.close(*host, old.host));
                self.assert_stable(ms(200)).await;
            }
            Event::Transfer => {
                if self.faults.iter().any(|(_, fault)| *fault == Fault::CannotCall) {
                    // The node looks healthy until it has noticed its fault and reported it.
                    self.assert_stable(ms(1_800)).await;
                }
                self.assert_stable(self.stale_until.saturating_sub(virtual_now())).await;
                assert!(self.sim.nodes[&old.host].transfer_leadership().await);
                self.await_leader(old.term + 1, ms(150)).await;
                assert!(self.leader.host != old.host && self.leader.term == old.term + 1);
                self.states.reach_if(!self.faults.is_empty(), "a transfer avoids a faulty node");
            }
            Event::FailedTransfer => {
                self.inject(follower, Fault::Crashes).await;
                self.sim.nodes[&old.host].transfer_leadership_to(|id| id.0 == follower).await;
                SimRuntime::sleep(ms(20)).await;
                assert!(self.sim.nodes[&old.host].status().term > old.term, "it has stepped down");
                self.await_leader(old.term + 1, ms(4_000)).await;
            }
            Event::StaleHeartbeats => {
                let nodes = &self.sim.nodes;
                let (from, to) = (nodes[&old.host].clone(), nodes[&follower].clone());
                let heartbeats = SimRuntime::spawn(send_heartbeats(from, to, old.term - 1));
                self.fail_leader(Fault::Isolated).await;
                assert!(!heartbeats.is_finished());
                heartbeats.abort();
            }
            Event::QuorumLoss => {
                self.inject(follower, Fault::Crashes).await;
                self.break_links(old.host, Fault::Isolated);
                SimRuntime::sleep(ms(3_000)).await;
                assert_eq!(self.sim.nodes[&old.host].status().leader, None);
                self.heal_links();
                // The follower's probe makes it fit again, and then the leader's probe reports that.
                self.stale_until = virtual_now() + ms(1_000);
                self.await_leader(0, ms(5_000)).await;
            }
            Event::SlowFailover => self.slow_failover(ms(500), ms(400)).await,
        }
    }

    /// L12: a leader that cannot serve is replaced.
    async fn fail_leader(&mut self, fault: Fault) {
        let within = match (fault, self.faults.len()) {
            (Fault::DiskHangs, _) => 8_000,
            (Fault::Crashes, 0) => 150,
            (Fault::Isolated | Fault::CannotCall, 0) => 1_000,
            (Fault::Deaf, 0) => 2_000,
            _ => 5_000,
        };
        self.inject(self.leader.host, fault).await;
        self.await_leader(self.leader.term + 1, ms(within)).await;
        self.states.reach_if(self.faults.len() > 1, "a leader fails beside a faulty follower");
    }

    /// L12: a faulty follower cannot depose the leader.
    async fn fail_follower(&mut self, host: u64, fault: Fault) {
        self.inject(host, fault).await;
        self.assert_stable(ms(if fault == Fault::DiskHangs { 7_000 } else { 3_200 })).await;
        let leader = &self.sim.nodes[&self.leader.host];
        if fault == Fault::LosesEntries {
            assert!(self.sim.nodes[&host].status().last_log_index < leader.status().last_log_index);
        } else {
            assert!(!leader.transfer_leadership_to(|id| id.0 == host).await, "an unfit successor");
        }
        self.assert_stable(ms(50)).await;
    }

    /// L10: the timeouts grow with the latency. The bounds of later events check that they shrink.
    async fn slow_failover(&mut self, sync: Duration, round_trip: Duration) {
        self.repair().await;
        let hosts: Vec<_> = self.healthy().collect();
        let within = ms(5_000) + 20 * (sync + round_trip);
        hosts.iter().for_each(|host| replace_sleep(sync_time(*host), Some(sync)));
        self.sim.net.set_delay(round_trip / 2);
        let began = virtual_now();
        self.await_leader(0, within).await;
        assert!(virtual_now() - began >= sync + round_trip, "a commit is slow");
        self.inject(self.leader.host, Fault::Isolated).await;
        self.await_leader(self.leader.term + 1, within).await;
        self.start_write();
        self.assert_stable(sync + round_trip).await;
        hosts.iter().for_each(|host| replace_sleep(sync_time(*host), None));
        self.sim.net.set_delay(Duration::ZERO);
        self.repair().await;
    }

    async fn inject(&mut self, host: u64, fault: Fault) {
        self.faults.push_back((host, fault));
        self.break_links(host, fault);
        match fault {
            Fault::Crashes => {
                self.sim.kill(host).await;
                self.sim.disks.keys().for_each(|other| self.sim.net.close(*other, host));
            }
            Fault::DiskHangs => replace_sleep(sync_time(host), Some(ms(8_500))),
            _ => {}
        }
        // Some faults have an effect only on a write.
        self.start_write();
    }

    fn start_write(&self) {
        if let Some(leader) = self.sim.nodes.get(&self.leader.host).cloned() {
            drop(SimRuntime::spawn(async move { drop(try_ask(&leader, Command::Pulse).await) }));
        }
    }

    fn break_links(&self, host: u64, fault: Fault) {
        let net = &self.sim.net;
        for &other in self.sim.disks.keys() {
            match fault {
                Fault::Isolated => {
                    net.cut(host, other);
                    net.cut(other, host);
                }
                Fault::Deaf => net.cut(other, host),
                Fault::Uncallable => net.block_calls(other, host),
                Fault::CannotCall => net.refuse_calls(host, other),
                Fault::LosesEntries => {
                    net.hold_entries(host);
                    net.hold_entries_from(host);
                }
                Fault::Crashes | Fault::DiskHangs => {}
            }
        }
    }

    /// Heals all links except those of the faulty hosts.
    fn heal_links(&self) {
        self.sim.net.heal();
        self.faults.iter().for_each(|(host, fault)| self.break_links(*host, *fault));
    }

    /// L12: a node that comes back does not depose the leader.
    async fn repair(&mut self) {
        let Some((host, fault)) = self.faults.pop_front() else { return };
        self.heal_links();
        replace_sleep(sync_time(host), None);
        if fault == Fault::Crashes {
            self.sim.start_node(host).await;
        }
        let is_fast = |host| {
            let (node, fast) = (&self.sim.nodes[&host], ms(10));
            let (report, measured) = (node.latencies(), node.measurements());
            let mut peers = measured.peers.iter().filter(|(id, _)| self.is_healthy(id.0));
            report.sync.max(measured.majority) < fast
                && peers.all(|(_, it)| it.answers && !it.disk_hangs && it.lag.unwrap_or(0) == 0)
        };
        let deadline = virtual_now() + ms(if fault == Fault::DiskHangs { 12_000 } else { 5_000 });
        while !self.healthy().all(is_fast) {
            assert!(virtual_now() < deadline, "the measurements do not recover");
            SimRuntime::sleep(ms(50)).await;
        }
        let old = self.leader;
        self.await_leader(0, ms(1_000)).await;
        // The nodes learn each other's priorities from the next probe.
        self.assert_stable(ms(500)).await;
        assert_eq!(self.leader, old, "after the repair of host {host}");
    }

    fn is_healthy(&self, host: u64) -> bool {
        self.faults.iter().all(|(faulty, _)| *faulty != host)
    }

    fn healthy(&self) -> impl Iterator<Item = u64> {
        self.sim.disks.keys().copied().filter(|host| self.is_healthy(*host))
    }

    /// The healthy leader under which all healthy nodes serve.
    fn agreed_leader(&self) -> Option<Leadership> {
        let mut views = self.healthy().map(|host| {
            let status = self.sim.nodes[&host].status();
            let leader = status.leader.filter(|_| status.serving)?;
            Some(Leadership { host: host_of(&leader), term: status.term })
        });
        let first = views.next()?;
        first.filter(|it| self.is_healthy(it.host) && views.all(|view| view == first))
    }

    /// Waits until every healthy node has answered a request, in `term` or later.
    async fn await_leader(&mut self, term: u64, within: Duration) {
        let deadline = virtual_now() + within;
        loop {
            let mut leader = self.agreed_leader().filter(|it| it.term >= term);
            if leader.is_some() {
                let ask = |host| try_ask(&self.sim.nodes[&host], Command::Pulse);
                let answers = join_all(self.healthy().map(ask)).await;
                leader.take_if(|_| answers.iter().any(Result::is_err));
            }
            assert!(virtual_now() <= deadline, "no leader within {within:?}: {}", self.describe());
            if let Some(leader) = leader {
                self.leader = leader;
                return;
            }
            SimRuntime::sleep(ms(20)).await;
        }
    }

    async fn assert_stable(&self, duration: Duration) {
        let until = virtual_now() + duration;
        while virtual_now() < until {
            SimRuntime::sleep(ms(50)).await;
            assert_eq!(self.agreed_leader(), Some(self.leader), "{}", self.describe());
        }
    }

    fn describe(&self) -> String {
        let statuses = self.sim.nodes.values().map(Node::status);
        let nodes = Vec::from_iter(statuses.map(|it| (it.node_id.0, it.role, it.term, it.serving)));
        format!("faults {:?}; host, role, term, serving: {nodes:?}", self.faults)
    }
}

async fn send_heartbeats(from: Node, to: Node, term: u64) {
    let vote = Some(pb::Vote { term, node_id: from.own().node_id().0, committed: true });
    loop {
        let heartbeat = rpc::Append(pb::AppendRequest { vote, ..Default::default() });
        to.peer_handler().answer(call(&from, to.own()), heartbeat).await.expect("it is a member");
        SimRuntime::sleep(ms(50)).await;
    }
}

/// Applies all `events` in a random order. A random choice would need several times as many events
/// to include each one. Only one order is tried by default, because it takes seconds of CPU time.
fn check_orders(nodes: u64, events: Vec<Event>, required: &[&str]) {
    let orders = (0..u64::MAX, Just(events).prop_shuffle()).no_shrink();
    check(1, orders, required, |(seed, events), states| {
        SimRuntime::with_seed(seed).block_on(async {
            let sim = SimCluster::start_with(0, Options { nodes, ..Options::default() }).await;
            let (faults, leader, stale_until) = Default::default();
            let mut model = Model { sim, faults, leader, stale_until, states };
            model.await_leader(0, ms(1_000)).await;
            model.assert_stable(ms(500)).await;
            for event in events {
                model.apply(event).await;
            }
            model.repair().await;
            join_all(model.sim.nodes.values().map(Node::shutdown)).await;
        });
    });
}

#[test]
fn a_faulty_leader_is_replaced_in_time_and_a_faulty_follower_deposes_no_leader() {
    use {Event::*, Fault::*};
    let faults = [Crashes, Isolated, Deaf, Uncallable, CannotCall, LosesEntries, DiskHangs];
    let mut events =
        vec![Repair, ConnectionsClose, FailedTransfer, StaleHeartbeats, QuorumLoss, SlowFailover];
    events.extend(faults.map(Leader));
    events.extend(faults.map(Follower));
    events.extend([Transfer, Leader(Crashes)].repeat(5));
    check_orders(3, events, &["a transfer avoids a faulty node"]);
}

#[test]
fn five_nodes_keep_or_elect_a_leader_while_two_are_faulty() {
    use {Event::*, Fault::*};
    let mut events = vec![Transfer, Transfer, FailedTransfer, Follower(CannotCall)];
    events.extend([Crashes, Crashes, Isolated, Deaf, Uncallable].map(Leader));
    check_orders(5, events, &["a leader fails beside a faulty follower"]);
}
