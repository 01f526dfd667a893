//! [`Error`], the error of every call of this library.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::Problem;
use leasehold_types::{
    AccessRefusal, BadField, Codes, EndReason, Fault, FencingToken, Holder, MembersRefusal,
    Refusal, StoreRefusal, WatchRefusal, exit_code,
};

/// Why a call failed. A refusal is a definite rejection. After a fault, the request may or may not
/// have taken effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A field has a value that is not allowed. Nothing was changed.
    #[error(transparent)]
    BadField(#[from] BadField),
    /// The cluster refused the request. No earlier attempt of an acquire can be granted later.
    /// [`Refusal::Unknown`] can also come from a store.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The resource did not become free within the wait. No attempt can be granted later.
    #[error("{0}")]
    WaitOver(Box<WaitOver>),
    /// The store refused the request, and no attempt of it was applied.
    #[error(transparent)]
    Store(#[from] StoreRefusal),
    /// The requested revision is no longer retained, or is in the future.
    #[error(transparent)]
    Watch(#[from] WatchRefusal),
    /// The cluster refused an initialisation or a membership change. Only admin calls return this.
    #[doc(hidden)]
    #[error(transparent)]
    Members(#[from] MembersRefusal),
    /// Authentication or authorization failed.
    #[error(transparent)]
    Denied(#[from] AccessRefusal),
    /// There was no definite response within the time limit. The client cancels the claim of an
    /// acquire in the background. A write may still be applied, until the store accepts a later
    /// write.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// The acquire was aborted, because [`Client::close`](crate::Client::close) was called.
    #[error("the client is closed, so it cannot acquire leases; create a new client")]
    Closed,
    /// The lease had ended before the call, or a store or a database has refused its token. The
    /// request was not applied.
    #[error(
        "the lease is lost ({0}), so another client may hold the resource; acquire a new lease"
    )]
    Lost(Loss),
}

impl Error {
    /// The stable name of the error, such as `HELD`.
    pub fn reason(&self) -> &'static str {
        self.reason_and_exit_code().0
    }

    /// The CLI's exit code for this error, as listed by `leasehold --help`.
    pub fn exit_code(&self) -> u8 {
        self.reason_and_exit_code().1
    }

    /// The error's details as key-value pairs. The proto files list the keys for each reason.
    pub fn metadata(&self) -> HashMap<String, String> {
        let problem: Problem = match self.clone() {
            Self::BadField(bad) => bad.into(),
            Self::Refused(refusal) => refusal.into(),
            Self::Store(refusal) => refusal.into(),
            Self::Watch(refusal) => refusal.into(),
            Self::Members(refusal) => refusal.into(),
            Self::Denied(refusal) => refusal.into(),
            Self::Fault(fault) => fault.into(),
            Self::WaitOver(over) => return over.metadata(),
            Self::Lost(reason) => match reason.store_refusal() {
                Some(refusal) => refusal.into(),
                None => return HashMap::new(),
            },
            Self::Closed => return HashMap::new(),
        };
        problem.metadata()
    }

    fn reason_and_exit_code(&self) -> (&'static str, u8) {
        let Codes { reason, exit_code, .. } = match self {
            Self::BadField(bad) => bad.codes(),
            Self::Refused(refusal) => refusal.codes(),
            Self::Store(refusal) => refusal.codes(),
            Self::Watch(refusal) => refusal.codes(),
            Self::Members(refusal) => refusal.codes(),
            Self::Denied(refusal) => refusal.codes(),
            Self::Fault(fault) => fault.codes(),
            Self::WaitOver(_) => Refusal::WaitOver.codes(),
            Self::Closed => return ("CLOSED", exit_code::OTHER),
            Self::Lost(reason) => match reason.store_refusal() {
                Some(refusal) => refusal.codes(),
                None => return ("LEASE_LOST", exit_code::LEASE_LOST),
            },
        };
        (reason, exit_code)
    }

    /// Whether an acquire failed because the resource was not free: another claim holds it, a
    /// lock-delay blocks it, or the wait is over.
    pub fn is_held(&self) -> bool {
        matches!(self.reason(), "HELD" | "IN_LOCK_DELAY" | "WAIT_OVER")
    }

    /// Whether the request may have taken effect: after some faults, and after a newer server's
    /// refusal that does not rule this out.
    pub const fn may_have_applied(&self) -> bool {
        match self {
            Self::Fault(fault) => !fault.surely_not_applied(),
            Self::Refused(Refusal::Unknown(error)) => !error.codes.surely_not_applied,
            _ => false,
        }
    }

    /// Whether this is a transient fault, which can resolve without an operator.
    pub const fn is_outage(&self) -> bool {
        matches!(self, Self::Fault(fault) if !matches!(fault, Fault::OtherCluster { .. }))
    }
}

#[doc(hidden)]
impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        match problem {
            Problem::BadField(bad) => bad.into(),
            Problem::Refusal(refusal) => refusal.into(),
            Problem::Store(refusal) => refusal.into(),
            Problem::Watch(refusal) => refusal.into(),
            Problem::Members(refusal) => refusal.into(),
            Problem::Access(refusal) => refusal.into(),
            Problem::Fault(fault) => fault.into(),
        }
    }
}

