//! Watch events, and the intervals in which clients relied on leases.

use serde::{Deserialize, Serialize};

use super::{ClaimOptions, Token};

/// An event that a watch delivered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    /// The client that watched.
    pub client: String,
    /// The resource of the claim.
    pub resource: String,
    /// The request id of the claim.
    pub request_id: String,
    /// What happened.
    pub event: EventKind,
    /// The kind of the claim, its slot and its lock-delay.
    #[serde(default, skip_serializing_if = "ClaimOptions::is_default")]
    pub terms: ClaimOptions,
    /// The lease's token. Absent if the claim was never granted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Token>,
    /// The revision of the event.
    pub revision: u64,
    /// The time just after the event arrived.
    pub received_ns: u64,
}

/// What happened to a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The claim became a lease.
    Granted,
    /// The claim joined the queue.
    Queued,
    /// The waiting claim was marked as disconnected, so grants skip it.
    Disconnected,
    /// The mark of a disconnected claim was cleared.
    Reconnected,
    /// The claim's note has changed.
    NoteSet,
    /// An operator has revoked the lease, which is still held.
    Revoked,
    /// The client released or cancelled the claim.
    Released,
    /// The claim's ttl or its wait limit has run out.
    Expired,
}

/// A range of revisions in which a watch delivered every event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchedRange {
    /// The client that watched.
    pub client: String,
    /// The prefix of the watched resources.
    pub prefix: String,
    /// The range starts after this revision.
    pub after_revision: u64,
    /// The last revision of the range.
    pub through_revision: u64,
    /// The time just before the watch was requested. Set only in the first range of a watch that
    /// starts at the current revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invoked_ns: Option<u64>,
    /// The time just after the watch was established.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_ns: Option<u64>,
}

/// An interval in which a client believed that it held its lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Belief {
    /// The client that relied on the lease.
    pub client: String,
    /// The resource of the lease.
    pub resource: String,
    /// The lease's token.
    pub token: Token,
    /// The kind of the claim, its slot and its lock-delay.
    #[serde(default, skip_serializing_if = "ClaimOptions::is_default")]
    pub terms: ClaimOptions,
    /// The start of the interval.
    pub from_ns: u64,
    /// The end of the interval, exclusive.
    pub until_ns: u64,
}
