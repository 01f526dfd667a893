//! Chooses the node to connect to. Does no IO: time is an argument.
//!
//! The leader is the best choice, because other nodes must forward requests to it. But its address
//! may be unreachable from here (a firewall, a container network). So a node that failed is avoided
//! for a while, and the configured nodes are tried in rotation, without limit.
//!
//! If all configured nodes have failed recently, the client tries the members that the last node
//! advertised. So it finds the cluster even after every configured node was replaced. Every second
//! attempt still goes to a configured endpoint, because behind a load balancer no other address
//! works.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_types::{Address, Fault};

/// How long to avoid a leader after the client could not connect to it, or its stream failed. Until
/// then, another node forwards the requests. A leader behind a firewall is retried indefinitely,
/// which costs little.
const LEADER_COOLDOWN: Duration = Duration::from_secs(3);
/// Minimum time between two leader redirects. Without this limit, two nodes that report each other
/// as leader would make the client switch between them all the time.
const REDIRECT_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// Maximum number of avoided addresses. A full list is cleared. A cluster has at most 9 nodes, so
/// the list fills up only if their addresses change often.
const AVOIDED_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct Endpoints {
    configured: Vec<Address>,
    /// Advertised members that are not among the configured endpoints.
    others: Vec<Address>,
    next: usize,
    /// Whether the last pick was one of `others`.
    picked_other: bool,
    leader: Option<Address>,
    /// Nodes to avoid: the address of each, and until when to avoid it.
    avoided: BTreeMap<Address, Duration>,
    moved_at: Option<Duration>,
}

impl Endpoints {
    /// `first` is the index of the node to try first. Each client chooses it at random, so that not
    /// all clients begin with the same node.
    pub(crate) fn new(configured: Vec<Address>, first: usize) -> Self {
        Self {
            configured,
            others: Vec::new(),
            next: first,
            picked_other: false,
            leader: None,
            avoided: BTreeMap::new(),
            moved_at: None,
        }
    }

    /// Updates the resolved addresses of the configured endpoints.
    pub(crate) fn set_configured(&mut self, addresses: Vec<Address>) {
        self.configured = addresses;
    }

    /// Records the members that a node has advertised.
    pub(crate) fn record_members(&mut self, members: &[Address]) {
        let others = members.iter().filter(|member| !self.configured.contains(member));
        self.others = others.cloned().collect();
    }

    /// Records the redirect targets of a fault. Does nothing if members are already known, because
    /// that list is probably more recent.
    pub(crate) fn learn_from(&mut self, fault: &Fault) {
        if self.others.is_empty() {
            self.record_members(&redirect_targets(fault));
        }
    }

    /// The configured nodes, and the other members.
    pub(crate) fn known(&self) -> impl Iterator<Item = &Address> {
        self.configured.iter().chain(&self.others)
    }

    /// The address to dial when there is no stream.
    pub(crate) fn pick(&mut self, at: Duration) -> Address {
        // Clear the leader hint, so that it is tried only once.
        if let Some(leader) = self.leader.take().filter(|leader| self.may_try(leader, at)) {
            return leader;
        }
        let first = self.next % self.configured.len();
        let (before, after) = self.configured.split_at(first);
        let others = self.others.iter().filter(|_| !self.picked_other);
        let mut in_order = after.iter().chain(before).chain(others);
        let address = in_order.find(|address| self.may_try(address, at)).unwrap_or(&after[0]);
        let address = address.clone();
        (self.next, self.picked_other) = (first + 1, !self.configured.contains(&address));
        address
    }

    /// Whether to follow a redirect from `current` to `leader`.
    pub(crate) fn accept_redirect(
        &mut self,
        leader: &Address,
        current: &Address,
        at: Duration,
    ) -> bool {
        let moved_lately = self.moved_at.is_some_and(|moved| at < moved + REDIRECT_INTERVAL_MIN);
        let moves =
            !leader.has_same_host_and_port(current) && !moved_lately && self.may_try(leader, at);
        if moves {
            self.moved_at = Some(at);
        }
        moves
    }

