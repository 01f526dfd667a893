//! The worker of `run_shards`.
//!
//! A shard is only an offer until its own thread or task takes it. So the worker notices a blocked
//! event loop, and an interrupt before the start of the work cannot leave a shard behind.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use leasehold_client::internal::{Offer, next_offer};
use leasehold_client::{self as library, Error};
use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::time::timeout;

use crate::call::{Call, duration};
use crate::error::{Failure, to_python};
use crate::lease::{Lease, Shared};
use crate::process::{Local, Process, is_exiting};

/// The attributes of `ShardsRequest` in Python.
#[derive(FromPyObject)]
pub(crate) struct ShardsRequest {
    group: String,
    count: u32,
    worker: String,
    ttl: Option<f64>,
    notice: Option<f64>,
    lock_delay: f64,
    note: String,
    at_most: Option<u32>,
    stop_timeout: f64,
}

#[pyclass(frozen)]
pub(crate) struct Shards(Local<Arc<Worker>>);

struct Worker {
    shards: library::Shards,
    shared: Arc<Shared>,
    /// The offers whose threads or tasks have not started, oldest first.
    offers: Mutex<VecDeque<Offer>>,
}

impl Shards {
    pub(crate) fn start(shared: Arc<Shared>, request: ShardsRequest) -> PyResult<Self> {
        let mut builder = (shared.client.shards(&request.group, request.count, &request.worker))
            .lock_delay(duration(request.lock_delay))
            .stop_timeout(duration(request.stop_timeout))
            .note(&request.note);
        if let Some(ttl) = request.ttl {
            builder = builder.ttl(duration(ttl));
        }
        if let Some(notice) = request.notice {
            builder = builder.notice(duration(notice));
        }
        if let Some(at_most) = request.at_most {
            builder = builder.at_most(at_most);
        }
        let _entered = Process::current()?.runtime.enter();
        let shards = builder.start().map_err(to_python)?;
        let worker = Worker { shards, shared, offers: Mutex::default() };
        Ok(Self(Local::new(Arc::new(worker))))
    }
}

#[pymethods]
impl Shards {
    /// Waits for a shard. The call yields true if one was granted in time, and [`Self::take`] then
    /// returns it.
    fn wait_grant(&self, seconds: f64) -> PyResult<Call> {
        let worker = Arc::clone(self.0.get()?);
        Ok(Call::new(async move {
            let Ok(next) = timeout(duration(seconds), next_offer(&worker.shards)).await else {
                return Ok(false);
            };
            worker.offers.lock().push_back(next?.ok_or(Error::Closed)?);
            Ok::<_, Failure>(true)
        }))
    }

    /// Takes a granted shard. `None` if the worker has withdrawn it.
    fn take(&self) -> Option<(Shard, Lease)> {
        let worker = self.0.own()?;
        let offer = worker.offers.lock().pop_front()?;
        let shard = offer.accept()?;
        let lease = Lease::of_shard(&shard, Arc::clone(&worker.shared));
        Some((Shard { number: shard.number(), running: Local::new(Some(shard).into()) }, lease))
    }

    /// Starts leaving the group. The call waits for the work and for the releases.
    fn leave(&self) -> PyResult<Call> {
        let worker = Arc::clone(self.0.get()?);
        drop(worker.shards.leave());
        Ok(Call::new(async move { worker.shards.leave().await.map_err(Failure::from) }))
    }
}

#[pyclass(frozen)]
pub(crate) struct Shard {
    #[pyo3(get)]
    number: u32,
    running: Local<Mutex<Option<library::Shard>>>,
}

impl Shard {
    fn take(&self) -> Option<library::Shard> {
        self.running.own()?.lock().take()
    }
}

#[pymethods]
impl Shard {
    /// Reports that the work has returned.
    fn finish(&self) {
        if let Some(shard) = self.take() {
            shard.finish();
        }
    }

    /// Reports that the work has failed, unless it has finished.
    fn close(&self) {
        drop(self.take());
    }
}

/// The exit of the interpreter must not end the lease, because the work may still run in C code.
impl Drop for Shard {
    fn drop(&mut self) {
        if is_exiting() {
            mem::forget(self.take());
        }
    }
}
