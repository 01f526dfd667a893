//! The parts that all workloads share: settings, clock, names and connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use leasehold_client::ClientConfig;

use crate::error::Error;
use crate::link::Link;
use crate::link::dial::Target;
use crate::link::wire::HOLDER;
use crate::load::Load;
use crate::locks::{LockRequest, Locks, OpError};
use crate::progress::Progress;
use crate::recorder::{OK, Recorder, Row, Window, outcome};
use crate::report::Report;
use crate::settings::{Settings, Workload};
use crate::time::{Clock, MachineClock};

#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) workload: Workload,
    /// The transport's name in the report: a value of `--over`, or the name of another system.
    pub(crate) transport: &'static str,
    pub(crate) settings: Settings,
    pub(crate) target: Target,
    pub(crate) clock: MachineClock,
    pub(crate) requests: Arc<Requests>,
    /// Random prefix of all resource names, so that runs do not share resources.
    pub(crate) prefix: String,
}

impl Run {
    pub(crate) fn new(
        workload: Workload,
        transport: &'static str,
        settings: &Settings,
        target: Target,
    ) -> Result<Self, Error> {
        settings.check(workload)?;
        let number = getrandom::u64().map_err(|error| Error::Other(error.to_string()))?;
        Ok(Self {
            workload,
            transport,
            settings: settings.clone(),
            target,
            clock: MachineClock::start().map_err(|error| Error::Other(error.to_string()))?,
            requests: Arc::new(Requests {
                run: number,
                next: AtomicU64::new(1),
                ttl: settings.ttl,
            }),
            prefix: format!("bench/{number:016x}/"),
        })
    }

    pub(crate) fn resource(&self, number: usize) -> String {
        format!("{}{number}", self.prefix)
    }

    pub(crate) fn resources(&self) -> usize {
        self.settings.resources(self.workload)
    }

    /// The names of the resources that only this client uses.
    pub(crate) fn resources_of_client(&self, client: usize) -> Vec<String> {
        let step = self.settings.clients;
        (client..self.resources()).step_by(step).map(|number| self.resource(number)).collect()
    }

    /// Opens the connections to the cluster.
    pub(crate) async fn links(&self) -> Result<Vec<Link>, Error> {
        let mut links = Vec::new();
        for _ in 0..self.settings.connections.min(self.settings.clients) {
            links.push(Link::open(&self.target, &self.settings).await.map_err(Error::Unavailable)?);
        }
        Ok(links)
    }

    /// Creates a client of the library for each connection. Fails fast if no node responds.
    pub(crate) async fn library_clients(&self) -> Result<Vec<leasehold_client::Client>, Error> {
        Link::open(&self.target, &self.settings).await.map_err(Error::Unavailable)?;
        let connections = self.settings.connections.min(self.settings.clients);
        (0..connections).map(|_| self.library_client()).collect()
    }

    /// Creates a `leasehold_client::Client`.
    pub(crate) fn library_client(&self) -> Result<leasehold_client::Client, Error> {
        let config = ClientConfig {
            endpoints: self.target.endpoints.clone(),
            cluster_id: String::new(),
            holder: HOLDER.to_owned(),
            request_timeout: self.settings.timeout,
            connector: self.target.connector.clone(),
            ..ClientConfig::default()
        };
        leasehold_client::Client::new(config)
            .map_err(|bad| Error::Setting { flag: "--endpoints", why: bad.to_string() })
    }

    /// Creates the clients, which share the links evenly.
    pub(crate) fn clients<L: Locks>(&self, links: &[L]) -> impl Iterator<Item = Client<L>> {
        links.iter().cycle().take(self.settings.clients).map(|link| Client {
            link: link.clone(),
            clock: self.clock.clone(),
            requests: Arc::clone(&self.requests),
        })
    }

    /// The measurement window of a run that starts now.
    pub(crate) fn window(&self) -> Window {
        let start = self.clock.now() + self.settings.warmup;
        start..start + self.settings.duration
    }