#[doc(hidden)]
impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        Problem::from(&status).into()
    }
}

/// Details of a wait that timed out, including the state of the resource at its end.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WaitOver {
    /// The resource that was not acquired.
    pub resource: String,
    /// The wait limit. Zero if the call did not wait, because it would have waited for itself.
    pub wait: Duration,
    /// The name and token of the oldest holder. `None` without the `inspect` permission.
    pub holder: Option<(Holder, FencingToken)>,
    /// The remaining lock-delay, if no client holds the resource.
    pub lock_delay_ends_in: Option<Duration>,
    /// Whether the waiting client or its caller holds the resource itself.
    pub is_same_client: bool,
}

impl WaitOver {
    fn metadata(&self) -> HashMap<String, String> {
        let mut values = HashMap::from([("resource".into(), self.resource.clone())]);
        if let Some((holder, token)) = &self.holder {
            values.insert("holder".into(), holder.to_string());
            values.insert("token".into(), token.to_string());
        }
        values.extend(self.is_same_client.then(|| ("same_client".into(), "true".into())));
        values
    }
}

impl fmt::Display for WaitOver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} was not acquired", self.resource)?;
        if !self.wait.is_zero() {
            write!(f, " within {:?}", self.wait)?;
        }
        if let Some((holder, token)) = &self.holder {
            write!(f, ": it is held by {holder} with token {token}")?;
        } else if let Some(left) = self.lock_delay_ends_in {
            write!(f, ": its lock-delay lasts another {left:?}")?;
        }
        if self.is_same_client {
            f.write_str("; this client already holds it, and leases are not reentrant")?;
        }
        Ok(())
    }
}

/// The loss of a lease, with its reason and its cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub struct Loss {
    /// Why the lease is lost.
    pub reason: LostReason,
    /// What has prevented renewals since the last confirmed one, as text for people: the last error
    /// of each node with its address, a missing leader, and the total length of the pauses of this
    /// process. A suspended machine and a blocked runtime also count as pauses.
    pub cause: Option<Arc<str>>,
}

impl Loss {
    /// The refusal of a store or a database, if that is how the lease was lost.
    pub const fn store_refusal(&self) -> Option<StoreRefusal> {
        self.reason.store_refusal()
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.reason)?;
        self.cause.iter().try_for_each(|cause| write!(f, "; {cause}"))
    }
}

impl From<LostReason> for Loss {
    fn from(reason: LostReason) -> Self {
        Self { reason, cause: None }
    }
}

impl From<Loss> for Error {
    fn from(loss: Loss) -> Self {
        Self::Lost(loss)
    }
}

