//! Measures clusters without faults, for different round-trip times, cluster sizes and numbers of
//! clients. The results are in `docs/scale.md`.
//!
//! In virtual time, computation is free. The results reflect only round trips, fsyncs and queueing,
//! so the rates are upper bounds. The benchmarks measure CPU cost.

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

use super::calls::SimConnector;
use super::client::lease_client;
use super::event::{EventSender, SimEvent};
use super::fault_free::{FaultFreeCluster, clocks};
use super::network::{Host, Network, NetworkConditions};
use super::panics;
use super::process::{self, WORLD, true_time};
use super::random::{self, SeededRandom};

/// One cluster and its load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BenchConfig {
    /// Number of members.
    pub nodes: u64,
    /// Number of clients. Each acquires and releases one lease after the other.
    pub clients: u64,
    /// Round-trip time between any two machines.
    pub round_trip: Duration,
    /// Interval between the leader's heartbeats. The election timeouts are 3 and 6 times as long,
    /// as in the default timing.
    pub heartbeat: Duration,
    /// Duration of an fsync.
    pub sync: Duration,
    /// Measurement duration, in round trips.
    pub round_trips: u32,
}

impl BenchConfig {
    /// The heartbeat that docs/scale.md recommends: the default, or two round trips if that is
    /// longer. A leader counts a heartbeat as unanswered after three quarters of the interval.
    pub fn heartbeat_for(round_trip: Duration) -> Duration {
        Timing::default().heartbeat.max(round_trip * 2)
    }

    fn timing(&self) -> Timing {
        Timing::new(self.heartbeat, self.heartbeat * 3, self.heartbeat * 6)
    }

    /// Measurement duration.
    pub fn duration(&self) -> Duration {
        self.round_trip * self.round_trips
    }
}

/// The result of a measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Measurement {
    /// Number of leases granted.
    pub grants: u64,
    /// Median acquire latency.
    pub p50: Duration,
    /// 99th percentile of the acquire latency.
    pub p99: Duration,
    /// Number of log entries.
    pub entries: u64,
    /// Number of messages between nodes, including heartbeats.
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
struct Samples {
    took: Vec<Duration>,
    last_index: u64,
}

type SharedSamples = Arc<Mutex<Samples>>;

fn with_samples<T>(shared: &SharedSamples, change: impl FnOnce(&mut Samples) -> T) -> T {
    change(&mut shared.lock())
}

/// Measures one cluster on this thread. The result is the same each time.
pub fn measure(config: BenchConfig) -> Measurement {
    process::reset(0);
    panics::install_hook();
    SimRuntime::with_seed(0).block_on(async move {
        let half = config.round_trip / 2;
        let network = Network::new(
            0,
            NetworkConditions { delay: (half, half), ..NetworkConditions::ideal() },
        );
        let (reporter, sim_event) = EventSender::new();
        let shared = SharedSamples::default();
        process::spawn_in(WORLD, listen(sim_event, shared.clone()));
        let cluster = FaultFreeCluster {
            nodes: config.nodes,
            timing: config.timing(),
            sync: config.sync,
            limits: NodeLimits::default(),
            settings: Settings::default(),
            snapshots: SnapshotPolicy::default(),
            network: network.clone(),
            reporter,
        };
        let _disks = cluster.start();
        for id in 1..=config.clients {
            start_client(config, id, &network, &shared);
        }
        process::sleep_until(START + config.round_trip * WARM_UP).await;
        let before = with_samples(&shared, |samples| {
            samples.took.clear();
            samples.last_index
        });
        let messages = network.stats().between_nodes;
        process::sleep(config.duration()).await;
        let messages = network.stats().between_nodes - messages;
        network.shut_down();
        assert_eq!(panics::first(), None, "{config:?}");
        with_samples(&shared, |samples| Measurement {
            messages,
            entries: samples.last_index - before,
            ..Measurement::of(&mut samples.took)
        })
    })
}

impl Measurement {
    fn of(took: &mut [Duration]) -> Self {
        took.sort_unstable();
        let at = |share: usize| took.get(took.len() * share / 100).copied().unwrap_or_default();
        Self { grants: took.len() as u64, p50: at(50), p99: at(99), ..Self::default() }
    }
}

