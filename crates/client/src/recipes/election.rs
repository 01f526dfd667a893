//! Leader election for applications. The leader holds an exclusive lease, and the other candidates
//! wait in its queue.

use std::future::IntoFuture;
use std::ops::Deref;
use std::time::Duration;

use futures_util::future::BoxFuture;
use leasehold_types::{
    ClaimState, Fault, FencingToken, Holder, LeaseKind, Note, Revision, resource_of_slot,
};
use tokio::sync::oneshot;

use crate::error::{Error, shutdown_error};
use crate::lease::handles::acquire::AcquireBuilder;
use crate::lease::handles::client::Client;
use crate::lease::handles::guard::LeaseGuard;
use crate::lease::handles::watch::{OnOutage, Watch, WatchEvent, WatchEventKind};

/// How long an observer pauses before it reads the election again.
const PAUSE: Duration = Duration::from_millis(100);

impl Client {
    /// Takes part in the election `name`. Set the options, then `.await` the campaign to become the
    /// leader.
    ///
    /// # Errors
    /// A campaign keeps waiting during outages. Awaiting it fails with:
    /// * [`Error::BadField`] if the name or an option is invalid.
    /// * [`Error::Refused`] if the cluster refuses the claim, for example because the queue is
    ///   full.
    /// * [`Error::Denied`] if the client lacks the `hold` permission.
    /// * [`Error::Fault`] if an endpoint belongs to another cluster.
    /// * [`Error::Closed`] after [`close`](Self::close).
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::*;
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// # async fn schedule_next(_: types::FencingToken) {}
    /// let leadership = client.campaign("scheduler").note("10.0.0.5:8080").await?;
    /// while !leadership.should_stop() {
    ///     schedule_next(leadership.token()).await;
    /// }
    /// leadership.resign().await?;
    /// # Ok(()) }
    /// ```
    pub fn campaign(&self, name: &str) -> Campaign {
        Campaign(self.acquire(name).wait(Duration::MAX))
    }

    /// Watches the leader of the election `name`, and its note. Needs the `inspect` permission.
    /// With the name of a slot, such as `orders#3`, it follows the owners of that slot.
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::*;
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let mut observer = client.observe("scheduler");
    /// if let Some(leader) = observer.next().await? {
    ///     println!("the leader is {} at {}", leader.holder, leader.note);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn observe(&self, name: &str) -> Observer {
        let (client, name) = (self.clone(), name.to_owned());
        Observer { client, name, starting: None, watch: None, reported: None }
    }
}

/// A request for leadership. Awaiting it waits until this client is the leader, even during
/// outages.
///
/// Candidates become leader in FIFO order. A candidate that is disconnected at its turn is skipped,
/// but keeps its position for its ttl, at most 30 s. A claim can wait for at most 24 h, so a
/// candidate sends a new acquire every 24 h. That moves it to the back of the queue. Cancel safe:
/// dropping the future withdraws the candidate.
///
/// # Errors
/// See [`Client::campaign`].
#[derive(Debug)]
#[must_use = "the campaign sends no request until you `.await` it"]
pub struct Campaign(AcquireBuilder);

impl Campaign {
    /// The text that observers get while this client is the leader, such as its address.
    pub fn note(self, note: &str) -> Self {
        Self(self.0.note(note))
    }

    /// How long the other candidates wait for a dead leader. See [`AcquireBuilder::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        Self(self.0.ttl(ttl))
    }

    /// See [`AcquireBuilder::notice`].
    pub fn notice(self, notice: Duration) -> Self {
        Self(self.0.notice(notice))
    }

    /// See [`AcquireBuilder::max_hold`].
    pub fn max_hold(self, max_hold: Duration) -> Self {
        Self(self.0.max_hold(max_hold))
    }

    /// See [`AcquireBuilder::holder`].
    pub fn holder(self, holder: &str) -> Self {
        Self(self.0.holder(holder))
    }

    /// See [`AcquireBuilder::lock_delay`].
    pub fn lock_delay(self, lock_delay: Duration) -> Self {
        Self(self.0.lock_delay(lock_delay))
    }
}

impl IntoFuture for Campaign {
    type Output = Result<Leadership, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.0.await.map(Leadership) })
    }
}

/// The lease of a leader. It can be lost, so call [`should_stop`](LeaseGuard::should_stop) before
/// each step. Dropping it lets the next candidate become the leader.
#[derive(Debug)]
#[must_use = "dropping the leadership ends it"]
pub struct Leadership(LeaseGuard);

