//! Writes to a store under a lease. The store refuses them once it has seen the token of a newer
//! lease.
//!
//! The store accepts a write only if its (token, sequence) is above the resource's high-water mark.
//! This module assigns the sequence numbers. Each lease has one writer task per store. The task
//! numbers all writes that are waiting, and sends them as one pipelined batch. The next batch
//! starts only after the current batch has completed or been abandoned. So a retry is never
//! overtaken by a later write of the same lease, unless both were in the same batch.
//!
//! The writer also checks the lease before each batch, but only to fail early: the process can be
//! paused right after the check.
//!
//! A holder believes the store: if the store refuses the token as too old, the lease is lost. The
//! cluster may still have the lease, for example after a restore of the store. Renewing it would
//! block the resource for a holder that can never write.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::FutureExt;
use leasehold_api::pb::store::v1 as pb;
use leasehold_types::{
    Address, BadField, CheckedMutation, CheckedWrite, ClusterId, Fault, FencingToken,
};
use tokio::sync::{mpsc, oneshot};

use crate::error::{Error, Loss, LostReason, shutdown_error};
use crate::grant::Grant;
use crate::lease::handles::guard::{LeaseGuard, LossReporter};
use crate::lease::session::held::{HeldLease, QueuedWrite};
use crate::store::client::{StoreClient, write_request};
use crate::store::types::{Entry, Mutation, WriteResult};
use crate::store::unnumbered::{Idempotent, UnnumberedWriter};
use crate::transport::write_stream::WriteOutcome;

/// Capacity of a writer's queue, and the maximum batch length. Matches the store's read-ahead
/// limit.
const QUEUE_MAX: usize = 256;
/// A batch is closed once it reaches this size, because all its writes share one timeout.
const BATCH_BYTES: usize = 256 << 10;

/// Reads and writes a store under one lease. All clones share one queue of writes.
///
/// Keys are scoped to [`LeaseGuard::fenced_as`], so each slot has its own keys. A shared lease
/// allows only reads.
#[derive(Clone, Debug)]
pub struct FencedStore {
    store: StoreClient,
    grant: Grant,
    /// `None` if another process has the lease.
    own: Option<OwnLease>,
    /// Sends the writes under another process's lease, and the records of `once`.
    unnumbered: Arc<UnnumberedWriter>,
}

#[derive(Clone, Debug)]
struct OwnLease {
    lease: Arc<HeldLease>,
    /// The queue of the lease's writer.
    writer: mpsc::Sender<QueuedWrite>,
    losses: LossReporter,
}

impl StoreClient {
    /// Applies mutations atomically, under an explicit token and sequence number.
    ///
    /// With a sequence of 1 or more, an unanswered write is retried, because the store deduplicates
    /// it. With sequence 0, a write is sent as by [`fenced_by`](Self::fenced_by). It then usually
    /// takes two round trips, because this method does not remember the resource's revision.
    ///
    /// # Errors
    /// * [`Error::BadField`] if `resource` or a mutation is invalid.
    /// * [`Error::Store`] if the store refuses the write, for example because the token or sequence
    ///   is stale, or an expected version does not match.
    /// * [`Error::Denied`] if the client lacks the `write` permission, or the proof of another
    ///   principal's lease.
    /// * [`Error::Fault`] if there is no definite response. The write may have been applied.
    pub async fn write_with(
        &self,
        resource: &str,
        token: FencingToken,
        sequence: u64,
        mutations: Vec<Mutation>,
    ) -> Result<WriteResult, Error> {
        let request = write_request(resource, token, sequence, mutations);
        CheckedWrite::try_from(request.clone())?;
        let timeout = self.retrier().config.request_timeout;
        let outcome = match sequence {
            0 => UnnumberedWriter::default().write(self, request, Idempotent::No, |_| ()).await,
            _ => self.write_all(vec![request], timeout, |_| true, |_| ()).await.remove(0),
        };
        outcome.map(WriteResult::from)
    }

