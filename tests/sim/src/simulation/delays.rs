//! Slowness: the delays of each machine's disk, links, connections and look-ups.

use std::collections::BTreeMap;
use std::time::Duration;

use super::network::Place;
use super::process;
use super::world::World;

/// What a machine takes longer than a quick one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Delays {
    pub(crate) sync: Duration,
    /// For each message to the machine. A message takes the longer delay of its sender and its
    /// receiver.
    pub(crate) inbound: Duration,
    /// For each message from the machine.
    pub(crate) outbound: Duration,
    /// For each connection that the machine accepts, in addition to the round trips of TCP and TLS.
    pub(crate) accept: Duration,
    /// For the first connection of a process to each other machine.
    pub(crate) look_up: Duration,
}

/// The delays of all machines. A machine without an entry is quick.
pub(crate) type Slowness = BTreeMap<Place, Delays>;

type Field = fn(&mut Delays) -> &mut Duration;

/// Each kind of delay, and the longest one with which a cluster must serve.
const KINDS: [(Field, Duration); 5] = [
    (|delays| &mut delays.sync, Duration::from_millis(500)),
    (|delays| &mut delays.inbound, Duration::from_millis(200)),
    (|delays| &mut delays.outbound, Duration::from_millis(200)),
    (|delays| &mut delays.accept, Duration::from_millis(400)),
    (|delays| &mut delays.look_up, Duration::from_secs(5)),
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

/// Draws a delay from a thousandth of `limit` to `limit`. A quarter of all draws give the limit
/// itself.
fn draw(chance: &mut fastrand::Rng, limit: Duration) -> Duration {
    match chance.u32(0..4) {
        3 => limit,
        zeros => limit * chance.u32(10..100) / 100 / 10u32.pow(zeros),
    }
}

impl World {
    /// Draws new delays. Each kind is absent, or the same on all machines, or on one node, or
    /// different on each machine.
    pub(crate) fn draw_slowness(&mut self) -> Slowness {
        let nodes = (1..=self.plan.nodes).map(Place::Node);
        let clients = (1..=self.plan.clients.max(2)).map(Place::Client);
        let places: Vec<_> = nodes.chain(clients).chain([Place::Store]).collect();
        let (mut slowness, node) = (Slowness::new(), Place::Node(self.some_node()));
        for (field, limit) in KINDS {
            let (spread, common) = (self.chance.u8(0..5), draw(&mut self.chance, limit));
            for place in &places {
                *field(slowness.entry(*place).or_default()) = match spread {
                    0 => common,
                    1 if *place == node => common,
                    2 => draw(&mut self.chance, limit),
                    _ => continue,
                };
            }
        }
        slowness
    }

    /// Replaces all delays at once.
    pub(crate) fn set_slowness(&mut self, slowness: Slowness) {
        self.network.set_slowness(slowness);
        let disks = (1..=self.plan.nodes).map(Place::Node).chain([Place::Store]);
        disks.for_each(|place| self.set_sync(place));
    }

    /// Gives the process at this place the current delay of its disk.
    pub(crate) fn set_sync(&self, place: Place) {
        if let Some(pid) = self.pid_of(place) {
            process::set_sync(pid, self.plan.sync, self.network.delays(place).sync);
        }
    }
}
