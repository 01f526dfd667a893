//! The reference model of the store, for its tests and its fuzz target.

use std::collections::BTreeMap;

use leasehold_fence::Mark;
use leasehold_limits::table::STORE_RESOURCES;
use leasehold_types::{CheckedMutation, CheckedWrite, ClusterId, MutationKind, StoreRefusal};
use redb::ReadableTable;

use crate::engine::Counters;
use crate::engine::redb::snapshot::Snapshot;
use crate::engine::redb::storage::Storage;
use crate::rules::answer::{DataRefusal, StoredAnswer, checksum};
use crate::rules::{Confirmation, LowerFloor, Outcome, Request, Reset, WriteResult};

/// The whole content of a store, to compare it with another store or with the model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) marks: Vec<(String, u64, u64, u64, Vec<u8>)>,
    pub(crate) values: Vec<(String, String, u64, u64, Vec<u8>)>,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) revision: u64,
    pub(crate) highest_token: u64,
}

pub(crate) fn contents(storage: &Storage) -> Contents {
    let snapshot = Snapshot::take(&storage.database.read()).expect("reads");
    let marks = snapshot.marks.iter().expect("reads").map(|row| {
        let (resource, mark) = row.expect("reads");
        let (token, sequence, revision, _, answer) = mark.value();
        (resource.value().to_owned(), token, sequence, revision, answer.to_vec())
    });
    let values = snapshot.values.iter().expect("reads").map(|row| {
        let (place, value) = row.expect("reads");
        let (resource, key) = place.value();
        let entry = snapshot.entry(resource, key, value.value()).expect("reads");
        (resource.to_owned(), entry.key, entry.version, entry.token, entry.value.to_vec())
    });
    let (marks, values) = (marks.collect(), values.collect());
    let Counters { cluster_id, revision, highest_token, .. } = snapshot.counters().expect("reads");
    Contents { marks, values, cluster_id, revision, highest_token }
}

pub(crate) fn mark(token: u64, sequence: u64) -> Mark {
    Mark::from_parts(token, sequence).expect("tests make no damaged mark")
}

pub(crate) fn stale_token(presented: u64, mark_token: u64, mark_sequence: u64) -> Outcome {
    Err(StoreRefusal::StaleToken { token: presented, mark_token, mark_sequence })
}

pub(crate) fn below_floor(token: u64, floor: u64) -> Outcome {
    Err(StoreRefusal::BelowFloor { token, floor })
}

/// The model's data about one resource.
#[derive(Clone, Debug, Default)]
struct ResourceModel {
    token: u64,
    sequence: u64,
    revision: u64,
    /// The outcome of the write that set the high-water mark.
    outcome: Option<Outcome>,
    /// The mutations of the write that set the high-water mark.
    mutations: Vec<CheckedMutation>,
    /// Version, token and bytes of every key.
    values: BTreeMap<String, (u64, u64, Vec<u8>)>,
}

/// A naive model. It copies everything before a request, and restores the copy if the request is
/// refused.
#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    resources: BTreeMap<String, ResourceModel>,
    cluster_id: Option<ClusterId>,
    pub(crate) writes: u64,
    /// The revision of an unknown or pruned resource.
    pub(crate) first_revision: u64,
    /// All floors that were ever set, each with its prefix.
    floors: Vec<(String, u64)>,
    highest_token: u64,
    pub(crate) resets: u64,
    pub(crate) resources_max: Option<usize>,
}

impl Model {
    /// A store that is bound to the cluster "home".
    pub(crate) fn new() -> Self {
        Self { cluster_id: ClusterId::new("home").ok(), ..Self::default() }
    }

    pub(crate) fn floor_of(&self, resource: &str) -> u64 {
        let matching = self.floors.iter().filter(|(prefix, _)| resource.starts_with(prefix));
        matching.map(|(_, floor)| *floor).max().unwrap_or(0)
    }

    fn prune(&mut self, prefix: &str, floor: u64) {
        self.floors.push((prefix.to_owned(), floor));
        self.resources.retain(|name, known| {
            let stays =
                !name.starts_with(prefix) || known.token >= floor || !known.values.is_empty();
            if !stays {
                self.first_revision = self.first_revision.max(known.revision);
            }
            stays
        });
    }

