//! The rules of the store, as a pure function. It takes the stored state and a request, and returns
//! the answer and the changes to store. Every storage engine uses this function, so all engines
//! give the same answers.
//!
//! Every read and write passes three checks: the cluster it names, the store's [`Floor`], and the
//! resource's [`Mark`]. Then all its mutations are checked before the first is applied. So a
//! refused request leaves no change in the transaction that it shares with others.

pub(crate) mod answer;
pub(crate) mod mutations;

use leasehold_fence::{Admission, Floor, Mark, Stale};
use leasehold_types::{
    CheckedMutation, CheckedWrite, ClusterId, FencingToken, MutationKind, StoreRefusal,
};

use crate::fault::StorageFault;
use crate::rules::answer::StoredAnswer;
use crate::rules::mutations::{ValueStat, ValueStats, check};

#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// Raise the mark and change data.
    Write(CheckedWrite),
    /// Raise the mark only. A read with a token needs this.
    Raise { resource: String, token: FencingToken, cluster_id: Option<ClusterId> },
    /// Follow another lease cluster, and refuse all tokens before its first one.
    Adopt { cluster_id: ClusterId, first_token: FencingToken },
    /// Set a mark back that no lease has set.
    Reset(Reset),
}

/// A mark that is set back.
///
/// The operator has first read `resets` and `from`, and then acquired the resource with the token
/// `to`. If neither has changed since then, the resource was locked all the time. So every token
/// that the store has accepted is smaller than `to`.
#[derive(Clone, Debug)]
pub(crate) struct Reset {
    pub(crate) resource: String,
    /// The mark that locks everybody out.
    pub(crate) from: Mark,
    /// The token that becomes the mark.
    pub(crate) to: FencingToken,
    /// How many marks had been reset before `to` was granted.
    pub(crate) resets: u64,
}

/// Bytes that are added to the size of each request and of each mutation, for their cost beyond
/// keys and values.
const OVERHEAD_BYTES: usize = 256;

impl Request {
    /// The size that counts against the limits of the queue and of a transaction.
    pub(crate) fn bytes(&self) -> usize {
        OVERHEAD_BYTES
            + match self {
                Self::Write(write) => write.mutations.iter().map(bytes_of).sum(),
                Self::Raise { .. } | Self::Adopt { .. } | Self::Reset(_) => 0,
            }
    }

    /// Empty if the request concerns no single resource.
    pub(crate) fn resource(&self) -> &str {
        match self {
            Self::Write(write) => write.resource.as_str(),
            Self::Raise { resource, .. } | Self::Reset(Reset { resource, .. }) => resource,
            Self::Adopt { .. } => "",
        }
    }

    pub(crate) fn token(&self) -> FencingToken {
        match self {
            Self::Write(write) => write.token,
            Self::Raise { token, .. }
            | Self::Adopt { first_token: token, .. }
            | Self::Reset(Reset { to: token, .. }) => *token,
        }
    }

    fn cluster_id(&self) -> Option<&ClusterId> {
        match self {
            Self::Write(write) => write.cluster_id.as_ref(),
            Self::Raise { cluster_id, .. } => cluster_id.as_ref(),
            Self::Adopt { cluster_id, .. } => Some(cluster_id),
            Self::Reset(_) => None,
        }
    }
}

fn bytes_of(mutation: &CheckedMutation) -> usize {
    let value = match &mutation.kind {
        MutationKind::Put(value) | MutationKind::Append(value) => value.len(),
        MutationKind::Delete => 0,
    };
    OVERHEAD_BYTES + mutation.key.len() + value
}

/// The answer to an accepted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteResult {
    /// The resource's mark after the request.
    pub mark: Mark,
    /// The resource's revision after the request. A retry gets the same number again.
    pub revision: u64,
}

pub(crate) type Outcome = Result<WriteResult, StoreRefusal>;

/// Limits that apply to every request. They are fixed while the store runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) resources_max: u64,
}

