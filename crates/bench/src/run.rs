//! The parts that all workloads share: settings, clock, names and connections.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leasehold_client::ClientConfig;

use crate::figures::{Figures, UNFINISHED};
use crate::link::session::Session;
use crate::link::unary::Unary;
use crate::link::{HOLDER, Link, LockRequest, RequestIds};
use crate::load::{Client, Window, drive};
use crate::locks::Locks;
use crate::progress::Progress;
use crate::time::{Clock, MachineClock};
use crate::{Error, Over, Settings, Target, Workload};

#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) workload: Workload,
    /// Name of the connections in the report: `session`, `unary`, or a name for another system.
    pub(crate) way: &'static str,
    pub(crate) settings: Settings,
    pub(crate) target: Target,
    pub(crate) clock: MachineClock,
    pub(crate) requests: Arc<RequestIds>,
    /// Random prefix of all resource names, so that runs do not share resources.
    pub(crate) prefix: String,
}

impl Run {
    pub(crate) fn new(
        workload: Workload,
        way: &'static str,
        settings: &Settings,
        target: &Target,
    ) -> Result<Self, Error> {
        let other = |why: String| Error::Other(why);
        let number = getrandom::u64().map_err(|error| other(error.to_string()))?;
        Ok(Self {
            workload,
            way,
            settings: settings.clone(),
            target: target.clone(),
            clock: MachineClock::start().map_err(|error| other(error.to_string()))?,
            requests: Arc::new(RequestIds::new(number)),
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
    pub(crate) fn share(&self, client: usize) -> Vec<String> {
        let step = self.settings.clients;
        (client..self.resources()).step_by(step).map(|number| self.resource(number)).collect()
    }

    /// Opens the connections to the cluster.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub(crate) async fn links(&self) -> Result<Vec<Link>, Error> {
        let Settings { clients, connections, over, ttl, timeout, .. } = self.settings;
        let mut links = Vec::new();
        for _ in 0..connections.min(clients) {
            let target = self.target.clone();
            let link = match over {
                Over::Session => Session::open(target, ttl, timeout).await.map(Link::Session),
                Over::Unary => Unary::open(target, timeout).await.map(Link::Unary),
            };
            links.push(link.map_err(Error::Unavailable)?);
        }
        Ok(links)
    }

    /// Creates a client of the client library.
    ///
    /// # Errors
    /// [`Error::Setting`] if an endpoint is malformed.
    pub(crate) fn library(&self) -> Result<leasehold_client::Client, Error> {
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

    pub(crate) fn asker<L: Locks>(&self, link: &L) -> Asker<L> {
        Asker {
            link: link.clone(),
            clock: self.clock.clone(),
            requests: Arc::clone(&self.requests),
            ttl: self.settings.ttl,
        }
    }

    /// Creates an asker for each client. The clients share the links evenly.
    pub(crate) fn askers<L: Locks>(&self, links: &[L]) -> impl Iterator<Item = Asker<L>> {
        (0..self.settings.clients).map(|at| self.asker(&links[at % links.len()]))
    }

    /// The measurement window of a run that starts now.
    pub(crate) fn window(&self) -> Window {
        let from = self.clock.now() + self.settings.warmup;
        Window { from, until: from + self.settings.duration }
    }

    /// Shows the progress of the run until the returned value is dropped.
    pub(crate) fn show(
        &self,
        doing: &str,
        window: Option<Window>,
        figures: &Arc<Figures>,
    ) -> Progress {
        let title = format!("{} over {}{doing}", self.workload.name(), self.way);
        Progress::show(title, self.clock.clone(), window, figures)
    }

    /// Runs `clients` until the end of `window`, and counts the operations that got no answer as
    /// [`UNFINISHED`].
    pub(crate) async fn drive<C: Client>(
        &self,
        measure: &'static str,
        window: Window,
        figures: &Arc<Figures>,
        clients: impl IntoIterator<Item = C>,
    ) {
        let _shown = self.show("", Some(window), figures);
        let Settings { pace, timeout, .. } = self.settings;
        let unfinished = drive(&self.clock, pace, window, timeout, clients).await;
        if unfinished > 0 {
            figures.count(measure, UNFINISHED, unfinished);
        }
    }
}

/// A resource that one client acquires and releases, again and again.
///
/// After a failed request, the client may hold a lease without knowing it: a *ghost* lease. Until
/// the ghost expires, the cluster refuses every new request for the resource, which would distort
/// the figures. So the client goes on with a new resource name.
#[derive(Clone, Debug)]
pub(crate) struct OwnResource {
    base: String,
    current: String,
    ghosts: u64,
}

impl OwnResource {
    pub(crate) fn new(base: String) -> Self {
        Self { current: base.clone(), base, ghosts: 0 }
    }

    pub(crate) fn name(&self) -> &str {
        &self.current
    }

    pub(crate) fn leave_to_its_ghost(&mut self) {
        self.ghosts += 1;
        self.current = format!("{}.{}", self.base, self.ghosts);
    }
}

/// Creates the requests of one client.
#[derive(Clone, Debug)]
pub(crate) struct Asker<L = Link> {
    pub(crate) link: L,
    pub(crate) clock: MachineClock,
    pub(crate) requests: Arc<RequestIds>,
    pub(crate) ttl: Duration,
}

impl<L> Asker<L> {
    /// A request with a new request id.
    pub(crate) fn ask(&self, resource: &str, wait: Duration) -> LockRequest {
        self.ask_as(self.requests.next(), resource, wait)
    }

    pub(crate) fn ask_as(&self, request: Bytes, resource: &str, wait: Duration) -> LockRequest {
        LockRequest { resource: resource.to_owned(), request, ttl: self.ttl, wait }
    }

    pub(crate) fn now(&self) -> Duration {
        self.clock.now()
    }
}