    pub(crate) fn load(&self, measure: &'static str, window: Window) -> Arc<Load<MachineClock>> {
        Arc::new(Load::new(measure, self.clock.clone(), self.settings.rate, window))
    }

    /// Shows the progress of the run until the returned value is dropped.
    pub(crate) fn show(&self, doing: &str, recorder: &Arc<Recorder>) -> Progress {
        let title = format!("{} over {}{doing}", self.workload, self.transport);
        Progress::show(title, self.clock.clone(), recorder)
    }

    /// Runs `clients` until the end of `load`, and shows the progress.
    pub(crate) async fn drive(
        &self,
        load: &Load<MachineClock>,
        clients: impl IntoIterator<Item = impl Future<Output = ()> + Send + 'static>,
    ) {
        let _shown = self.show("", &load.recorder);
        load.drive(self.settings.timeout, clients).await;
    }

    /// The report of the run. Fails if no operation has succeeded.
    pub(crate) fn report(&self, rows: Vec<Row>) -> Result<Report, Error> {
        if rows.iter().any(|row| row.outcome == OK && row.count > 0) {
            return Ok(Report::new(self.workload, self.transport, &self.settings, rows));
        }
        let all = Vec::from_iter(rows.iter().map(|row| format!("{} x {}", row.outcome, row.count)));
        let (workload, all) = (self.workload, all.join(", "));
        Err(Error::Unavailable(format!("{workload}: all requests failed: {all}")))
    }
}

/// Runs each future as a task, and returns the results in the same order.
pub(crate) async fn in_parallel<T: Send + 'static>(
    tasks: impl Iterator<Item = impl Future<Output = T> + Send + 'static>,
) -> Vec<T> {
    let ended = join_all(tasks.map(tokio::spawn)).await.into_iter();
    ended
        .map(|it| it.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic())))
        .collect()
}

/// A resource that one client repeatedly acquires and releases.
///
/// After a failed request, the client may hold a lease without knowing it: an orphaned lease. Until
/// that lease expires, the cluster refuses every new request for the resource, which would distort
/// the figures. So the client continues with a new resource name.
#[derive(Clone, Debug)]
pub(crate) struct OwnResource {
    base: String,
    pub(crate) name: String,
    generation: u64,
}

impl OwnResource {
    pub(crate) fn new(base: String) -> Self {
        Self { name: base.clone(), base, generation: 0 }
    }

    pub(crate) fn abandon(&mut self) {
        self.generation += 1;
        self.name = format!("{}.{}", self.base, self.generation);
    }
}

/// Creates the requests of one run. A request id consists of 8 random bytes per run and a counter.
#[derive(Debug)]
pub(crate) struct Requests {
    run: u64,
    next: AtomicU64,
    pub(crate) ttl: Duration,
}

impl Requests {
    pub(crate) fn next(&self, resource: &str, wait: Duration) -> LockRequest {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let id = [self.run.to_be_bytes(), number.to_be_bytes()];
        let request = Bytes::copy_from_slice(id.as_flattened());
        LockRequest { resource: resource.to_owned(), request, ttl: self.ttl, wait }
    }
}

/// One of the clients that generate the load.
#[derive(Clone, Debug)]
pub(crate) struct Client<L = Link> {
    pub(crate) link: L,
    pub(crate) clock: MachineClock,
    pub(crate) requests: Arc<Requests>,
}

impl<L: Locks> Client<L> {
    pub(crate) async fn acquire(&self, resource: &str, wait: Duration) -> Result<L::Held, OpError> {
        self.link.acquire(self.requests.next(resource, wait)).await
    }

    /// Records an operation that has just ended with `result`. Returns the current time.
    pub(crate) fn record<T>(
        &self,
        recorder: &Recorder,
        measure: &'static str,
        since: Duration,
        result: &Result<T, OpError>,
    ) -> Duration {
        let now = self.clock.now();
        recorder.record(measure, outcome(result), since, now.saturating_sub(since));
        now
    }
}
