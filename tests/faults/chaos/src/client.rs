//! The clients of a run: [applications](leasehold_testkit::clients) in processes of their own, so
//! that they can be stopped and killed.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold_client::internal::Tokio;
use leasehold_client::{Client, ClientConfig, Connector, StoreClient, TcpConnector};
use leasehold_history::Recorder;
use leasehold_testkit::clients::{self, Journal, JournalFile, Prober, Worker, WorkloadConfig};
use tokio::signal::unix::{SignalKind, signal};
use tonic::transport::Endpoint;

use crate::Outcome;

/// How long an acquire waits. It is longer than a ttl, so that a waiting client gets the lease of a
/// client that died.
const WAIT: Duration = Duration::from_secs(4);
/// Pause between two requests of a prober.
const PROBER_PAUSE: Duration = Duration::from_millis(10);

/// The arguments of one client.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ClientArgs {
    #[arg(long)]
    pub(crate) role: Role,
    #[arg(long)]
    pub(crate) name: String,
    #[arg(long)]
    pub(crate) journal: PathBuf,
    #[arg(long)]
    pub(crate) seed: u64,
    /// Addresses of the lease nodes
    #[arg(long, value_delimiter = ',')]
    pub(crate) endpoints: Vec<String>,
    /// Addresses of the stores
    #[arg(long, value_delimiter = ',')]
    pub(crate) stores: Vec<String>,
    /// Number of counters
    #[arg(long)]
    pub(crate) counters: u64,
    #[arg(long)]
    pub(crate) ttl_ms: u64,
    /// Pause this process between lease check and write in one of N increments; 0 means never
    #[arg(long)]
    pub(crate) stops_one_in: u32,
    /// Maximum number of increments under one lease
    #[arg(long)]
    pub(crate) increments_per_lease: u32,
    /// Number of workers in this process
    #[arg(long, default_value_t = 1)]
    pub(crate) lanes: u32,
    /// Record only increments, without the calls that they consist of
    #[arg(long)]
    pub(crate) increments_only: bool,
}

/// What a client does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Role {
    /// Increments counters until it gets SIGTERM.
    Worker,
    /// Increments every counter once, and exits.
    Closer,
    /// Sends single requests without the client library.
    Prober,
    /// Records all events.
    Watcher,
}

/// Runs a client to completion.
pub(crate) async fn run(args: ClientArgs) -> Outcome<()> {
    let env = JournalFile(Recorder::create(&args.journal)?);
    let journal = Journal::new(Arc::new(env), Arc::new(Tokio), &args.name);
    let client = Client::new(ClientConfig {
        endpoints: args.endpoints.clone(),
        holder: args.name.clone(),
        request_timeout: Duration::from_secs(5),
        connect_timeout: Duration::from_millis(500),
        ..ClientConfig::default()
    })?;
    let store = |endpoint: &String| {
        StoreClient::with_config(ClientConfig {
            endpoints: vec![endpoint.clone()],
            request_timeout: Duration::from_secs(4),
            connect_timeout: Duration::from_millis(500),
            ..ClientConfig::default()
        })
    };
    let stores = args.stores.iter().map(store).collect::<Result<Vec<_>, _>>()?;
    let ending = sigterm_flag()?;
    let worker = |lane: u32| {
        let random = fastrand::Rng::with_seed(args.seed ^ (u64::from(lane) << 16));
        let name = format!("{}n{lane}", args.name);
        let (client, stores, journal) = (client.clone(), stores.clone(), journal.clone());
        Worker::new(workload(&args), name, client, stores, journal, random)
    };
    match args.role {
        Role::Prober => {
            let channel = |endpoint: &String| {
                let endpoint = Endpoint::from_shared(format!("http://{endpoint}"))?;
                let endpoint = endpoint.connect_timeout(Duration::from_millis(500));
                Ok(TcpConnector.connect_lazily(endpoint))
            };
            let nodes = args.endpoints.iter().map(channel).collect::<Outcome<Vec<_>>>()?;
            let ttl = Duration::from_millis(args.ttl_ms);
            Prober::new(nodes, journal, args.seed, ttl, PROBER_PAUSE).probe(&ending).await
        }
        Role::Watcher => clients::watch(&client, &journal, &ending).await,
        Role::Closer => worker(0).close().await,
        Role::Worker => {
            let mut lanes = tokio::task::JoinSet::new();
            for lane in 0..args.lanes {
                lanes.spawn(worker(lane).work(Arc::clone(&ending)));
            }
            lanes.spawn(worker(args.lanes).mix_kinds(Arc::clone(&ending)));
            while let Some(ended) = lanes.join_next().await {
                ended??;
            }
            Ok(())
        }
    }
}

fn workload(args: &ClientArgs) -> WorkloadConfig {
    let ttl = Duration::from_millis(args.ttl_ms);
    WorkloadConfig {
        counters: args.counters,
        suffix: String::new(),
        // There are only two unfenced counters, so a high-throughput run uses them less often.
        unprotected_one_in: if args.increments_only { 50 } else { 5 },
        ttl: (ttl, ttl),
        waits: vec![WAIT],
        drops_one_in: 0,
        increments_per_lease: args.increments_per_lease,
        stops_one_in: args.stops_one_in,
        pause: Duration::ZERO,
        increments_only: args.increments_only,
        never_checks: false,
    }
}

/// A flag that SIGTERM sets.
fn sigterm_flag() -> Outcome<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    let (mut signals, raised) = (signal(SignalKind::terminate())?, Arc::clone(&flag));
    tokio::spawn(async move {
        signals.recv().await;
        raised.store(true, Ordering::Relaxed);
    });
    Ok(flag)
}
