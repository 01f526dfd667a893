//! Runs the workloads of `leasehold bench` on etcd, ZooKeeper, Redlock and PostgreSQL.
//!
//! `load` prints the same lines as `leasehold --output json bench`, because it uses the same code.
//! `benchmarks/comparison/run.py` starts the clusters and runs the rounds. `docs/performance.md`
//! explains how the systems are compared.

mod busy;
mod etcd;
mod grouped;
mod hold;
mod postgres;
mod redlock;
mod verify;
mod zookeeper;

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use leasehold_bench::{Locks, Report, Settings, Transport, Workload, run_over, write_over};
use mimalloc::MiMalloc;
use tokio::runtime::Builder;

use busy::BusyResource;
use etcd::{Cluster, Etcd};
use grouped::GroupCommitClient;
use hold::{HoldArgs, hold};
use postgres::Postgres;
use redlock::Redlock;
use verify::{Capabilities, verify};
use zookeeper::ZooKeeper;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

type Failure = Box<dyn Error + Send + Sync>;

/// The timeout of an operation.
const TIMEOUT: Duration = Duration::from_secs(10);
/// These constants have the same values as in `leasehold bench`.
const TTL: Duration = Duration::from_secs(10);
const VALUE_BYTES: usize = 100;

/// Runs the workloads of `leasehold bench` on other systems.
#[derive(Debug, Parser)]
#[command(max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure one workload, and print a line of JSON for each row
    Load(LoadArgs),
    /// Hold many locks until this process is killed
    Hold(HoldArgs),
    /// Check that a system works correctly before it is measured
    Verify(SystemArgs),
}

#[derive(Debug, Args)]
struct SystemArgs {
    /// The system and its locking method
    #[arg(value_enum)]
    system: System,
    /// The addresses of its nodes
    #[arg(long, value_delimiter = ',', required = true, value_name = "HOST:PORT,...")]
    endpoints: Vec<String>,
    /// Connections or sessions that the clients share (PostgreSQL: each client has its own)
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
}

#[derive(Debug, Args)]
struct LoadArgs {
    #[command(flatten)]
    system: SystemArgs,
    /// The workload
    #[arg(value_enum)]
    workload: WorkloadKind,
    /// Number of clients, each with at most one operation in flight
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,
    /// Measurement duration, in seconds
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    seconds: f64,
    /// Warm-up before measuring, in seconds
    #[arg(long, default_value_t = 2.0, value_parser = seconds)]
    warmup: f64,
    /// Threads of the load generator
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    threads: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum System {
    /// etcd's Lock service
    EtcdLock,
    /// etcd's transactions
    EtcdTxn,
    Zookeeper,
    Redlock,
    Postgres,
    /// PostgreSQL without a fence, with many upserts in each transaction
    PostgresUpserts,
    /// PostgreSQL without a fence, with one multi-row upsert in each transaction
    PostgresAtOnce,
    /// Leasehold's stores, with fenced reads and writes of one resource
    BusyResource,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum WorkloadKind {
    Pair,
    Handover,
    Renew,
    Store,
}

impl WorkloadKind {
    const fn workload(self) -> Workload {
        match self {
            Self::Pair => Workload::Pair,
            Self::Handover => Workload::Handover,
            Self::Renew => Workload::Renew,
            Self::Store => Workload::Store,
        }
    }
}

impl System {
    /// The name of the locking method in the output.
    const fn method_name(self) -> &'static str {
        match self {
            Self::EtcdLock => "lock",
            Self::EtcdTxn => "txn",
            Self::Zookeeper => "ephemeral",
            Self::Redlock => "majority",
            Self::Postgres => "update",
            Self::PostgresUpserts => "upserts",
            Self::PostgresAtOnce => "at-once",
            Self::BusyResource => "busy-resource",
        }
    }

    const fn capabilities(self) -> Capabilities {
        match self {
            Self::EtcdLock => Capabilities { refusals: false, line: true, renewals: true },
            Self::EtcdTxn => Capabilities { refusals: true, line: false, renewals: true },
            Self::Zookeeper => Capabilities { refusals: true, line: true, renewals: false },
            Self::Redlock => Capabilities { refusals: true, line: false, renewals: true },
            Self::Postgres | Self::PostgresUpserts | Self::PostgresAtOnce | Self::BusyResource => {
                Capabilities { refusals: false, line: false, renewals: false }
            }
        }
    }

    const fn supports(self, workload: Workload) -> bool {
        let Capabilities { refusals, line, renewals } = self.capabilities();
        match workload {
            Workload::Pair => refusals || line,
            Workload::Handover => line,
            Workload::Renew => renewals,
            Workload::Store => !refusals && !line,
            _ => false,
        }
    }
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if (0.0..=86_400.0).contains(&seconds) => Ok(seconds),
        _ => Err("seconds, from 0 to 86400".to_owned()),
    }
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Load(args) => on_runtime(args.threads, load(&args)),
        Command::Hold(args) => on_runtime(1, hold(&args)),
        Command::Verify(args) => on_runtime(1, verify_system(&args)),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("leasehold-peers: {error}");
            ExitCode::FAILURE
        }
    }
}

