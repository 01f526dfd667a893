//! Leases. The functions take a list, so that they serve one lease and a set alike.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use leasehold_client::types::Fault;
use leasehold_client::{Error, LeaseGuard, LeaseState, LostReason, Shard, internal};
use leasehold_clock::{Clock, MachineClock};
use pyo3::prelude::*;
use tokio::time::timeout;

use crate::call::{Call, duration};
use crate::error::{Failure, lost};
use crate::grant::Grant;
use crate::process::{Deferred, Local, is_exiting};

/// Shared by a client, its acquires and its leases.
pub(crate) struct Shared {
    pub(crate) client: leasehold_client::Client,
    pub(crate) timeout: Duration,
    /// Flushes pending releases and cancellations at exit.
    pub(crate) flush: OnceLock<Deferred>,
}

/// A lease for Python. The fields are copied from the guard, because a forked child must not touch
/// the guard.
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
    /// If true, the worker keeps renewing the lease even after this object is dropped.
    is_shard: bool,
    /// Whether the application has released or abandoned this lease.
    is_ended: AtomicBool,
    held: Local<Arc<SharedGuard>>,
}

/// A guard whose drop stops the renewals but does not release the lease, because the work may
/// outlive the Python object.
pub(crate) struct SharedGuard {
    guard: Option<Arc<LeaseGuard>>,
    shared: Arc<Shared>,
}

/// How long to wait for the response to a release. The release then continues in the background.
#[derive(Clone, Copy)]
pub(crate) enum Wait {
    /// For the client's timeout.
    UntilTimeout,
    /// Also at most until the lease expires, because the response is then of no use to a block.
    WhileValid,
}

impl SharedGuard {
    pub(crate) fn guard(&self) -> &LeaseGuard {
        self.guard.as_ref().expect("only the drop takes the guard")
    }

    /// Waits for the `answer` to the release of this lease.
    fn wait_for_release<F: Future<Output = Result<(), Error>>>(
        &self,
        answer: F,
        wait: Wait,
    ) -> impl Future<Output = Result<(), Failure>> + use<F> {
        let (guard, limit) = (self.guard(), self.shared.timeout);
        let loss = guard.check().err().filter(|loss| loss.reason != LostReason::Released);
        let answer = async move {
            let why = || format!("the release got no response within {limit:?}");
            Ok(timeout(limit, answer).await.map_err(|_| Fault::OutcomeUnknown { why: why() })??)
        };
        let remaining = match wait {
            Wait::UntilTimeout => Duration::MAX,
            Wait::WhileValid => guard.bound().remaining(&MachineClock.read()),
        };
        let guard = self.guard.clone();
        async move {
            let answer = timeout(remaining, answer).await;
            // A known loss takes precedence over a missing response.
            loss.map_or(Ok(()), Err)?;
            answer.map_err(|_| {
                let mut why = "the release got no response before the lease expired".to_owned();
                let cause = guard.and_then(|guard| internal::expected_loss(&guard).cause);
                why.extend(cause.map(|cause| format!("; {cause}")));
                Fault::OutcomeUnknown { why }
            })?
        }
    }
}

impl Drop for SharedGuard {
    fn drop(&mut self) {
        if let Some(guard) = self.guard.take().and_then(Arc::into_inner) {
            guard.detach();
        }
    }
}

impl Lease {
    pub(crate) fn new(guard: LeaseGuard, shared: Arc<Shared>) -> Self {
        Self::wrap(Arc::new(guard), shared, false)
    }

    pub(crate) fn of_shard(shard: &Shard, shared: Arc<Shared>) -> Self {
        Self::wrap(Arc::clone(shard.lease()), shared, true)
    }

    fn wrap(guard: Arc<LeaseGuard>, shared: Arc<Shared>, is_shard: bool) -> Self {
        Self {
            resource: guard.resource().to_owned(),
            token: guard.token().get(),
            fenced_as: guard.fenced_as().to_owned(),
            slot: guard.slot(),
            cluster_id: guard.cluster_id().to_owned(),
            is_shard,
            is_ended: AtomicBool::new(false),
            held: Local::new(Arc::new(SharedGuard { guard: Some(guard), shared })),
        }
    }

    /// The guard, or `None` in a forked child.
    fn guard(&self) -> Option<&LeaseGuard> {
        self.held.own().map(|held| held.guard())
    }

    /// `None` in a forked child.
    pub(crate) fn shared_guard(&self) -> Option<&Arc<SharedGuard>> {
        self.held.own()
    }

    /// Raises `LeaseLost` in a forked child.
    fn own(&self) -> PyResult<&Arc<SharedGuard>> {
        let why = "it belongs to the process from which this one was forked";
        self.held.own().ok_or_else(|| lost(&self.resource, self.token, why))
    }

    /// Raises `LeaseLost` unless the lease is valid now.
    pub(crate) fn valid(&self) -> PyResult<&Arc<SharedGuard>> {
        let held = self.own()?;
        held.guard().check().map_err(|why| lost(&self.resource, self.token, why))?;
        Ok(held)
    }
}