/// Stored facts about the store as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Metadata {
    /// The lease cluster that the store belongs to; `None` until one is known.
    pub(crate) cluster_id: Option<ClusterId>,
    /// Every write gets a larger revision than this, even if its resource's record has a smaller
    /// one.
    pub(crate) first_revision: u64,
    /// Number of resources that have a [`Mark`].
    pub(crate) resources: u64,
    /// The smallest token that is accepted, for any resource.
    pub(crate) floor: Floor,
    /// How many marks were set back since the store was created.
    pub(crate) resets: u64,
}

/// Stored facts about one resource, without its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) mark: Mark,
    /// Counts the accepted writes. It only grows, so that no version of a value ever comes back.
    pub(crate) revision: u64,
    /// The answer to the write that set the mark, kept for retries.
    pub(crate) answer: StoredAnswer,
}

impl Record {
    /// The record of a resource without a mark.
    pub(crate) const NONE: Self =
        Self { mark: Mark::NONE, revision: 0, answer: StoredAnswer::Nothing };
}

#[derive(Debug)]
pub(crate) enum Decision<'a> {
    /// Give this answer. Nothing changes.
    Answer(Outcome),
    /// Store these changes, then answer with their `outcome`.
    Effect(Effect<'a>),
}

/// The changes of one request, which an engine stores atomically.
#[derive(Debug)]
pub(crate) struct Effect<'a> {
    pub(crate) outcome: Outcome,
    /// The new record of the resource; `None` if it stays as it is.
    pub(crate) record: Option<Record>,
    /// The write whose mutations are applied, and the versions and lengths of its values
    /// afterwards.
    pub(crate) values: Option<(&'a CheckedWrite, ValueStats<'a>)>,
    /// The cluster that the store belongs to from now on; `None` if that does not change.
    pub(crate) cluster_id: Option<&'a ClusterId>,
    /// The floor from now on.
    pub(crate) floor: Floor,
    /// The token that a mark is set back to, if this is a reset.
    pub(crate) reset_to: Option<FencingToken>,
}

/// Decides whether a request is accepted, and what it changes. `find` looks up a key of the
/// request's resource.
///
/// # Errors
/// A fault of the storage, or a damaged record.
pub(crate) fn decide<'a>(
    rules: Rules,
    metadata: &Metadata,
    record: &Record,
    request: &'a Request,
    find: impl FnMut(&str) -> Result<Option<ValueStat>, StorageFault>,
) -> Result<Decision<'a>, StorageFault> {
    if let Request::Adopt { cluster_id, first_token } = request {
        return Ok(Decision::Effect(adopt(metadata, cluster_id, *first_token)));
    }
    if let Request::Reset(request) = request {
        return Ok(reset(metadata, record, request));
    }
    let admitted = pass_cluster(metadata.cluster_id.as_ref(), request.cluster_id())
        .and_then(|()| metadata.floor.admit(request.token()).map_err(refusal_of))
        .and_then(|()| admit(record.mark, request).map_err(refusal_of));
    let mark = match admitted {
        Err(refusal) => return Ok(Decision::Answer(Err(refusal))),
        Ok(Admission::Repeat) => return repeat(request.resource(), record).map(Decision::Answer),
        Ok(Admission::Accept(mark)) => mark,
    };
    let limit = rules.resources_max;
    if record.mark == Mark::NONE && metadata.resources >= limit {
        return Ok(Decision::Answer(Err(StoreRefusal::TooManyResources { limit })));
    }
    let before = record.revision.max(metadata.first_revision);
    let mut new = Record { mark, revision: before, answer: StoredAnswer::Nothing };
    let mut change = Effect {
        outcome: Ok(WriteResult { mark, revision: before }),
        record: None,
        values: None,
        cluster_id: request.cluster_id().filter(|_| metadata.cluster_id.is_none()),
        floor: metadata.floor,
        reset_to: None,
    };
    if let Request::Write(write) = request {
        let next = before.checked_add(1);
        let revision = next.ok_or(StorageFault::Exhausted { counter: "revision" })?;
        new.answer = match check(&write.mutations, revision, find)? {
            Ok(stats) => {
                change.outcome = Ok(WriteResult { mark, revision });
                (change.values, new.revision) = (Some((write, stats)), revision);
                StoredAnswer::Written { revision }
            }
            Err(refusal) => {
                change.outcome = Err(refusal.clone().into());
                StoredAnswer::Refused(refusal)
            }
        };
        if write.sequence == 0 {
            // A write without a sequence is never retried, so its answer is not kept.
            new.answer = StoredAnswer::Nothing;
        }
    }
    if mark == record.mark {
        // The answer to the write that set the mark.
        new.answer = record.answer.clone();
    }
    change.record = (new.mark != record.mark || change.values.is_some()).then_some(new);
    Ok(Decision::Effect(change))
}

