//! The rules of the store, as a pure function. It takes the stored state and a request, and returns
//! the response and the changes to store. Every engine uses this function, so all engines give the
//! same responses.
//!
//! Every read and write passes four checks: the store's cluster, the resource's [`Floor`], its
//! high-water [`Mark`], and the token's [`Confirmation`]. Then all its mutations are checked before
//! the first is applied. So a refused request does not modify the shared transaction.

pub(crate) mod allowance;
pub(crate) mod answer;
mod counter;
mod entry;
pub(crate) mod mutations;
mod query;
mod request;
mod restore;

pub(crate) use counter::{Comparison, Counter, CounterChange, Published, skip_revisions};
pub(crate) use entry::BackupEntry;
pub use entry::Entry;
pub use query::Page;
pub(crate) use query::{Query, end_of};
pub use request::WriteResult;
pub(crate) use request::{
    Confirmation, LowerFloor, Outcome, Prune, PruneResult, Request, RequestResult, Reset,
    request_bytes,
};
pub(crate) use restore::{Restore, RestoreProgress, RestoreStep};

use leasehold_fence::{Admission, Floor, Mark, Stale};
use leasehold_limits::table::STORE_RESOURCES;
use leasehold_types::{CheckedWrite, ClusterId, FencingToken, StoreRefusal};

use crate::fault::StorageFault;
use answer::{StoredAnswer, checksum};
use mutations::{ValueStat, ValueStats, check, has_concurrent_write};

/// Store-wide metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Metadata {
    /// The lease cluster that the store belongs to; `None` while the store is unbound.
    pub(crate) cluster_id: Option<ClusterId>,
    /// Every write gets a larger revision than this, even if its resource's record has a smaller
    /// one.
    pub(crate) first_revision: u64,
    /// Number of resources that have a [`Mark`].
    pub(crate) resources: u64,
    /// The floor of all resources.
    pub(crate) floor: Floor,
    /// The highest floor of any prefix.
    pub(crate) highest_prefix_floor: Floor,
    /// How many high-water marks were reset and floors were lowered since the store was created.
    pub(crate) resets: u64,
    pub(crate) restore: RestoreProgress,
    pub(crate) counter: Counter,
    /// Identifies a time in which the database cannot have lost a commit. It is not stored.
    pub(crate) run: u64,
}

impl Metadata {
    /// The floor that applies to `token`. `of_prefixes` finds the highest floor among the prefixes
    /// of the resource. It is not called for a token that passes all floors.
    pub(crate) fn floor_for<E>(
        &self,
        token: FencingToken,
        of_prefixes: impl FnOnce() -> Result<Floor, E>,
    ) -> Result<Floor, E> {
        match self.highest_prefix_floor.admit(token) {
            Ok(()) => Ok(self.floor),
            Err(_) => Ok(self.floor.raised_to(of_prefixes()?)),
        }
    }
}

/// The metadata of one resource, without its values. The default represents an unknown resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) mark: Mark,
    /// Counts the accepted writes. It only grows, so that versions are never reused.
    pub(crate) revision: u64,
    pub(crate) answer: StoredAnswer,
    /// The caller whose quota the resource counts against. 0 if the engine has no quotas.
    pub(crate) creator: u64,
}

impl Record {
    /// Decodes token, sequence, revision, creator and response. `None` if they are damaged.
    pub(crate) fn decode(row: (u64, u64, u64, u64, &[u8])) -> Option<Self> {
        let (token, sequence, revision, creator, answer) = row;
        let (mark, answer) =
            (Mark::from_parts(token, sequence)?, StoredAnswer::from_bytes(answer)?);
        Some(Self { mark, revision, answer, creator })
    }
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost each write an allocation")]
pub(crate) enum Decision<'a> {
    /// Respond with this outcome, and store nothing.
    Answer(Outcome),
    /// Store these changes, then answer with their `outcome`.
    Effect(Effect<'a>),
}

impl Decision<'_> {
    /// Accepts a store-wide request.
    fn store_wide(metadata: Metadata) -> Self {
        Self::store_wide_after_loss(metadata, false)
    }

    fn store_wide_after_loss(metadata: Metadata, skips_revisions: bool) -> Self {
        let outcome = Ok(WriteResult::NONE);
        Self::Effect(Effect { outcome, metadata, record: None, values: None, skips_revisions })
    }
}

/// The changes of one request, which an engine stores atomically.
#[derive(Debug)]
pub(crate) struct Effect<'a> {
    pub(crate) outcome: Outcome,
    /// The new metadata.
    pub(crate) metadata: Metadata,
    /// The new record of the resource; `None` if it stays as it is.
    pub(crate) record: Option<Record>,
    /// The write whose mutations are applied, and the versions and lengths of its values
    /// afterwards.
    pub(crate) values: Option<(&'a CheckedWrite, ValueStats<'a>)>,
    /// Whether the engine must [skip revisions](skip_revisions). Only it knows the highest one.
    pub(crate) skips_revisions: bool,
}

