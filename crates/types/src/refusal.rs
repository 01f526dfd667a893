//! Refusals of the lease cluster: definite answers of "no", the same on every node.

use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;
use core::time::Duration;

use crate::limit_reached::LimitReached;
use crate::names::{Holder, ResourceName, resource_of_slot};
use crate::numbers::FencingToken;
use crate::table::{NEVER, table};

/// The current holder of a resource, for a client whose `Acquire` was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldBy {
    /// The holder's name, for people to read.
    pub holder: Holder,
    /// The token of the holder's lease, for example to release it by hand.
    pub token: FencingToken,
    /// Milliseconds of lease time since the grant.
    pub held_for_ms: u64,
    /// Milliseconds of lease time until the lease ends unless it is renewed.
    pub ends_in_ms: u64,
    /// Number of claims in the resource's queue.
    pub queue_length: u64,
}

table! {
    /// A definite no from the state machine. Every node computes the same refusal, and the command
    /// had no other effect.
    ///
    /// If the outcome is unknown, the error is a [`Fault`](crate::Fault) instead.
    /// [`Refusal::reason`] is the name of the refusal in messages, and never changes.
    pub enum Refusal {
        /// Another claim holds the resource, and the request did not ask to wait.
        #[error("{resource} is held{}", .by.as_ref().map_or_else(
            || "; wait for it, or ask for the right `inspect` to see its holder".into(),
            |by| format!(" by {:?}; the lease ends in {} s unless it is renewed; {} waiting",
                         by.holder, by.ends_in_ms.div_ceil(1_000), by.queue_length)))]
        Held {
            /// The resource asked for.
            resource: ResourceName,
            /// The current holder. `None` for a client that may not inspect the resource.
            by: Option<HeldBy>,
        } => "HELD", Aborted, NOT_ACQUIRED, NOT_APPLIED, NEVER;
        /// The resource has claims of another kind. Slots have names of their own for the fence, so
        /// they do not mix with other leases.
        #[error("{resource} {}; use another name, or wait until these claims have ended",
                match .has_slots {
                    true => "has slots, and this claim is not for a slot",
                    false => "has claims that are not for slots, and this one is",
                })]
        KindMismatch {
            /// The resource asked for.
            resource: ResourceName,
            /// Whether the existing claims are for slots.
            has_slots: bool,
        } => "KIND_MISMATCH", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The lease has ended, but the resource stays closed for its lock-delay. It has no time
        /// for a retry, because a job with `hold_at_least` would then run twice.
        #[error("{resource} is in lock-delay for another {} s, as its last holder has asked; skip \
                 the work, or wait", .remaining_ms.div_ceil(1_000))]
        InLockDelay {
            /// The resource asked for.
            resource: ResourceName,
            /// Milliseconds of lease time left.
            remaining_ms: u64,
        } => "IN_LOCK_DELAY", Aborted, NOT_ACQUIRED, NOT_APPLIED, NEVER;
        /// The requested ttl is longer than the cluster's setting `ttl_max`.
        #[error("a ttl of {:?} is too long: this cluster allows at most {:?}; ask for a shorter \
                 ttl and renew the lease, or raise the setting `ttl_max`",
                Duration::from_millis(*.ttl_ms), Duration::from_millis(*.ttl_max_ms))]
        TtlTooLong {
            /// The requested ttl, in milliseconds.
            ttl_ms: u64,
            /// The limit, in milliseconds.
            ttl_max_ms: u64,
        } => "TTL_TOO_LONG", InvalidArgument, USAGE, NOT_APPLIED, NEVER;
        /// The requested lock-delay is longer than the cluster's setting `lock_delay_max`.
        #[error("a lock-delay of {:?} is too long: this cluster allows at most {:?}; ask for a \
                 shorter one, or raise the setting `lock_delay_max`",
                Duration::from_millis(*.lock_delay_ms), Duration::from_millis(*.lock_delay_max_ms))]
        LockDelayTooLong {
            /// The requested lock-delay, in milliseconds.
            lock_delay_ms: u64,
            /// The limit, in milliseconds.
            lock_delay_max_ms: u64,
        } => "LOCK_DELAY_TOO_LONG", InvalidArgument, USAGE, NOT_APPLIED, NEVER;
        /// The requested wait time passed before the resource became free.
        #[error("not acquired within the requested wait time; try again, or wait longer")]
        WaitOver
            => "WAIT_OVER", Aborted, NOT_ACQUIRED, NOT_APPLIED, NEVER;
        /// The claim with this request id has ended. A request id is granted at most once.
        #[error("the claim with this request id has ended ({why}); use a new request id")]
        Ended {
            /// Why it ended.
            why: EndReason,
        } => "ENDED", FailedPrecondition, LEASE_LOST, NOT_APPLIED, NEVER;
        /// The request id belongs to a claim with another principal, resource, holder, ttl, kind
        /// or lock-delay.
        #[error("this request id belongs to a claim with another {field}; use a new request id")]
        RequestReused {
            /// The first field that differs.
            field: Cow<'static, str>,
        } => "REQUEST_REUSED", AlreadyExists, OTHER, NOT_APPLIED, NEVER;
        /// No live lease has this token. The client must stop working under it.
        #[error("no live lease has token {token}; stop all work under this token")]
        NotHolder {
            /// The token presented.
            token: FencingToken,
        } => "NOT_HOLDER", FailedPrecondition, LEASE_LOST, NOT_APPLIED, NEVER;
        /// The lease with this token belongs to another client, which has proven another name.
        #[error("the lease with token {token} belongs to another client; use the request id of the \
                 claim, or ask for a forced release")]
        NotOwner {
            /// The token presented.
            token: FencingToken,
        } => "NOT_OWNER", PermissionDenied, NOT_ALLOWED, NOT_APPLIED, NEVER;
        /// The token belongs to a group of shared leases, so it does not name one of them.
        #[error("token {token} belongs to all shared leases of its resource; use the request id of \
                 your lease")]
        SharedToken {
            /// The token presented.
            token: FencingToken,
        } => "SHARED_TOKEN", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The token was never issued by this cluster.
        #[error("this cluster never issued token {token}; use the token of your lease")]
        TokenNotFound {
            /// The token presented.
            token: FencingToken,
        } => "TOKEN_NOT_FOUND", NotFound, OTHER, NOT_APPLIED, NEVER;
        /// The token belongs to the lease of another resource.
        #[error("token {token} belongs to {}, not to {asked}; {}",
                .actual.as_ref().map_or("another resource", ResourceName::as_str),
                advice_for(.asked))]
        WrongResource {
            /// The token presented.
            token: FencingToken,
            /// The resource named in the request.
            asked: ResourceName,
            /// The resource the token belongs to. `None` for a client that may not inspect it.
            actual: Option<ResourceName>,
        } => "WRONG_RESOURCE", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The limit on live claims is reached, for the cluster or for this caller.
        #[error("{reached}; release or cancel some")]
        TooManyClaims {
            /// `claims_max` or `claim_bytes_max`, a caller's share of it, or
            /// `claims_per_client_max`.
            reached: LimitReached,
        } => "TOO_MANY_CLAIMS", ResourceExhausted, FULL, NOT_APPLIED, NEVER;
        /// The limit on claims that wait for one resource is reached, for the queue or for this
        /// caller.
        #[error("{reached} in the queue of {resource}; try again later")]
        TooManyWaiters {
            /// The resource asked for.
            resource: ResourceName,
            /// `waiters_per_resource_max`, a caller's share of it, or `waiters_per_client_max`.
            reached: LimitReached,
        } => "TOO_MANY_WAITERS", ResourceExhausted, NOT_ACQUIRED, NOT_APPLIED, NEVER;
        /// The limit on the bytes of claims has no room for a claim with this note.
        #[error("{reached}; write a shorter note, or release some claims")]
        TooManyNotes {
            /// `claim_bytes_max`, or a caller's share of it.
            reached: LimitReached,
        } => "TOO_MANY_NOTES", ResourceExhausted, FULL, NOT_APPLIED, NEVER;
        /// The cluster is new and follows a lost one. It grants nothing until all leases of the
        /// lost one have expired.
        #[error("this new cluster grants nothing for another {} s, because leases of the lost one \
                 may still be held; try again then", .remaining_ms.div_ceil(1_000))]
        GracePeriod {
            /// Milliseconds of lease time left.
            remaining_ms: u64,
        } => "GRACE_PERIOD", FailedPrecondition, UNAVAILABLE, NOT_APPLIED, Some(*remaining_ms);
        /// A 64-bit counter of the cluster would overflow. All commands are refused, because a
        /// token must never be issued twice.
        #[error("a 64-bit counter of the cluster has reached its end; the cluster accepts no more \
                 commands")]
        Exhausted
            => "EXHAUSTED", ResourceExhausted, OTHER, NOT_APPLIED, NEVER;
    }
}

fn advice_for(asked: &ResourceName) -> String {
    match resource_of_slot(asked.as_str()).is_some() {
        true => format!("{asked} is a slot, so name its resource"),
        false => format!("use the token of your lease on {asked}"),
    }
}

/// Why a claim ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EndReason {
    /// Released by its token.
    Released,
    /// Cancelled by its request id.
    Cancelled,
    /// Its deadline passed without a renewal, or its client disconnected while it waited.
    Expired,
    /// Its requested wait time passed.
    WaitOver,
    /// An operator has ended the lease.
    Forced,
}

impl EndReason {
    pub(crate) const ALL: [Self; 5] =
        [Self::Released, Self::Cancelled, Self::Expired, Self::WaitOver, Self::Forced];
}

impl core::fmt::Display for EndReason {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::Released => "released",
            Self::Cancelled => "cancelled",
            Self::Expired => "expired",
            Self::WaitOver => "wait over",
            Self::Forced => "forced",
        })
    }
}
