//! The load generator of `leasehold bench`, for a cluster and a store.
//!
//! A run executes one [`Workload`] with its [`Settings`] against a [`Target`], and returns a
//! [`Report`]. The target can be any cluster. Only `failover` needs a cluster whose nodes it may
//! kill ([`Victim`]).
//!
//! Reading order: [`load`] schedules operations, [`figures`] counts them, [`floor`] measures the
//! limit of the machine, and [`locks`] has the traits for measuring other systems. Then one file
//! per workload, and [`mod@report`].
//!
//! A run never retries an operation. It counts a failure instead.

pub mod figures;
pub mod floor;
mod link;
pub mod load;
pub mod locks;
mod progress;
pub mod report;
mod run;
pub mod time;
mod workload;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};
use leasehold_net::{Connector, TcpConnector};

pub use figures::{Figures, Measured, Percentiles};
pub use floor::Floor;
pub use load::{Pace, Window};
pub use locks::{Locks, Writes};
pub use report::Report;

/// The operation that a run repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// Acquire and release resources without contention.
    Pair,
    /// Time from a release to the next grant, with many clients queueing for few resources.
    Handover,
    /// Renew leases as fast as answers come.
    Renew,
    /// Hold many leases and renew them in time.
    Hold,
    /// Let many leases expire at once.
    Expire,
    /// The same as `Handover`, for measuring a long queue.
    Queue,
    /// Time from an acquire to its event at each watch.
    Watch,
    /// Fenced writes to the store.
    Store,
    /// Time from SIGKILL of the leader to the next grant.
    Failover,
}

impl Workload {
    /// All workloads.
    pub const ALL: [Self; 9] = [
        Self::Pair,
        Self::Handover,
        Self::Renew,
        Self::Hold,
        Self::Expire,
        Self::Queue,
        Self::Watch,
        Self::Store,
        Self::Failover,
    ];

    /// The name on the command line and in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Pair => "pair",
            Self::Handover => "handover",
            Self::Renew => "renew",
            Self::Hold => "hold",
            Self::Expire => "expire",
            Self::Queue => "queue",
            Self::Watch => "watch",
            Self::Store => "store",
            Self::Failover => "failover",
        }
    }

    /// Whether the workload can run as an open loop, which starts operations at a fixed rate.
    pub const fn can_be_open(self) -> bool {
        matches!(self, Self::Pair | Self::Renew | Self::Watch | Self::Store)
    }

    /// Whether the workload schedules its operations itself, and is neither a closed nor an open
    /// loop.
    pub const fn has_own_rhythm(self) -> bool {
        matches!(self, Self::Hold | Self::Expire | Self::Failover)
    }

    /// The default number of resources.
    pub const fn resources_default(self, clients: usize) -> usize {
        match self {
            Self::Handover | Self::Queue => 1,
            Self::Hold | Self::Expire => 10_000,
            Self::Failover => 10,
            Self::Pair | Self::Renew | Self::Watch | Self::Store => clients,
        }
    }
}

/// The kind of gRPC calls that carry the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Over {
    /// Session streams to the cluster, and WriteStreams to the store.
    Session,
    /// A unary call for each request.
    Unary,
}

impl Over {
    /// The name on the command line and in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Session => "session",
            Self::Unary => "unary",
        }
    }
}

/// The settings of a run.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Number of clients, at least 1. Each has at most one operation in flight.
    pub clients: usize,
    /// Number of connections that the clients share, at least 1.
    pub connections: usize,
    /// The kind of gRPC calls.
    pub over: Over,
    /// Closed or open loop.
    pub pace: Pace,
    /// Measurement duration.
    pub duration: Duration,
    /// Warm-up before measuring.
    pub warmup: Duration,
    /// Number of resources. `None` means [`Workload::resources_default`].
    pub resources: Option<usize>,
    /// Ttl of every lease.
    pub ttl: Duration,
    /// Time limit for the answer to an operation.
    pub timeout: Duration,
    /// Size of a written value.
    pub value_bytes: usize,
    /// How many times `failover` kills the leader.
    pub kills: u32,
}

impl Settings {
    /// The number of resources for `workload`.
    pub fn resources(&self, workload: Workload) -> usize {
        self.resources.unwrap_or_else(|| workload.resources_default(self.clients))
    }

