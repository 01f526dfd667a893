//! The rules of the store, as a pure function. It takes the stored state and a request, and returns
//! the answer and the changes to store. Every engine uses this function, so all engines give the
//! same answers.
//!
//! Every read and write passes three checks: the cluster it names, the store's [`Floor`], and the
//! resource's high-water [`Mark`]. Then all its mutations are checked before the first is applied.
//! So a refused request leaves no change in the transaction that it shares with others.

pub(crate) mod answer;
pub(crate) mod mutations;
mod query;
mod request;

pub(crate) use query::Query;
pub use query::{Entry, Page};
pub use request::WriteResult;
pub(crate) use request::{Outcome, Request, Reset};

use leasehold_fence::{Admission, Floor, Mark, Stale};
use leasehold_limits::table::STORE_RESOURCES;
use leasehold_types::{CheckedWrite, ClusterId, FencingToken, StoreRefusal};

use crate::fault::StorageFault;
use answer::StoredAnswer;
use mutations::{ValueStat, ValueStats, check};

/// Stored facts about the store as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Metadata {
    /// The lease cluster that the store belongs to; `None` until one is known.
    pub(crate) cluster_id: Option<ClusterId>,
    /// Every write gets a larger revision than this, even if its resource's record has a smaller
    /// one.
    pub(crate) first_revision: u64,
    /// Number of resources that have a [`Mark`].
    pub(crate) resources: u64,
    pub(crate) floor: Floor,
    /// How many marks were set back since the store was created.
    pub(crate) resets: u64,
}

/// Stored facts about one resource, without its values. The default is that of an unknown resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) mark: Mark,
    /// Counts the accepted writes. It only grows, so that no version of a value ever comes back.
    pub(crate) revision: u64,
    pub(crate) answer: StoredAnswer,
    /// The number of the caller for which the resource counts. 0 if the engine does not count.
    pub(crate) creator: u64,
}

impl Record {
    /// Decodes token, sequence, revision, creator and answer. `None` if they are damaged.
    pub(crate) fn decode(row: (u64, u64, u64, u64, &[u8])) -> Option<Self> {
        let (token, sequence, revision, creator, answer) = row;
        let (mark, answer) =
            (Mark::from_parts(token, sequence)?, StoredAnswer::from_bytes(answer)?);
        Some(Self { mark, revision, answer, creator })
    }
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
    /// The metadata from now on.
    pub(crate) metadata: Metadata,
    /// The new record of the resource; `None` if it stays as it is.
    pub(crate) record: Option<Record>,
    /// The write whose mutations are applied, and the versions and lengths of its values
    /// afterwards.
    pub(crate) values: Option<(&'a CheckedWrite, ValueStats<'a>)>,
}

/// Decides whether a request is accepted, and what it changes. `find` looks up a key of the
/// request's resource.
///
/// # Errors
/// A fault of the storage, or a damaged record.
pub(crate) fn decide<'a>(
    resources_max: usize,
    metadata: &Metadata,
    record: &Record,
    request: &'a Request,
    find: impl FnMut(&str) -> Result<Option<ValueStat>, StorageFault>,
) -> Result<Decision<'a>, StorageFault> {
    let cluster_id = match request {
        Request::Write(CheckedWrite { cluster_id, .. }) | Request::Raise { cluster_id, .. } => {
            cluster_id.as_ref()
        }
        Request::Adopt { cluster_id, first_token } => {
            return Ok(adopt(metadata, cluster_id, *first_token));
        }
        Request::Reset(request) => return Ok(reset(metadata, record, request)),
    };
    let admission = check_cluster(metadata.cluster_id.as_ref(), cluster_id)
        .and_then(|()| metadata.floor.admit(request.token()).map_err(refusal_of))
        .and_then(|()| record.mark.admit(request.token(), request.sequence()).map_err(refusal_of));
    let mark = match admission {
        Err(refusal) => return Ok(Decision::Answer(Err(refusal))),
        Ok(Admission::Repeat) => return repeat(request.resource(), record).map(Decision::Answer),
        Ok(Admission::Accept(mark)) => mark,
    };
    let mut metadata = metadata.clone();
    if record.mark == Mark::NONE {
        if metadata.resources >= resources_max as u64 {
            let reached = STORE_RESOURCES.with(resources_max).reached();
            return Ok(Decision::Answer(Err(StoreRefusal::TooManyResources { reached })));
        }
        metadata.resources += 1;
    }
    metadata.cluster_id = metadata.cluster_id.or_else(|| cluster_id.cloned());
    let before = record.revision.max(metadata.first_revision);
    let mut new = Record { mark, revision: before, answer: StoredAnswer::Nothing, ..*record };
    let (mut outcome, mut values) = (Ok(WriteResult { mark, revision: before }), None);
    if let Request::Write(write) = request {
        let revision = before.checked_add(1).ok_or(StorageFault::Exhausted("revision"))?;
        new.answer = match check(&write.mutations, revision, find)? {
            Ok(stats) => {
                outcome = Ok(WriteResult { mark, revision });
                (values, new.revision) = (Some((write, stats)), revision);
                StoredAnswer::Written { revision }
            }
            Err(refusal) => {
                outcome = Err(refusal.clone().into());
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
    let record = (new.mark != record.mark || values.is_some()).then_some(new);
    Ok(Decision::Effect(Effect { outcome, metadata, record, values }))
}

fn reset<'a>(metadata: &Metadata, record: &Record, request: &Reset) -> Decision<'a> {
    let Reset { resource, from, to, resets } = request;
    if let Err(stale) = metadata.floor.admit(*to) {
        return Decision::Answer(Err(refusal_of(stale)));
    }
    let mark = Mark::new(*to, 0);
    if record.mark != *from || metadata.resets != *resets || mark >= *from {
        let (resource, (mark_token, mark_sequence)) = (resource.clone(), record.mark.to_parts());
        let refusal = StoreRefusal::MarkChanged { resource, mark_token, mark_sequence };
        return Decision::Answer(Err(refusal));
    }
    Decision::Effect(Effect {
        outcome: Ok(WriteResult { mark, revision: record.revision }),
        metadata: Metadata { resets: metadata.resets + 1, ..metadata.clone() },
        record: Some(Record { mark, answer: StoredAnswer::Nothing, ..*record }),
        values: None,
    })
}

/// The marks stay. They are below the new floor, so they refuse nothing more than it does.
fn adopt<'a>(metadata: &Metadata, cluster: &ClusterId, first_token: FencingToken) -> Decision<'a> {
    let floor = metadata.floor.raised_to(Floor::new(first_token.get()));
    let metadata = Metadata { cluster_id: Some(cluster.clone()), floor, ..*metadata };
    let outcome = Ok(WriteResult { mark: Mark::NONE, revision: 0 });
    Decision::Effect(Effect { outcome, metadata, record: None, values: None })
}

fn repeat(resource: &str, record: &Record) -> Result<Outcome, StorageFault> {
    let mark = record.mark;
    match &record.answer {
        StoredAnswer::Written { revision } => Ok(Ok(WriteResult { mark, revision: *revision })),
        StoredAnswer::Refused(refusal) => Ok(Err(refusal.clone().into())),
        StoredAnswer::Nothing => Err(StorageFault::Damaged(format!(
            "the row of {resource:?} lacks the answer to write {mark} (token, sequence)"
        ))),
    }
}

/// Refuses a request that names another cluster than the store's. A request without a cluster id is
/// accepted.
pub(crate) fn check_cluster(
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