fn on_runtime(
    threads: u16,
    work: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut runtime = match threads {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    // A runtime with a single thread ignores this.
    runtime.worker_threads(usize::from(threads));
    runtime.enable_all().build()?.block_on(work)
}

/// The settings of every run, with one client and a short duration.
const SETTINGS: Settings = Settings {
    clients: 1,
    connections: 1,
    // Applies only to Leasehold. The report shows the system's own locking method instead.
    over: Transport::Unary,
    rate: None,
    duration: Duration::from_millis(100),
    warmup: Duration::ZERO,
    resources: None,
    ttl: TTL,
    timeout: TIMEOUT,
    value_bytes: VALUE_BYTES,
    kills: 0,
};

impl LoadArgs {
    fn settings(&self) -> Settings {
        Settings {
            clients: self.clients as usize,
            connections: self.system.connections as usize,
            duration: Duration::from_secs_f64(self.seconds),
            warmup: Duration::from_secs_f64(self.warmup),
            ..SETTINGS
        }
    }
}

async fn load(args: &LoadArgs) -> Result<(), Failure> {
    let LoadArgs { system: SystemArgs { system, endpoints, .. }, workload, .. } = args;
    let (way, workload, settings) = (system.method_name(), workload.workload(), args.settings());
    if !system.supports(workload) {
        return Err(format!("{way} does no {workload}").into());
    }
    let report = match system {
        System::EtcdLock | System::EtcdTxn => {
            load_etcd(*system, endpoints, workload, &settings).await?
        }
        System::Zookeeper => {
            let sessions = settings.connections.min(settings.clients);
            let links = ZooKeeper::open(endpoints, sessions).await?;
            let report = run_over(workload, way, &settings, &links).await?;
            for link in links {
                link.close().await;
            }
            report
        }
        System::Redlock => {
            let links = redlocks(endpoints, settings.connections.min(settings.clients)).await?;
            run_over(workload, way, &settings, &links).await?
        }
        System::Postgres => load_postgres(&endpoints[0], way, settings).await?,
        System::PostgresUpserts | System::PostgresAtOnce => {
            let (clients, connections) = (settings.clients, settings.connections);
            let at_once = *system == System::PostgresAtOnce;
            let links =
                GroupCommitClient::open(&endpoints[0], clients, connections, at_once).await?;
            let shares = (0..clients).map(|at| vec![(format!("bench/{at}"), postgres::TOKEN)]);
            write_over(way, &settings, &links, shares.collect()).await?
        }
        System::BusyResource => {
            // `endpoints` are the stores. Their cluster is in LEASEHOLD_ENDPOINTS.
            let lease = leasehold_client::Client::from_env()?.acquire("bench/busy").await?;
            let (clients, grant) = (settings.clients, lease.grant());
            let links = BusyResource::open(endpoints, settings.connections, clients, &grant)?;
            let shares = vec![vec![(grant.fenced_as, grant.token.get())]; clients];
            let report = write_over(way, &settings, &links, shares).await?;
            lease.release().await?;
            report
        }
    };
    for line in report.lines() {
        println!("{}", serde_json::to_string(&line)?);
    }
    Ok(())
}

async fn load_etcd(
    system: System,
    endpoints: &[String],
    workload: Workload,
    settings: &Settings,
) -> Result<Report, Failure> {
    let (mut cluster, links) =
        open_etcd(system, endpoints, settings.clients, settings.connections).await?;
    let before = cluster.revision().await?;
    let report = run_over(workload, system.method_name(), settings, &links).await?;
    let revisions = cluster.revision().await? - before;
    // The response to Unlock does not say whether a lock was released, but the revisions show it.
    let counted = |measure| {
        let mut rows = report.rows.iter();
        rows.find(|row| row.measure == measure && row.outcome == "ok").map_or(0, |row| row.count)
    };
    let changes = match workload {
        Workload::Pair => 2 * counted("pair"),
        Workload::Handover => counted("wait") + counted("release"),
        _ => 0,
    };
    if u64::try_from(revisions).unwrap_or(0) < changes {
        return Err(format!("{changes} changes were counted, and {revisions} made").into());
    }
    cluster.close().await?;
    Ok(report)
}

async fn open_etcd(
    system: System,
    endpoints: &[String],
    clients: usize,
    connections: usize,
) -> Result<(Cluster, Vec<Etcd>), Failure> {
    let way =
        if system == System::EtcdLock { etcd::LockMethod::Lock } else { etcd::LockMethod::Txn };
    Ok(Cluster::open(endpoints, way, clients, connections).await?)
}

async fn redlocks(endpoints: &[String], count: usize) -> Result<Vec<Redlock>, Failure> {
    let mut links = Vec::new();
    for _ in 0..count {
        links.push(Redlock::open(endpoints).await?);
    }
    Ok(links)
}

async fn load_postgres(
    endpoint: &str,
    way: &'static str,
    mut settings: Settings,
) -> Result<Report, Failure> {
    settings.connections = settings.clients;
    let resources: Vec<_> = (0..settings.clients).map(|at| format!("bench/{at}")).collect();
    let links = Postgres::open(endpoint, &resources, settings.clients).await?;
    let shares = resources.into_iter().map(|name| vec![(name, postgres::TOKEN)]).collect();
    Ok(write_over(way, &settings, &links, shares).await?)
}

async fn verify_system(args: &SystemArgs) -> Result<(), Failure> {
    let SystemArgs { system, endpoints, connections } = args;
    let (capabilities, count) = (system.capabilities(), *connections as usize);
    match system {
        System::EtcdLock | System::EtcdTxn => {
            let (cluster, links) = open_etcd(*system, endpoints, count, count).await?;
            check(&links, capabilities).await?;
            cluster.close().await?;
        }
        System::Zookeeper => {
            let links = ZooKeeper::open(endpoints, count).await?;
            check(&links, capabilities).await?;
        }
        System::Redlock => check(&redlocks(endpoints, count).await?, capabilities).await?,
        System::PostgresUpserts | System::PostgresAtOnce | System::BusyResource => {
            return Err("there is no check for it".into());
        }
        System::Postgres => {
            let resource = "verify".to_owned();
            let shares = vec![vec![(resource.clone(), postgres::TOKEN)]];
            let links = Postgres::open(&endpoints[0], std::slice::from_ref(&resource), 1).await?;
            if !links[0].syncs().await? {
                return Err("fsync and synchronous_commit must be on".into());
            }
            write_over(system.method_name(), &SETTINGS, &links, shares).await?;
            if links[0].stale_writes(&resource).await? != 0 {
                return Err("a stale token wrote".into());
            }
        }
    }
    println!("{}: does what is counted", system.method_name());
    Ok(())
}

async fn check<L: Locks>(links: &[L], capabilities: Capabilities) -> Result<(), Failure> {
    verify(links, capabilities).await.map_err(Failure::from)
}