    fn reset(&mut self, reset: &Reset) -> Outcome {
        let Reset { resource, from, to, resets } = reset;
        if to.get() < self.floor_of(resource) {
            return below_floor(to.get(), self.floor_of(resource));
        }
        let known = self.resources.entry(resource.clone()).or_default();
        let mark = (known.token, known.sequence);
        if mark != from.to_parts() || *resets != self.resets || (to.get(), 0) >= mark {
            let (mark_token, mark_sequence) = mark;
            if mark == (0, 0) {
                self.resources.remove(resource);
            }
            let resource = resource.clone();
            return Err(StoreRefusal::MarkChanged { resource, mark_token, mark_sequence });
        }
        (known.token, known.sequence, known.outcome) = (to.get(), 0, None);
        known.values.values_mut().for_each(|value| value.1 = value.1.min(to.get()));
        let revision = known.revision;
        self.resets += 1;
        self.highest_token = self.resources.values().map(|known| known.token).max().unwrap_or(0);
        Ok(WriteResult { mark: Mark::new(*to, 0), revision })
    }

    fn lower_floor(&mut self, LowerFloor { from, to, resets, .. }: &LowerFloor) -> Outcome {
        let floor = self.floors.iter().map(|(_, floor)| *floor).max().unwrap_or(0);
        if floor != from.get() || *resets != self.resets || to.get() >= floor {
            return Err(StoreRefusal::FloorChanged { floor });
        }
        self.floors.iter_mut().filter(|it| it.1 == floor).for_each(|it| it.1 = to.get());
        self.resets += 1;
        Ok(WriteResult::NONE)
    }

    pub(crate) fn apply(&mut self, request: &Request) -> Outcome {
        let (name, presented, sequence, mutations, cluster_id) = match request {
            Request::Write(w, ..) => {
                let mutations = Some(&w.mutations[..]);
                (w.resource.as_str(), w.token.get(), w.sequence, mutations, &w.cluster_id)
            }
            Request::Raise { resource, token, cluster_id, .. } => {
                (resource.as_str(), token.get(), 0, None, cluster_id)
            }
            Request::Adopt { cluster_id, first_token, .. } => {
                self.cluster_id = Some(cluster_id.clone());
                self.floors.push((String::new(), first_token.get()));
                return Ok(WriteResult { mark: Mark::NONE, revision: 0 });
            }
            Request::Restore(_) | Request::Counter(_) => unreachable!("it has tests of its own"),
            Request::Reset(reset) => return self.reset(reset),
            Request::LowerFloor(lower) => return self.lower_floor(lower),
            Request::Prune(step) => {
                (&*step.prefix, step.floor.get(), 0, None, &Some(step.cluster_id.clone()))
            }
        };
        if let (Some(pinned), Some(presented)) = (&self.cluster_id, cluster_id)
            && pinned != presented
        {
            let (presented, cluster_id) = (presented.to_string(), pinned.to_string());
            return Err(StoreRefusal::WrongCluster { presented, cluster_id });
        }
        if let Request::Prune(..) = request {
            self.prune(name, presented);
            return Ok(WriteResult::NONE);
        }
        if presented < self.floor_of(name) {
            return below_floor(presented, self.floor_of(name));
        }
        let known = self.resources.get(name).cloned().unwrap_or_default();
        let (mark_token, mark_sequence) = (known.token, known.sequence);
        if presented < mark_token {
            return Err(StoreRefusal::StaleToken { token: presented, mark_token, mark_sequence });
        }
        if presented == mark_token && sequence != 0 && sequence <= mark_sequence {
            return match known.outcome {
                Some(outcome) if sequence == mark_sequence => {
                    match mutations == Some(&known.mutations) {
                        true => outcome,
                        false => Err(StoreRefusal::SequenceReused { token: presented, sequence }),
                    }
                }
                _ => Err(StoreRefusal::StaleSequence { sequence, mark_token, mark_sequence }),
            };
        }
        if let Request::Write(_, confirmation, _) | Request::Raise { confirmation, .. } = request
            && *confirmation != Confirmation::Unneeded
        {
            return stale_token(presented, mark_token, mark_sequence);
        }
        let mut after = known;
        after.revision = after.revision.max(self.first_revision);
        if let Request::Write(CheckedWrite { unchanged_since: Some(since), mutations, .. }, ..) =
            request
        {
            // A missing key may have been deleted by the last write.
            let changed_at = |it: &CheckedMutation| match (after.values.get(&it.key), &it.kind) {
                (Some(value), _) => value.0,
                (None, MutationKind::Delete) => 0,
                (None, _) => after.revision,
            };
            if mutations.iter().any(|it| changed_at(it) > *since) {
                return Err(StoreRefusal::ConcurrentWrite { revision: after.revision });
            }
        }
        if mark_token == 0 && self.resources_max == Some(self.resources.len()) {
            let reached = STORE_RESOURCES.with(self.resources.len()).reached();
            return Err(StoreRefusal::TooManyResources { reached });
        }
        if presented > mark_token {
            (after.token, after.sequence, after.outcome) = (presented, 0, None);
        }
        after.sequence = after.sequence.max(sequence);
        let outcome = self.judge(&mut after, presented, mutations);
        if sequence != 0 {
            (after.outcome, after.mutations) =
                (Some(outcome.clone()), mutations.unwrap_or_default().into());
        }
        self.highest_token = self.highest_token.max(after.token);
        // The store writes a row only if the mark was raised or a write was applied. Without a row,
        // the next write still skips to `first_revision`.
        let is_raised = (after.token, after.sequence) != (mark_token, mark_sequence);
        if is_raised || (mutations.is_some() && outcome.is_ok()) {
            self.resources.insert(name.to_owned(), after);
        }
        outcome
    }

