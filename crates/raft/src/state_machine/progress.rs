//! How far the state machine has applied the log, published to the other parts of the node.

use leasehold_clock::Reading;
use leasehold_core::{DataVersion, LeaseState};
use leasehold_types::{FencingToken, LeaseTime, Revision};

use crate::library::types::LogId;

/// The state machine publishes this after every applied entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) applied: Option<LogId>,
    /// Lease time and clock reading when the newest term's first entry was applied.
    pub(crate) anchor: Option<Anchor>,
    /// A summary of the state. `None` until the cluster is initialised.
    pub(crate) summary: Option<StateSummary>,
}

/// The lease time and this node's clock when it applied the first entry of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Anchor {
    /// The leader's term.
    pub(crate) term: u64,
    pub(crate) at: LeaseTime,
    /// The clock reading, taken after the entry was applied. An earlier reading could count time
    /// twice and end leases too early.
    pub(crate) clock: Reading,
}

/// The parts of the lease state that the proposer and the node's status use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StateSummary {
    /// The current data version. New entries must not use an older one.
    pub(crate) version: DataVersion,
    pub(crate) revision: Revision,
    pub(crate) at: LeaseTime,
    pub(crate) next_deadline: Option<LeaseTime>,
    /// Whether expired claims are left over, because one entry ends only a limited number of them.
    pub(crate) has_overdue_claims: bool,
    /// Whether the leader must commit lease time regularly, even without commands. This is required
    /// while a claim, a remembered request id or a grace period exists, because each of them ends
    /// by lease time.
    pub(crate) needs_pulses: bool,
    pub(crate) grace_period_end: LeaseTime,
    pub(crate) claims: u64,
    pub(crate) next_token: FencingToken,
    pub(crate) proof_epoch: u64,
    pub(crate) stamp_interval_ms: u64,
}

impl StateSummary {
    pub(crate) fn of(state: &LeaseState) -> Self {
        Self {
            version: state.version(),
            revision: state.revision(),
            at: state.now(),
            next_deadline: state.next_deadline(),
            has_overdue_claims: state.has_overdue_claims(),
            needs_pulses: state.needs_pulses(),
            grace_period_end: state.grace_period_end(),
            claims: state.claims_len() as u64,
            next_token: state.next_token(),
            proof_epoch: state.proof_epoch(),
            stamp_interval_ms: state.settings().stamp_interval_ms,
        }
    }
}
