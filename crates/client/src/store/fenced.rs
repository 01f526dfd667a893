//! Writes to a store under a lease. The store refuses them once it has seen the token of a newer
//! lease.
//!
//! The store accepts a write only if its (token, sequence) is above the resource's mark, which is
//! the highest pair that the store has seen. This module assigns the sequence numbers. Each lease
//! has one writer task per store, which sends one write at a time. The task repeats a write under
//! the same number until the outcome is known, and only then numbers the next write. So a delayed
//! copy is never above the mark, and is not applied again.
//!
//! Writes are not pipelined, because the store remembers only the last answer for each resource. If
//! the connection broke after two writes were applied, the first answer would be lost for good. So
//! each write takes a full round trip. To save round trips, put several changes into one
//! [`FencedStore::write`].
//!
//! The writer also checks the lease before each write, but only to fail early: the process can be
//! paused right after the check.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::FutureExt;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::proof_to_wire;
use leasehold_types::{Address, BadField, CheckedWrite, Fault, FencingToken, LeaseKind};
use tokio::sync::{mpsc, oneshot};

use crate::error::StoreError;
use crate::lease::guard::{HeldLease, LeaseGuard};
use crate::lease::validity::{LeaseState, LostReason};
use crate::lease::view::SharedView;
use crate::lease::writers::Job;
use crate::store::client::{Entry, Mutation, StoreClient, WriteResult, cluster_id_to_wire};

/// Capacity of a writer's queue. When the queue is full, callers wait.
const QUEUE_MAX: usize = 64;

/// Reads and writes a store under one lease. All clones share one queue of writes.
///
/// The keys are those of [`LeaseGuard::fenced_as`], so each slot has its own. A shared lease allows
/// only reads.
#[derive(Clone, Debug)]
pub struct FencedStore {
    store: StoreClient,
    lease: Arc<HeldLease>,
    writer: mpsc::Sender<Job>,
}

impl StoreClient {
    /// Returns a handle for reads and writes under a lease. The handle adds the token, the sequence
    /// number and the cluster id to each request. Writes keep their order, even if the same lease
    /// has several handles. Call this method inside a tokio runtime.
    pub fn fenced(&self, guard: &LeaseGuard) -> FencedStore {
        FencedStore::new(self.clone(), Arc::clone(guard.lease()))
    }
}

impl FencedStore {
    pub(crate) fn new(store: StoreClient, lease: Arc<HeldLease>) -> Self {
        let writer = writer(&store, &lease);
        Self { store, lease, writer }
    }

    /// The fencing token that is sent with each write and read.
    pub fn token(&self) -> FencingToken {
        self.lease.token
    }

    /// Sets a value. See [`write`](Self::write).
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<WriteResult, StoreError> {
        self.write(vec![Mutation::put(key, value)]).await
    }

    /// Removes a key. See [`write`](Self::write).
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn delete(&self, key: &str) -> Result<WriteResult, StoreError> {
        self.write(vec![Mutation::delete(key)]).await
    }

    /// Adds bytes to the end of a value. If the request is repeated, the bytes are still added only
    /// once. See [`write`](Self::write).
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn append(
        &self,
        key: &str,
        value: impl Into<Bytes>,
    ) -> Result<WriteResult, StoreError> {
        self.write(vec![Mutation::append(key, value)]).await
    }

    /// Applies mutations atomically, after all earlier writes of this lease to this store. An empty
    /// list changes no data, but makes the store refuse smaller tokens from now on.
    ///
    /// If the future is dropped, the write may or may not be applied, but never after a later
    /// write.
    ///
    /// # Errors
    /// * [`StoreError::Lost`] and [`StoreError::BadField`]: the write was not applied.
    /// * [`StoreError::StaleToken`]: the store has seen the token of a newer lease.
    /// * [`StoreError::Fault`]: the outcome is unknown. After the store has accepted a later write,
    ///   this one cannot be applied any more.
    pub async fn write(&self, mutations: Vec<Mutation>) -> Result<WriteResult, StoreError> {
        let mutations: Vec<_> = mutations.into_iter().map(pb::Mutation::from).collect();
        // Checked before the write is queued, so that an invalid write does not use up a sequence
        // number.
        self.lease.checked_write(mutations.clone(), 1)?;
        let (reply, answer) = oneshot::channel();
        let stopped = || Fault::OutcomeUnknown { why: "the client's runtime was shut down".into() };
        self.writer.send(Job { mutations, reply }).await.map_err(|_| stopped())?;
        answer.await.unwrap_or_else(|_| Err(stopped().into()))
    }

