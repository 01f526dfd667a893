//! Compares the store with a naive model, through clean restarts, kills and power cuts.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::random::Random;
use super::*;
use crate::rules::LowerFloor;
use crate::rules::answer::{DataRefusal, StoredAnswer, checksum};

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
pub(super) struct Model {
    resources: BTreeMap<String, ResourceModel>,
    cluster_id: Option<ClusterId>,
    writes: u64,
    /// The revision of an unknown or pruned resource.
    first_revision: u64,
    /// All floors that were ever set, each with its prefix.
    floors: Vec<(String, u64)>,
    highest_token: u64,
    resets: u64,
}

impl Model {
    /// A store that is bound to the cluster "home".
    pub(super) fn new() -> Self {
        Self { cluster_id: ClusterId::new("home").ok(), ..Self::default() }
    }

    fn floor_of(&self, resource: &str) -> u64 {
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

    pub(super) fn apply(&mut self, request: &Request) -> Outcome {
        let (name, presented, sequence, mutations, cluster_id) = match request {
            Request::Write(w, _) => {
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
        if let Request::Write(_, confirmation) | Request::Raise { confirmation, .. } = request
            && *confirmation != Confirmation::Unneeded
        {
            return stale_token(presented, mark_token, mark_sequence);
        }
        let mut after = known;
        after.revision = after.revision.max(self.first_revision);
        if let Request::Write(CheckedWrite { unchanged_since: Some(since), mutations, .. }, _) =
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
    pub(super) fn contents(&self) -> Contents {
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

fn mutation() -> impl Strategy<Value = CheckedMutation> {
    let key = prop::sample::select(vec!["a", "b", "c"]);
    let expected = prop_oneof![3 => Just(None), 1 => (0..6_u64).prop_map(Some)];
    (key, expected, 0..3, "[xyz]{0,3}").prop_map(|(key, expected_version, kind, value)| {
        let mutation = match kind {
            0 => put(key, &value),
            1 => append(key, &value),
            _ => delete(key),
        };
        CheckedMutation { expected_version, ..mutation }
    })
}

/// Random requests with only a few resources, tokens and sequences, so that most requests conflict
/// with an earlier one.
fn request() -> impl Strategy<Value = Request> {
    let resource = prop::sample::select(vec!["r", "r/1", "s"]);
    let cluster = prop::sample::select(vec![None, None, None, Some("home"), Some("away")]);
    let mutations = prop::collection::vec(mutation(), 0..4);
    // No engine is in run 1, so this confirmation is from another run.
    let confirmation = prop_oneof![
        8 => Just(Confirmation::Unneeded),
        1 => Just(Confirmation::Missing),
        1 => Just(Confirmation::InRun(1)),
    ];
    let guards = (confirmation, prop::option::weighted(0.3, 0..6_u64));
    (resource, 1..6_u64, 0..4_u64, mutations, cluster, 0..32, guards).prop_map(
        |(resource, token, sequence, mutations, cluster, kind, (confirmation, since))| {
            let unchanged_since = since.filter(|_| sequence == 0);
            let request = match (kind, write(resource, token, sequence, [])) {
                (0..4, _) => {
                    let (resource, token) = (resource.into(), super::token(token));
                    Request::Raise { resource, token, cluster_id: None, confirmation }
                }
                (4, _) => adopt("home", token),
                (5..8, _) => reset(resource, (token + 1, sequence), token, sequence % 3),
                (_, Request::Write(empty, _)) => Request::Write(
                    CheckedWrite { mutations, unchanged_since, ..empty },
                    confirmation,
                ),
                (_, other) => other,
            };
            match cluster {
                Some(id) => from_cluster(id, request),
                None => request,
            }
        },
    )
}

/// A group of requests that are applied together: usually up to `most` from [`request`], sometimes
/// a prune.
pub(super) fn group(most: usize) -> impl Strategy<Value = Vec<Request>> {
    let prefix = prop::sample::select(vec!["", "r", "r/", "r/1", "r/2", "s"]);
    prop_oneof![
        5 => prop::collection::vec(request(), 1..=most),
        1 => (prefix, 1..7_u64).prop_map(|(prefix, floor)| vec![prune(prefix, floor)]),
    ]
}

/// Returns the request with a larger token. With fixed tokens, nearly all requests would soon be
/// stale.
pub(super) fn later(request: &Request, by: usize) -> Request {
    let later = |old: FencingToken| token(old.get() + by as u64);
    match request.clone() {
        Request::Write(write, confirmation) => {
            Request::Write(CheckedWrite { token: later(write.token), ..write }, confirmation)
        }
        Request::Raise { resource, token, cluster_id, confirmation } => {
            Request::Raise { resource, token: later(token), cluster_id, confirmation }
        }
        Request::Adopt { cluster_id, first_token, counter_id, is_new_cluster } => Request::Adopt {
            cluster_id,
            first_token: later(first_token),
            counter_id,
            is_new_cluster,
        },
        Request::Prune(step) => Request::Prune(Prune { floor: later(step.floor), ..step }),
        other @ (Request::Restore(_) | Request::Counter(_)) => other,
        Request::LowerFloor(lower) => {
            Request::LowerFloor(LowerFloor { to: later(lower.to), ..lower })
        }
        Request::Reset(reset) => {
            let (from, sequence) = reset.from.to_parts();
            let from = Mark::new(later(token(from)), sequence);
            Request::Reset(Reset { from, to: later(reset.to), ..reset })
        }
    }
}

/// Random resets are nearly all refused. So this test takes a valid one, and corrupts each of its
/// fields in turn.
#[test]
fn valid_and_invalid_mark_resets_match_the_model() {
    let (backend, mut store) = new_store();
    let (mut model, mut base) = (Model::new(), 0);
    let long = "x".repeat(4 << 10);
    // The floor is at 2, a valid token at 3, and the forged one at 6.
    for (to, sequence) in [1, 2, 4, 6, 7].into_iter().flat_map(|to| [(to, 0), (to, 1)]) {
        store = restarted(&backend, store);
        for wrong in [[0, 0, 0], [1, 0, 0], [0, 1, 0], [0, 0, 1], [0, 0, -1], [-1, 0, 0]] {
            base += 10;
            let right = [base + 6, sequence, model.resets];
            let [from, from_sequence, resets] =
                [0, 1, 2].map(|part| right[part].wrapping_add_signed(wrong[part]));
            let before = vec![
                adopt("home", base + 2),
                write("r", base + 3, 1, [put("honest", "1")]),
                write("r", base + 6, sequence, [put("forged", "2"), put("long", &long)]),
                write("r/1", base + 5, 1, [put("neighbour", "3")]),
            ];
            let set_back = vec![
                write("r", base + 6, 0, [put("in the same commit", "4")]),
                write("r/1", base + 5, 2, [put("in the same commit", "5")]),
                reset("r", (from, from_sequence), base + to, resets),
            ];
            for group in [before, set_back] {
                let expected: Vec<_> = group.iter().map(|request| model.apply(request)).collect();
                assert_eq!(
                    store.apply(&group).expect("the disk is healthy"),
                    expected,
                    "{group:?}"
                );
            }
            assert_eq!(contents(&store), model.contents(), "to {to}, {wrong:?}");
        }
    }
}

/// A prune of another prefix comes between the operator's read of the next token, 5, and the
/// request. Its floor must stay, because it has replaced a mark.
#[test]
fn only_a_valid_request_lowers_a_floor_and_only_the_mistyped_one() {
    let (backend, mut store) = new_store();
    let mut model = Model::new();
    let wrongs = [[0, 0, 0], [1, 0, 0], [-1, 0, 0], [0, 995, 0], [0, 0, 1], [0, 0, -1]];
    for (round, wrong) in (1..).zip([wrongs, wrongs].concat()) {
        let (base, is_store_wide) = (10 * round, round > 6);
        let right = [base + 1_000, base + 5, model.resets];
        let [from, to, resets] = [0, 1, 2].map(|at| right[at].wrapping_add_signed(wrong[at]));
        let probes = ["r", "s"].map(|it| [4, 5, 6, 7].map(|token| raise(it, base + token)));
        let groups = [
            vec![if is_store_wide { adopt("home", right[0]) } else { prune("r", right[0]) }],
            vec![raise("s", base + 7), prune("s", base + 7)],
            vec![lower_floor(from, to, resets)],
            probes.concat(),
            vec![lower_floor(right[0], right[1], right[2])],
            probes.concat(),
        ];
        for group in groups {
            let expected: Vec<_> = group.iter().map(|request| model.apply(request)).collect();
            assert_eq!(store.apply(&group).expect("the disk is healthy"), expected, "{group:?}");
            store = restarted(&backend, store);
        }
        assert_eq!((model.floor_of("r"), model.floor_of("s")), (base + 5, base + 7));
    }
}

/// One step of a random run.
#[derive(Clone, Debug)]
enum Step {
    Group(Vec<Request>),
    Restart,
    Kill,
    PowerCut { seed: u64 },
}

fn scenario_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => group(4).prop_map(Step::Group),
        1 => Just(Step::Restart),
        1 => Just(Step::Kill),
        1 => any::<u64>().prop_map(|seed| Step::PowerCut { seed }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn the_store_matches_the_model_across_restarts_crashes_and_power_cuts(
        scenario in prop::collection::vec(scenario_step(), 1..40)
    ) {
        let (mut backend, mut store) = new_store();
        let mut model = Model::new();
        for (at, step) in scenario.into_iter().enumerate() {
            match step {
                Step::Group(mut requests) => {
                    requests.iter_mut().for_each(|request| *request = later(request, at / 3));
                    let expected: Vec<_> = requests.iter().map(|r| model.apply(r)).collect();
                    prop_assert_eq!(store.apply(&requests).expect("the disk is healthy"), expected);
                }
                Step::Restart => {
                    store = restarted(&backend, store);
                }
                Step::Kill => {
                    backend = Backend::from_image(backend.live());
                    store = open(&backend, &options()).expect("opens again");
                }
                Step::PowerCut { seed } => {
                    backend = backend.after_power_cut(&mut Random::new(seed));
                    store = open(&backend, &options()).expect("opens again");
                }
            }
            prop_assert_eq!(contents(&store), model.contents());
        }
    }
}
