//! Measures clusters without faults, for different round trips, members and clients: the figures of
//! `docs/scale.md`.
//!
//! In virtual time, instructions take no time. The figures contain only round trips, syncs and
//! waiting, which a faster processor does not shorten. So the rates are upper limits. Benchmarks
//! measure what processors can do.

use std::sync::Arc;
use std::time::Duration;

use leasehold_client::Client;
use leasehold_client::internal::Random;
use leasehold_core::Settings;
use leasehold_raft::{AsyncRuntime, Change, SnapshotPolicy, Timing};
use leasehold_server::NodeLimits;
use leasehold_sim_runtime::SimRuntime;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::calls::Dialler;
use super::calm::{Calm, clocks};
use super::client::lease_client;
use super::network::{Network, Place, Weather};
use super::panics;
use super::process::{self, WORLD, true_time};
use super::random::{self, SeededRandom};
use super::seen::{Reporter, Seen};

/// One cluster and its load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cell {
    /// Number of members.
    pub nodes: u64,
    /// Number of clients. Each acquires and releases one lease after the other.
    pub clients: u64,
    /// Round trip between any two machines.
    pub round_trip: Duration,
    /// Interval between the leader's heartbeats. The election timeouts are 3 and 6 times as long,
    /// as in the default timing.
    pub heartbeat: Duration,
    /// Duration of a disk sync.
    pub sync: Duration,
    /// Measurement duration, in round trips.
    pub round_trips: u32,
}

impl Cell {
    /// The heartbeat that docs/scale.md recommends: the default, or two round trips if that is
    /// longer. A leader counts a heartbeat as unanswered after three quarters of the interval.
    pub fn heartbeat_for(round_trip: Duration) -> Duration {
        Timing::default().heartbeat.max(round_trip * 2)
    }

    fn timing(&self) -> Timing {
        Timing::new(self.heartbeat, self.heartbeat * 3, self.heartbeat * 6)
    }

    /// Measurement duration.
    pub fn lasts(&self) -> Duration {
        self.round_trip * self.round_trips
    }
}

/// The result of a measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Measured {
    /// Number of leases granted.
    pub grants: u64,
    /// Median time from the request to the lease.
    pub half: Duration,
    /// 99th percentile of this time.
    pub nearly_all: Duration,
    /// Number of log entries.
    pub entries: u64,
    /// Number of messages between nodes, with heartbeats.
    pub messages: u64,
}

/// When the clients make their first requests. By then there is a leader, and they connect to it.
const CONNECT: Duration = Duration::from_secs(5);
/// When the load starts. By then, every client has had its first lease.
const START: Duration = Duration::from_secs(10);
/// Number of round trips after [`START`] that are not measured.
const WARM_UP: u32 = 20;
/// Number of resources of each client. A client uses them in turn, so that it need not wait for a
/// release.
const RESOURCES: u64 = 4;

#[derive(Debug, Default)]
struct Tally {
    took: Vec<Duration>,
    last_index: u64,
}

type Shared = Arc<Mutex<Tally>>;

fn tally<T>(shared: &Shared, change: impl FnOnce(&mut Tally) -> T) -> T {
    change(&mut shared.lock())
}

/// Measures one cluster on this thread. The result is the same each time.
pub fn measure(cell: Cell) -> Measured {
    process::reset(0);
    panics::watch();
    SimRuntime::with_seed(0).block_on(async move {
        let half = cell.round_trip / 2;
        let network = Network::new(0, Weather { delay: (half, half), ..Weather::calm() });
        let (reporter, seen) = Reporter::new();
        let shared = Shared::default();
        process::spawn_in(WORLD, listen(seen, shared.clone()));
        let cluster = Calm {
            nodes: cell.nodes,
            timing: cell.timing(),
            sync: cell.sync,
            limits: NodeLimits::default(),
            settings: Settings::default(),
            snapshots: SnapshotPolicy::default(),
            network: network.clone(),
            reporter,
        };
        let _disks = cluster.start();
        for id in 1..=cell.clients {
            start_client(cell, id, &network, &shared);
        }
        process::sleep_until(START + cell.round_trip * WARM_UP).await;
        let before = tally(&shared, |tally| {
            tally.took.clear();
            tally.last_index
        });
        let messages = network.did().between_nodes;
        process::sleep(cell.lasts()).await;
        let messages = network.did().between_nodes - messages;
        network.forget_everybody();
        assert_eq!(panics::noticed(), None, "{cell:?}");
        tally(&shared, |tally| Measured {
            messages,
            entries: tally.last_index - before,
            ..Measured::of(&mut tally.took)
        })
    })
}