/// Warns if the lease is still valid, except during interpreter shutdown. This is not a `__del__`
/// method, because that would run Python code for every lease, and Python ignores exceptions that a
/// signal handler raises in `__del__`.
impl Drop for Lease {
    fn drop(&mut self) {
        if self.is_shard || self.valid().is_err() || is_exiting() {
            return;
        }
        Python::try_attach(|py| {
            let passing = PyErr::take(py);
            let warned = py.import("leasehold_client._errors").and_then(|errors| {
                errors.call_method1("warn_unreachable", (&self.resource, self.token))
            });
            if let Err(error) = warned {
                error.write_unraisable(py, None);
            }
            if let Some(error) = passing {
                error.restore(py);
            }
        });
    }
}

#[pymethods]
impl Lease {
    #[getter]
    fn proof(&self) -> Option<Vec<u8>> {
        Some(self.guard()?.proof()?.as_bytes().to_vec())
    }

    #[getter]
    fn is_ended(&self) -> bool {
        self.is_ended.load(Ordering::Relaxed)
    }

    fn grant(&self) -> PyResult<Grant> {
        Ok(self.own()?.guard().grant().into())
    }

    /// The name of the state, and the seconds that are left.
    fn state(&self) -> (&'static str, f64) {
        match self.guard().map(LeaseGuard::state) {
            Some(LeaseState::Held { remaining }) => ("held", remaining.as_secs_f64()),
            Some(LeaseState::Uncertain { remaining }) => ("uncertain", remaining.as_secs_f64()),
            Some(LeaseState::Stopping { remaining }) => ("stopping", remaining.as_secs_f64()),
            Some(LeaseState::Lost { .. }) | None => ("lost", 0.0),
        }
    }

    fn should_stop(&self) -> bool {
        self.guard().is_none_or(LeaseGuard::should_stop)
    }

    fn check(&self) -> PyResult<u64> {
        self.valid().map(|_| self.token)
    }

    /// Logs and counts the loss for work that was cancelled because of `should_stop`, and returns
    /// its `LeaseLost`.
    fn report_interruption(&self) -> PyErr {
        match self.own() {
            Ok(held) => {
                let loss = internal::report_interruption(held.guard());
                lost(&self.resource, self.token, loss.unwrap_or(LostReason::Released.into()))
            }
            Err(forked) => forked,
        }
    }

    fn set_note(&self, note: String) -> PyResult<Call> {
        let held = Arc::clone(self.valid()?);
        Ok(Call::spawn(async move { Ok(held.guard().set_note(&note).await?) }))
    }
}

pub(crate) type Leases<'py> = Vec<PyRef<'py, Lease>>;

fn own_all(leases: &Leases<'_>) -> PyResult<Vec<Arc<SharedGuard>>> {
    leases.iter().map(|lease| lease.own().cloned()).collect()
}

#[pyfunction]
pub(crate) fn wait_notice(leases: Leases<'_>, seconds: f64) -> Call {
    wait_for_any(&leases, seconds, |state| state.should_stop())
}

#[pyfunction]
pub(crate) fn wait_lost(leases: Leases<'_>, seconds: f64) -> Call {
    wait_for_any(&leases, seconds, |state| matches!(state, LeaseState::Lost { .. }))
}

/// Waits until any lease is in a `wanted` state. The client's background task polls the clock.
fn wait_for_any(leases: &Leases<'_>, seconds: f64, wanted: fn(&LeaseState) -> bool) -> Call {
    let leases = own_all(leases).ok();
    Call::new(async move {
        let Some(leases) = leases else { return PyResult::Ok(true) };
        let is_reached = || leases.iter().any(|held| wanted(&held.guard().state()));
        if !is_reached() {
            let mut changes: Vec<_> = leases.iter().map(|held| held.guard().changes()).collect();
            let any = select_all(changes.iter_mut().map(|it| Box::pin(it.wait_for(wanted))));
            // Read the state again even after a timeout, because a timer can fire late.
            let _ = timeout(duration(seconds), any).await;
        }
        Ok(is_reached())
    })
}

/// An explicit release. See [`end_all`].
#[pyfunction]
pub(crate) fn end(leases: Leases<'_>, work_stopped: bool) -> Call {
    end_all(leases, work_stopped, Wait::UntilTimeout)
}

/// Ends the leases now. The call waits for the responses, and reports a loss before any other
/// error.
pub(crate) fn end_all(leases: Leases<'_>, work_stopped: bool, wait: Wait) -> Call {
    leases.iter().for_each(|lease| lease.is_ended.store(true, Ordering::Relaxed));
    let names: Vec<_> = leases.iter().map(|lease| (lease.resource.clone(), lease.token)).collect();
    let answers = own_all(&leases).map(|all| {
        let guards: Vec<_> = all.iter().map(|held| held.guard()).collect();
        let answers = all.iter().zip(internal::end_all(&guards, work_stopped));
        join_all(answers.map(|(held, answer)| held.wait_for_release(answer, wait)))
    });
    Call::new(async move {
        let answers = answers?.await;
        for (answer, (resource, token)) in answers.iter().zip(names) {
            if let Err(failure) = answer
                && let Error::Lost(why) = &*failure.error
            {
                return Err(lost(&resource, token, why));
            }
        }
        Ok(answers.into_iter().collect::<Result<(), _>>()?)
    })
}

/// Ends leases that the application never received.
#[pyfunction]
pub(crate) fn discard(leases: Leases<'_>) {
    leases.iter().filter_map(|lease| lease.guard()).for_each(|it| drop(internal::discard(it)));
}