    /// Returns a handle for reads and writes under a lease. The handle adds the token, the sequence
    /// number and the cluster id to each request. Writes keep their order, even if the same lease
    /// has several handles. Call this method inside a tokio runtime.
    pub fn fenced(&self, guard: &LeaseGuard) -> FencedStore {
        let lease = Arc::clone(guard.lease());
        let store = self.clone().with_cluster(lease.cluster_id.clone());
        let losses = guard.loss_reporter();
        let writer = writer(&store, &lease, &losses);
        let own = Some(OwnLease { lease, writer, losses });
        FencedStore { store, grant: guard.grant(), own, unnumbered: Arc::default() }
    }

    /// Like [`fenced`](Self::fenced), with a token from another process, such as `leasehold lock`.
    /// The client cannot check that lease, but the store refuses the token after it has seen a
    /// larger one.
    ///
    /// The writes have no sequence number, because several processes can have the token. So an
    /// unanswered write is not retried. It can still be applied, but never after a later write to
    /// one of its keys. The client sends one write of a grant at a time. Keep the handle, because
    /// its first write can take a second round trip to learn the resource's revision.
    ///
    /// A write is sent again if another writer has changed its keys meanwhile. If that goes on for
    /// the request timeout, the write fails with `CONCURRENT_WRITE`, and was not applied.
    ///
    /// # Errors
    /// [`BadField`], if the cluster id is not valid.
    pub fn fenced_by(&self, grant: &Grant) -> Result<FencedStore, BadField> {
        let store = self.clone().with_cluster(ClusterId::parse_optional(&grant.cluster_id)?);
        Ok(FencedStore { store, grant: grant.clone(), own: None, unnumbered: Arc::default() })
    }
}

impl FencedStore {
    /// The fencing token that is sent with each write and read.
    pub fn token(&self) -> FencingToken {
        self.grant.token
    }

    /// Sets a value.
    ///
    /// # Errors
    /// As for [`write`](Self::write). A stale token yields [`Error::Lost`].
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::*;
    /// # async fn example(store: StoreClient, lease: LeaseGuard) -> Result<(), Error> {
    /// store.fenced(&lease).put("status", "running").await?;
    /// # Ok(()) }
    /// ```
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<WriteResult, Error> {
        self.write(vec![Mutation::put(key, value)]).await
    }

    /// Removes a key.
    ///
    /// # Errors
    /// As for [`write`](Self::write). A missing key is not an error.
    pub async fn delete(&self, key: &str) -> Result<WriteResult, Error> {
        self.write(vec![Mutation::delete(key)]).await
    }

    /// Appends bytes to a value. A retry never appends them twice.
    ///
    /// # Errors
    /// As for [`write`](Self::write). A value that would grow too large yields [`Error::Store`].
    pub async fn append(&self, key: &str, value: impl Into<Bytes>) -> Result<WriteResult, Error> {
        self.write(vec![Mutation::append(key, value)]).await
    }

    /// Applies mutations atomically, after all earlier writes of this lease to this store. An empty
    /// list changes no data, but makes the store refuse smaller tokens from now on.
    ///
    /// Concurrent writes under this process's own lease are pipelined. If the connection breaks
    /// while several are in flight, the outcome of all but the last can stay unknown. Await each
    /// write to avoid that.
    ///
    /// If the future is dropped, the write may or may not be applied, but never after a later
    /// write to one of its keys.
    ///
    /// # Errors
    /// * [`Error::Lost`] if the lease is lost, or the store refuses its token as too old. The write
    ///   was not applied. After such a refusal, the lease is lost and is no longer renewed.
    /// * [`Error::BadField`] if a mutation is invalid, or the lease is shared.
    /// * [`Error::Store`] if the store refuses the write, for example because an expected version
    ///   does not match.
    /// * [`Error::Denied`] if the client lacks the `write` permission.
    /// * [`Error::Fault`] if there is no definite response. The write may still be applied, until
    ///   the store accepts a later one.
    pub async fn write(&self, mutations: Vec<Mutation>) -> Result<WriteResult, Error> {
        // Checked before the write is queued, so that an invalid write does not use up a sequence
        // number.
        let (request, bytes) = self.checked_write(mutations)?;
        let Some(OwnLease { writer, .. }) = &self.own else {
            return self.write_unnumbered(request, Idempotent::No).await;
        };
        let (reply, answer) = oneshot::channel();
        writer.send(QueuedWrite { request, bytes, reply }).await.map_err(|_| shutdown_error())?;
        let written = answer.await.map_err(|_| shutdown_error())??;
        self.unnumbered.observe(written.revision);
        Ok(written.into())
    }

