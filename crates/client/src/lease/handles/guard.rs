//! [`LeaseGuard`]: a held lease, as the application uses it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::Shared;
use leasehold_types::{ClusterId, FencingToken, GrantProof, LeaseKind, RequestId};
use tokio::sync::{mpsc, oneshot, watch};

use crate::error::{Error, Loss, LostReason, shutdown_error};
use crate::grant::Grant;
use crate::lease::handles::client::Client;
use crate::lease::handles::registry;
use crate::lease::monitor::LeaseLabel;
use crate::lease::rules::claim::WorkReport;
use crate::lease::rules::claims::ClaimKey;
use crate::lease::rules::validity::{LeaseState, Moment};
use crate::lease::session::EndRequest;
use crate::lease::session::held::HeldLease;
use crate::lease::session::view::SharedView;

/// A held lease. The client renews it in the background until the guard is dropped.
///
/// Call [`check`](Self::check) before each step that needs the lease. The process can still be
/// paused right after a check, so also send [`token`](Self::token) before the first read and with
/// each write, and let the storage refuse old tokens.
///
/// Dropping the guard [abandons](Self::abandon) the lease in the background, without blocking,
/// because a guard is also dropped when the work panics or is cancelled.
#[derive(Debug)]
#[must_use = "dropping the guard ends the lease"]
pub struct LeaseGuard {
    lease: Arc<HeldLease>,
    client: Client,
    /// Number of calls of [`Self::set_note`].
    notes: AtomicU64,
    has_hold_at_least: bool,
    /// The result of the first release.
    release: OnceLock<Shared<oneshot::Receiver<Result<(), Error>>>>,
}

impl LeaseGuard {
    pub(crate) fn new(lease: Arc<HeldLease>, client: Client, has_hold_at_least: bool) -> Self {
        Self {
            lease,
            client,
            notes: AtomicU64::new(0),
            has_hold_at_least,
            release: OnceLock::new(),
        }
    }

    /// Records that the application gets the lease now. The statistics, the log and `max_hold` begin
    /// here.
    pub(crate) fn deliver(&self, max_hold: Option<Duration>) {
        let HeldLease { key, fenced_as, token, view, .. } = &*self.lease;
        registry::add(&self.lease);
        view.start_monitoring(LeaseLabel { key: *key, resource: fenced_as.clone(), token: *token });
        max_hold.into_iter().for_each(|limit| self.limit_hold(limit, LostReason::MaxHold));
    }

    /// Stops renewing after `limit`. The lease is then lost for this reason.
    fn limit_hold(&self, limit: Duration, reason: LostReason) {
        let end = Moment::new(self.client.config().clock.read(), limit);
        self.lease.view.hold_until(end, reason);
        self.client.session().end(EndRequest::RenewUntil(self.lease.key, end));
    }

    /// Gives a stop notice now, but keeps renewing for `stop_timeout`. `trouble` is the problem of
    /// the shard's worker, or `None` for a normal hand-over.
    pub(crate) fn give_notice(&self, trouble: Option<Arc<str>>, stop_timeout: Duration) {
        self.lease.view.give_notice(trouble);
        if stop_timeout != Duration::MAX {
            self.limit_hold(stop_timeout, LostReason::StopTimeout);
        }
    }

    pub(crate) fn lease(&self) -> &Arc<HeldLease> {
        &self.lease
    }

    pub(crate) const fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn loss_reporter(&self) -> LossReporter {
        let (key, view) = (self.lease.key, Arc::clone(&self.lease.view));
        LossReporter { key, view, endings: self.client.session().weak_endings() }
    }

    /// The name of the leased resource.
    pub fn resource(&self) -> &str {
        self.lease.resource.as_str()
    }

    /// The kind of lease: exclusive, shared or slot.
    pub fn kind(&self) -> LeaseKind {
        self.lease.kind
    }

    /// The slot number, from 0. `None` for other kinds of leases.
    pub fn slot(&self) -> Option<u32> {
        self.lease.slot
    }

    /// The name under which storage must compare tokens: `jobs/pool#3` for slot 3 of `jobs/pool`,
    /// and the resource for other kinds of leases.
    pub fn fenced_as(&self) -> &str {
        self.lease.fenced_as.as_str()
    }

    /// The request id of this lease. Keep it secret, because any client that knows it can end the
    /// lease.
    pub fn request_id(&self) -> RequestId {
        self.lease.request
    }

