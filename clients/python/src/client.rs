//! The client of the lease cluster, and its observers.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leasehold_client::internal::{abandon_all, runs_under_lock, with_causes};
use leasehold_client::types::{ClaimAnswer, ClaimState, Note, Refusal};
use leasehold_client::{self as library, AcquireBuilder, ClientConfig, Error, LeaseGuard};
use leasehold_client::{TlsConnector, TlsFiles};
use leasehold_clock::{Clock, MachineClock, Reading};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::call::{Call, duration, join};
use crate::error::{Failure, to_python};
use crate::lease::{Lease, Shared};
use crate::nesting::{in_own_blocks, own_leases};
use crate::process::{Local, Process};
use crate::shards::{Shards, ShardsRequest};

/// The attributes of `Settings` in Python.
#[derive(FromPyObject)]
pub(crate) struct Settings {
    addresses: Vec<String>,
    cluster_id: String,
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
            cluster_id: self.cluster_id,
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
pub(crate) struct Request {
    ttl: Option<f64>,
    wait: f64,
    shared: bool,
    slots: Option<u32>,
    lock_delay: f64,
    hold_at_least: f64,
    notice: Option<f64>,
    max_hold: Option<f64>,
    note: String,
}

impl Request {
    fn apply<T>(&self, acquire: AcquireBuilder<T>) -> AcquireBuilder<T> {
        let mut acquire = acquire
            .wait(duration(self.wait))
            .lock_delay(duration(self.lock_delay))
            .hold_at_least(duration(self.hold_at_least))
            .note(&self.note);
        if let Some(ttl) = self.ttl {
            acquire = acquire.ttl(duration(ttl));
        }
        if let Some(notice) = self.notice {
            acquire = acquire.notice(duration(notice));
        }
        if let Some(max_hold) = self.max_hold {
            acquire = acquire.max_hold(duration(max_hold));
        }
        if let Some(count) = self.slots {
            acquire = acquire.slots(count);
        }
        if self.shared { acquire.shared() } else { acquire }
    }
}

/// The fields of `Stats` in Python.
type Stats = (u64, u64, u64, u64, u64, f64, Option<f64>, u64, u64, u64, u64);

/// Name, token, note, slot, and whether the lease is revoked.
type Holder = (String, u64, String, Option<u32>, bool);

fn holder(lease: &ClaimAnswer, note: &Note) -> Option<Holder> {
    let ClaimState::Held { token } = lease.state else { return None };
    Some((lease.holder.to_string(), token.get(), note.to_string(), lease.slot, lease.is_revoked))
}

#[pyclass(frozen)]
pub(crate) struct Client(Local<Arc<Shared>>);

#[pymethods]
impl Client {
    #[new]
    fn new(settings: Settings, holder: String) -> PyResult<Self> {
        let config = ClientConfig { holder, ..settings.into_config()? };
        let timeout = config.request_timeout;
        let client = library::Client::new(config).map_err(to_python)?;
        Ok(Self(Local::new(Arc::new(Shared { client, timeout, flush: OnceLock::new() }))))
    }

    fn acquire(
        &self,
        py: Python<'_>,
        resource: String,
        request: Request,
        task: usize,
    ) -> PyResult<Call> {
        let acquire = request.apply(self.0.get()?.client.acquire(&resource));
        self.claim(in_own_blocks(py, task, &[resource], async move { Ok(vec![acquire.await?]) })?)
    }

    fn acquire_all(
        &self,
        py: Python<'_>,
        resources: Vec<String>,
        request: Request,
        task: usize,
    ) -> PyResult<Call> {
        let acquire = request.apply(self.0.get()?.client.acquire_all(&resources));
        let guards = async move { Ok(acquire.await?.into_iter().collect()) };
        self.claim(in_own_blocks(py, task, &resources, guards)?)
    }

    /// Whether the caller runs inside a block or a `leasehold lock` that holds `resource`.
    fn is_nested(&self, py: Python<'_>, resource: String, task: usize) -> PyResult<bool> {
        Ok(runs_under_lock(&self.0.get()?.client, &resource)
            || own_leases(py, task, &[resource])?.iter().any(|held| held.guard().check().is_ok()))
    }

    fn shards(&self, request: ShardsRequest) -> PyResult<Shards> {
        Shards::start(self.flush_at_exit()?, request)
    }

    fn get(&self, resource: String) -> PyResult<Call> {
        let client = self.0.get()?.client.clone();
        Ok(Call::spawn(async move {
            let status = client.get(&resource).await?;
            let oldest = status.lease.iter().map(|lease| holder(lease, &status.note));
            let others = status.other_leases.iter().map(|other| holder(&other.lease, &other.note));
            Ok(oldest.chain(others).flatten().collect::<Vec<_>>())
        }))
    }

