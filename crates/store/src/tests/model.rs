//! Compares the store with a naive model, through clean restarts, kills and power cuts.

use proptest::prelude::*;

use super::random::Random;
use super::*;
use crate::rules::LowerFloor;

fn mutation() -> impl Strategy<Value = CheckedMutation> {
    let key = prop::sample::select(vec!["a", "b", "c"]);
    let expected = prop_oneof![3 => Just(None), 1 => (0..6_u64).prop_map(Some)];
    // The long values have several pieces in both engines, and the longest bypass the log.
    let repeats = prop_oneof![12 => Just(1), 6 => 300..1_500_usize, 1 => Just(50_000)];
    let value = ("[xyz]{0,3}", repeats).prop_map(|(text, repeats)| text.repeat(repeats));
    (key, expected, 0..3, value).prop_map(|(key, expected_version, kind, value)| {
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
                (_, Request::Write(empty, ..)) => Request::Write(
                    CheckedWrite { mutations, unchanged_since, ..empty },
                    confirmation,
                    Default::default(),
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
        Request::Write(write, confirmation, allowance) => Request::Write(
            CheckedWrite { token: later(write.token), ..write },
            confirmation,
            allowance,
        ),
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
