//! Requests that change the store, and their outcomes.

use leasehold_api::Problem;
use leasehold_fence::{Floor, Mark};
use leasehold_types::{
    CheckedMutation, CheckedWrite, ClusterId, FencingToken, MutationKind, StoreRefusal,
};

use super::allowance::Allowance;
use super::counter::CounterChange;
use super::entry::BackupEntry;
use super::restore::{Restore, RestoreStep};

/// The fixed overhead that is added to the size of each request and mutation.
const OVERHEAD_BYTES: usize = 256;

#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// Raise the high-water mark and change data.
    Write(CheckedWrite, Confirmation, Allowance),
    /// Raise the high-water mark only. A read with a token needs this.
    Raise {
        resource: String,
        token: FencingToken,
        cluster_id: Option<ClusterId>,
        confirmation: Confirmation,
    },
    /// Bind the store to a lease cluster, and refuse all tokens below the cluster's first token.
    Adopt {
        cluster_id: ClusterId,
        first_token: FencingToken,
        /// A random id for the new counter.
        counter_id: u64,
        /// Whether the cluster has never granted a lease, so that no revisions need to be skipped.
        is_new_cluster: bool,
    },
    /// Lower a high-water mark that a forged token has set.
    Reset(Reset),
    /// Lower a mistyped floor.
    LowerFloor(LowerFloor),
    /// Raise the floor of a prefix, and delete high-water marks below it.
    Prune(Prune),
    /// Run one step of a restore.
    Restore(Restore),
    /// Advance the counter, or unbind the store.
    Counter(CounterChange),
}

/// Whether the cluster has confirmed the token of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirmation {
    /// The request gets only the response that its floor and its mark determine. If they would
    /// accept it, it gets `STALE_TOKEN` with a mark that is not above its token.
    Missing,
    /// The same as `Missing`, unless the database is still in this run.
    InRun(u64),
    /// The request comes from inside this process, and not from a client.
    Unneeded,
}

impl Confirmation {
    pub(super) const fn holds_in(self, run: u64) -> bool {
        match self {
            Self::Missing => false,
            Self::InRun(confirmed) => confirmed == run,
            Self::Unneeded => true,
        }
    }

    /// The refused token, if a request was refused only for want of a confirmation.
    pub(crate) const fn token_without(problem: &Problem) -> Option<u64> {
        match *problem {
            Problem::Store(StoreRefusal::StaleToken { token, mark_token, .. })
                if mark_token <= token =>
            {
                Some(token)
            }
            _ => None,
        }
    }
}

/// One step of a prune.
///
/// A high-water mark below the floor is redundant, so the engine can delete it. A resource with
/// data keeps its mark, because the mark's row has the revision of that data.
#[derive(Clone, Debug)]
pub(crate) struct Prune {
    pub(crate) prefix: String,
    pub(crate) floor: FencingToken,
    pub(crate) cluster_id: ClusterId,
    /// The last resource that an earlier step has examined.
    pub(crate) after: String,
}

impl Prune {
    /// How many high-water marks one step examines. Bounded because other writes wait for it.
    pub(crate) const MARKS_MAX: usize = 1_000;
}

/// The result of a [`Prune`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PruneResult {
    pub(crate) deleted: u64,
    pub(crate) kept: u64,
    /// The resource after which the next step begins. Empty after the last step.
    pub(crate) next: String,
}

impl PruneResult {
    /// `examined` lists the resources that this step has examined, in order.
    pub(crate) fn new(examined: &[String], deleted: usize) -> Self {
        let next = examined.get(Prune::MARKS_MAX - 1).cloned().unwrap_or_default();
        Self { deleted: deleted as u64, kept: (examined.len() - deleted) as u64, next }
    }
}

/// A request to lower a high-water mark.
///
/// The operator has first read `resets` and `from`, and then acquired the resource with the token
/// `to`. If neither `resets` nor `from` has changed since then, the forged mark has blocked the
/// resource all the time. So every valid token that the store has accepted is smaller than `to`.
#[derive(Clone, Debug)]
pub(crate) struct Reset {
    pub(crate) resource: String,
    /// The forged high-water mark, which blocks all valid tokens.
    pub(crate) from: Mark,
    /// The token that becomes the high-water mark.
    pub(crate) to: FencingToken,
    /// How many high-water marks had been reset before `to` was granted.
    pub(crate) resets: u64,
}

