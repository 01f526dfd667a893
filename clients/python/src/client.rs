//! The client of the lease cluster, its leases and its observers.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leasehold_admin::ServerKind;
use leasehold_client::types::{ClaimAnswer, Fault, Note, Refusal, Standing, with_causes};
use leasehold_client::{self as library, ClientConfig, Error, LeaseGuard, LeaseState};
use leasehold_client::{TlsConnector, TlsFiles};
use leasehold_clock::{Clock, MachineClock, Reading};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::call::{Call, join};
use crate::error::{Failure, to_python};
use crate::process::{Deferred, Local, Process};
use crate::servers::Servers;

/// The attributes of `Settings` in Python.
#[derive(FromPyObject)]
pub(crate) struct Settings {
    addresses: Vec<String>,
    timeout: f64,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    bearer_file: Option<PathBuf>,
}

impl Settings {
    pub(crate) fn into_config(self) -> PyResult<ClientConfig> {
        let mut config = ClientConfig {
            endpoints: self.addresses,
            request_timeout: duration(self.timeout),
            clock: Arc::new(SuspendableClock),
            ..ClientConfig::default()
        };
        if self.ca.is_some() {
            let files = TlsFiles { certificate: self.cert, key: self.key, ca: self.ca };
            let tls = TlsConnector::load(&files, self.bearer_file);
            let tls = tls.map_err(|error| PyValueError::new_err(with_causes(&error)))?;
            config.connector = Arc::new(tls);
        }
        Ok(config)
    }
}

/// The attributes of `Request` in Python.
#[derive(FromPyObject)]
struct Request {
    resource: String,
    ttl: Option<f64>,
    wait: f64,
    shared: bool,
    slots: Option<u32>,
    lock_delay: f64,
    note: String,
}

/// Python has checked that `seconds` is not negative. It may be infinite.
fn duration(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}

/// Name, token, note and slot.
type Holder = (String, u64, String, Option<u32>);

fn holder(lease: &ClaimAnswer, note: &Note) -> Option<Holder> {
    let Standing::Held { token } = lease.standing else { return None };
    Some((lease.holder.to_string(), token.get(), note.to_string(), lease.slot))
}

#[pyclass(frozen)]
pub(crate) struct Client(Local<Arc<Shared>>);

/// Shared by a client, its acquires and its leases.
struct Shared {
    client: library::Client,
    servers: Arc<Servers>,
    /// Completes the releases and cancellations that are under way at the exit.
    flush: OnceLock<Deferred>,
}

#[pymethods]
impl Client {
    #[new]
    fn new(settings: Settings, cluster_id: String, holder: String) -> PyResult<Self> {
        let config = ClientConfig { cluster_id, holder, ..settings.into_config()? };
        let servers = Servers::new(ServerKind::Node, &config);
        let client = library::Client::new(config).map_err(to_python)?;
        Ok(Self(Local::new(Arc::new(Shared { client, servers, flush: OnceLock::new() }))))
    }

    fn acquire(&self, request: Request) -> PyResult<Call> {
        let (shared, process) = (Arc::clone(self.0.get()?), Process::current()?);
        shared.flush.get_or_init(|| {
            let client = shared.client.clone();
            // After a failure, the claims end with their ttl.
            process.defer(async move { _ = client.flush().await })
        });
        let (servers, wait) = (Arc::clone(&shared.servers), duration(request.wait));
        let mut acquire = (shared.client.acquire(&request.resource))
            .wait(wait)
            .lock_delay(duration(request.lock_delay))
            .note(&request.note);
        if let Some(ttl) = request.ttl {
            acquire = acquire.ttl(duration(ttl));
        }
        if let Some(count) = request.slots {
            acquire = acquire.slots(count);
        }
        if request.shared {
            acquire = acquire.shared();
        }
        let resource = request.resource;
        let lease = async move {
            match Arc::clone(&shared.servers).explain(acquire.into_future()).await {
                Err(Failure { error: error @ Error::Refused(Refusal::WaitOver), .. }) => {
                    let message = format!("{resource} was not acquired within {wait:?}");
                    Err(Failure { error, message })
                }
                guard => Ok(Lease::new(guard?, shared)),
            }
        };
        Ok(if wait.is_zero() { Call::new(lease) } else { servers.long_call(lease) })
    }

    fn get(&self, resource: String) -> PyResult<Call> {
        let (client, servers) = (self.0.get()?.client.clone(), self.servers()?);
        Ok(Call::spawn(servers.explain(async move {
            let status = client.get(&resource).await?;
            let oldest = status.lease.iter().map(|lease| holder(lease, &status.note));
            let others = status.other_leases.iter().map(|other| holder(&other.lease, &other.note));
            Ok(oldest.chain(others).flatten().collect::<Vec<_>>())
        })))
    }

    fn observe(&self, resource: &str) -> PyResult<Observer> {
        let observer = Arc::new(Mutex::new(self.0.get()?.client.observe(resource)));
        Ok(Observer(Local::new((observer, Arc::default(), self.servers()?))))
    }

    fn close(&self) -> PyResult<Call> {
        let client = self.0.get()?.client.clone();
        Ok(Call::new(self.servers()?.explain(async move { client.close().await })))
    }
}

impl Client {
    fn servers(&self) -> PyResult<Arc<Servers>> {
        Ok(Arc::clone(&self.0.get()?.servers))
    }
}