    /// Replaces the note of this lease. An empty string removes it. A delayed request never
    /// replaces the note of a later call.
    ///
    /// # Errors
    /// * [`Error::BadField`] if the note is not a single line of at most 1,024 bytes.
    /// * [`Error::Refused`] if the lease has ended, or the note exceeds a quota.
    /// * [`Error::Denied`] if the client does not own the claim, or lacks the `hold` permission.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    pub async fn set_note(&self, note: &str) -> Result<(), Error> {
        let sequence = self.notes.fetch_add(1, Ordering::Relaxed) + 1;
        self.client.set_note_numbered(self.lease.request, note, sequence).await
    }

    /// The fencing token: send it with every write to the protected storage.
    pub fn token(&self) -> FencingToken {
        self.lease.token
    }

    /// The time to live that the cluster applies. It can differ from the requested one, because the
    /// cluster's settings limit it.
    pub fn ttl(&self) -> Duration {
        self.lease.ttl
    }

    /// The cluster that granted the lease. Stores refuse the tokens of other clusters.
    pub fn cluster_id(&self) -> &str {
        self.lease.cluster_id.as_ref().map_or("", ClusterId::as_str)
    }

    /// The proof of the grant, with which the store accepts the token without asking the cluster. A
    /// renewal can replace the proof. `None` only if the node has sent none.
    pub fn proof(&self) -> Option<GrantProof> {
        self.lease.view.proof()
    }

    /// Returns the token and its metadata, for passing to another process.
    pub fn grant(&self) -> Grant {
        Grant {
            fenced_as: self.fenced_as().to_owned(),
            token: self.token(),
            cluster_id: self.cluster_id().to_owned(),
            proof: self.proof(),
            is_shared: self.kind() == LeaseKind::Shared,
        }
    }

    /// Returns the token if the lease is valid now. Reads the clock on each call.
    ///
    /// # Errors
    /// The [`Loss`] if the lease is lost. A lost lease never becomes valid again.
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::*;
    /// # async fn example(lease: LeaseGuard) -> Result<(), Loss> {
    /// # async fn write_batch(_: u32, _: types::FencingToken) {}
    /// for batch in 0..100 {
    ///     let token = lease.check()?;
    ///     write_batch(batch, token).await; // the storage must refuse stale tokens
    /// }
    /// # Ok(()) }
    /// ```
    pub fn check(&self) -> Result<FencingToken, Loss> {
        self.lease.check()
    }

    /// Whether the holder has received a [stop notice](Self::notice), or has lost the lease. Reads
    /// the clock on each call. Call it before each step of a long job.
    pub fn should_stop(&self) -> bool {
        self.state().should_stop()
    }

    /// Waits until the work should stop: the lease is
    /// [near its end](crate::AcquireBuilder::notice), has reached
    /// [`max_hold`](crate::AcquireBuilder::max_hold), belongs to a [shard](crate::Shard) that
    /// should move, is [revoked](Self::is_revoked), or is lost; or the client is
    /// [closed](Client::close). Cancel safe.
    ///
    /// [`check`](Self::check) and fenced writes work until the lease is lost, so that the work can
    /// save its state. A stop notice is final, even if a renewal then succeeds.
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::*;
    /// # async fn example(lease: LeaseGuard) -> Result<(), Error> {
    /// # async fn work() {}
    /// # async fn save_checkpoint() {}
    /// tokio::select! {
    ///     () = work() => {}
    ///     () = lease.notice() => save_checkpoint().await,
    /// }
    /// lease.release().await?;
    /// # Ok(()) }
    /// ```
    pub async fn notice(&self) {
        self.lease.wait_for(|state| state.should_stop().then_some(())).await;
    }

    /// Why the work must stop: the loss of the lease, or else the loss that its
    /// [stop notice](Self::notice) announces. `None` if there is neither. A release and the
    /// hand-over of a [shard](crate::Shard) are no such reasons. Reads the clock on each call.
    pub fn stop_reason(&self) -> Option<Loss> {
        self.lease.view.stop_reason()
    }

    /// Whether the client has learned that an operator has revoked the lease. The holder then has a
    /// [stop notice](Self::notice). The lease is no longer renewed, and is valid for the time that
    /// remains in its [`state`](Self::state).
    pub fn is_revoked(&self) -> bool {
        self.lease.view.is_revoked()
    }

    /// The state of the lease at this moment.
    pub fn state(&self) -> LeaseState {
        self.lease.view.state()
    }

    /// The moment until which the lease is valid. Each successful renewal moves it forward.
    #[doc(hidden)]
    pub fn bound(&self) -> Moment {
        self.lease.view.bound()
    }

    /// A watch channel that receives the [`state`](Self::state) each time it changes to another
    /// variant. The `remaining` field is measured at the time of that change.
    pub fn changes(&self) -> watch::Receiver<LeaseState> {
        self.lease.view.changes()
    }

    /// Waits until the lease is lost, because the cluster ended it, no renewal succeeded in time,
    /// or a store or a database refused its token. A loss while the machine was suspended is
    /// noticed within 200 ms of waking up. Cancel safe.
    pub async fn lost(&self) -> Loss {
        self.lease.lost().await
    }

    /// Releases the lease and waits for the cluster's response. Calling it asserts that the work
    /// under the lease has stopped, so there is no lock-delay. The cluster's history says
    /// "released", or "abandoned" if the lease has a [reason to stop](Self::stop_reason).
    ///
    /// From this call on, this process no longer holds the lease, whatever the response is. Cancel
    /// safe: the release continues in the background.
    ///
    /// # Errors
    /// * [`Error::Lost`] if the lease had already ended. The work may have overlapped with the next
    ///   holder's work, and the lock-delay applies.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout. The client
    ///   keeps trying in the background.
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::*;
    /// # async fn example(lease: LeaseGuard) -> Result<(), Error> {
    /// match lease.release().await {
    ///     Err(Error::Lost(loss)) => eprintln!("the job outlived its lease: {loss}"),
    ///     result => result?,
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn release(self) -> Result<(), Error> {
        self.end(true).await
    }

    /// Like [`release`](Self::release), but the lock-delay applies, and the cluster's history says
    /// "abandoned". Use it if the work has failed, or if a write to the protected storage may still
    /// be in flight.
    ///
    /// # Errors
    /// [`Error::Lost`] if the lease had already ended, or [`Error::Fault`] if the cluster did not
    /// confirm the release in time.
    pub async fn abandon(self) -> Result<(), Error> {
        self.end(false).await
    }

    /// Ends the lease through a shared reference. Acts like [`release`](Self::release) if
    /// `work_stopped` is true, and like [`abandon`](Self::abandon) otherwise. The lease ends
    /// immediately, and the future only waits for the response. Later calls return the first
    /// result.
    ///
    /// # Errors
    /// [`Error::Lost`] if the lease had already ended, or [`Error::Fault`] if the cluster did not
    /// confirm the release in time.
    pub fn end(&self, work_stopped: bool) -> impl Future<Output = Result<(), Error>> + use<> {
        self.send_end(self.work_report(work_stopped, self.stop_reason().is_some()))
    }

    /// Ends leases that protect the same work. If one has a reason to stop, all count as abandoned.
    pub(crate) fn end_all(
        leases: &[&Self],
        work_stopped: bool,
    ) -> Vec<impl Future<Output = Result<(), Error>> + use<>> {
        let is_interrupted = leases.iter().any(|lease| lease.stop_reason().is_some());
        leases.iter().map(|it| it.send_end(it.work_report(work_stopped, is_interrupted))).collect()
    }

    const fn work_report(&self, work_stopped: bool, is_interrupted: bool) -> WorkReport {
        WorkReport {
            work_stopped: work_stopped && !self.has_hold_at_least,
            is_abandoned: !work_stopped || is_interrupted,
        }
    }

    /// Ends a lease that the application never received.
    pub(crate) fn discard(&self) -> impl Future<Output = Result<(), Error>> + use<> {
        self.send_end(WorkReport::UNUSED)
    }

    pub(crate) fn send_end(
        &self,
        report: WorkReport,
    ) -> impl Future<Output = Result<(), Error>> + use<> {
        let begin = || {
            let (reply, answer) = oneshot::channel();
            match self.lease.view.mark_lost(LostReason::Released) {
                // The background task ends a lost lease by itself. Sending cannot fail, because the
                // receiver still exists.
                Some(loss) if !loss.reason.keeps_claim() => _ = reply.send(Err(loss.into())),
                _ => {
                    let (key, reply) = (self.lease.key, Some(reply));
                    self.client.session().end(EndRequest::Release { key, report, reply });
                }
            }
            answer.shared()
        };
        let answer = self.release.get_or_init(begin).clone();
        let refused = self.check().err().filter(|loss| loss.reason.keeps_claim());
        async move {
            let answer = answer.await.unwrap_or_else(|_| Err(shutdown_error()));
            refused.map_or(answer, |loss| Err(loss.into()))
        }
    }

    /// Stops renewing, but does not release: the lease remains held until its ttl runs out. Much
    /// less than a ttl can be left, so read its [`state`](Self::state) first. For programs that
    /// pass the token to another process and exit.
    pub fn detach(self) {
        // If the lease has already ended, its release must continue.
        let earlier = self.lease.view.mark_lost(LostReason::Released);
        if self.release.get().is_none() && earlier.is_none_or(|it| it.reason.keeps_claim()) {
            self.client.session().end(EndRequest::Detach(self.lease.key));
        }
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        registry::remove(&self.lease);
        drop(self.end(false));
    }
}

/// Reports that a store or a database has refused a lease's token.
#[derive(Clone, Debug)]
pub(crate) struct LossReporter {
    key: ClaimKey,
    pub(crate) view: Arc<SharedView>,
    endings: mpsc::WeakUnboundedSender<EndRequest>,
}

impl LossReporter {
    /// If `error` says that the token is too old, marks the lease as lost and stops its renewals.
    pub(crate) fn report(&self, error: &Error) {
        LostReason::from_store(error).into_iter().for_each(|reason| self.report_refusal(reason));
    }

    /// Marks the lease as lost and stops its renewals.
    pub(crate) fn report_refusal(&self, reason: LostReason) {
        if self.view.mark_lost(reason).is_none()
            && let Some(endings) = self.endings.upgrade()
        {
            // Fails only if the runtime was shut down. Then nothing renews the lease.
            let _ = endings.send(EndRequest::TokenRefused(self.key));
        }
    }
}