    /// Runs `work`, unless the store has recorded this `run` as done. Returns `None` in that case.
    /// `run` identifies one run of the job, for example by its date. The record is the key `once/`
    /// followed by `run`.
    ///
    /// Work that fails is not recorded. If this process dies between the work and the record, the
    /// next holder does the work again. `work` is not stopped when the lease is lost, so let it
    /// [check](LeaseGuard::check) the lease.
    ///
    /// # Errors
    /// The error of `work`, or an [`Error`] from [reading](Self::get) or [writing](Self::write) the
    /// record. If writing fails, the work has run but may not be recorded.
    pub async fn once<T, E: From<Error>>(
        &self,
        run: &str,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<Option<T>, E> {
        let key = format!("once/{run}");
        // The record has no sequence number, because child processes may have used any number. The
        // write is idempotent.
        let (record, _) = self.checked_write(vec![Mutation::put(&key, "done")])?;
        if self.get(&key).await?.is_some() {
            return Ok(None);
        }
        self.check()?;
        let result = work.await?;
        // Write the record even if the lease is lost. The store accepts it until the next holder's
        // first read.
        self.write_unnumbered(record, Idempotent::Yes).await?;
        Ok(Some(result))
    }

    async fn write_unnumbered(
        &self,
        request: pb::WriteRequest,
        idempotent: Idempotent,
    ) -> Result<WriteResult, Error> {
        let store = self.store_with_proof();
        let outcome =
            self.unnumbered.write(&store, request, idempotent, |it| self.report(it)).await;
        Ok(outcome.map_err(as_loss)?.into())
    }

    fn report(&self, error: &Error) {
        self.own.iter().for_each(|own| own.losses.report(error));
    }

    fn store_with_proof(&self) -> StoreClient {
        let proof = self.own.as_ref().map_or(self.grant.proof, |own| own.lease.view.proof());
        self.store.with_proof(proof)
    }

    fn check(&self) -> Result<FencingToken, Error> {
        self.own.as_ref().map_or(Ok(self.token()), |own| own.lease.check().map_err(Error::Lost))
    }

    /// Reads one key. The store first raises the resource's high-water mark to the token of this
    /// lease. So no earlier holder can change the value after the read, which makes
    /// read-modify-write safe.
    ///
    /// # Errors
    /// [`Error::Lost`] if the lease is lost, or the store refuses its token as too old. Otherwise
    /// as for [`StoreClient::get`].
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::*;
    /// # async fn example(store: StoreClient, lease: LeaseGuard) -> Result<(), Error> {
    /// if let Some(entry) = store.fenced(&lease).get("checkpoint").await? {
    ///     println!("resuming from {:?}, written with token {}", entry.value, entry.token);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, Error> {
        let token = self.check()?;
        let read = self.store_with_proof().get(&self.grant.fenced_as, key, Some(token)).await;
        let entry = read.inspect_err(|error| self.report(error)).map_err(as_loss)?.entry;
        Ok(entry.inspect(|entry| self.unnumbered.observe(entry.version)))
    }

    /// Reads all keys that start with `prefix`. The store first raises the high-water mark, as in
    /// [`get`](Self::get).
    ///
    /// # Errors
    /// [`Error::Lost`] if the lease is lost, or the store refuses its token as too old. Otherwise
    /// as for [`StoreClient::list`].
    pub async fn list(&self, prefix: &str) -> Result<Vec<Entry>, Error> {
        let token = self.check()?;
        let read = self.store_with_proof().list(&self.grant.fenced_as, prefix, Some(token)).await;
        let entries = read.inspect_err(|error| self.report(error)).map_err(as_loss)?;
        entries.iter().for_each(|entry| self.unnumbered.observe(entry.version));
        Ok(entries)
    }