    fn list(&self, prefix: String) -> PyResult<Call> {
        let client = self.0.get()?.client.clone();
        Ok(Call::spawn(async move {
            let rows = client.list(&prefix).await?.resources.into_iter().map(|status| {
                let oldest = status.lease.and_then(|lease| holder(&lease, &status.note));
                (status.resource.to_string(), oldest, status.holder_count, status.queue_length)
            });
            Ok(rows.collect::<Vec<_>>())
        }))
    }

    fn observe(&self, resource: &str) -> PyResult<Observer> {
        let observer = Arc::new(Mutex::new(self.0.get()?.client.observe(resource)));
        let slot = resource.rsplit_once('#').and_then(|(_, number)| number.parse().ok());
        Ok(Observer { state: Local::new((observer, Arc::default())), slot })
    }

    fn stats(&self) -> PyResult<Stats> {
        let stats = self.0.get()?.client.stats();
        Ok((
            stats.held,
            stats.waiting,
            stats.grants,
            stats.losses,
            stats.failed_renewals,
            stats.wait_time.as_secs_f64(),
            stats.min_remaining.as_ref().map(Duration::as_secs_f64),
            stats.running_shards,
            stats.idle_shards,
            stats.unowned_shards,
            stats.ready_workers,
        ))
    }

    /// For the end of a test.
    fn abandon_all(&self) -> PyResult<()> {
        let _entered = Process::current()?.runtime.enter();
        abandon_all(&self.0.get()?.client);
        Ok(())
    }

    fn close(&self) -> PyResult<Call> {
        let client = self.0.get()?.client.clone();
        Ok(Call::new(async move { client.close().await.map_err(Failure::from) }))
    }
}

impl Client {
    fn claim(
        &self,
        guards: impl Future<Output = Result<Vec<LeaseGuard>, Error>> + Send + 'static,
    ) -> PyResult<Call> {
        let shared = self.flush_at_exit()?;
        Ok(Call::new(async move {
            let lease = |guard| Lease::new(guard, Arc::clone(&shared));
            match guards.await {
                Ok(guards) => Ok(guards.into_iter().map(lease).collect::<Vec<_>>()),
                Err(error) => Err(mention_own_lease(&shared.client, error.into()).await),
            }
        }))
    }

    fn flush_at_exit(&self) -> PyResult<Arc<Shared>> {
        let (shared, process) = (Arc::clone(self.0.get()?), Process::current()?);
        shared.flush.get_or_init(|| {
            let client = shared.client.clone();
            // If the flush fails, the claims expire after their ttl.
            process.defer(async move { _ = client.flush().await })
        });
        Ok(shared)
    }
}

/// Adds a hint to `HELD` if this client is the holder. The library already does so for `WAIT_OVER`.
async fn mention_own_lease(client: &library::Client, mut failure: Failure) -> Failure {
    if matches!(*failure.error, Error::Refused(Refusal::Held { .. }))
        && let Some(resource) = failure.metadata.get("resource")
        && client.holds(resource).await
    {
        failure.message += "; this client already holds it, and leases are not reentrant";
        failure.metadata.insert("same_client".into(), "true".into());
    }
    failure
}

type NextLeader = Arc<Mutex<JoinSet<Result<Option<library::Leader>, Error>>>>;

/// Observes a resource. The task that waits for the next leader outlives a cancelled call, so that
/// no change is lost.
#[pyclass(frozen)]
pub(crate) struct Observer {
    state: Local<(Arc<Mutex<library::Observer>>, NextLeader)>,
    slot: Option<u32>,
}

#[pymethods]
impl Observer {
    fn next(&self) -> PyResult<Call> {
        let ((observer, task), slot) = (self.state.get()?.clone(), self.slot);
        Ok(Call::new(async move {
            let mut task = task.lock().await;
            if task.is_empty() {
                task.spawn(async move { observer.lock().await.next().await });
            }
            Ok::<_, Failure>(join(&mut task).await?.map(|leader| -> Holder {
                (
                    leader.holder.to_string(),
                    leader.token.get(),
                    leader.note.to_string(),
                    slot,
                    false,
                )
            }))
        }))
    }
}

static SUSPENDED_MS: AtomicU64 = AtomicU64::new(0);

/// For tests: moves the boot clock forward, as if the machine had been suspended.
#[pyfunction]
pub(crate) fn suspend(milliseconds: u32) {
    SUSPENDED_MS.fetch_add(milliseconds.into(), Ordering::SeqCst);
}

/// The machine's clocks, plus the time added by [`suspend`].
#[derive(Debug)]
struct SuspendableClock;

impl Clock for SuspendableClock {
    fn read(&self) -> Reading {
        let suspended = Duration::from_millis(SUSPENDED_MS.load(Ordering::SeqCst));
        let now = MachineClock.read();
        Reading { boot: now.boot + suspended, ..now }
    }
}