type NextLeader = Arc<Mutex<JoinSet<Result<Option<library::Leader>, Error>>>>;

/// The task that waits for the next leader outlives a cancelled call, so that no change is lost.
#[pyclass(frozen)]
pub(crate) struct Observer(Local<(Arc<Mutex<library::Observer>>, NextLeader, Arc<Servers>)>);

#[pymethods]
impl Observer {
    fn next(&self) -> PyResult<Call> {
        let (observer, task, servers) = self.0.get()?.clone();
        Ok(Arc::clone(&servers).long_call(servers.explain(async move {
            let mut task = task.lock().await;
            if task.is_empty() {
                task.spawn(async move { observer.lock().await.next().await });
            }
            Ok(join(&mut task).await?.map(|leader| -> Holder {
                (leader.holder.to_string(), leader.token.get(), leader.note.to_string(), None)
            }))
        })))
    }
}

/// The fields are copies, because a forked child must not touch the guard.
#[pyclass(frozen)]
pub(crate) struct Lease {
    #[pyo3(get)]
    resource: String,
    #[pyo3(get)]
    token: u64,
    #[pyo3(get)]
    fenced_as: String,
    #[pyo3(get)]
    slot: Option<u32>,
    #[pyo3(get)]
    cluster_id: String,
    held: Local<Arc<Held>>,
}

struct Held {
    guard: LeaseGuard,
    shared: Arc<Shared>,
}

impl Held {
    /// Unlike [`LeaseGuard::lost`], this needs no timer for each lease. The client's task reads the
    /// clock for all of them.
    async fn lost(&self) {
        // Cannot fail, because the guard has the sender.
        let _ = self.guard.changes().wait_for(|state| !state.may_act()).await;
    }
}

impl Lease {
    fn new(guard: LeaseGuard, shared: Arc<Shared>) -> Self {
        let held = Arc::new(Held { guard, shared });
        // Keeps the guard, because garbage collection must not end a lease whose work may go on.
        let kept = Arc::clone(&held);
        tokio::spawn(async move { kept.lost().await });
        Self {
            resource: held.guard.resource().to_owned(),
            token: held.guard.token().get(),
            fenced_as: held.guard.fenced_as().to_owned(),
            slot: held.guard.slot(),
            cluster_id: held.guard.cluster_id().to_owned(),
            held: Local::new(held),
        }
    }

    /// The guard, or `None` in a forked child.
    pub(crate) fn guard(&self) -> Option<&LeaseGuard> {
        self.held.own().map(|held| &held.guard)
    }
}

#[pymethods]
impl Lease {
    #[getter]
    fn proof(&self) -> Option<Vec<u8>> {
        Some(self.guard()?.proof()?.as_bytes().to_vec())
    }

    /// The name of the state, and the seconds that are left.
    fn state(&self) -> (&'static str, f64) {
        match self.guard().map(LeaseGuard::state) {
            Some(LeaseState::Held { remaining }) => ("held", remaining.as_secs_f64()),
            Some(LeaseState::Uncertain { remaining }) => ("uncertain", remaining.as_secs_f64()),
            Some(LeaseState::Lost { .. }) | None => ("lost", 0.0),
        }
    }

    /// Why the lease is lost, or `None` while it is valid.
    fn loss(&self) -> Option<String> {
        match self.guard() {
            Some(guard) => guard.check().err().map(|reason| reason.to_string()),
            None => Some("it belongs to the process from which this one was forked".into()),
        }
    }

    fn wait_lost(&self, seconds: f64) -> Call {
        let held = self.held.own().cloned();
        Call::new(async move {
            let Some(held) = held.filter(|held| held.guard.check().is_ok()) else {
                return Ok(true);
            };
            Ok(timeout(duration(seconds), held.lost()).await.is_ok() || held.guard.check().is_err())
        })
    }

    fn set_note(&self, note: String) -> PyResult<Call> {
        let held = Arc::clone(self.held.get()?);
        let servers = Arc::clone(&held.shared.servers);
        Ok(Call::spawn(servers.explain(async move { held.guard.set_note(&note).await })))
    }

    /// Ends the lease now. The call only waits for the answer. `None` if the lease is lost, because
    /// the client then ends it by itself.
    fn end(&self, work_stopped: bool) -> Option<Call> {
        let held = self.held.own().filter(|held| held.guard.check().is_ok())?;
        let (answer, limit) = (held.guard.end(work_stopped), held.shared.servers.timeout);
        Some(Call::new(Arc::clone(&held.shared.servers).explain(async move {
            let why = || format!("the release got no answer within {limit:?}");
            timeout(limit, answer).await.map_err(|_| Fault::OutcomeUnknown { why: why() })?
        })))
    }
}

static SUSPENDED_MS: AtomicU64 = AtomicU64::new(0);

/// For tests: moves the boot clock forward, as if the machine had been suspended.
#[pyfunction]
pub(crate) fn suspend(milliseconds: u32) {
    SUSPENDED_MS.fetch_add(milliseconds.into(), Ordering::SeqCst);
}

/// The machine's clocks, and the time of [`suspend`].
#[derive(Debug)]
struct SuspendableClock;

impl Clock for SuspendableClock {
    fn read(&self) -> Reading {
        let suspended = Duration::from_millis(SUSPENDED_MS.load(Ordering::SeqCst));
        let now = MachineClock.read();
        Reading { boot: now.boot + suspended, ..now }
    }
}
