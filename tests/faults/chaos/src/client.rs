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

/// The number of counters that the workers increment.
pub(crate) const COUNTERS: u64 = 6;
pub(crate) const TTL: Duration = Duration::from_millis(1_500);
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
        Worker::new(workload(), name, client, stores, journal, random)
    };
    match args.role {
        Role::Prober => {
            let channel = |endpoint: &String| {
                let endpoint = Endpoint::from_shared(format!("http://{endpoint}"))?;
                let endpoint = endpoint.connect_timeout(Duration::from_millis(500));
                Ok(TcpConnector.connect_lazily(endpoint))
            };
            let nodes = args.endpoints.iter().map(channel).collect::<Outcome<Vec<_>>>()?;
            Prober::new(nodes, journal, args.seed, TTL, PROBER_PAUSE).probe(&ending).await
        }
        Role::Watcher => clients::watch(&client, &journal, &ending).await,
        Role::Closer => worker(0).close().await,
        Role::Worker => {
            let mut lanes = tokio::task::JoinSet::new();
            lanes.spawn(worker(0).work(Arc::clone(&ending)));
            lanes.spawn(worker(1).mix_kinds(Arc::clone(&ending)));
            while let Some(ended) = lanes.join_next().await {
                ended??;
            }
            Ok(())
        }
    }
}

fn workload() -> WorkloadConfig {
    WorkloadConfig {
        counters: COUNTERS,
        suffix: String::new(),
        unprotected_one_in: 5,
        ttl: (TTL, TTL),
        waits: vec![WAIT],
        drops_one_in: 0,
        increments_per_lease: 12,
        stops_one_in: 60,
        pause: Duration::ZERO,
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
