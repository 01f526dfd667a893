//! Explains why the nodes or the stores do not respond, with the checks of `leasehold status`.

use std::sync::Arc;
use std::time::Duration;

use leasehold_admin::{Admin, Inspector, ServerKind};
use leasehold_client::types::Fault;
use leasehold_client::{ClientConfig, Error};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::call::{Call, as_task};
use crate::error::Failure;

/// The longest wait for a status. It is short, because it delays an error.
const STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// The calls that fail within this time share one diagnosis.
const DIAGNOSIS_TTL: Duration = Duration::from_secs(1);
/// The interval between outage checks while calls are waiting.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The servers of one client.
pub(crate) struct Servers {
    addresses: Vec<String>,
    inspector: Inspector,
    pub(crate) timeout: Duration,
    /// When the latest diagnosis ended, and its result. Locked during a diagnosis.
    latest: tokio::sync::Mutex<Option<(Instant, Option<String>)>>,
    next_check: Mutex<Instant>,
}

impl Servers {
    pub(crate) fn new(kind: ServerKind, config: &ClientConfig) -> Arc<Self> {
        let request_timeout = config.request_timeout.min(STATUS_TIMEOUT_MAX);
        let mut own = ClientConfig { request_timeout, ..config.clone() };
        let stores =
            if kind == ServerKind::Store { std::mem::take(&mut own.endpoints) } else { Vec::new() };
        Arc::new(Self {
            addresses: config.endpoints.clone(),
            inspector: Admin::new(own).inspector(&stores, |_| Vec::new()),
            timeout: config.request_timeout,
            latest: tokio::sync::Mutex::default(),
            next_check: Mutex::new(Instant::now()),
        })
    }

    /// Runs a request. If it gets no response, the error has the addresses and the cause.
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
        // The diagnosis has a short timeout, so it can miss a wrong setting that the request found.
        let has_hint = |text: &str| text.contains("LEASEHOLD_CA") || text.contains("certificate");
        let diagnosis = self.diagnose().await;
        let message = match diagnosis.filter(|it| has_hint(it) || !has_hint(&fault.to_string())) {
            Some(problem) if fault.surely_not_applied() => problem,
            Some(problem) => format!("{problem}; the request may have taken effect"),
            None => format!("{fault} (at {})", self.addresses.join(", ")),
        };
        Err(Failure { message, ..fault.into() })
    }

    /// A call that keeps waiting during an outage. It logs a warning after the request timeout.
    pub(crate) fn long_call<T>(
        self: Arc<Self>,
        future: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Call
    where
        T: for<'py> pyo3::IntoPyObject<'py> + Send + 'static,
    {
        Call::new(async move {
            tokio::select! {
                biased;
                result = future => result,
                never = self.check() => match never {},
            }
        })
    }

    /// Periodically warns about an outage, starting after the request timeout.
    pub(crate) async fn check(self: Arc<Self>) -> std::convert::Infallible {
        loop {
            sleep(self.timeout.max(DIAGNOSIS_TTL)).await;
            if self.begin_check()
                && let Some(problem) = self.diagnose().await
            {
                tracing::warn!(target: "leasehold_client", "{problem}; still trying");
            }
        }
    }

    /// Returns whether an outage check is due. Returns true to only one of the waiting calls.
    fn begin_check(&self) -> bool {
        let (mut next, now) = (self.next_check.lock(), Instant::now());
        let is_due = *next <= now;
        if is_due {
            *next = now + CHECK_INTERVAL;
        }
        is_due
    }

    /// Describes the outage and its remedy. `None` if a server is healthy.
    async fn diagnose(self: &Arc<Self>) -> Option<String> {
        let servers = Arc::clone(self);
        as_task(async move {
            let mut latest = servers.latest.lock().await;
            if latest.as_ref().is_none_or(|(ended, _)| ended.elapsed() > DIAGNOSIS_TTL) {
                let problem = servers.find_outage().await;
                *latest = Some((Instant::now(), problem));
            }
            latest.clone()?.1
        })
        .await
    }

    async fn find_outage(&self) -> Option<String> {
        let text = self.inspector.outage().await?.to_string();
        // Replace CLI flags in the diagnosis with the Python parameter names.
        let text = text.replace("check --endpoints", "check `endpoints`");
        let text = text.replace("correct --endpoints", "correct `endpoints`");
        let text = text.replace("--store", "`addresses`").replace("--ca", "`ca`");
        Some(text.replace("--cert", "`cert`").replace("--key", "`key`"))
    }
}
