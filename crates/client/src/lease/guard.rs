//! [`LeaseGuard`]: a held lease, as the application uses it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leasehold_types::{ClusterId, FencingToken, GrantProof, LeaseKind, RequestId};
use tokio::sync::{oneshot, watch};

use crate::error::{Error, LostReason, shut_down};
use crate::lease::client::Client;
use crate::lease::held::HeldLease;
use crate::lease::owners::ReleaseReply;
use crate::lease::session::EndRequest;
use crate::lease::validity::{LeaseState, Moment};

/// A held lease. The client renews it in the background until the guard is dropped.
///
/// Call [`check`](Self::check) before each step that needs the lease. The process can still be
/// paused right after a check, so also send [`token`](Self::token) with each write, and let the
/// storage refuse old tokens.
///
/// Dropping the guard releases the lease in the background, without blocking. The lock-delay of the
/// lease then applies, because a guard is also dropped when the work panics or is cancelled.
#[derive(Debug)]
pub struct LeaseGuard {
    lease: Arc<HeldLease>,
    client: Client,
    /// Number of calls of [`Self::set_note`].
    notes: AtomicU64,
}

impl LeaseGuard {
    pub(crate) fn new(lease: Arc<HeldLease>, client: Client) -> Self {
        Self { lease, client, notes: AtomicU64::new(0) }
    }

    pub(crate) fn lease(&self) -> &Arc<HeldLease> {
        &self.lease
    }

    /// The name of the leased resource.
    pub fn resource(&self) -> &str {
        self.lease.resource.as_str()
    }

    /// Who else may hold the resource.
    pub fn kind(&self) -> LeaseKind {
        self.lease.kind
    }

    /// The number of the slot, from 0. `None` for other kinds of leases.
    pub fn slot(&self) -> Option<u32> {
        self.lease.slot
    }

    /// The name under which storage must compare tokens: `jobs/pool#3` for slot 3 of `jobs/pool`,
    /// and the resource for other kinds of leases.
    pub fn fenced_as(&self) -> &str {
        self.lease.fenced_as.as_str()
    }

    /// The key to this lease. Keep it secret, because every program that knows it can end the
    /// lease.
    pub fn request_id(&self) -> RequestId {
        self.lease.request
    }

    /// Replaces the note of this lease. An empty text removes it. A delayed request never replaces
    /// the note of a later call.
    ///
    /// # Errors
    /// If the lease has ended, the refusal says so.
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

    /// The proof of the grant, for stores that check it. `None` if the cluster makes no proofs.
    /// Renewals can bring a new one.
    pub fn proof(&self) -> Option<GrantProof> {
        self.lease.view.proof()
    }

    /// Returns the token if the lease is valid now. Reads the clock on each call.
    ///
    /// # Errors
    /// Why the lease is lost. A lost lease never becomes valid again.
    pub fn check(&self) -> Result<FencingToken, LostReason> {
        self.lease.check()
    }

    /// The state of the lease at this moment.
    pub fn state(&self) -> LeaseState {
        self.lease.view.look()
    }

    /// The moment until which the lease is valid. Each successful renewal moves it forward.
    ///
    /// To get the time left, also in another process on this machine:
    /// `guard.bound().remaining(&MachineClock.read())`.
    pub fn bound(&self) -> Moment {
        self.lease.view.bound()
    }

    /// A watch channel that receives the [`state`](Self::state) each time it changes to another
    /// variant. The time left in it is from the moment of that change.
    pub fn changes(&self) -> watch::Receiver<LeaseState> {
        self.lease.view.changes()
    }

    /// Waits until the lease is lost, because the cluster ended it or no renewal succeeded in time.
    /// A loss while the machine was suspended is noticed within 200 ms of waking up. Cancel safe.
    pub async fn lost(&self) -> LostReason {
        self.lease.lost().await
    }

    /// Releases the lease and waits for the cluster's answer: `true` if the release ended the
    /// lease, `false` if the lease had already ended.
    ///
    /// This call says that the work under the lease has stopped, so there is no lock-delay. If the
    /// lease is already lost, its lock-delay applies.
    ///
    /// From this call on, this process no longer holds the lease, whatever the answer is. If the
    /// validity had run out before, the client is already releasing the lease in the background.
    /// Then this call returns the result of that release, or `false` if that release is already
    /// complete. Cancel safe: the release continues in the background.
    ///
    /// # Errors
    /// The fault, if no definite answer came within the ttl plus the request timeout. The lease has
    /// then expired, or will expire once the cluster has a leader.
    pub async fn release(self) -> Result<bool, Error> {
        self.end(true).await
    }

    /// Like [`release`](Self::release), but the lock-delay applies. Use it if a request of the work
    /// may still be under way.
    ///
    /// # Errors
    /// As for `release`.
    pub async fn abandon(self) -> Result<bool, Error> {
        self.end(false).await
    }

    /// [`release`](Self::release) with `work_stopped`, or else [`abandon`](Self::abandon), for a
    /// guard that several tasks share. The lease ends with this call, and the future only waits for
    /// the answer. Call it once, because a second call takes the answer from the first.
    pub fn end(&self, work_stopped: bool) -> impl Future<Output = Result<bool, Error>> + use<> {
        let (reply, answer) = oneshot::channel();
        self.send_end(work_stopped && self.check().is_ok(), Some(reply));
        async move { answer.await.unwrap_or_else(|_| Err(shut_down())) }
    }

    /// Stops renewing, but does not release: the lease remains held until its ttl runs out. Returns
    /// the moment until which it is valid, which can be only half a ttl away. For programs that
    /// pass the token to another process and exit.
    pub fn leave(self) -> Moment {
        let bound = self.bound();
        self.lease.view.lose(LostReason::Released);
        self.client.session().end(EndRequest::Leave(self.lease.key));
        bound
    }

    pub(crate) fn send_end(&self, work_stopped: bool, reply: Option<ReleaseReply>) {
        self.lease.view.lose(LostReason::Released);
        self.client.session().end(EndRequest::Release { key: self.lease.key, work_stopped, reply });
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        self.send_end(false, None);
    }
}
