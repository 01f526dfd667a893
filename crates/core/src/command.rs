//! The inputs and outputs of the state machine: commands, outcomes and events.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

pub use leasehold_types::{
    Acquire, Caller, ClaimAnswer, ClaimState, Event, EventDetails, EventKind, Renew,
};
use leasehold_types::{
    ConnectionTag, FencingToken, LeaseTime, Note, Refusal, RequestId, ResourceName, Revision,
};

use crate::settings::SettingsChange;
use crate::stores::StoreCounter;
use crate::version::DataVersion;

/// A command to the state machine, from a client or from the leader itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Claims a resource. A retry with the same request id returns the current state of the claim.
    Acquire(Acquire),
    /// Extends the deadlines of claims. A batch applies its renewals before it ends any overdue
    /// claim.
    Renew(Renew),
    /// Ends a lease by its token.
    Release {
        /// The resource that the caller believes the token belongs to.
        resource: ResourceName,
        /// The lease's token.
        token: FencingToken,
        /// The releasing caller, which must own the lease because tokens are public. `None` means a
        /// forced release, which ends the leases with this token regardless of owner. A large group
        /// of shared leases also needs `ReleaseRest`.
        caller: Option<Caller>,
        /// Whether the caller says that its work under the lease has stopped. Then there is no
        /// lock-delay. In a forced release, this flag also ends existing lock-delays with this
        /// token.
        work_stopped: bool,
        /// Whether the holder gave up its work. Only the history depends on it.
        is_abandoned: bool,
    },
    /// Continues an operator's `Release` after [`Answer::ReleasedPart`].
    ReleaseRest {
        /// The resource of the original `Release`.
        resource: ResourceName,
        /// The token of the original `Release`.
        token: FencingToken,
        /// The `work_stopped` flag of the original `Release`.
        work_stopped: bool,
        /// The revision from [`Answer::ReleasedPart`]. Newer leases are kept, because new readers
        /// get the same token while the group exists.
        up_to: Revision,
    },
    /// Freezes the deadlines of the leases with this token. Their holders can still release them.
    /// No lease ends early, so a holder that hears nothing is safe (C1).
    Revoke {
        /// The resource that the operator believes the token belongs to.
        resource: ResourceName,
        /// The token of one lease, or of all readers of the resource.
        token: FencingToken,
    },
    /// Ends a claim, waiting or held, by its request id. An unknown id is remembered as ended, so
    /// that a late `Acquire` with this id is refused.
    Cancel {
        /// The claim's request id.
        request: RequestId,
        /// The caller that cancels. If the id is unknown, it counts against this caller's share of
        /// the remembered ids.
        caller: Caller,
        /// The connection on which the request came.
        connection: ConnectionTag,
        /// Whether the work under the lease has stopped, so that no lock-delay is needed.
        work_stopped: bool,
        /// Whether the holder gave up its work. Only the history depends on it.
        is_abandoned: bool,
    },
    /// Ends a claim only if it still waits. A node sends this for a client that has lost its
    /// permission for the resource. The node cannot use `Cancel`, because the claim may be granted
    /// meanwhile.
    Withdraw {
        /// The claim's request id.
        request: RequestId,
    },
    /// Marks a waiting claim as disconnected. Grants skip it, but it keeps its position until its
    /// deadline. The client's next renewal or retry clears the mark.
    Disconnect {
        /// The claim's request id.
        request: RequestId,
        /// The revision of the claim's last request on the closed connection. The command has no
        /// effect if the client has renewed or retried the claim since.
        last_request: Revision,
    },
    /// Replaces the note of a claim.
    SetNote {
        /// The claim's request id.
        request: RequestId,
        /// The new note. An empty one removes the old one.
        note: Note,
        /// The sequence number of this note, or 0 for none. The command is ignored unless the
        /// number is larger than all earlier ones of the claim.
        sequence: u64,
        /// The caller and its permissions. `None` if the receiving node has no access control.
        author: Option<Author>,
    },
    /// Changes the settings by compare-and-swap.
    Configure(Box<SettingsChange>),
    /// Ends the grace period early. It never lengthens or restarts one, so a retry is harmless.
    ShortenGracePeriod {
        /// The longest time that may remain, from the lease time of this command.
        remaining_ms: u64,
    },
    /// Changes the counter of a store's database by compare-and-swap.
    SwapStoreCounter {
        /// The counter's id.
        id: u64,
        /// The expected counter, or `None` for a new one.
        from: Option<StoreCounter>,
        /// The new counter.
        to: StoreCounter,
    },
    /// Raises the epoch from which the key for proofs is derived.
    RotateProofKey,
    /// A no-op. The leader proposes it to commit a new lease time, so that overdue claims expire.
    /// If a caller proposes it, the leader also advances the next token to the current time.
    Pulse,
}

impl Command {
    /// Upper bound of a command's size in a batch, without its names and lists.
    pub const BASE_BYTES: usize = 64;

    /// Whether the command keeps claims alive. Such commands have queues and limits of their own,
    /// so that a flood of other commands cannot make leases expire.
    pub const fn is_renewal(&self) -> bool {
        matches!(self, Self::Renew(_))
    }

