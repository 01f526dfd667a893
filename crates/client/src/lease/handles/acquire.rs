//! [`AcquireBuilder`], which sets the options of a request for a lease and sends it.

use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use leasehold_types::{
    Acquire, BadField, Caller, ClaimOptions, HoldTime, Holder, LeaseKind, LeaseTtl, LockDelay,
    Note, Refusal, RequestId, ResourceName, SlotCount, WaitLimit,
};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::{Error, WaitOver, outcome_unknown, shutdown_error};
use crate::lease::handles::client::Client;
use crate::lease::handles::guard::LeaseGuard;
use crate::lease::handles::nesting::outer_leases;
use crate::lease::rules::claim::WorkReport;
use crate::lease::rules::claims::ClaimKey;
use crate::lease::session::held::HeldLease;
use crate::lease::session::{EndRequest, Request};
use crate::transport::identity::Purpose;

/// The default ttl. The cluster's `ttl_max` is used instead if it is lower.
pub const TTL_DEFAULT: Duration = Duration::from_secs(30);
/// A call with several claims ends this long after its deadline, so that a claim's own error comes
/// first. That error names the cause.
const OWN_ERROR_MARGIN: Duration = Duration::from_millis(100);

impl Client {
    /// Requests a lease on `resource`. Set ttl and wait on the builder, then `.await` it.
    ///
    /// # Errors
    /// Awaiting the builder fails with:
    /// * [`Error::BadField`] if the resource name or an option is invalid.
    /// * [`Error::Refused`] if the resource is not free and no wait is set ([`Refusal::Held`],
    ///   [`Refusal::InLockDelay`]), or the cluster refuses for another reason, such as a full
    ///   quota.
    /// * [`Error::WaitOver`] if the resource was not granted within the wait limit. The work of
    ///   [`run`](AcquireBuilder::run) does not wait for its own resource.
    /// * [`Error::Denied`] if the client lacks the `hold` permission, or if its current bearer
    ///   token is not accepted, also during the wait.
    /// * [`Error::Fault`] if no definite response arrives within the wait limit plus the request
    ///   timeout. The client cancels the claim in the background. It is also the error if a lost
    ///   lease or an unused grant of this client blocks the resource.
    /// * [`Error::Closed`] after [`close`](Self::close).
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # use leasehold_client::*;
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// match client.acquire("jobs/nightly").ttl(Duration::from_secs(10)).await {
    ///     Ok(lease) => println!("acquired with token {}", lease.token()),
    ///     Err(error) if error.is_held() => println!("already held"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn acquire(&self, resource: &str) -> AcquireBuilder {
        AcquireBuilder::new(self.clone(), resource.to_owned())
    }
}

/// A request for a lease. Set the options that differ from the defaults, then `.await` it.
///
/// `T` is the target: one resource, or the resources of [`Client::acquire_all`].
///
/// Cancel safe: dropping the future, at any point, cancels the claim in the background.
///
/// # Errors
/// See [`Client::acquire`] and [`Client::acquire_all`].
#[derive(Clone, Debug)]
#[must_use = "the builder sends no request until you `.await` it"]
pub struct AcquireBuilder<T = String> {
    pub(crate) client: Client,
    pub(crate) target: T,
    pub(crate) wait: Duration,
    pub(crate) max_hold: Option<Duration>,
    /// `None` selects [`TTL_DEFAULT`].
    ttl: Option<Duration>,
    notice: Option<Duration>,
    holder: Option<String>,
    kind: Result<LeaseKind, BadField>,
    lock_delay: Duration,
    hold_at_least: Duration,
    note: String,
}

impl<T> AcquireBuilder<T> {
    pub(crate) fn new(client: Client, target: T) -> Self {
        Self {
            client,
            target,
            wait: Duration::ZERO,
            ttl: None,
            notice: None,
            max_hold: None,
            holder: None,
            kind: Ok(LeaseKind::Exclusive),
            lock_delay: Duration::ZERO,
            hold_at_least: Duration::ZERO,
            note: String::new(),
        }
    }