impl Leadership {
    /// Lets the next candidate become the leader. See [`LeaseGuard::release`].
    ///
    /// # Errors
    /// [`Error::Lost`] if the lease had already ended, or [`Error::Fault`] if the cluster did not
    /// confirm the release in time.
    pub async fn resign(self) -> Result<(), Error> {
        self.0.release().await
    }
}

impl Deref for Leadership {
    type Target = LeaseGuard;

    fn deref(&self) -> &LeaseGuard {
        &self.0
    }
}

/// The leader of an election, as an observer sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The leader's fencing token. It increases with each new leader.
    pub token: FencingToken,
    /// The leader's human-readable name.
    pub holder: Holder,
    /// The leader's note, such as its address.
    pub note: Note,
}

/// Follows the leaders of one election. An observer learns of a change only after a delay, so a
/// leader that it reports may have been replaced already.
#[derive(Debug)]
pub struct Observer {
    client: Client,
    name: String,
    /// The watch after the last read. It starts in the background, so that the result of the read
    /// need not wait for it.
    starting: Option<oneshot::Receiver<Result<Watch, Error>>>,
    watch: Option<Watch>,
    /// The last result of [`Self::next`].
    reported: Option<Option<Leader>>,
}

impl Observer {
    /// The first call returns the current leader, or `None` if there is none. Each later call waits
    /// for a change: another leader, another note, or no leader. `None` can also come between two
    /// leaders. Cancel safe.
    ///
    /// Leaders are reported in token order. After a long outage, the observer skips to the current
    /// one.
    ///
    /// # Errors
    /// * [`Error::Fault`] if the observer was disconnected for the whole request timeout, so the
    ///   last result may be stale. After an [outage](Error::is_outage), call again: the next
    ///   successful call returns the current leader, even if it has not changed.
    /// * [`Error::BadField`] if the name is invalid.
    /// * [`Error::Denied`] if the client lacks the `inspect` permission.
    pub async fn next(&mut self) -> Result<Option<Leader>, Error> {
        loop {
            match self.next_state().await {
                Ok(leader) if self.reported.as_ref() == Some(&leader) => {}
                Ok(leader) => return Ok(self.reported.insert(leader).clone()),
                Err(error) => {
                    self.watch = None;
                    if !matches!(error, Error::Watch(_)) {
                        self.reported = None;
                        return Err(self.as_outage_if_restored(error));
                    }
                    tracing::debug!(%error, "an observer is rereading the election");
                    self.client.config().runtime.sleep(PAUSE).await;
                }
            }
        }
    }

    /// A client follows a restored cluster later, once its leases are lost.
    fn as_outage_if_restored(&self, error: Error) -> Error {
        let identity = self.client.identity();
        match error {
            Error::Fault(conflict @ Fault::OtherCluster { .. })
                if identity.is_confirmed() && !identity.is_pinned() =>
            {
                Fault::Unreachable { why: conflict.to_string() }.into()
            }
            error => error,
        }
    }

    async fn next_state(&mut self) -> Result<Option<Leader>, Error> {
        let is_slot = resource_of_slot(&self.name).is_some();
        let leads = |kind| is_slot || kind == LeaseKind::Exclusive;
        if let Some(starting) = &mut self.starting {
            let started = starting.await;
            self.starting = None;
            self.watch = Some(started.map_err(|_| shutdown_error())??);
        }
        while let Some(watch) = &mut self.watch
            && let Some(event) = watch.next().await
        {
            let WatchEvent { kind, lease_kind, holder, note, .. } = event?;
            match kind {
                _ if !leads(lease_kind) => {}
                WatchEventKind::Granted { token, .. }
                | WatchEventKind::NoteSet { token: Some(token) } => {
                    return Ok(Some(Leader { token, holder, note }));
                }
                WatchEventKind::Released { token: Some(_) }
                | WatchEventKind::Expired { token: Some(_) } => return Ok(None),
                // Ignore events of queued candidates.
                _ => {}
            }
        }
        let (status, revision) = self.client.get_with_revision(&self.name).await?;
        self.starting = Some(self.start_watch(revision));
        Ok(status.lease.and_then(|lease| match lease.state {
            ClaimState::Held { token } if leads(lease.kind) => {
                Some(Leader { token, holder: lease.holder, note: status.note })
            }
            _ => None,
        }))
    }

    /// Dropping the receiver ends the attempt.
    fn start_watch(&self, after: Revision) -> oneshot::Receiver<Result<Watch, Error>> {
        let (client, name) = (self.client.clone(), self.name.clone());
        let (mut sender, receiver) = oneshot::channel();
        self.client.config().runtime.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                watch = client.start_watch(&name, true, Some(after), OnOutage::End) => {
                    // Fails only if the observer was dropped.
                    drop(sender.send(watch));
                }
            }
        }));
        receiver
    }
}