/// A request to lower the floors that are exactly `from`, of the store and of prefixes.
///
/// The operator has first read `resets` and `from`, and then the cluster's next token `to`. These
/// floors have refused all valid tokens since then. So every valid token that the store has
/// accepted under them is smaller than `to`. That does not hold for any other floor.
#[derive(Clone, Debug)]
pub(crate) struct LowerFloor {
    pub(crate) cluster_id: ClusterId,
    pub(crate) from: Floor,
    pub(crate) to: FencingToken,
    pub(crate) resets: u64,
}

/// The size of a request with these mutations.
pub(crate) fn request_bytes(mutations: &[CheckedMutation]) -> usize {
    OVERHEAD_BYTES + mutations.iter().map(|it| OVERHEAD_BYTES + it.bytes()).sum::<usize>()
}

impl Request {
    /// The size that counts against the limits of the queue and of a transaction.
    pub(crate) fn bytes(&self) -> usize {
        let entries =
            self.restored_entries().iter().map(|BackupEntry { resource, entry, .. }| {
                OVERHEAD_BYTES + 2 * resource.len() + entry.key.len() + entry.value.len()
            });
        request_bytes(self.mutations()) + entries.sum::<usize>()
    }

    fn restored_entries(&self) -> &[BackupEntry] {
        if let Self::Restore(Restore { step: RestoreStep::Part(entries), .. }) = self {
            entries
        } else {
            &[]
        }
    }

    pub(crate) fn mutations(&self) -> &[CheckedMutation] {
        if let Self::Write(write, ..) = self { &write.mutations } else { &[] }
    }

    /// Whether the request adds no value data to the store.
    pub(crate) fn adds_no_data(&self) -> bool {
        self.restored_entries().is_empty()
            && self.mutations().iter().all(|mutation| mutation.kind == MutationKind::Delete)
    }

    /// The request's resource. Empty for a store-wide request.
    pub(crate) fn resource(&self) -> &str {
        match self {
            Self::Write(write, ..) => write.resource.as_str(),
            Self::Raise { resource, .. } | Self::Reset(Reset { resource, .. }) => resource,
            Self::Adopt { .. }
            | Self::Prune(..)
            | Self::LowerFloor(_)
            | Self::Restore(_)
            | Self::Counter(_) => "",
        }
    }

    /// The request's token or floor. The smallest token if it has neither.
    pub(crate) fn token(&self) -> FencingToken {
        const SMALLEST: FencingToken = FencingToken::new(1).expect("1 is not 0");
        match self {
            Self::Write(write, ..) => write.token,
            Self::Raise { token, .. }
            | Self::Adopt { first_token: token, .. }
            | Self::Prune(Prune { floor: token, .. })
            | Self::LowerFloor(LowerFloor { to: token, .. })
            | Self::Restore(Restore { step: RestoreStep::Finish { floor: token, .. }, .. })
            | Self::Reset(Reset { to: token, .. }) => *token,
            Self::Restore(_) | Self::Counter(_) => SMALLEST,
        }
    }

    pub(super) const fn confirmation(&self) -> Confirmation {
        match self {
            Self::Write(_, confirmation, _) | Self::Raise { confirmation, .. } => *confirmation,
            _ => Confirmation::Unneeded,
        }
    }

    /// 0 if the request has no sequence.
    pub(crate) fn sequence(&self) -> u64 {
        if let Self::Write(write, ..) = self { write.sequence } else { 0 }
    }
}

/// The response to an accepted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteResult {
    /// The resource's high-water mark after the request.
    pub mark: Mark,
    /// The resource's revision after the request. A retry gets the same number again.
    pub revision: u64,
}

impl WriteResult {
    /// The result of a store-wide request.
    pub(crate) const NONE: Self = Self { mark: Mark::NONE, revision: 0 };
}

/// What an engine returns for an accepted request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RequestResult {
    Write(WriteResult),
    Prune(PruneResult),
    Restore { discarded: u64 },
}

impl RequestResult {
    pub(crate) fn into_write(self) -> WriteResult {
        if let Self::Write(result) = self { result } else { WriteResult::NONE }
    }

    pub(crate) fn into_prune(self) -> PruneResult {
        let Self::Prune(result) = self else { unreachable!("the request was a prune") };
        result
    }
}

pub(crate) type Outcome<T = WriteResult> = Result<T, StoreRefusal>;
