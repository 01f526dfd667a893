//! Explains why the nodes or the stores do not respond, with the checks of `leasehold status`.

use std::sync::Arc;
use std::time::Duration;

use leasehold_admin::{Admin, Inspector, ServerKind};
use leasehold_client::types::Fault;
use leasehold_client::{ClientConfig, Error};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::call::as_task;
use crate::error::Failure;

/// The longest wait for a status. It is short, because it delays an error.
const STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// The calls that fail within this time share one diagnosis.
const DIAGNOSIS_TTL: Duration = Duration::from_secs(1);

/// The servers of one client.
pub(crate) struct Servers {
    addresses: Vec<String>,
    inspector: Inspector,
    pub(crate) timeout: Duration,
    /// When the latest diagnosis ended, and its result. Locked during a diagnosis.
    latest: Mutex<Option<(Instant, Option<String>)>>,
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
            latest: Mutex::default(),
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