    /// How long the lease lasts without a renewal: 1 ms to 24 h. The cluster raises it to its
    /// `ttl_min`, and refuses more than its `ttl_max` with [`Refusal::TtlTooLong`]. Default: 30 s,
    /// or `ttl_max` if that is less. The client renews the lease after a third of this time.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// How long to wait in the queue if another client holds the resource: 0 to 24 h. Default: 0,
    /// which means that the acquire fails immediately.
    ///
    /// [`Duration::MAX`] waits forever, even while the cluster cannot be reached. The client then
    /// sends a new acquire every 24 h, which moves it to the back of the queue.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # use leasehold_client::*;
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let lease = client.acquire("jobs/nightly").wait(Duration::from_secs(60)).await?;
    /// # Ok(()) }
    /// ```
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// If renewals fail, the holder gets a [stop notice](LeaseGuard::notice) this long before the
    /// lease becomes invalid. At most a third of the ttl. Default: a tenth of the ttl.
    pub fn notice(mut self, notice: Duration) -> Self {
        self.notice = Some(notice);
        self
    }

    /// Limits how long hung work can keep the lease: 1 ms or more, counted from when the acquire
    /// returns. After this time, the client gives a [stop notice](LeaseGuard::notice) and stops
    /// renewing, so the lease ends within its ttl. Default: no limit.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.max_hold = Some(max_hold);
        self
    }

    /// A human-readable holder name. Default:
    /// [`ClientConfig::holder`](crate::ClientConfig::holder).
    pub fn holder(mut self, holder: &str) -> Self {
        self.holder = Some(holder.to_owned());
        self
    }

    /// Requests a shared lease, for reading. Any number of clients can hold one, but never at the
    /// same time as an exclusive lease. Replaces [`slots`](Self::slots).
    pub fn shared(mut self) -> Self {
        self.kind = Ok(LeaseKind::Shared);
        self
    }

    /// Requests one of `count` slots: 1 to 1,000,000. The lease gets the lowest free
    /// [number](LeaseGuard::slot). All clients of a resource should use the same count. Replaces
    /// [`shared`](Self::shared).
    pub fn slots(mut self, count: u32) -> Self {
        self.kind = SlotCount::new(count.into()).map(|of| LeaseKind::Slot { of });
        self
    }

    /// Keeps the resource or slot unavailable for this long after the lease has ended: 0 to 24 h.
    /// This gives late writes time to reach storage that cannot check tokens. Only
    /// [`LeaseGuard::release`] ends a lease without its lock-delay.
    pub fn lock_delay(mut self, lock_delay: Duration) -> Self {
        self.lock_delay = lock_delay;
        self
    }

    /// Lengthens the lock-delay, so that the resource or slot stays unavailable until this long
    /// after the grant: 0 to 24 h. So if several hosts start the same short job, only one runs it.
    /// Applies even after a release. Cannot be combined with [`wait`](Self::wait) or
    /// [`shared`](Self::shared).
    pub fn hold_at_least(mut self, time: Duration) -> Self {
        self.hold_at_least = time;
        self
    }

    /// A note that other clients can read, such as this holder's address: one line of at most 1,024
    /// bytes. [`LeaseGuard::set_note`] replaces it.
    pub fn note(mut self, note: &str) -> Self {
        note.clone_into(&mut self.note);
        self
    }

    pub(crate) fn ttl_or_default(&self) -> Duration {
        self.ttl.unwrap_or(TTL_DEFAULT)
    }

    /// Validates the constraints that the cluster does not enforce.
    fn check(&self, ttl: Duration) -> Result<(), BadField> {
        let bad = |field, got, allowed: &str| {
            Err(BadField::new(field, format!("{got:?}"), allowed.to_owned()))
        };
        if let Some(notice) = self.notice.filter(|notice| *notice > ttl / 3) {
            return bad("notice", notice, &format!("at most a third of the ttl of {ttl:?}"));
        }
        if let Some(max_hold) = self.max_hold.filter(|time| *time < Duration::from_millis(1)) {
            return bad("max_hold", max_hold, "1 ms or more; for no limit, omit it");
        }
        let admits_all = !self.wait.is_zero() || self.kind == Ok(LeaseKind::Shared);
        if admits_all && !self.hold_at_least.is_zero() {
            let allowed = "0 with `wait` or `shared`, because each host would then run the job";
            return bad("hold_at_least", self.hold_at_least, allowed);
        }
        Ok(())
    }

    /// Acquires one resource with these options. `waited` is the part of the wait that has passed.
    pub(crate) async fn claim(
        &self,
        resource: &str,
        mut waited: Duration,
    ) -> Result<LeaseGuard, Error> {
        let _timer = self.client.monitor().begin_wait();
        if !self.wait.is_zero() {
            if self.client.runs_under_lock(resource) {
                tracing::warn!(
                    "this process runs under `leasehold lock` for {resource}; leases are not \
                     reentrant, so its acquire waits until that lease ends"
                );
            }
            let outer = outer_leases(resource);
            if !outer.is_empty()
                && let Some(answer) =
                    Box::pin(self.claim_nested(resource, outer, &mut waited)).await
            {
                return answer;
            }
        }
        if self.wait != Duration::MAX {
            return match self.claim_within(resource, self.wait.saturating_sub(waited)).await {
                Err(error) if error.is_held() && !self.wait.is_zero() => {
                    Err(wait_over(resource, self.wait, error, self.client.holds(resource).await))
                }
                answer => answer,
            };
        }
        loop {
            match self.claim_within(resource, Duration::from_millis(WaitLimit::MAX.as_ms())).await {
                Err(Error::Refused(Refusal::GracePeriod { .. })) => {}
                Err(error) if error.is_held() => {}
                // The wait limit expired during an outage.
                Err(error) if error.is_outage() && !self.client.session().requests.is_closed() => {}
                answer => return answer,
            }
        }
    }

    /// Tries once, for the work of the `outer` leases. `None` if the caller may wait after all,
    /// because these leases are of another cluster, or the cluster has not answered. The try counts
    /// towards `waited`.
    async fn claim_nested(
        &self,
        resource: &str,
        outer: Vec<Arc<HeldLease>>,
        waited: &mut Duration,
    ) -> Option<Result<LeaseGuard, Error>> {
        let runtime = &self.client.config().runtime;
        let began = runtime.now();
        let answer = self.claim_within(resource, Duration::ZERO).await;
        *waited += runtime.now() - began;
        let is_own = |id| self.client.identity().is_own_cluster(id);
        let blocks_itself = outer.iter().any(|lease| lease.cluster_id.as_ref().is_some_and(is_own));
        match answer {
            Err(error) if !blocks_itself && error.is_held() => None,
            Err(error) if !blocks_itself && error.is_outage() && *waited < self.wait => None,
            Err(error) if error.is_held() => {
                let error = wait_over(resource, Duration::ZERO, error, true);
                tracing::warn!("the work of a lease cannot wait for its own resource: {error}");
                Some(Err(error))
            }
            answer => Some(answer),
        }
    }

    /// Runs the steps of a call that began at `began`, within its wait plus the request timeout.
    pub(crate) async fn in_time<R>(
        &self,
        began: Instant,
        steps: impl Future<Output = Result<R, Error>>,
    ) -> Result<R, Error> {
        let config = self.client.config();
        let limit = self.wait.checked_add(config.request_timeout + OWN_ERROR_MARGIN);
        tokio::select! {
            biased;
            result = steps => result,
            () = config.runtime.sleep_until_some(limit.and_then(|it| began.checked_add(it))) => {
                Err(outcome_unknown("the acquire was not finished within the time limit").into())
            }
        }
    }

    async fn claim_within(&self, resource: &str, wait: Duration) -> Result<LeaseGuard, Error> {
        let runtime = &self.client.config().runtime;
        let (began, ttl) = (runtime.now(), self.ttl_or_default());
        let outcome = self.claim_with(resource, ttl, wait).await;
        let Some(ttl) = outcome.as_ref().err().and_then(|error| self.shorter_ttl(ttl, error))
        else {
            return outcome;
        };
        let again = self.claim_with(resource, ttl, wait.saturating_sub(runtime.now() - began));
        // Boxed, because this future is large and most calls do not need it.
        Box::pin(self.in_time(began, again)).await
    }

    /// The ttl for another try, if the cluster has refused `ttl`, and the application has set none.
    pub(crate) fn shorter_ttl(&self, ttl: Duration, error: &Error) -> Option<Duration> {
        let Error::Refused(Refusal::TtlTooLong { ttl_max_ms, .. }) = error else { return None };
        Some(Duration::from_millis(*ttl_max_ms)).filter(|max| self.ttl.is_none() && *max < ttl)
    }

    pub(crate) fn request(
        &self,
        resource: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Acquire, BadField> {
        let config = self.client.config();
        let acquire = Acquire {
            resource: ResourceName::new(resource)?,
            holder: match &self.holder {
                Some(holder) => Holder::new(holder)?,
                None => config.holder.clone(),
            },
            request: RequestId::from_bytes(config.random.draw()),
            ttl: LeaseTtl::from_duration(ttl)?,
            wait: WaitLimit::from_duration(wait)?,
            predecessor: None,
            terms: ClaimOptions {
                kind: self.kind.clone()?,
                lock_delay: LockDelay::from_duration(self.lock_delay)?,
                hold_at_least: HoldTime::from_duration(self.hold_at_least)?,
                note: Note::new(&self.note)?,
            },
            caller: Caller::NODE,
            principal: Default::default(),
            connection: Default::default(),
        };
        self.check(ttl)?;
        Ok(acquire)
    }

    async fn claim_with(
        &self,
        resource: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<LeaseGuard, Error> {
        self.submit(self.request(resource, ttl, wait)?).await?.outcome().await
    }

    /// Passes a claim to the background task, which sends the claims in the order it gets them.
    pub(crate) async fn submit(&self, acquire: Acquire) -> Result<PendingClaim<'_>, Error> {
        let notice = self.notice.unwrap_or(acquire.ttl.as_duration() / 10);
        let (reply, answer) = oneshot::channel();
        let (client, key) = (&self.client, self.client.next_key());
        let request = Request { key, acquire, notice, reply };
        client.session().requests.send(request).await.map_err(|_| shutdown_error())?;
        let has_hold_at_least = !self.hold_at_least.is_zero();
        Ok(PendingClaim { client, key: Some(key), answer, has_hold_at_least })
    }
}

