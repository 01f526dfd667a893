//! `leasehold bench`: measures latency and throughput.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};
use leasehold_bench::report::CSV_HEADER;
use leasehold_bench::{
    Error, KillableCluster, Report, Settings, Target, Transport, Workload, baseline,
};
use serde::Serialize;

use crate::common::Common;
use crate::connect::connector;
use crate::dev::cluster::{Cluster, poll, temporary_directory};
use crate::exit::{Exit, Failure, UNAVAILABLE};
use crate::output::{Format, print_line, say};
use crate::{os, signals};

/// Time limit for an election, and for a restarted node to catch up.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Measure the latency and throughput of a cluster and a store
///
/// Without --endpoints, starts its own cluster of three nodes and a store on this machine, and
/// deletes it afterwards. That cluster fsyncs every write, as in production. With --endpoints,
/// sends the load to that cluster, uses new resources below bench/, and does not stop any node.
///
/// Every operation is counted, and none is retried. Each outcome (ok, or the reason for the
/// failure) has a row with its own percentiles.
///
/// With --baseline, or with the workload baseline, each latency is also shown as a multiple of the
/// baseline: the shortest time of one durable commit on this machine, which is one fdatasync and
/// two round trips. An acquire-release pair takes two commits.
///
/// Exits with 69 if the cluster does not respond, or if all operations of a workload fail.
///
/// Unstable: any version can change the options and the output.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold bench baseline pair
  leasehold bench pair --clients 256 --over library,session,unary,http --baseline
  leasehold bench pair --rate 20000 --duration 30s
  leasehold bench handover queue --clients 64
  leasehold bench hold --resources 100000 --clients 1000 --ttl 10s --duration 60s
  leasehold bench failover --kills 100 --json failover.json
  leasehold bench baseline --data-dir /var/lib/leasehold
  leasehold --output csv bench pair renew store > figures.csv
  leasehold --endpoints 10.0.0.1:7100,10.0.0.2:7100 --store 10.0.0.9:7300 bench pair store")]
pub(crate) struct BenchArgs {
    /// Workloads to run
    #[arg(value_enum, required = true, value_name = "WORKLOAD")]
    workloads: Vec<Workload>,
    /// First measure the baseline: the shortest time of a durable commit on the disk of --data-dir
    #[arg(long)]
    baseline: bool,
    /// Transport for the requests; if several are given, each is measured in turn
    #[arg(long, value_delimiter = ',', default_value = "session", value_name = "WAY,...")]
    over: Vec<Transport>,
    #[command(flatten)]
    settings: Settings,
    /// Threads that generate the load; fewer threads leave more CPU cores to the cluster
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1_024))]
    pub(super) threads: u16,
    /// Directory on the disk to measure; a temporary directory is created in it [default: the
    /// system's temporary directory]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Also write all results to this file, as one JSON document
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The document that `--json` writes.
#[derive(Debug, Serialize)]
struct Document {
    version: &'static str,
    /// The baseline in microseconds, if it was measured.
    baseline_us: Option<f64>,
    runs: Vec<Report>,
}

impl Document {
    /// Prints a report, and keeps it.
    fn add(&mut self, format: Format, mut report: Report) -> Result<(), Failure> {
        if let Some(baseline_us) = self.baseline_us {
            report.compare_with_baseline(baseline_us);
        }
        match format {
            Format::Text => print_line(&format!("{}\n", report.text()))?,
            Format::Csv => print_line(&report.csv())?,
            Format::Json => report.lines().try_for_each(|line| {
                print_line(&serde_json::to_string(&line).map_err(Failure::from_error)?)
            })?,
        }
        self.runs.push(report);
        Ok(())
    }
}

pub(super) async fn run(common: &Common, args: &BenchArgs) -> Result<Exit, Failure> {
    let plan = plan(common, args)?;
    let create = |path: &Path| {
        File::create(path)
            .map_err(|why| Failure::usage(format!("--json {}: {why}", path.display())))
    };
    let file = args.json.as_deref().map(create).transpose()?;
    let mut signals = signals::catch_termination()?;
    let mut document =
        Document { version: env!("CARGO_PKG_VERSION"), baseline_us: None, runs: Vec::new() };
    let outcome = tokio::select! {
        outcome = measure(common, args, &plan, &mut document) => outcome.map(|()| Exit::Done),
        signal = signals.next() => Ok(Exit::signalled(signal.as_raw())),
    };
    if let (Some(path), Some(file)) = (&args.json, file) {
        serde_json::to_writer_pretty(file, &document).map_err(Failure::at(path))?;
    }
    outcome
}

