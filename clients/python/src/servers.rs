//! Explains why the nodes or the stores give no answer, by asking each address for its status.

use std::sync::Arc;
use std::time::Duration;

use leasehold_admin::Error::WrongService;
use leasehold_admin::{Admin, ServerKind};
use leasehold_client::types::Fault;
use leasehold_client::{ClientConfig, Error};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::call::{Call, Warning, as_task, join};
use crate::error::Failure;

/// The longest wait for a status. It is short, because it delays an error.
const STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// The calls that fail within this time share one diagnosis.
const REUSE: Duration = Duration::from_secs(1);
/// The time between two diagnoses for the calls that wait.
const CHECK_GAP: Duration = Duration::from_secs(60);

/// The servers of one client.
pub(crate) struct Servers {
    kind: ServerKind,
    addresses: Vec<String>,
    is_encrypted: bool,
    admin: Admin,
    pub(crate) timeout: Duration,
    /// When the latest diagnosis ended, and its result. Locked during a diagnosis.
    latest: tokio::sync::Mutex<Option<(Instant, Option<String>)>>,
    next_check: Mutex<Instant>,
}

impl Servers {
    pub(crate) fn new(kind: ServerKind, config: &ClientConfig) -> Arc<Self> {
        let request_timeout = config.request_timeout.min(STATUS_TIMEOUT_MAX);
        Arc::new(Self {
            kind,
            addresses: config.endpoints.clone(),
            is_encrypted: config.connector.is_encrypted(),
            admin: Admin::new(ClientConfig { request_timeout, ..config.clone() }),
            timeout: config.request_timeout,
            latest: tokio::sync::Mutex::default(),
            next_check: Mutex::new(Instant::now()),
        })
    }

    /// Runs a request. If it gets no answer, the error has the addresses and the cause.
    pub(crate) async fn explain<T>(
        self: Arc<Self>,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Failure> {
        use Fault::{NoLeader, OutcomeUnknown, Unreachable};
        let fault = match request.await {
            Err(Error::Fault(
                fault @ (Unreachable { .. } | OutcomeUnknown { .. } | NoLeader { .. }),
            )) => fault,
            result => return Ok(result?),
        };
        let message = match self.diagnose().await {
            Some(problem) if fault.surely_not_applied() => problem,
            Some(problem) => format!("{problem}; the request may have taken effect"),
            None => format!("{fault} (at {})", self.addresses.join(", ")),
        };
        Err(Failure { message, ..fault.into() })
    }

    /// A call that may outlast an outage. After the timeout, it warns of one.
    pub(crate) fn long_call<T>(
        self: Arc<Self>,
        future: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Call
    where
        T: for<'py> pyo3::IntoPyObject<'py> + Send + 'static,
    {
        let warning = Warning::default();
        Call::with_warning(Arc::clone(&warning), async move {
            tokio::select! {
                biased;
                result = future => result,
                never = self.check(warning) => match never {},
            }
        })
    }

    async fn check(self: Arc<Self>, warning: Warning) -> std::convert::Infallible {
        loop {
            sleep(self.timeout.max(REUSE)).await;
            if self.begin_check()
                && let Some(problem) = self.diagnose().await
            {
                *warning.lock() = Some(problem);
            }
        }
    }

    /// Returns whether a check is due. Only one of the calls that wait gets true.
    fn begin_check(&self) -> bool {
        let (mut next, now) = (self.next_check.lock(), Instant::now());
        let is_due = *next <= now;
        if is_due {
            *next = now + CHECK_GAP;
        }
        is_due
    }

    /// What is wrong and what to do, or `None` if a server works.
    async fn diagnose(self: &Arc<Self>) -> Option<String> {
        let servers = Arc::clone(self);
        as_task(async move {
            let mut latest = servers.latest.lock().await;
            if latest.as_ref().is_none_or(|(ended, _)| ended.elapsed() > REUSE) {
                let problem = servers.ask_all().await;
                *latest = Some((Instant::now(), problem));
            }
            latest.clone()?.1
        })
        .await
    }

    async fn ask_all(self: &Arc<Self>) -> Option<String> {
        let (mut tasks, mut causes) = (JoinSet::new(), Vec::new());
        for address in self.addresses.clone() {
            let servers = Arc::clone(self);
            tasks.spawn(async move {
                servers.ask(&address).await.map(|cause| format!("{address}: {cause}"))
            });
        }
        while !tasks.is_empty() {
            causes.push(join(&mut tasks).await?);
        }
        causes.sort();
        let (server, argument) = match self.kind {
            ServerKind::Node => ("lease node", "`endpoints`"),
            ServerKind::Store => ("store", "`addresses`"),
        };
        let (causes, tls) = (causes.join("; "), ", `ca`, `cert`, `key`");
        let tls = if self.is_encrypted { tls } else { "" };
        Some(format!(
            "no {server} serves: {causes}; check {argument}{tls} and that the servers run"
        ))
    }

    /// Why this address is of no use, or `None` if its server works.
    async fn ask(&self, address: &str) -> Option<String> {
        Some(match (self.kind, self.admin.node_status(address).await) {
            (ServerKind::Node, Ok(node)) if node.leader_id.is_some() => return None,
            (ServerKind::Node, Ok(node)) if node.cluster_id.is_empty() => {
                "it belongs to no cluster yet, see `leasehold cluster init`".into()
            }
            (ServerKind::Node, Ok(_)) => "it knows no leader, see `leasehold status`".into(),
            (ServerKind::Node, Err(WrongService)) => {
                "it is not a lease node, but perhaps a store".into()
            }
            (ServerKind::Store, Err(WrongService)) => return None,
            (ServerKind::Store, Ok(_)) => "it is a lease node, not a store".into(),
            // The library names the options of the command.
            (_, Err(cause)) => (cause.to_string().replace("--ca", "`ca`"))
                .replace("--cert", "`cert`")
                .replace("--key", "`key`"),
        })
    }
}