impl Measured {
    fn of(took: &mut [Duration]) -> Self {
        took.sort_unstable();
        let at = |share: usize| took.get(took.len() * share / 100).copied().unwrap_or_default();
        Self { grants: took.len() as u64, half: at(50), nearly_all: at(99), ..Self::default() }
    }
}

async fn listen(mut seen: mpsc::UnboundedReceiver<(Duration, Seen)>, shared: Shared) {
    while let Some((_, seen)) = seen.recv().await {
        if let Seen::Applied { change, .. } = seen
            && let Change::Batch(batch) = &change
        {
            tally(&shared, |tally| tally.last_index = tally.last_index.max(batch.log_index));
        }
    }
}

fn start_client(cell: Cell, id: u64, network: &Network, shared: &Shared) {
    let dialler = Dialler { network: network.clone(), from: Place::Client(id) };
    let ids: Arc<dyn Random> = Arc::new(SeededRandom::new(random::stream(id, "ids")));
    let pid = process::new_process();
    // The clients do not start together, but spread over the time that one lease takes.
    let apart = cell.round_trip * 2 / u32::try_from(cell.clients).unwrap_or(u32::MAX);
    let start = START + apart * u32::try_from(id - 1).unwrap_or(u32::MAX);
    let shared = shared.clone();
    process::spawn_in(pid, async move {
        let name = format!("client-{id}");
        let leases = lease_client(&name, cell.nodes, &dialler, &clocks(), &ids);
        acquire_and_release(id, leases, start, shared).await;
    });
}

async fn acquire_and_release(client: u64, leases: Client, start: Duration, shared: Shared) {
    process::sleep_until(CONNECT).await;
    for wish in 1_u64.. {
        let began = true_time();
        let resource = format!("pair/{client}/{}", wish % RESOURCES);
        let acquire = leases.acquire(&resource).ttl(Duration::from_secs(10));
        // Dropping the lease releases it, without waiting for the answer.
        if acquire.wait(Duration::from_secs(10)).await.is_ok() {
            tally(&shared, |tally| tally.took.push(true_time() - began));
        }
        process::sleep_until(start).await;
    }
}

/// In virtual time, latencies and message counts are exact.
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Cell, measure};

    const ROUND_TRIP: Duration = Duration::from_millis(50);
    const SYNC: Duration = Duration::from_micros(100);

    fn cell(nodes: u64, clients: u64) -> Cell {
        let heartbeat = Cell::heartbeat_for(ROUND_TRIP);
        Cell { nodes, clients, round_trip: ROUND_TRIP, heartbeat, sync: SYNC, round_trips: 100 }
    }

    #[test]
    fn a_grant_takes_one_round_trip_to_the_leader_and_one_to_a_majority() {
        for nodes in [3, 5, 7] {
            let measured = measure(cell(nodes, 1));
            let least = 2 * ROUND_TRIP;
            assert!((least..least + 10 * SYNC).contains(&measured.half), "{nodes}: {measured:?}");
        }
    }

    #[test]
    fn the_advised_heartbeats_cost_no_round_trip_however_far_apart_the_nodes_are() {
        for (round_trip, heartbeat) in [(25, 50), (35, 50), (100, 200), (300, 600)] {
            let round_trip = Duration::from_millis(round_trip);
            let heartbeat = Duration::from_millis(heartbeat);
            let measured = measure(Cell { round_trip, heartbeat, ..cell(3, 1) });
            let least = 2 * round_trip;
            assert!(
                (least..least + 10 * SYNC).contains(&measured.half),
                "{round_trip:?}: {measured:?}"
            );
        }
    }

    #[test]
    fn a_heartbeat_shorter_than_the_round_trip_costs_no_further_one() {
        let round_trip = Duration::from_millis(50);
        let heartbeat = round_trip / 2;
        let measured = measure(Cell { round_trip, heartbeat, ..cell(3, 1) });
        assert!(measured.half < 3 * round_trip, "{measured:?}");
    }

    #[test]
    fn many_clients_share_entries_and_messages() {
        let (one, many) = (measure(cell(3, 1)), measure(cell(3, 64)));
        assert!(many.grants > 30 * one.grants, "{one:?} {many:?}");
        assert!(many.grants > 4 * many.entries, "{many:?}");
        assert!(many.messages * one.grants < one.messages * many.grants / 4, "{one:?} {many:?}");
    }

    #[test]
    fn it_repeats() {
        assert_eq!(measure(cell(3, 16)), measure(cell(3, 16)));
    }
}
