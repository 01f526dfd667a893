//! Refusals of the lease cluster: definite rejections, the same on every node.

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

/// The retry delay in a grace period. It is at most a second, because an operator can shorten the
/// grace period.
const fn retry_ms(remaining_ms: u64) -> Option<u64> {
    Some(if remaining_ms < 1_000 { remaining_ms } else { 1_000 })
}

table! {
    /// A definite rejection by the state machine. Every node computes the same refusal, and the
    /// command had no other effect.
    ///
    /// If the outcome is unknown, the error is a [`Fault`](crate::Fault) instead.
    /// [`Refusal::reason`] is the name of the refusal in messages, and never changes.
    pub enum Refusal {
        /// Another claim holds the resource, and the request did not ask to wait.
        ///
        /// Acquire with a wait time, or skip the work. Do not retry a scheduled job, because
        /// another host runs it.
        #[error("{resource} is held{}", .by.as_ref().map_or_else(
            || "; wait for it, or ask for the `inspect` permission to see its holder".into(),
            |by| format!(" by {:?}; the lease ends in {} s unless it is renewed; {} waiting",
                         by.holder, by.ends_in_ms.div_ceil(1_000), by.queue_length)))]
        Held {
            /// The requested resource.
            resource: ResourceName,
            /// The current holder. `None` for a client that may not inspect the resource.
            by: Option<HeldBy>,
        } => "HELD", Aborted, NOT_ACQUIRED, NOT_APPLIED, NEVER;
        /// A resource cannot have both semaphore slots and other claims.
        ///
        /// Use another name, or wait until the existing claims have ended.
        #[error("{resource} {}; use another name, or wait until these claims have ended",
                match .has_slots {
                    true => "is in use as a semaphore, but this claim is not for a slot",
                    false => "has exclusive or shared claims, but this claim is for a semaphore \
                        slot",
                })]
        KindMismatch {
            /// The requested resource.
            resource: ResourceName,
            /// Whether the existing claims are for slots.
            has_slots: bool,
        } => "KIND_MISMATCH", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The last lease has ended, but its lock-delay or `hold_at_least` still blocks the
        /// resource.
        ///
        /// Acquire with a wait time, or skip the work. Do not retry a scheduled job, because it
        /// would run twice.
        #[error("{resource} is in lock-delay for another {} s, as requested by its last holder; \
                 skip the work, or wait", .remaining_ms.div_ceil(1_000))]
        InLockDelay {
            /// The requested resource.
            resource: ResourceName,
            /// Milliseconds of lease time left.
            remaining_ms: u64,
        } => "IN_LOCK_DELAY", Aborted, NOT_ACQUIRED, NOT_APPLIED, NEVER;
        /// The ttl exceeds the cluster's `ttl_max`.
        ///
        /// Use a shorter ttl, or run `leasehold cluster set ttl_max DURATION`.
        #[error("a ttl of {:?} is too long: this cluster allows at most {:?}; ask for a shorter \
                 ttl and renew the lease, or run `leasehold cluster set ttl_max DURATION`",
                Duration::from_millis(*.ttl_ms), Duration::from_millis(*.ttl_max_ms))]
        TtlTooLong {
            /// The requested ttl, in milliseconds.
            ttl_ms: u64,
            /// The limit, in milliseconds.
            ttl_max_ms: u64,
        } => "TTL_TOO_LONG", InvalidArgument, USAGE, NOT_APPLIED, NEVER;
        /// The lock-delay or `hold_at_least` exceeds the cluster's `lock_delay_max`.
        ///
        /// Use a shorter one, or run `leasehold cluster set lock_delay_max DURATION`.
        #[error("a lock-delay of {:?} is too long: this cluster allows at most {:?}; ask for a \
                 shorter one, or run `leasehold cluster set lock_delay_max DURATION`",
                Duration::from_millis(*.lock_delay_ms), Duration::from_millis(*.lock_delay_max_ms))]
        LockDelayTooLong {
            /// The requested lock-delay, in milliseconds.
            lock_delay_ms: u64,
            /// The limit, in milliseconds.
            lock_delay_max_ms: u64,
        } => "LOCK_DELAY_TOO_LONG", InvalidArgument, USAGE, NOT_APPLIED, NEVER;
        /// The resource did not become free within the wait time.
        ///
        /// Acquire again, with a new request id. `leasehold get NAME` shows the holder.
        #[error("not acquired within the requested wait time; retry, or wait longer")]
        WaitOver
            => "WAIT_OVER", Aborted, NOT_ACQUIRED, NOT_APPLIED, NEVER;
        /// The request names another claim as its predecessor, and that claim is not held.
        ///
        /// Acquire the predecessor's resource first. `acquire_all` of the libraries does that.
        #[error("the claim with this predecessor_id is not held; acquire its resource first")]
        PredecessorNotHeld
            => "PREDECESSOR_NOT_HELD", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The claim with this request id has ended. A request id is granted at most once.
        ///
        /// Stop any work under it. Acquire again, with a new request id.
        #[error("the claim with this request id has ended ({why}); use a new request id")]
        Ended {
            /// Why the claim ended.
            why: EndReason,
        } => "ENDED", FailedPrecondition, LEASE_LOST, NOT_APPLIED, NEVER;
        /// The request id belongs to a claim with a different principal, resource, holder, ttl,
        /// kind, lock-delay or `hold_at_least`.
        ///
        /// Use a new random request id for each claim.
        #[error("this request id belongs to a claim with a different {field}; use a new request \
            id")]
        RequestReused {
            /// The first field that differs.
            field: Cow<'static, str>,
        } => "REQUEST_REUSED", AlreadyExists, OTHER, NOT_APPLIED, NEVER;
        /// No live lease has this token.
        ///
        /// Stop the work, and acquire a new lease.
        #[error("no live lease has token {token}; stop all work under this token")]
        NotHolder {
            /// The token in the request.
            token: FencingToken,
        } => "NOT_HOLDER", FailedPrecondition, LEASE_LOST, NOT_APPLIED, NEVER;
        /// The lease with this token belongs to another principal.
        ///
        /// Use the claim's request id, or `leasehold revoke`.
        #[error("the lease with token {token} belongs to another client; use the request id of the \
                 claim, or ask an operator to revoke the lease")]
        NotOwner {
            /// The token in the request.
            token: FencingToken,
        } => "NOT_OWNER", PermissionDenied, NOT_ALLOWED, NOT_APPLIED, NEVER;
        /// All shared leases of a resource have this token, so it does not identify one.
        ///
        /// Renew or release by request id.
        #[error("token {token} belongs to all shared leases of its resource; use the request id of \
                 your lease")]
        SharedToken {
            /// The token in the request.
            token: FencingToken,
        } => "SHARED_TOKEN", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// This cluster has never issued the token.
        ///
        /// Check the token and the endpoints.
        #[error("this cluster never issued token {token}; use the token of the lease")]
        TokenNotFound {
            /// The token in the request.
            token: FencingToken,
        } => "TOKEN_NOT_FOUND", NotFound, OTHER, NOT_APPLIED, NEVER;
        /// The token belongs to a lease on another resource.
        ///
        /// Check the resource name. For a slot, omit the `#` and the number.
        #[error("token {token} belongs to {}, not to {asked}; {}",
                .actual.as_ref().map_or("another resource", ResourceName::as_str),
                advice_for(.asked))]
        WrongResource {
            /// The token in the request.
            token: FencingToken,
            /// The resource named in the request.
            asked: ResourceName,
            /// The resource the token belongs to. `None` for a client that may not inspect it.
            actual: Option<ResourceName>,
        } => "WRONG_RESOURCE", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The cluster or this client has reached its limit of claims.
        ///
        /// Release claims, or raise the named limit with `leasehold cluster set`.
        #[error("{reached}; release or cancel some claims")]
        TooManyClaims {
            /// `claims_max` or `claim_bytes_max`, a caller's share of it, or
            /// `claims_per_client_max`.
            reached: LimitReached,
        } => "TOO_MANY_CLAIMS", ResourceExhausted, FULL, NOT_APPLIED, NEVER;
        /// The resource's queue, or this client's share of it, is full.
        ///
        /// Retry later, or raise the named limit with `leasehold cluster set`.
        #[error("{reached} in the queue of {resource}; retry later")]
        TooManyWaiters {
            /// The requested resource.
            resource: ResourceName,
            /// `waiters_per_resource_max`, a caller's share of it, or `waiters_per_client_max`.
            reached: LimitReached,
        } => "TOO_MANY_WAITERS", ResourceExhausted, NOT_ACQUIRED, NOT_APPLIED, NEVER;
        /// The note does not fit within `claim_bytes_max`.
        ///
        /// Shorten the note, release claims, or raise the limit with `leasehold cluster set`.
        #[error("{reached}; write a shorter note, or release some claims")]
        TooManyNotes {
            /// `claim_bytes_max`, or a caller's share of it.
            reached: LimitReached,
        } => "TOO_MANY_NOTES", ResourceExhausted, FULL, NOT_APPLIED, NEVER;
        /// A restored cluster grants nothing until all leases of the lost one have expired.
        ///
        /// Wait for the remaining time. If the holders of those leases have stopped, an operator
        /// can run `leasehold cluster shorten-grace-period`.
        #[error("this new cluster does not grant leases for another {} s, because leases of the \
                 lost cluster may still be held; retry after that time. If their holders have \
                 stopped, an operator can run `leasehold cluster \
                 shorten-grace-period`", .remaining_ms.div_ceil(1_000))]
        GracePeriod {
            /// Milliseconds of lease time left.
            remaining_ms: u64,
        } => "GRACE_PERIOD", FailedPrecondition, UNAVAILABLE, NOT_APPLIED, retry_ms(*remaining_ms);
        /// A 64-bit counter of the cluster would overflow, so all commands are refused.
        ///
        /// Report a bug, because normal use cannot reach this limit.
        #[error("a 64-bit counter of the cluster is exhausted; the cluster accepts no more \
                 commands")]
        CounterExhausted
            => "COUNTER_EXHAUSTED", ResourceExhausted, OTHER, NOT_APPLIED, NEVER;
    }
    /// A refusal that a newer node or store has added. Clients do not retry it. Unless its
    /// metadata has `applied` = `no`, the request may have taken effect.
    else Unknown
}

fn advice_for(asked: &ResourceName) -> String {
    match resource_of_slot(asked.as_str()).is_some() {
        true => format!("{asked} is a slot, so specify its resource"),
        false => format!("use the token of the lease on {asked}"),
    }
}

/// Why a claim ended. For any other cause, a newer server's error is [`Refusal::Unknown`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EndReason {
    /// Released by its token.
    Released,
    /// Cancelled by its request id.
    Cancelled,
    /// The claim was not renewed in time.
    Expired,
    /// The claim timed out in the queue.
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
