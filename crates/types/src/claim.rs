//! Requests about claims, the state of a claim, and the events of a claim.
//!
//! A claim is a client's request for a resource. It waits in the resource's queue, or it is held. A
//! claim that is held is a lease.

use alloc::vec::Vec;

use crate::caller::{Caller, ConnectionTag};
use crate::names::{GrantProof, Holder, Note, PrincipalName, RequestId, ResourceName};
use crate::numbers::{FencingToken, LeaseTime, LeaseTtl, Revision, WaitLimit};
use crate::refusal::EndReason;
use crate::terms::{ClaimOptions, LeaseKind};

/// A request to claim a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acquire {
    /// The resource to acquire.
    pub resource: ResourceName,
    /// The holder's human-readable name.
    pub holder: Holder,
    /// The client's own id for the claim, repeated with every retry.
    pub request: RequestId,
    /// The requested time to live. The cluster raises it to its `ttl_min`, and refuses one above
    /// its `ttl_max`.
    pub ttl: LeaseTtl,
    /// How long to wait in the queue if the resource is taken.
    pub wait: WaitLimit,
    /// Another claim that must be held, or else this one is refused.
    pub predecessor: Option<RequestId>,
    /// The kind of the lease, its lock-delay and its note.
    pub terms: ClaimOptions,
    /// The owner of the claim, whose limits it counts against. The receiving server sets it;
    /// clients leave it at [`Caller::NODE`].
    pub caller: Caller,
    /// The name of `caller`. The receiving server sets it.
    pub principal: PrincipalName,
    /// The connection on which the request came. The receiving server sets it.
    pub connection: ConnectionTag,
}

/// A request to extend deadlines. The response has one item per token, then one per request id, in
/// order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renew {
    /// Leases, by token.
    pub tokens: Vec<FencingToken>,
    /// Claims, waiting or held, by request id.
    pub requests: Vec<RequestId>,
    /// The client that renews. Only the owner of a lease may renew it by its token.
    pub caller: Caller,
}

/// The current state of a live claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimAnswer {
    /// The resource.
    pub resource: ResourceName,
    /// The holder.
    pub holder: Holder,
    /// The claim's request id. It is all zeros in the result of a read, because it is secret.
    pub request: RequestId,
    /// The ttl in effect, which may differ from the requested one.
    pub ttl: LeaseTtl,
    /// The kind of lease: exclusive, shared or slot.
    pub kind: LeaseKind,
    /// The number of the slot, if the claim holds one.
    pub slot: Option<u32>,
    /// Waiting or held.
    pub state: ClaimState,
    /// The time left until the claim's deadline when this request was applied, in ms. The claim
    /// lasts at least this long, counted from just before the client sent the request.
    pub valid_for_ms: u64,
    /// The proof of the grant. The server adds it, because the state machine knows no keys.
    pub proof: Option<GrantProof>,
    /// Whether a caller other than the owner renewed the lease by its token. Set only on servers.
    #[doc(hidden)]
    pub is_foreign: bool,
    /// Whether an operator has revoked the lease. It stays valid for `valid_for_ms`, but no renewal
    /// extends it.
    pub is_revoked: bool,
    /// Whether the claim waits and its client has disconnected. Grants skip the claim until the
    /// client renews or retries it.
    pub is_disconnected: bool,
}

impl ClaimAnswer {
    /// The name under which stores fence the lease: the slot's name if there is one, otherwise the
    /// resource's.
    pub fn fenced_as(&self) -> ResourceName {
        self.resource.fenced_as(self.slot)
    }
}

/// Whether a claim waits or is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimState {
    /// In the resource's queue.
    Waiting {
        /// The position in the queue; 1 is next.
        position: u64,
    },
    /// Held: a lease.
    Held {
        /// The lease's fencing token.
        token: FencingToken,
    },
}

/// A change of a claim. Watches and sessions receive events in order of revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// This event's own revision.
    pub revision: Revision,
    /// Lease time at which the event happened.
    pub at: LeaseTime,
    /// The resource.
    pub resource: ResourceName,
    /// The holder.
    pub holder: Holder,
    /// The claim's owner.
    pub principal: PrincipalName,
    /// The claim's request id. It is secret, because knowing it gives control of the claim.
    pub request: RequestId,
    /// The kind of lease: exclusive, shared or slot.
    pub lease_kind: LeaseKind,
    /// The number of the slot, if the claim holds or held one.
    pub slot: Option<u32>,
    /// The holder's note, which other clients can read.
    pub note: Note,
    /// What happened.
    pub kind: EventKind,
    /// Details for metrics and the history.
    pub details: EventDetails,
}

/// Informational details of a lease's grant or end. No decision depends on them. All durations are
/// milliseconds of lease time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventDetails {
    /// For a grant: how long the claim has waited, or `None` if it never joined the queue. For the
    /// end of a lease: how long it was held.
    pub lasted_ms: Option<u64>,
    /// For the end of a lease: the time since its last renewal, or else since its grant.
    pub unrenewed_ms: u32,
    /// For the end of a lease: its ttl.
    pub ttl_ms: u32,
    /// For the end of a lease: the lock-delay that begins now.
    pub lock_delay_ms: u32,
    /// For the end of a lease: whether it was revoked.
    pub was_revoked: bool,
    /// For the end of a lease: whether the holder said that it gave up its work.
    pub was_abandoned: bool,
}

/// What happened to a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The claim became a lease.
    Granted {
        /// The lease's fencing token.
        token: FencingToken,
        /// The effective ttl.
        ttl: LeaseTtl,
        /// The lease's deadline. A claim that waited keeps the deadline that it had in the queue.
        deadline: LeaseTime,
    },
    /// The claim joined the queue.
    Queued {
        /// The initial position in the queue; 1 is next.
        position: u64,
        /// The effective ttl.
        ttl: LeaseTtl,
    },
    /// The client of the waiting claim disconnected. Grants now skip the claim.
    Disconnected,
    /// The client renewed or retried its disconnected claim.
    Reconnected,
    /// The claim's note changed.
    NoteSet {
        /// The fencing token, if the claim is a lease.
        token: Option<FencingToken>,
    },
    /// An operator revoked the lease. It is still held.
    Revoked {
        /// The lease's fencing token.
        token: FencingToken,
    },
    /// The claim ended.
    Ended {
        /// The fencing token, if the claim was a lease.
        token: Option<FencingToken>,
        /// Why the claim ended.
        why: EndReason,
    },
}
