//! Latency injection for each machine's disk, links, connections and DNS lookups.

use std::collections::BTreeMap;
use std::time::Duration;

use super::network::Host;
use super::process;
use super::world::World;

/// The extra latencies of one machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Delays {
    pub(crate) sync: Duration,
    /// Delay of each message to the machine. The larger of the sender's and the receiver's delay
    /// applies.
    pub(crate) inbound: Duration,
    /// Delay of each message from the machine.
    pub(crate) outbound: Duration,
    /// Delay in accepting a connection, in addition to the TCP and TLS handshakes.
    pub(crate) accept: Duration,
    /// Delay of a process's first DNS lookup of each other machine.
    pub(crate) dns_lookup: Duration,
}

/// The delays of all machines. A machine without an entry has none.
pub(crate) type DelayMap = BTreeMap<Host, Delays>;

type DelayAccessor = fn(&mut Delays) -> &mut Duration;

/// Each kind of delay, and the maximum that a cluster must tolerate.
const KINDS: [(DelayAccessor, Duration); 5] = [
    (|delays| &mut delays.sync, Duration::from_millis(500)),
    (|delays| &mut delays.inbound, Duration::from_millis(200)),
    (|delays| &mut delays.outbound, Duration::from_millis(200)),
    (|delays| &mut delays.accept, Duration::from_millis(400)),
    (|delays| &mut delays.dns_lookup, Duration::from_secs(5)),
];

impl Delays {
    /// The longer delay of each kind.
    pub(crate) fn max(mut self, mut other: Self) -> Self {
        for (field, _) in KINDS {
            *field(&mut self) = (*field(&mut self)).max(*field(&mut other));
        }
        self
    }
}

/// Picks a random delay between `limit / 1000` and `limit`. One in four is the limit itself.
fn random_delay(rng: &mut fastrand::Rng, limit: Duration) -> Duration {
    match rng.u32(0..4) {
        3 => limit,
        zeros => limit * rng.u32(10..100) / 100 / 10u32.pow(zeros),
    }
}

impl World {
    /// Generates random delays. Each kind is absent, equal on all machines, limited to one node, or
    /// different on each machine.
    pub(crate) fn random_slowness(&mut self) -> DelayMap {
        let nodes = (1..=self.plan.nodes).map(Host::Node);
        let clients = (1..=self.plan.clients.max(2)).map(Host::Client);
        let places: Vec<_> = nodes.chain(clients).chain([Host::Store]).collect();
        let (mut slowness, node) = (DelayMap::new(), Host::Node(self.pick_node()));
        for (field, limit) in KINDS {
            let (spread, common) = (self.rng.u8(0..5), random_delay(&mut self.rng, limit));
            for place in &places {
                *field(slowness.entry(*place).or_default()) = match spread {
                    0 => common,
                    1 if *place == node => common,
                    2 => random_delay(&mut self.rng, limit),
                    _ => continue,
                };
            }
        }
        slowness
    }

    /// Replaces all delays.
    pub(crate) fn set_slowness(&mut self, slowness: DelayMap) {
        self.network.set_slowness(slowness);
        let disks = (1..=self.plan.nodes).map(Host::Node).chain([Host::Store]);
        disks.for_each(|place| self.set_sync(place));
    }

    /// Applies the host's current fsync delay to its process.
    pub(crate) fn set_sync(&self, place: Host) {
        if let Some(pid) = self.pid_of(place) {
            process::set_sync(pid, self.plan.sync, self.network.delays(place).sync);
        }
    }
}