    /// Records an open stream to this address, and whether its node is the leader.
    pub(crate) fn on_connected(&mut self, address: &Address, leads: bool) {
        self.avoided.remove(address);
        self.leader = leads.then(|| address.clone());
    }

    /// Records that the client could not connect to this address, that the stream to it broke, or
    /// that its node kept failing.
    pub(crate) fn failed(&mut self, address: &Address, at: Duration) {
        if self.leader.as_ref() == Some(address) {
            self.leader = None;
        }
        if self.avoided.len() >= AVOIDED_MAX {
            self.avoided.clear();
        }
        self.avoided.insert(address.clone(), at + LEADER_COOLDOWN);
    }

    fn may_try(&self, address: &Address, at: Duration) -> bool {
        self.avoided.get(address).is_none_or(|until| at >= *until)
    }
}

/// The redirect targets in a fault: the leader, or the remaining members if the node was removed.
pub(crate) fn redirect_targets(fault: &Fault) -> Vec<Address> {
    match fault {
        Fault::NoLeader { leader_address } => leader_address.iter().cloned().collect(),
        Fault::NodeRemoved { others } => {
            others.split(',').filter_map(|address| Address::new("others", address).ok()).collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn address(text: &str) -> Address {
        Address::new("endpoint", text).expect("an address")
    }

    fn endpoints() -> Endpoints {
        Endpoints::new(vec![address("a:1"), address("b:1"), address("c:1")], 1)
    }

    #[test]
    fn configured_nodes_are_tried_round_robin() {
        let mut endpoints = endpoints();
        let picked: Vec<_> = (0..4).map(|_| endpoints.pick(SECOND).to_string()).collect();
        assert_eq!(picked, ["b:1", "c:1", "a:1", "b:1"]);
    }

    #[test]
    fn other_members_are_tried_when_all_configured_nodes_have_failed() {
        let mut endpoints = endpoints();
        endpoints.record_members(&[address("d:1"), address("a:1")]);
        for failed in ["b:1", "c:1", "a:1"] {
            endpoints.failed(&address(failed), SECOND);
        }
        assert_eq!(endpoints.pick(SECOND).to_string(), "d:1");
        assert_ne!(endpoints.pick(SECOND).to_string(), "d:1", "it may be unreachable from here");
        assert_ne!(endpoints.pick(SECOND + LEADER_COOLDOWN).to_string(), "d:1");
    }

    #[test]
    fn a_client_follows_a_redirect_unless_it_points_to_the_current_node() {
        let mut endpoints = endpoints();
        let (a, b) = (address("a:1"), address("b:1"));
        assert!(!endpoints.accept_redirect(&a, &a, SECOND));
        assert!(endpoints.accept_redirect(&b, &a, SECOND));
    }

    #[test]
    fn a_redirect_cycle_does_not_cause_a_busy_loop() {
        let mut endpoints = endpoints();
        let (a, b) = (address("a:1"), address("b:1"));
        assert!(endpoints.accept_redirect(&b, &a, SECOND));
        assert!(!endpoints.accept_redirect(&a, &b, SECOND + REDIRECT_INTERVAL_MIN / 2));
        assert!(endpoints.accept_redirect(&a, &b, SECOND + REDIRECT_INTERVAL_MIN));
    }

    #[test]
    fn an_unreachable_leader_is_skipped_temporarily() {
        let mut endpoints = endpoints();
        let (a, inside) = (address("a:1"), address("lease1:7100"));
        endpoints.failed(&inside, SECOND);
        assert!(!endpoints.accept_redirect(&inside, &a, SECOND * 2));
        assert!(endpoints.accept_redirect(&inside, &a, SECOND + LEADER_COOLDOWN));
    }

    #[test]
    fn a_node_that_failed_is_tried_when_there_is_no_other() {
        let mut endpoints = endpoints();
        endpoints.failed(&address("b:1"), SECOND);
        assert_eq!(endpoints.pick(SECOND).to_string(), "c:1");
        for failed in ["c:1", "a:1"] {
            endpoints.failed(&address(failed), SECOND);
        }
        assert_eq!(endpoints.pick(SECOND).to_string(), "c:1");
    }
}