    /// Does `work`, unless the store has recorded this `run` as done. Returns `None` in that case.
    /// `run` tells the runs of one job apart, for example by their date. The record is the key
    /// `once/` followed by `run`.
    ///
    /// Work that fails is not recorded. If this process dies between the work and the record, the
    /// next holder does the work again. `work` is not stopped when the lease is lost, so let it
    /// [check](LeaseGuard::check) the lease.
    ///
    /// # Errors
    /// The error of `work`, or a [`StoreError`].
    pub async fn once<T, E: From<StoreError>>(
        &self,
        run: &str,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<Option<T>, E> {
        let key = format!("once/{run}");
        // The record has no sequence, because child processes of the work may have used any.
        // Repeating it does no harm.
        let record = self.lease.checked_write(vec![Mutation::put(&key, "done").into()], 0)?;
        if self.get(&key).await?.is_some() {
            return Ok(None);
        }
        self.lease.check().map_err(StoreError::Lost)?;
        let result = work.await?;
        // Also after a loss of the lease, because the store accepts the record until the next
        // holder has looked for it.
        let proof = self.lease.view.proof().map(proof_to_wire).unwrap_or_default();
        self.store.write_while(pb::WriteRequest { proof, ..record }, |_| true).await?;
        Ok(Some(result))
    }

    fn proving_store(&self) -> StoreClient {
        self.store.with_proof(self.lease.view.proof())
    }

    /// Reads one key. The store first raises the resource's mark to the token of this lease. So no
    /// earlier holder can change the value after the read, which makes read-modify-write safe.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        let token = self.lease.check().map_err(StoreError::Lost)?;
        let (resource, cluster_id) =
            (self.lease.fenced_as.as_str(), self.lease.cluster_id.as_ref());
        Ok(self.proving_store().get_as(resource, key, Some(token), cluster_id).await?.entry)
    }

    /// Reads all keys that start with `prefix`. The store first raises the mark, as in
    /// [`get`](Self::get).
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn list(&self, prefix: &str) -> Result<Vec<Entry>, StoreError> {
        let token = self.lease.check().map_err(StoreError::Lost)?;
        let (resource, cluster_id) =
            (self.lease.fenced_as.as_str(), self.lease.cluster_id.as_ref());
        self.proving_store().list_as(resource, prefix, Some(token), cluster_id).await
    }
}

impl HeldLease {
    fn checked_write(
        &self,
        mutations: Vec<pb::Mutation>,
        sequence: u64,
    ) -> Result<pb::WriteRequest, StoreError> {
        if self.kind == LeaseKind::Shared {
            let allowed = "an exclusive lease or a slot, because a shared lease allows only reads";
            return Err(BadField::new("lease", "a shared lease", allowed).into());
        }
        let request = self.write_request(mutations, sequence);
        CheckedWrite::try_from(request.clone())?;
        Ok(request)
    }

    fn write_request(&self, mutations: Vec<pb::Mutation>, sequence: u64) -> pb::WriteRequest {
        pb::WriteRequest {
            resource: self.fenced_as.to_string(),
            token: self.token.get(),
            sequence,
            mutations,
            cluster_id: cluster_id_to_wire(self.cluster_id.as_ref()),
            proof: Bytes::new(),
            database_id: 0,
        }
    }
}

/// The queue of the lease's writer for this store. Starts the writer if necessary.
fn writer(store: &StoreClient, lease: &HeldLease) -> mpsc::Sender<Job> {
    let mut open = lease.writers.open.lock();
    let is_same = |known: &[Address]| known.iter().any(|one| store.addresses().contains(one));
    if let Some((_, writer)) = open.iter().find(|(addresses, _)| is_same(addresses)) {
        return writer.clone();
    }
    let (sender, jobs) = mpsc::channel(QUEUE_MAX);
    let writer = Writer {
        store: store.clone(),
        view: Arc::clone(&lease.view),
        template: lease.write_request(Vec::new(), 0),
        sequences: Arc::clone(&lease.writers.sequences),
        jobs,
    };
    lease.runtime.spawn(writer.run().boxed());
    open.push((store.addresses().to_vec(), sender.clone()));
    sender
}

/// Sends the writes of one lease to one store. The task ends when its queue is closed, that is,
/// when the guard and all [`FencedStore`]s are dropped. So it must not hold a reference to the
/// lease, which owns the queue.
struct Writer {
    store: StoreClient,
    view: Arc<SharedView>,
    template: pb::WriteRequest,
    sequences: Arc<AtomicU64>,
    jobs: mpsc::Receiver<Job>,
}

impl Writer {
    async fn run(mut self) {
        while let Some(Job { mutations, reply }) = self.jobs.recv().await {
            // The caller has stopped waiting, and the write was not sent yet: skip it.
            if reply.is_closed() {
                continue;
            }
            let outcome = self.write(mutations).await;
            let _ = reply.send(outcome);
        }
    }

    async fn write(&self, mutations: Vec<pb::Mutation>) -> Result<WriteResult, StoreError> {
        if let Some(reason) = self.lost() {
            return Err(StoreError::Lost(reason));
        }
        // Relaxed ordering is enough, because numbers must increase only within one store, and each
        // store has one writer task.
        let sequence = self.sequences.fetch_add(1, Ordering::Relaxed) + 1;
        let proof = self.view.proof().map(proof_to_wire).unwrap_or_default();
        let request = pb::WriteRequest { sequence, mutations, proof, ..self.template.clone() };
        let outcome = self.store.write_while(request, |_| self.lost().is_none()).await;
        match (outcome, self.lost()) {
            (Err(StoreError::Fault(fault)), Some(reason)) if fault.surely_not_applied() => {
                Err(StoreError::Lost(reason))
            }
            (outcome, _) => outcome,
        }
    }

    fn lost(&self) -> Option<LostReason> {
        match self.view.look() {
            LeaseState::Held { .. } | LeaseState::Uncertain { .. } => None,
            LeaseState::Lost { reason } => Some(reason),
        }
    }
}