    /// Checks whether `workload` can run with these settings.
    ///
    /// # Errors
    /// [`Error::Setting`] with the flag that must be changed.
    pub fn check(&self, workload: Workload) -> Result<(), Error> {
        let refuse = |flag, why: String| {
            Err(Error::Setting { flag, why: format!("{} {why}", workload.name()) })
        };
        let (clients, resources) = (self.clients, self.resources(workload));
        let crowded = matches!(workload, Workload::Handover | Workload::Queue);
        if self.pace != Pace::Closed && !workload.can_be_open() {
            return refuse("--rate", "cannot run at a fixed rate; omit the flag".into());
        }
        if crowded && clients < 2 * resources {
            return refuse(
                "--clients",
                format!("with {resources} resources needs at least {} clients", 2 * resources),
            );
        }
        let own = !crowded && !matches!(workload, Workload::Failover | Workload::Watch);
        if own && resources < clients {
            let why = format!("with {clients} clients needs at least {clients} resources");
            return refuse("--resources", why);
        }
        if resources == 0 {
            return refuse("--resources", "needs at least one resource".into());
        }
        Ok(())
    }
}

/// The servers that a run sends its load to.
#[derive(Clone, Debug)]
pub struct Target {
    /// Addresses (`host:port`) of one or more lease nodes.
    pub endpoints: Vec<String>,
    /// Address (`host:port`) of the store.
    pub store: Option<String>,
    /// Makes the connections, with or without TLS.
    pub connector: Arc<dyn Connector>,
}

impl Default for Target {
    /// No server, without TLS.
    fn default() -> Self {
        Self { endpoints: Vec::new(), store: None, connector: Arc::new(TcpConnector) }
    }
}

/// A cluster whose nodes may be killed.
pub trait Victim {
    /// Waits until there is a leader, and returns its name.
    fn leader(&mut self) -> LocalBoxFuture<'_, Result<String, String>>;

    /// Kills a node with SIGKILL, and waits until it has ended.
    fn kill<'a>(&'a mut self, node: &'a str) -> LocalBoxFuture<'a, Result<(), String>>;

    /// Restarts a killed node, and waits until it has caught up.
    fn revive<'a>(&'a mut self, node: &'a str) -> LocalBoxFuture<'a, Result<(), String>>;
}

/// The reason why a run has no report.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The workload cannot run with these settings.
    #[error("{flag}: {why}")]
    Setting {
        /// The flag that must be changed.
        flag: &'static str,
        /// What is wrong with its value.
        why: String,
    },
    /// No server answered, or no operation succeeded.
    #[error("{0}")]
    Unavailable(String),
    /// An error of this machine, not of the servers.
    #[error("{0}")]
    Other(String),
}

/// Runs one workload. `victim` controls the processes of `target`; only `failover` needs it.
///
/// # Errors
/// [`Error`].
pub fn run<'a>(
    workload: Workload,
    settings: &'a Settings,
    target: &'a Target,
    victim: Option<&'a mut dyn Victim>,
) -> LocalBoxFuture<'a, Result<Report, Error>> {
    // Boxed, because an `async fn` is compiled again, with all that it calls, in each crate that
    // calls it.
    async move {
        settings.check(workload)?;
        let run = run::Run::new(workload, settings.over.name(), settings, target)?;
        let rows = workload::run(&run, victim).await?;
        report(&run, rows)
    }
    .boxed_local()
}

/// Runs `pair`, `handover`, `queue` or `renew` on any system that implements [`Locks`]. `links` are
/// the connections to that system, which the clients share evenly. `way` is their name in the
/// report. [`Settings::over`] is ignored.
///
/// # Errors
/// [`Error`].
pub async fn run_over<L: Locks>(
    workload: Workload,
    way: &'static str,
    settings: &Settings,
    links: &[L],
) -> Result<Report, Error> {
    settings.check(workload)?;
    let run = run::Run::new(workload, way, settings, &Target::default())?;
    let rows = workload::run_over(&run, links).await?;
    report(&run, rows)
}

/// Runs `store` on any system that implements [`Writes`]. Client n writes to the resources in
/// `shares[n]`, each with its token. See [`run_over`].
///
/// # Errors
/// [`Error`].
pub async fn write_over<W: Writes>(
    way: &'static str,
    settings: &Settings,
    links: &[W],
    shares: Vec<Vec<(String, u64)>>,
) -> Result<Report, Error> {
    settings.check(Workload::Store)?;
    let run = run::Run::new(Workload::Store, way, settings, &Target::default())?;
    let rows = workload::write_over(&run, links, shares).await?;
    report(&run, rows)
}

fn report(run: &run::Run, rows: Vec<Measured>) -> Result<Report, Error> {
    let run::Run { workload, way, settings, .. } = run;
    if rows.iter().all(|row| row.outcome != figures::OK || row.count == 0) {
        let all: Vec<_> =
            rows.iter().map(|row| format!("{} x {}", row.outcome, row.count)).collect();
        let name = workload.name();
        return Err(Error::Unavailable(format!("{name}: all requests failed: {}", all.join(", "))));
    }
    Ok(Report::new(*workload, way, settings, rows))
}