/// Decides whether a request is accepted, and what it changes. `floor` is from
/// [`Metadata::floor_for`], and `find` looks up a key of the request's resource. The engine
/// completes an accepted [`Prune`] or [`LowerFloor`], because only it knows the prefixes' floors.
/// It also changes the rows for an accepted [`Restore`].
///
/// # Errors
/// A fault of the storage, or a damaged record.
pub(crate) fn decide<'a>(
    resources_max: usize,
    metadata: &Metadata,
    (floor, record): (Floor, &Record),
    request: &'a Request,
    mut find: impl FnMut(&str) -> Result<Option<ValueStat>, StorageFault>,
) -> Result<Decision<'a>, StorageFault> {
    let cluster_id = match request {
        Request::Write(CheckedWrite { cluster_id, .. }, ..) | Request::Raise { cluster_id, .. } => {
            cluster_id.as_ref()
        }
        Request::Prune(prune) => Some(&prune.cluster_id),
        Request::LowerFloor(lower) => Some(&lower.cluster_id),
        Request::Counter(change) => Some(&change.cluster_id),
        Request::Reset(_) => None,
        Request::Adopt { cluster_id, first_token, counter_id, is_new_cluster } => {
            return Ok(adopt(metadata, (cluster_id, *first_token), *counter_id, *is_new_cluster));
        }
        Request::Restore(step) => return Ok(restore(metadata, step)),
    };
    if let Err(refusal) = check_cluster(metadata.cluster_id.as_ref(), cluster_id) {
        return Ok(Decision::Answer(Err(refusal)));
    }
    let token = request.token();
    let admission = match (request, floor.admit(token)) {
        (Request::Prune(..), _) => return Ok(prune(metadata, token)),
        (Request::LowerFloor(request), _) => return Ok(lower_floor(metadata, request)),
        (Request::Counter(change), _) => return Ok(change_counter(metadata, change)),
        (_, Err(stale)) => Err(stale),
        (Request::Reset(request), Ok(())) => return Ok(reset(metadata, record, request)),
        (_, Ok(())) => record.mark.admit(token, request.sequence()),
    };
    let mark = match admission {
        Err(stale) => return Ok(Decision::Answer(Err(refusal_of(stale)))),
        Ok(Admission::Repeat) => return decide_retry(request, record).map(Decision::Answer),
        Ok(Admission::Accept(mark)) => mark,
    };
    if !request.confirmation().holds_in(metadata.run) {
        let unconfirmed = Stale::Token { presented: token, mark: record.mark };
        return Ok(Decision::Answer(Err(refusal_of(unconfirmed))));
    }
    let before = record.revision.max(metadata.first_revision);
    if let Request::Write(write, ..) = request
        && has_concurrent_write(write, before, &mut find)?
    {
        return Ok(Decision::Answer(Err(StoreRefusal::ConcurrentWrite { revision: before })));
    }
    let mut metadata = metadata.clone();
    if record.mark == Mark::NONE {
        if metadata.resources >= resources_max as u64 {
            let reached = STORE_RESOURCES.with(resources_max).reached();
            return Ok(Decision::Answer(Err(StoreRefusal::TooManyResources { reached })));
        }
        metadata.resources += 1;
    }
    let mut new = Record { mark, revision: before, answer: StoredAnswer::Nothing, ..*record };
    let (mut outcome, mut values) = (Ok(WriteResult { mark, revision: before }), None);
    if let Request::Write(write, _, allowance) = request {
        let revision = before.checked_add(1).ok_or(StorageFault::Exhausted("revision"))?;
        let checksum = checksum(&write.mutations);
        new.answer = match check(&write.mutations, revision, &mut find)? {
            Ok(stats) => {
                if let Err(refusal) = allowance.check(write.resource.as_str(), &stats, find)? {
                    return Ok(Decision::Answer(Err(refusal)));
                }
                outcome = Ok(WriteResult { mark, revision });
                (values, new.revision) = (Some((write, stats)), revision);
                StoredAnswer::Written { checksum, revision }
            }
            Err(refusal) => {
                outcome = Err(refusal.clone().into());
                StoredAnswer::Refused { checksum, refusal }
            }
        };
        if write.sequence == 0 {
            // A write without a sequence is never retried, so its response is not kept.
            new.answer = StoredAnswer::Nothing;
        }
    }
    if mark == record.mark {
        // Keeps the stored response to the write that set the high-water mark.
        new.answer = record.answer.clone();
    }
    let record = (new.mark != record.mark || values.is_some()).then_some(new);
    Ok(Decision::Effect(Effect { outcome, metadata, record, values, skips_revisions: false }))
}

