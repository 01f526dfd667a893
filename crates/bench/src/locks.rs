//! The traits that a system implements to be measured.
//!
//! `leasehold bench` uses them for a lease cluster and a store. Another system that implements
//! [`Locks`] or [`Writes`] is measured by the same code, so the figures are comparable. See
//! [`crate::run_over`] and [`crate::write_over`].

use std::time::Duration;

use bytes::Bytes;

/// The reason why an operation failed, such as `HELD`. Reports show it as the outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpError(pub &'static str);

/// A request for a lock.
#[derive(Clone, Debug)]
pub struct LockRequest {
    /// The name of the resource.
    pub resource: String,
    /// The unique id of this request. A retry has the same id.
    pub request: Bytes,
    /// How long the lease lasts without renewal.
    pub ttl: Duration,
    /// How long to wait for the lock. Zero: fail immediately if it is held.
    pub wait: Duration,
}

/// The result of one renewal message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RenewSummary {
    /// Number of leases that were renewed.
    pub ok: u64,
    /// Number of leases whose renewal was refused.
    pub lost: u64,
    /// The shortest validity among the renewed leases, counted from just before the message was
    /// sent.
    pub valid_for: Duration,
    /// How long the system has delayed the message on purpose.
    pub commit_delay: Duration,
}

/// A connection to a lock service. Several clients may share it.
pub trait Locks: Clone + Send + Sync + 'static {
    /// The handle for renewing and releasing a lock, such as a token.
    type Held: Clone + Send + Sync + 'static;

    /// Acquires a lock. Completes when the system has confirmed it.
    fn acquire(&self, ask: LockRequest)
    -> impl Future<Output = Result<Self::Held, OpError>> + Send;

    /// Renews these locks in one message. The system may delay it by `max_commit_delay`.
    fn renew(
        &self,
        held: &[Self::Held],
        max_commit_delay: Duration,
    ) -> impl Future<Output = Result<RenewSummary, OpError>> + Send;

    /// Releases a lock. Completes when the system has confirmed it.
    fn release(
        &self,
        resource: &str,
        held: Self::Held,
    ) -> impl Future<Output = Result<(), OpError>> + Send;
}

/// A fenced write, which the system must refuse after a write with a larger token.
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    /// The resource that the value belongs to.
    pub resource: &'a str,
    /// The fencing token of the writer.
    pub token: u64,
    /// The number of this write under its token: 1, 2 and so on.
    pub sequence: u64,
    /// The value.
    pub value: &'a Bytes,
}

/// A connection to a system that accepts fenced writes. Several clients may share it.
pub trait Writes: Clone + Send + Sync + 'static {
    /// Writes a value. Completes when the write is durable.
    fn write(&self, write: Write<'_>) -> impl Future<Output = Result<(), OpError>> + Send;
}