    fn judge(
        &mut self,
        after: &mut ResourceModel,
        presented: u64,
        mutations: Option<&[CheckedMutation]>,
    ) -> Outcome {
        if let Some(mutations) = mutations {
            let (revision, copy) = (after.revision + 1, after.values.clone());
            for (at, mutation) in mutations.iter().enumerate() {
                if let Err(refusal) = step(&mut after.values, at, mutation, revision, presented) {
                    after.values = copy;
                    return Err(refusal);
                }
            }
            after.revision = revision;
            self.writes += 1;
        }
        Ok(WriteResult { mark: mark(after.token, after.sequence), revision: after.revision })
    }

    /// The model's data, as [`Contents`].
    pub(crate) fn contents(&self) -> Contents {
        let mut contents = Contents {
            cluster_id: self.cluster_id.clone(),
            revision: self.writes,
            highest_token: self.highest_token,
            ..Contents::default()
        };
        for (name, known) in &self.resources {
            let answer = remembered(known.outcome.as_ref(), checksum(&known.mutations)).to_bytes();
            let row = (name.clone(), known.token, known.sequence, known.revision, answer);
            contents.marks.push(row);
            for (key, (version, token, bytes)) in &known.values {
                let row = (name.clone(), key.clone(), *version, *token, bytes.clone());
                contents.values.push(row);
            }
        }
        contents
    }
}

fn step(
    values: &mut BTreeMap<String, (u64, u64, Vec<u8>)>,
    at: usize,
    mutation: &CheckedMutation,
    revision: u64,
    token: u64,
) -> Result<(), StoreRefusal> {
    let actual_version = values.get(&mutation.key).map_or(0, |value| value.0);
    if let Some(expected_version) = mutation.expected_version
        && expected_version != actual_version
    {
        let (mutation, key) = (at as u64, mutation.key.clone());
        return Err(StoreRefusal::VersionMismatch {
            mutation,
            key,
            expected_version,
            actual_version,
        });
    }
    match &mutation.kind {
        MutationKind::Put(value) => {
            values.insert(mutation.key.clone(), (revision, token, value.to_vec()));
        }
        MutationKind::Delete => {
            values.remove(&mutation.key);
        }
        MutationKind::Append(value) => {
            let row = values.entry(mutation.key.clone()).or_default();
            (row.0, row.1) = (revision, token);
            row.2.extend_from_slice(value);
        }
    }
    Ok(())
}

fn remembered(outcome: Option<&Outcome>, checksum: u64) -> StoredAnswer {
    match outcome {
        None => StoredAnswer::Nothing,
        Some(Ok(written)) => StoredAnswer::Written { checksum, revision: written.revision },
        Some(Err(StoreRefusal::VersionMismatch {
            mutation,
            key,
            expected_version,
            actual_version,
        })) => StoredAnswer::Refused {
            checksum,
            refusal: DataRefusal::VersionMismatch {
                mutation: *mutation,
                key: key.clone(),
                expected_version: *expected_version,
                actual_version: *actual_version,
            },
        },
        Some(Err(other)) => panic!("{other} is not remembered"),
    }
}