async fn listen(
    mut sim_event: mpsc::UnboundedReceiver<(Duration, SimEvent)>,
    shared: SharedSamples,
) {
    while let Some((_, sim_event)) = sim_event.recv().await {
        if let SimEvent::Applied { change, .. } = sim_event
            && let Change::Batch(batch) = &change
        {
            with_samples(&shared, |samples| {
                samples.last_index = samples.last_index.max(batch.log_index)
            });
        }
    }
}

fn start_client(config: BenchConfig, id: u64, network: &Network, shared: &SharedSamples) {
    let connector = SimConnector { network: network.clone(), from: Host::Client(id) };
    let ids: Arc<dyn Random> = Arc::new(SeededRandom::new(random::stream(id, "ids")));
    let pid = process::new_process();
    // Stagger the clients' starts over the duration of one acquire.
    let apart = config.round_trip * 2 / u32::try_from(config.clients).unwrap_or(u32::MAX);
    let start = START + apart * u32::try_from(id - 1).unwrap_or(u32::MAX);
    let shared = shared.clone();
    process::spawn_in(pid, async move {
        let name = format!("client-{id}");
        let leases = lease_client(&name, config.nodes, &connector, &clocks(), &ids);
        acquire_and_release(id, leases, start, shared).await;
    });
}

async fn acquire_and_release(client: u64, leases: Client, start: Duration, shared: SharedSamples) {
    process::sleep_until(CONNECT).await;
    for round in 1..=u64::MAX {
        let began = true_time();
        let resource = format!("pair/{client}/{}", round % RESOURCES);
        let acquire = leases.acquire(&resource).ttl(Duration::from_secs(10));
        // Dropping the lease releases it, without waiting for the response.
        if acquire.wait(Duration::from_secs(10)).await.is_ok() {
            with_samples(&shared, |samples| samples.took.push(true_time() - began));
        }
        process::sleep_until(start).await;
    }
}

/// In virtual time, latencies and message counts are exact.
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{BenchConfig, measure};

    const ROUND_TRIP: Duration = Duration::from_millis(50);
    const SYNC: Duration = Duration::from_micros(100);

    fn config(nodes: u64, clients: u64) -> BenchConfig {
        let heartbeat = BenchConfig::heartbeat_for(ROUND_TRIP);
        BenchConfig {
            nodes,
            clients,
            round_trip: ROUND_TRIP,
            heartbeat,
            sync: SYNC,
            round_trips: 100,
        }
    }

    #[test]
    fn a_grant_takes_one_round_trip_to_the_leader_and_one_to_a_majority() {
        for nodes in [3, 5, 7] {
            let measured = measure(config(nodes, 1));
            let least = 2 * ROUND_TRIP;
            assert!((least..least + 10 * SYNC).contains(&measured.p50), "{nodes}: {measured:?}");
        }
    }

    #[test]
    fn the_recommended_heartbeat_adds_no_latency_at_any_round_trip_time() {
        for (round_trip, heartbeat) in [(25, 50), (35, 50), (100, 200), (300, 600)] {
            let round_trip = Duration::from_millis(round_trip);
            let heartbeat = Duration::from_millis(heartbeat);
            let measured = measure(BenchConfig { round_trip, heartbeat, ..config(3, 1) });
            let least = 2 * round_trip;
            assert!(
                (least..least + 10 * SYNC).contains(&measured.p50),
                "{round_trip:?}: {measured:?}"
            );
        }
    }

    #[test]
    fn a_heartbeat_shorter_than_the_round_trip_adds_no_round_trip() {
        let round_trip = Duration::from_millis(50);
        let heartbeat = round_trip / 2;
        let measured = measure(BenchConfig { round_trip, heartbeat, ..config(3, 1) });
        assert!(measured.p50 < 3 * round_trip, "{measured:?}");
    }

    #[test]
    fn concurrent_requests_are_batched_into_shared_entries_and_messages() {
        let (one, many) = (measure(config(3, 1)), measure(config(3, 64)));
        assert!(many.grants > 30 * one.grants, "{one:?} {many:?}");
        assert!(many.grants > 4 * many.entries, "{many:?}");
        assert!(many.messages * one.grants < one.messages * many.grants / 4, "{one:?} {many:?}");
    }

    #[test]
    fn measurements_are_deterministic() {
        assert_eq!(measure(config(3, 16)), measure(config(3, 16)));
    }
}