    /// The oldest data version that has this command.
    pub const fn since_version(&self) -> DataVersion {
        match self {
            Self::SwapStoreCounter { .. } | Self::RotateProofKey => DataVersion::V2,
            Self::Acquire(Acquire { predecessor: Some(_), .. }) => DataVersion::V3,
            _ => DataVersion::OLDEST,
        }
    }

    /// Upper bound of the command's size in a batch. Each item of a renewal counts as a whole
    /// command, because its response is as large as that of a command.
    pub fn bytes_at_most(&self) -> usize {
        let variable = match self {
            Self::Acquire(Acquire { resource, holder, terms, principal, predecessor, .. }) => {
                let names = resource.as_str().len() + holder.as_str().len();
                let predecessor = predecessor.map_or(0, |id| id.as_bytes().len());
                names + principal.as_str().len() + terms.note.as_str().len() + predecessor
            }
            Self::Renew(renew) => Self::BASE_BYTES * (renew.tokens.len() + renew.requests.len()),
            Self::Release { resource, .. }
            | Self::ReleaseRest { resource, .. }
            | Self::Revoke { resource, .. } => resource.as_str().len(),
            Self::SetNote { note, author, .. } => {
                let rules = author.iter().flat_map(|author| &author.may_hold);
                note.as_str().len() + rules.map(|resources| 2 + resources.len()).sum::<usize>()
            }
            // The command carries both the old and the new settings.
            Self::Configure(_) => 2 * Self::BASE_BYTES,
            Self::SwapStoreCounter { .. } => Self::BASE_BYTES,
            Self::Cancel { .. }
            | Self::Withdraw { .. }
            | Self::Disconnect { .. }
            | Self::ShortenGracePeriod { .. }
            | Self::RotateProofKey
            | Self::Pulse => 0,
        };
        Self::BASE_BYTES + variable
    }
}

/// The caller that sets a note, with its permissions. The state machine checks these permissions,
/// because the receiving node cannot: the request has no resource name, and a follower may not know
/// the claim yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Author {
    /// The caller, which must own the claim.
    pub caller: Caller,
    /// The resource patterns for which the caller has the `hold` permission.
    pub may_hold: Vec<String>,
}

/// The result of one command. Replicated: the same on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The state's revision just after this command and its effects.
    pub revision: Revision,
    /// Equal to `revision`, unless the proposer has split a renewal. `revision` then belongs to the
    /// earliest part, and this one to the latest.
    pub last_revision: Revision,
    /// Lease time at which the command was applied.
    pub at: LeaseTime,
    /// How long the command was delayed on purpose to share its log entry, in microseconds. The
    /// proposer sets it.
    pub commit_delay_us: u64,
    /// The command-specific result.
    pub answer: Answer,
}

/// The response to one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// For `Acquire` and `SetNote`: the current state of the claim, which may wait or be held. For
    /// `Revoke`: the oldest lease with the token.
    Claim(ClaimAnswer),
    /// For `Renew`: one item for each token, then one for each request id.
    Renewed(Vec<Result<ClaimAnswer, Refusal>>),
    /// For `Release`: whether the token's lease was live.
    Released {
        /// False when the lease had ended before.
        was_held: bool,
    },
    /// For an operator's `Release` and for `ReleaseRest`: there are too many shared leases for one
    /// command. Continue with `ReleaseRest`.
    ReleasedPart {
        /// The revision at which the release began.
        up_to: Revision,
    },
    /// The result of `Cancel` and `Withdraw`.
    Cancelled {
        /// The live claim that the command ended: `Some(Some(token))` for a lease, `Some(None)` for
        /// a waiting claim, `None` if there was none.
        ended: Option<Option<FencingToken>>,
    },
    /// The result of `Disconnect`.
    Disconnected {
        /// Whether the command has marked the claim.
        done: bool,
    },
    /// For `SetNote`: the author lacks the `hold` permission, or does not own the claim.
    Forbidden(ResourceName),
    /// The result of `Configure`.
    Configured {
        /// False if the current settings differ from `from`, or if the change is not allowed.
        done: bool,
    },
    /// The result of `ShortenGracePeriod`.
    Shortened {
        /// False if the grace period was already short enough, or had ended.
        done: bool,
        /// The time that remains of the grace period.
        remaining_ms: u64,
    },
    /// The result of `SwapStoreCounter`.
    Swapped {
        /// False if the stored counter differs from `from` or is retired, or if there is no room
        /// for a new one.
        done: bool,
    },
    /// The result of `RotateProofKey`.
    Rotated {
        /// The new epoch.
        epoch: u64,
    },
    /// The result of `Pulse`.
    Pulsed,
    /// The command was refused.
    Refused(Refusal),
}

/// The result of one batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyResult {
    /// One outcome for each command of the batch, in the same order.
    pub outcomes: Vec<Outcome>,
    /// Every change of a claim, in order of revision.
    pub events: Vec<Event>,
    /// Statistics on the renewed leases.
    pub renewals: Renewals,
    /// The revisions that the batch has skipped. A client knows one of them only if the cluster
    /// went back.
    pub skipped_revisions: Option<Range<Revision>>,
}

/// The leases that a batch has renewed, for metrics and the history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Renewals {
    /// The number of leases that had at least a third of their ttl left.
    pub timely: u64,
    /// The leases that were renewed late, each with the milliseconds since its previous renewal or
    /// its grant.
    pub late: Vec<(RequestId, u64)>,
}