/// Why a lease is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum LostReason {
    /// No renewal succeeded before the validity ran out. The client also releases the lease in the
    /// background, because the cluster may still have it.
    #[error("no renewal was confirmed in time")]
    ValidityExpired,
    /// The validity ran out after [`max_hold`](crate::AcquireBuilder::max_hold).
    #[error("it has reached its max_hold")]
    MaxHold,
    /// The validity ran out after a shard's [`stop_timeout`](crate::ShardsBuilder::stop_timeout).
    #[error("its work has not stopped within stop_timeout")]
    StopTimeout,
    /// The validity ran out after [`close`](crate::Client::close).
    #[error("the client was closed")]
    Closed,
    /// The validity ran out after an operator or a store had revoked the lease.
    #[error("it was revoked")]
    Revoked,
    /// A store refused the token, because it has seen that of a newer lease, or has learned from
    /// the cluster that the token does not hold the resource. The fields are those of
    /// [`StoreRefusal::StaleToken`]. With `is_from_database`, the SQL fence refused the token.
    #[error(
        "the {} refused its token {token}, because {}",
        storage(*is_from_database),
        why_stale(*token, *mark_token)
    )]
    #[expect(missing_docs, reason = "the refusal explains the fields")]
    #[non_exhaustive]
    StaleToken { token: u64, mark_token: u64, mark_sequence: u64, is_from_database: bool },
    /// A store refused the token, because it was restored, adopted or pruned after the grant. The
    /// fields are those of [`StoreRefusal::BelowFloor`]. With `is_from_database`, the SQL fence
    /// refused the token.
    #[error(
        "the {} refused its token {token}, because it accepts only {floor} or higher",
        storage(*is_from_database)
    )]
    #[expect(missing_docs, reason = "the refusal explains the fields")]
    #[non_exhaustive]
    BelowFloor { token: u64, floor: u64, is_from_database: bool },
    /// The cluster reported that the lease has ended.
    #[error("the cluster ended the lease: {0}")]
    Ended(EndReason),
    /// The cluster has no lease for this claim.
    #[error("the cluster has no such lease")]
    NotHolder,
    /// This process released the lease, or dropped its guard.
    #[error("this process released the lease")]
    Released,
}

const fn storage(is_database: bool) -> &'static str {
    if is_database { "database" } else { "store" }
}

fn why_stale(token: u64, mark_token: u64) -> String {
    match mark_token > token {
        true => format!("it has seen token {mark_token}"),
        false => "the lease has ended, or is not for this resource".into(),
    }
}

impl LostReason {
    /// The loss that `error` proves, if a store has refused a token as too old. A refused sequence
    /// number is no loss.
    pub(crate) const fn from_store(error: &Error) -> Option<Self> {
        match *error {
            Error::Store(StoreRefusal::StaleToken { token, mark_token, mark_sequence }) => {
                Some(Self::StaleToken { token, mark_token, mark_sequence, is_from_database: false })
            }
            Error::Store(StoreRefusal::BelowFloor { token, floor }) => {
                Some(Self::BelowFloor { token, floor, is_from_database: false })
            }
            _ => None,
        }
    }

    /// The refusal of a store or a database, if that is how the lease was lost.
    pub const fn store_refusal(self) -> Option<StoreRefusal> {
        match self {
            Self::StaleToken { token, mark_token, mark_sequence, .. } => {
                Some(StoreRefusal::StaleToken { token, mark_token, mark_sequence })
            }
            Self::BelowFloor { token, floor, .. } => {
                Some(StoreRefusal::BelowFloor { token, floor })
            }
            _ => None,
        }
    }

    /// Whether the claim stays until the application ends it, or until its validity runs out. After
    /// a store's refusal, other threads may still work, so the resource must not be freed early.
    pub(crate) fn keeps_claim(self) -> bool {
        self.store_refusal().is_some()
    }
}

/// The fault for a request that may have been applied.
pub fn outcome_unknown(why: impl Into<String>) -> Fault {
    Fault::OutcomeUnknown { why: why.into() }
}

/// The fault for an invalid response, which no Leasehold server sends.
pub fn unreadable(bad: BadField) -> Fault {
    outcome_unknown(format!("the response is not valid: {bad}"))
}

/// Converts an error on an open stream. A stream presents its bearer token only when it opens, and
/// the token may have been rotated since. So a refused token becomes a fault, and the retry on a
/// new stream decides.
pub(crate) fn on_open_stream(error: impl Into<Error>) -> Error {
    match error.into() {
        Error::Denied(refusal @ AccessRefusal::NotAuthenticated { .. }) => {
            Fault::Unreachable { why: refusal.to_string() }.into()
        }
        other => other,
    }
}

/// The error for a request whose background task has exited.
pub(crate) fn shutdown_error() -> Error {
    outcome_unknown("the client's runtime was shut down").into()
}