/// Builds the error for a wait, from the refusal of its last try.
fn wait_over(resource: &str, wait: Duration, refusal: Error, is_same_client: bool) -> Error {
    let (holder, lock_delay_ends_in) = match refusal {
        Error::Refused(Refusal::Held { by: Some(by), .. }) => (Some((by.holder, by.token)), None),
        Error::Refused(Refusal::InLockDelay { remaining_ms, .. }) => {
            (None, Some(Duration::from_millis(remaining_ms)))
        }
        _ => (None, None),
    };
    let resource = resource.to_owned();
    Error::WaitOver(WaitOver { resource, wait, holder, lock_delay_ends_in, is_same_client }.into())
}

impl AcquireBuilder {
    /// Checks the name and the options, apart from the wait. Does not send a request.
    pub(crate) fn validate(&self) -> Result<(), BadField> {
        let request = self.request(&self.target, self.ttl_or_default(), Duration::ZERO)?;
        leasehold_api::claimable_name(&self.target, request.terms.kind).map(drop)
    }
}

impl IntoFuture for AcquireBuilder {
    type Output = Result<LeaseGuard, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let lease = self.claim(&self.target, Duration::ZERO).await?;
            lease.deliver(self.max_hold);
            Ok(lease)
        })
    }
}

/// A claim without a result. Dropping it cancels the claim. If the claim was granted in the
/// meantime, this releases the lease.
pub(crate) struct PendingClaim<'a> {
    client: &'a Client,
    /// `None` once the claim has a result.
    key: Option<ClaimKey>,
    answer: oneshot::Receiver<Result<Arc<HeldLease>, Error>>,
    has_hold_at_least: bool,
}

impl PendingClaim<'_> {
    pub(crate) async fn outcome(mut self) -> Result<LeaseGuard, Error> {
        let outcome = (&mut self.answer).await.unwrap_or_else(|_| Err(shutdown_error()));
        // The claim of a closed client stays pending, so that it is released.
        if outcome.is_ok() && self.client.is_closed() {
            return Err(Error::Closed);
        }
        self.key = None;
        match outcome {
            Ok(lease) => Ok(LeaseGuard::new(lease, self.client.clone(), self.has_hold_at_least)),
            Err(Error::Fault(fault)) => {
                Err(self.client.identity().explain(fault, Purpose::Claim).into())
            }
            Err(refusal) => Err(refusal),
        }
    }
}

impl Drop for PendingClaim<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            // Closed first, so that the task skips a request that it reads after this release.
            self.answer.close();
            let release = EndRequest::Release { key, report: WorkReport::UNUSED, reply: None };
            self.client.session().end(release);
        }
    }
}
