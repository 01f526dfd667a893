//! Network faults: partitions, firewalls, latency and lost replies.

use std::time::Duration;

use super::super::network::Host;
use super::super::world::{Action, World};

impl World {
    pub(super) fn cut_for(
        &mut self,
        paths: Vec<(Host, Host)>,
        ms: std::ops::Range<u64>,
    ) -> Duration {
        let long = self.ms(ms);
        self.perform(Action::Cut(paths.clone()));
        self.schedule_in(long, Action::HealLinks(paths));
        long
    }

    pub(super) fn isolate(&mut self, node: u64) -> Option<String> {
        let here = Host::Node(node);
        let both = |other| [(here, Host::Node(other)), (Host::Node(other), here)];
        let paths = self.others(node).flat_map(both).collect();
        let long = self.cut_for(paths, 100..10_000);
        Some(format!("node {node} from its peers for {long:?}"))
    }

    pub(super) fn cut_one_way(&mut self, node: u64) -> Option<String> {
        let deaf = self.rng.bool();
        let here = Host::Node(node);
        let path = |other| if deaf { (Host::Node(other), here) } else { (here, Host::Node(other)) };
        let paths = self.others(node).map(path).collect();
        let long = self.cut_for(paths, 100..8_000);
        Some(format!(
            "node {node} is {} for {long:?}",
            if deaf { "unable to receive" } else { "unable to send" }
        ))
    }

    pub(super) fn inject_firewall(&mut self, node: u64) -> Option<String> {
        let (here, inbound) = (Host::Node(node), self.rng.bool());
        let clients = (1..=self.plan.clients).map(Host::Client);
        let others = self.others(node).map(Host::Node).chain(clients);
        let paths: Vec<_> =
            others.map(|other| if inbound { (other, here) } else { (here, other) }).collect();
        let long = self.ms(100..12_000);
        self.network.set_firewall(&paths, true);
        self.schedule_in(long, Action::EndFirewall(paths));
        Some(format!(
            "node {node} cannot {} for {long:?}",
            if inbound { "be called" } else { "call" }
        ))
    }

    pub(super) fn inject_slowness(&mut self) -> Option<String> {
        let (slowness, long) = (self.random_slowness(), self.ms(500..12_000));
        let what = format!("for up to {long:?}: {slowness:?}");
        self.set_slowness(slowness);
        self.schedule_in(long, Action::EndSlowness);
        Some(what)
    }

    pub(super) fn inject_bridge_partition(&mut self, middle: u64) -> Option<String> {
        let others: Vec<u64> = self.others(middle).collect();
        let (left, right) = others.split_at(others.len() / 2);
        let both =
            |a: u64, b: u64| [(Host::Node(a), Host::Node(b)), (Host::Node(b), Host::Node(a))];
        let pairs = left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b)));
        let paths = pairs.flat_map(|(a, b)| both(a, b)).collect();
        let long = self.cut_for(paths, 500..12_000);
        Some(format!("only node {middle} reaches all, for {long:?}"))
    }

    pub(super) fn flap(&mut self, node: u64) -> Option<String> {
        let other = node % self.plan.nodes + 1;
        let paths =
            vec![(Host::Node(node), Host::Node(other)), (Host::Node(other), Host::Node(node))];
        for turn in 0..self.rng.u64(2..8) {
            self.schedule_in(Duration::from_millis(turn * 300), Action::Cut(paths.clone()));
            self.schedule_in(
                Duration::from_millis(turn * 300 + 150),
                Action::HealLinks(paths.clone()),
            );
        }
        Some(format!("nodes {node} and {other}"))
    }

    pub(super) fn cut_clients(&mut self, node: u64) -> Option<String> {
        let client = Host::Client(self.rng.u64(1..=self.plan.clients));
        let nodes = match self.rng.bool() {
            true => vec![node],
            false => (1..=self.plan.nodes).collect(),
        };
        let both = |node: &u64| [(client, Host::Node(*node)), (Host::Node(*node), client)];
        let mut paths: Vec<_> = nodes.iter().flat_map(both).collect();
        if self.rng.bool() {
            paths.retain(|(from, _)| *from != client);
        }
        let long = self.cut_for(paths, 100..6_000);
        Some(format!("{client:?} and nodes {nodes:?} for {long:?}"))
    }

    pub(crate) fn cut_store(&mut self) -> String {
        let both = |node| [(Host::Store, Host::Node(node)), (Host::Node(node), Host::Store)];
        let long = self.cut_for((1..=self.plan.nodes).flat_map(both).collect(), 100..6_000);
        format!("from all nodes for {long:?}")
    }

    /// Drops a node's replies to its peers for a while, and breaks its connection to a client. The
    /// requests still take effect.
    pub(super) fn lose_replies(&mut self, node: u64) -> Option<String> {
        let here = Host::Node(node);
        self.network.lose_replies(here, true);
        let clients: Vec<u64> = (1..=self.plan.clients).collect();
        let of = self.rng.choice(&clients).copied()?;
        self.network.break_pipes(here, Host::Client(of));
        let long = self.ms(50..2_000);
        self.schedule_in(long, Action::EndReplyLoss(here));
        Some(format!("of node {node} for {long:?}, and its connection with client {of} breaks"))
    }
}
