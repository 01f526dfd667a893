//! Runs a profile: injects faults into each cluster, heals it, and checks the results.

use std::path::Path;
use std::time::{Duration, Instant};

use leasehold_client::{ClientConfig, StoreClient};
use leasehold_testkit::clients::{counter_locations, total};

use crate::Outcome;
use crate::client::COUNTERS;
use crate::nemesis::Nemesis;
use crate::paths::Paths;
use crate::profile::{FAULT_INTERVAL, Profile, SIZES};
use crate::tally::EventCounts;
use crate::testbed::cluster::ClusterSize;
use crate::testbed::{TIMEOUT, Testbed};
use crate::{checker, verdict};

/// The arguments of `leasehold-chaos run`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RunArgs {
    #[arg(long, value_enum)]
    pub(crate) profile: Profile,
    /// Seed of the faults; random and printed if not given
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Override the profile's duration; the minimum counts scale with it
    #[arg(long)]
    pub(crate) minutes: Option<f64>,
    #[command(flatten)]
    pub(crate) paths: Paths,
}

/// Runs a profile. Returns true if all checks pass and the minimum counts are reached.
pub(crate) async fn run(args: RunArgs) -> Outcome<bool> {
    let binary = args.paths.binary()?;
    let seed = args.seed.unwrap_or_else(|| fastrand::u64(..));
    let minutes = args.minutes.unwrap_or_else(|| args.profile.minutes());
    let directory = args.paths.directory()?;
    let started = Instant::now();
    println!("{:?} for {minutes} minutes with --seed {seed}", args.profile);
    let (mut tally, mut failures) = (EventCounts::default(), Vec::new());
    for size in SIZES {
        let time = Duration::from_secs_f64(minutes * 60.0 / SIZES.len() as f64);
        let below = directory.path().join(format!("{}-nodes", size.nodes));
        let testbed = run_cluster(size, time, seed, &below, &binary).await?;
        tally.merge(&testbed.tally);
        failures.extend(testbed.failures.iter().cloned());
    }
    let share = minutes / args.profile.minutes();
    failures.extend(verdict::below_minimum(&tally, args.profile.minimum(), share));
    let name = format!("{:?}", args.profile).to_lowercase();
    verdict::report(&name, seed, started.elapsed(), &tally, &failures, args.paths.json.as_deref())?;
    directory.close(failures.is_empty())?;
    Ok(failures.is_empty())
}

async fn run_cluster(
    size: ClusterSize,
    time: Duration,
    seed: u64,
    directory: &Path,
    binary: &Path,
) -> Outcome<Testbed> {
    let mut testbed = Testbed::start(size, directory, binary, seed).await?;
    println!("{} nodes, {} stores, {} clients", size.nodes, size.stores, size.clients);
    let (started, mut last_report) = (Instant::now(), Instant::now());
    let schedule = Nemesis::schedule(testbed.random.fork());
    for nemesis in schedule.take_while(|_| started.elapsed() < time) {
        testbed.tally.add(&format!("nemesis {nemesis:?}"), 1);
        nemesis.inject(&mut testbed).await?;
        let maximum = u64::try_from(FAULT_INTERVAL.as_millis())?;
        let fault_interval = testbed.random_duration(0, maximum);
        testbed.sleep(fault_interval).await?;
        if testbed.random.u8(..4) == 0 {
            testbed.wait_for_leader().await?;
        }
        if last_report.elapsed() > Duration::from_secs(30) {
            last_report = Instant::now();
            let counts = ["sigkills", "pauses", "partitions"].map(|name| testbed.tally.get(name));
            let [kills, pauses, partitions] = counts;
            println!(
                "{:>4} s: {kills} kills, {pauses} pauses, {partitions} partitions, {} failures",
                started.elapsed().as_secs(),
                testbed.failures.len()
            );
        }
    }
    heal_and_check(&mut testbed).await?;
    for (kind, count) in testbed.proxies.hits().by_name() {
        testbed.tally.add(&format!("pieces {kind}"), count);
    }
    let changes = testbed.observer.leaderships().saturating_sub(1);
    testbed.tally.add("leader changes", changes);
    testbed.tally.add("entries behind snapshots", testbed.observer.snapshot_index());
    Ok(testbed)
}

/// Heals all faults and checks liveness: a leader is elected, all clients exit, and every counter
/// accepts one more increment. Then checks the history.
async fn heal_and_check(testbed: &mut Testbed) -> Outcome<()> {
    testbed.heal()?;
    if !testbed.observer.wait_for_leader(TIMEOUT).await {
        testbed.failures.push("no leader was elected after healing".to_owned());
    }
    for name in testbed.clients.end(TIMEOUT).await? {
        testbed.failures.push(format!("{name} did not exit after healing"));
    }
    testbed.clients.start_as(0, "closer", &testbed.network)?;
    let closer = &testbed.clients.slots[0].daemon;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match closer.ended()? {
            Some(status) if status.success() => break,
            Some(status) => return Err(format!("{status}\n{}", closer.log_tail()).into()),
            None if Instant::now() > deadline => {
                let failure = "the counters could not be incremented after healing";
                testbed.failures.push(failure.to_owned());
                closer.kill()?;
                break;
            }
            None => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
    let mut totals = Vec::new();
    let addresses =
        Vec::from_iter(testbed.cluster.stores.iter().map(|store| store.address.to_string()));
    let client = |endpoint: &String| {
        let endpoints = vec![endpoint.clone()];
        StoreClient::with_config(ClientConfig {
            endpoints,
            request_timeout: TIMEOUT,
            ..Default::default()
        })
    };
    let stores = addresses.iter().map(client).collect::<Result<Vec<_>, _>>()?;
    for (resource, store) in counter_locations(COUNTERS, stores.len()) {
        totals.push(total(&stores[store], &resource).await?);
    }
    checker::check(testbed, &totals)
}