/// The workloads with their settings. All settings are checked before anything is started.
fn plan(common: &Common, args: &BenchArgs) -> Result<Vec<(Workload, Settings)>, Failure> {
    let is_given = !common.endpoints.is_empty();
    if is_given {
        common.client()?;
        common.store.first().map(|_| common.store_client("")).transpose()?;
    }
    let mut plan = Vec::new();
    for &workload in args.workloads.iter().filter(|it| **it != Workload::Baseline) {
        if is_given && workload == Workload::Failover {
            return Err(Failure::usage(
                "failover kills nodes, so it runs only on its own cluster: omit --endpoints and \
                 unset LEASEHOLD_ENDPOINTS",
            ));
        }
        if is_given && workload == Workload::Store && common.store.is_empty() {
            let why = "the `store` workload needs --store HOST:PORT or LEASEHOLD_STORE";
            return Err(Failure::usage(why));
        }
        for &over in &args.over {
            let settings = Settings { over, timeout: common.timeout, ..args.settings.clone() };
            settings.check(workload)?;
            plan.push((workload, settings));
        }
    }
    Ok(plan)
}

async fn measure(
    common: &Common,
    args: &BenchArgs,
    plan: &[(Workload, Settings)],
    document: &mut Document,
) -> Result<(), Failure> {
    if common.output == Format::Csv {
        print_line(CSV_HEADER)?;
    }
    // Declare the directory before the cluster, so that it is deleted after the cluster has
    // stopped.
    let directory = match &args.data_dir {
        None => temporary_directory()?,
        Some(parent) => tempfile::TempDir::with_prefix_in("leasehold-bench-", parent)
            .map_err(|error| Failure::usage(format!("--data-dir {}: {error}", parent.display())))?,
    };
    if args.baseline || args.workloads.contains(&Workload::Baseline) {
        let report = measure_baseline(directory.path().to_owned(), args.settings.duration).await?;
        document.baseline_us = report.baseline_us();
        document.add(common.output, report)?;
    }
    if plan.is_empty() {
        return Ok(());
    }
    let (endpoints, store, mut own) = if common.endpoints.is_empty() {
        say("leasehold: starting three nodes and a store");
        let own =
            Cluster::start(Some(directory.path()), None, false, None, &Default::default()).await?;
        (own.endpoints(), Some(own.store_address().to_owned()), Some(own))
    } else {
        common.client()?.cluster_id().await?;
        (common.endpoints.clone(), common.store.first().cloned(), None)
    };
    let target = Target { endpoints, store, connector: connector() };
    let run_all = async {
        for (workload, settings) in plan {
            let cluster = own.as_mut().map(|own| own as &mut dyn KillableCluster);
            let report = leasehold_bench::run(*workload, settings, &target, cluster).await?;
            document.add(common.output, report)?;
        }
        Ok(())
    };
    let outcome = run_all.await;
    if let Some(own) = own {
        own.stop().await;
    }
    outcome
}

async fn measure_baseline(directory: PathBuf, duration: Duration) -> Result<Report, Failure> {
    if os::is_in_memory(&directory) {
        say(
            "leasehold: the data directory is in memory, so fsyncs take no time; set --data-dir to \
             a directory on a disk",
        );
    }
    let measured =
        tokio::task::spawn_blocking(move || baseline::measure(&directory, duration)).await;
    Ok(measured.map_err(Failure::from_error)??)
}

impl KillableCluster for Cluster {
    fn leader(&mut self) -> LocalBoxFuture<'_, Result<String, String>> {
        async {
            let leader = poll(TIMEOUT, async || Cluster::leader(self).await).await;
            leader.map(|node| node.name).ok_or_else(|| format!("no leader within {TIMEOUT:?}"))
        }
        .boxed_local()
    }

    fn kill<'a>(&'a mut self, node: &'a str) -> LocalBoxFuture<'a, Result<(), String>> {
        async move { self.kill_node(node).await.map_err(|failure| failure.message) }.boxed_local()
    }

    fn restart<'a>(&'a mut self, node: &'a str) -> LocalBoxFuture<'a, Result<(), String>> {
        async move {
            self.start_node(node).map_err(|failure| failure.message)?;
            let caught_up = poll(TIMEOUT, async || {
                let (leader, node) = (Cluster::leader(self).await?, self.node(node).await?);
                let follows = node.leader_id == Some(leader.node_id);
                (follows && node.applied_index >= leader.applied_index).then_some(())
            });
            caught_up.await.ok_or_else(|| format!("{node} did not catch up within {TIMEOUT:?}"))
        }
        .boxed_local()
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Setting { .. } => Self::usage(error),
            Error::Unavailable(_) => Self::new(UNAVAILABLE, "UNAVAILABLE", error),
            Error::Other(_) => Self::other(error),
        }
    }
}