    /// Builds and validates a write without a sequence number. Also returns its payload size.
    fn checked_write(&self, mutations: Vec<Mutation>) -> Result<(pb::WriteRequest, usize), Error> {
        if self.grant.is_shared {
            let allowed = "an exclusive lease or a slot, because a shared lease allows only reads";
            return Err(BadField::new("lease", "a shared lease", allowed).into());
        }
        let request = write_request(&self.grant.fenced_as, self.grant.token, 0, mutations);
        let checked = CheckedWrite::try_from(request.clone())?;
        Ok((request, checked.mutations.iter().map(CheckedMutation::bytes).sum()))
    }
}

/// Turns a refusal of a token that is too old into [`Error::Lost`].
fn as_loss(error: Error) -> Error {
    LostReason::from_store(&error).map_or(error, |reason| Error::Lost(reason.into()))
}

/// The queue of the lease's writer for this store. Starts the writer if necessary.
fn writer(
    store: &StoreClient,
    lease: &HeldLease,
    losses: &LossReporter,
) -> mpsc::Sender<QueuedWrite> {
    let (mut open, addresses) = (lease.writers.open.lock(), &store.retrier().config.endpoints);
    let is_same = |known: &[Address]| known.iter().any(|one| addresses.contains(one));
    if let Some((_, writer)) = open.iter().find(|(known, _)| is_same(known)) {
        return writer.clone();
    }
    let (sender, queue) = mpsc::channel(QUEUE_MAX);
    let writer = Writer {
        store: store.clone(),
        losses: losses.clone(),
        sequences: Arc::clone(&lease.writers.sequences),
        queue,
    };
    lease.runtime.spawn(writer.run().boxed());
    open.push((addresses.clone(), sender.clone()));
    sender
}

/// Sends the writes of one lease to one store. The task exits when its queue is closed, that is,
/// when the guard and all [`FencedStore`]s are dropped. So it must not hold a reference to the
/// lease, which owns the queue.
struct Writer {
    store: StoreClient,
    losses: LossReporter,
    sequences: Arc<AtomicU64>,
    queue: mpsc::Receiver<QueuedWrite>,
}

impl Writer {
    async fn run(mut self) {
        while let Some(first) = self.queue.recv().await {
            let (mut bytes, mut batch) = (first.bytes, vec![first]);
            while bytes < BATCH_BYTES
                && batch.len() < QUEUE_MAX
                && let Ok(next) = self.queue.try_recv()
            {
                bytes += next.bytes;
                batch.push(next);
            }
            // A write whose future was dropped is skipped, because it was not sent yet.
            let awaited = batch.into_iter().filter(|write| !write.reply.is_closed());
            let (requests, replies): (_, Vec<_>) = awaited.map(|it| (it.request, it.reply)).unzip();
            if !replies.is_empty() {
                for (reply, answer) in replies.into_iter().zip(self.write(requests).await) {
                    // Fails only if the future of the write was dropped.
                    let _ = reply.send(answer);
                }
            }
        }
    }

    async fn write(&self, mut requests: Vec<pb::WriteRequest>) -> Vec<WriteOutcome> {
        if let Some(reason) = self.lost() {
            return vec![Err(Error::Lost(reason)); requests.len()];
        }
        for request in &mut requests {
            // Relaxed ordering is enough, because numbers must increase only within one store, and
            // each store has one writer task.
            request.sequence = self.sequences.fetch_add(1, Ordering::Relaxed) + 1;
        }
        let store = self.store.with_proof(self.losses.view.proof());
        let should_retry = |_: &Fault| self.lost().is_none();
        let (timeout, report) =
            (store.retrier().config.request_timeout, |it: &Error| self.losses.report(it));
        let answers = store.write_all(requests, timeout, should_retry, report).await;
        let explain = |answer: WriteOutcome| match answer {
            Err(Error::Fault(fault)) if fault.surely_not_applied() => {
                Err(self.lost().map_or(fault.into(), Error::Lost))
            }
            answer => answer.map_err(as_loss),
        };
        answers.into_iter().map(explain).collect()
    }

    fn lost(&self) -> Option<Loss> {
        self.losses.view.loss()
    }
}