fn reset<'a>(metadata: &Metadata, record: &Record, request: &Reset) -> Decision<'a> {
    let Reset { resource, from, to, resets } = request;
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
        skips_revisions: false,
    })
}

fn lower_floor<'a>(metadata: &Metadata, request: &LowerFloor) -> Decision<'a> {
    let (from, to) = (request.from, Floor::new(request.to.get()));
    let highest = metadata.floor.raised_to(metadata.highest_prefix_floor);
    if highest != from || metadata.resets != request.resets || to >= from {
        return Decision::Answer(Err(StoreRefusal::FloorChanged { floor: highest.get() }));
    }
    let floor = if metadata.floor == from { to } else { metadata.floor };
    Decision::store_wide(Metadata { floor, resets: metadata.resets + 1, ..metadata.clone() })
}

/// Binds the store to a cluster. Existing high-water marks stay, and are harmless because they are
/// below the new floor.
fn adopt<'a>(
    metadata: &Metadata,
    (cluster, first_token): (&ClusterId, FencingToken),
    counter_id: u64,
    is_new_cluster: bool,
) -> Decision<'a> {
    if metadata.restore.is_unfinished() {
        return Decision::Answer(Err(StoreRefusal::RestoreUnfinished));
    }
    let floor = metadata.floor.raised_to(Floor::new(first_token.get()));
    let mut adopted = Metadata { cluster_id: Some(cluster.clone()), floor, ..*metadata };
    let is_repeat = adopted == *metadata;
    if !is_repeat {
        adopted.counter = Counter { id: counter_id, ..Counter::default() };
    }
    Decision::store_wide_after_loss(adopted, !is_repeat && !is_new_cluster)
}

fn change_counter<'a>(metadata: &Metadata, change: &CounterChange) -> Decision<'a> {
    if metadata.counter != change.from {
        return Decision::Answer(Err(StoreRefusal::WrongDatabase));
    }
    let changed = match change.to {
        Some(counter) => Metadata { counter, ..metadata.clone() },
        None => Metadata { cluster_id: None, ..*metadata },
    };
    Decision::store_wide_after_loss(changed, change.skips_revisions)
}

/// Decides on one step of a restore. A store is empty if `metadata` counts no resources.
pub(crate) fn restore<'a>(metadata: &Metadata, request: &Restore) -> Decision<'a> {
    let same_cluster = match &metadata.cluster_id {
        Some(own) => check_cluster(Some(own), Some(&request.cluster_id)),
        None => Ok(()),
    };
    let admitted = request.admit(metadata.restore, metadata.resources == 0);
    let restore = match admitted.and_then(|progress| same_cluster.map(|()| progress)) {
        Ok(Some(progress)) => progress,
        done => return Decision::Answer(done.map(|_| WriteResult::NONE)),
    };
    let mut metadata = Metadata { cluster_id: None, restore, ..*metadata };
    if let RestoreStep::Finish { floor, revision } = request.step {
        metadata.cluster_id = Some(request.cluster_id.clone());
        metadata.floor = metadata.floor.raised_to(Floor::new(floor.get()));
        metadata.first_revision = skip_revisions(metadata.first_revision.max(revision), request.id);
        metadata.counter = Counter { id: request.id, ..Counter::default() };
    }
    Decision::store_wide(metadata)
}

fn prune<'a>(metadata: &Metadata, floor: FencingToken) -> Decision<'a> {
    let highest_prefix_floor = metadata.highest_prefix_floor.raised_to(Floor::new(floor.get()));
    Decision::store_wide(Metadata { highest_prefix_floor, ..metadata.clone() })
}

fn decide_retry(
    request: &Request,
    Record { mark, answer, .. }: &Record,
) -> Result<Outcome, StorageFault> {
    let (first, outcome) = match answer {
        StoredAnswer::Written { checksum, revision } => {
            (checksum, Ok(WriteResult { mark: *mark, revision: *revision }))
        }
        StoredAnswer::Refused { checksum, refusal } => (checksum, Err(refusal.clone().into())),
        StoredAnswer::Nothing => {
            return Err(StorageFault::Damaged(format!(
                "the row of {:?} has no stored response for write {mark} (token, sequence)",
                request.resource()
            )));
        }
    };
    let (token, sequence) = mark.to_parts();
    let is_same = *first == checksum(request.mutations());
    Ok(if is_same { outcome } else { Err(StoreRefusal::SequenceReused { token, sequence }) })
}

/// Fails if the store is unbound, or if the request specifies a different cluster.
pub(crate) fn check_cluster(
    own: Option<&ClusterId>,
    presented: Option<&ClusterId>,
) -> Result<(), StoreRefusal> {
    match (own.ok_or(StoreRefusal::Unbound)?, presented) {
        (own, Some(presented)) if own != presented => Err(StoreRefusal::WrongCluster {
            presented: presented.to_string(),
            cluster_id: own.to_string(),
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