fn reset<'a>(metadata: &Metadata, record: &Record, request: &Reset) -> Decision<'a> {
    let Reset { resource, from, to, resets } = request;
    if let Err(stale) = metadata.floor.admit(*to) {
        return Decision::Answer(Err(refusal_of(stale)));
    }
    let mark = Mark::new(*to, 0);
    if record.mark != *from || metadata.resets != *resets || mark >= *from {
        let (mark_token, mark_sequence) = record.mark.to_parts();
        let resource = resource.clone();
        return Decision::Answer(Err(StoreRefusal::MarkChanged {
            resource,
            mark_token,
            mark_sequence,
        }));
    }
    Decision::Effect(Effect {
        outcome: Ok(WriteResult { mark, revision: record.revision }),
        record: Some(Record { mark, revision: record.revision, answer: StoredAnswer::Nothing }),
        values: None,
        cluster_id: None,
        floor: metadata.floor,
        reset_to: Some(*to),
    })
}

/// The marks stay. They are below the new floor, so they refuse nothing more than it does.
fn adopt<'a>(
    metadata: &Metadata,
    cluster_id: &'a ClusterId,
    first_token: FencingToken,
) -> Effect<'a> {
    Effect {
        outcome: Ok(WriteResult { mark: Mark::NONE, revision: 0 }),
        record: None,
        values: None,
        cluster_id: Some(cluster_id).filter(|id| metadata.cluster_id.as_ref() != Some(*id)),
        floor: metadata.floor.raised_to(Floor::new(first_token.get())),
        reset_to: None,
    }
}

fn admit(mark: Mark, request: &Request) -> Result<Admission, Stale> {
    match request {
        Request::Write(write) => mark.admit(write.token, write.sequence),
        Request::Raise { .. } | Request::Adopt { .. } | Request::Reset(_) => {
            mark.raise(request.token()).map(Admission::Accept)
        }
    }
}

fn repeat(resource: &str, record: &Record) -> Result<Outcome, StorageFault> {
    let mark = record.mark;
    match &record.answer {
        StoredAnswer::Written { revision } => Ok(Ok(WriteResult { mark, revision: *revision })),
        StoredAnswer::Refused(refusal) => Ok(Err(refusal.clone().into())),
        StoredAnswer::Nothing => {
            let what = format!(
                "the row of {resource:?} lacks the answer to write {mark} (token, sequence)"
            );
            Err(StorageFault::damaged(what))
        }
    }
}

/// Refuses a request that names another cluster than the store's. A request without a cluster id is
/// accepted.
pub(crate) fn pass_cluster(
    pinned: Option<&ClusterId>,
    presented: Option<&ClusterId>,
) -> Result<(), StoreRefusal> {
    match (pinned, presented) {
        (Some(pinned), Some(presented)) if pinned != presented => Err(StoreRefusal::WrongCluster {
            presented: presented.to_string(),
            cluster_id: pinned.to_string(),
        }),
        _ => Ok(()),
    }
}

fn refusal_of(stale: Stale) -> StoreRefusal {
    match stale {
        Stale::Token { presented, mark } => {
            let (mark_token, mark_sequence) = mark.to_parts();
            StoreRefusal::StaleToken { token: presented.get(), mark_token, mark_sequence }
        }
        Stale::Sequence { presented, mark } => {
            let (mark_token, mark_sequence) = mark.to_parts();
            StoreRefusal::StaleSequence { sequence: presented, mark_token, mark_sequence }
        }
        Stale::BelowFloor { presented, floor } => {
            StoreRefusal::BelowFloor { token: presented.get(), floor: floor.get() }
        }
    }
}
