//! A naive model of the store: maps, which are copied before each request and restored if the
//! request is refused.

use std::collections::BTreeMap;

use leasehold_fence::Mark;
use leasehold_limits::table::STORE_RESOURCES;
use leasehold_store::WriteResult;
use leasehold_store::fuzz::StoreRequest;
use leasehold_types::{CheckedMutation, ClusterId, MutationKind, StoreRefusal};

type Outcome = Result<WriteResult, StoreRefusal>;
/// The version, the token and the bytes of a stored value.
type Value = (u64, u64, Vec<u8>);

/// The state of one resource.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResourceModel {
    pub(crate) mark: (u64, u64),
    /// The write that set the mark and its response, if this write had a sequence.
    answer: Option<(Vec<CheckedMutation>, Outcome)>,
    revision: u64,
    pub(crate) values: BTreeMap<String, Value>,
}

#[derive(Debug)]
pub(crate) struct Model {
    pub(crate) resources: BTreeMap<String, ResourceModel>,
    pub(crate) cluster_id: Option<ClusterId>,
    /// Accepted writes.
    pub(crate) revision: u64,
    pub(crate) floor: u64,
    resources_max: u64,
}

impl Model {
    pub(crate) fn new(resources_max: u64) -> Self {
        let resources = BTreeMap::new();
        let cluster_id = ClusterId::new("home").ok();
        Self { resources, cluster_id, revision: 0, floor: 1, resources_max }
    }

    pub(crate) fn apply(&mut self, ask: &StoreRequest) -> Outcome {
        let (name, token, sequence, mutations, cluster_id) = match ask {
            StoreRequest::Write(write) => {
                let mutations = Some(&write.mutations[..]);
                (&write.resource, write.token, write.sequence, mutations, &write.cluster_id)
            }
            StoreRequest::Raise(read) => {
                let token = read.token.expect("a read that raises has a token");
                (&read.resource, token, 0, None, &read.cluster_id)
            }
        };
        let token = token.get();
        self.check_floor_and_cluster(token, cluster_id.as_ref())?;
        let before = self.resources.get(name.as_str()).cloned();
        let mut known = before.clone().unwrap_or_default();
        let (mark_token, mark_sequence) = known.mark;
        if token < mark_token {
            return Err(StoreRefusal::StaleToken { token, mark_token, mark_sequence });
        }
        if token == mark_token && sequence != 0 && sequence <= mark_sequence {
            return match known.answer {
                Some((first, answer)) if sequence == mark_sequence => {
                    match mutations == Some(&first) {
                        true => answer,
                        false => Err(StoreRefusal::SequenceReused { token, sequence }),
                    }
                }
                _ => Err(StoreRefusal::StaleSequence { sequence, mark_token, mark_sequence }),
            };
        }
        let limit = self.resources_max;
        if before.is_none() && self.resources.len() as u64 >= limit {
            let reached = STORE_RESOURCES.with(limit as usize).reached();
            return Err(StoreRefusal::TooManyResources { reached });
        }
        if token > mark_token {
            (known.mark, known.answer) = ((token, 0), None);
        }
        known.mark.1 = known.mark.1.max(sequence);
        let outcome = self.apply_mutations(&mut known, token, mutations);
        if sequence != 0 {
            known.answer = Some((mutations.unwrap_or_default().to_vec(), outcome.clone()));
        }
        self.resources.insert(name.to_string(), known);
        outcome
    }

    fn check_floor_and_cluster(
        &self,
        token: u64,
        cluster_id: Option<&ClusterId>,
    ) -> Result<(), StoreRefusal> {
        if let (Some(pinned), Some(presented)) = (&self.cluster_id, cluster_id)
            && pinned != presented
        {
            let (presented, pinned) = (presented.to_string(), pinned.to_string());
            return Err(StoreRefusal::WrongCluster { presented, cluster_id: pinned });
        }
        match token < self.floor {
            true => Err(StoreRefusal::BelowFloor { token, floor: self.floor }),
            false => Ok(()),
        }
    }

    fn apply_mutations(
        &mut self,
        known: &mut ResourceModel,
        token: u64,
        mutations: Option<&[CheckedMutation]>,
    ) -> Outcome {
        if let Some(mutations) = mutations {
            let (revision, copy) = (known.revision + 1, known.values.clone());
            for (at, mutation) in (0..).zip(mutations) {
                if let Err(refusal) = change(&mut known.values, at, mutation, revision, token) {
                    known.values = copy;
                    return Err(refusal);
                }
            }
            known.revision = revision;
            self.revision += 1;
        }
        let mark = Mark::from_parts(known.mark.0, known.mark.1).expect("a token is above 0");
        Ok(WriteResult { mark, revision: known.revision })
    }
}

fn change(
    values: &mut BTreeMap<String, Value>,
    at: u64,
    mutation: &CheckedMutation,
    revision: u64,
    token: u64,
) -> Result<(), StoreRefusal> {
    let CheckedMutation { key, expected_version, kind } = mutation;
    let actual_version = values.get(key).map_or(0, |value| value.0);
    if let Some(expected_version) = *expected_version
        && expected_version != actual_version
    {
        let (mutation, key) = (at, key.clone());
        return Err(StoreRefusal::VersionMismatch {
            mutation,
            key,
            expected_version,
            actual_version,
        });
    }
    match kind {
        MutationKind::Put(value) => {
            values.insert(key.clone(), (revision, token, value.to_vec()));
        }
        MutationKind::Delete => _ = values.remove(key),
        MutationKind::Append(value) => {
            let row = values.entry(key.clone()).or_default();
            (row.0, row.1) = (revision, token);
            row.2.extend_from_slice(value);
        }
    }
    Ok(())
}
