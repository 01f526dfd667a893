//! Tests of the limits `bytes_per_client_max` and `resources_max`.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

const ANNA: Caller = Caller::from_number(1);
const BEN: Caller = Caller::from_number(2);

fn options_with_byte_limit(bytes: usize) -> Options {
    Options { bytes_per_client_max: Some(bytes), ..options() }
}

fn opened(backend: &Backend, options: &Options) -> Storage {
    open(backend, options).expect("opens")
}

/// Applies the writes in one transaction, and returns whether each was accepted.
fn writes(store: &mut Storage, requests: &[(Caller, Request)]) -> Vec<bool> {
    let accepted = |outcome: Outcome<RequestResult>| match outcome {
        Ok(_) => true,
        Err(StoreRefusal::TooManyBytes { reached, .. }) if reached.limit == 10 => false,
        Err(other) => panic!("{other}"),
    };
    store
        .transact(|group| {
            requests
                .iter()
                .map(|(client, request)| Ok(accepted(group.apply(*client, request)?)))
                .collect()
        })
        .expect("the disk is healthy")
}

#[test]
fn a_client_that_reaches_its_quota_does_not_affect_other_clients() {
    let backend = Backend::default();
    let mut store = opened(&backend, &options_with_byte_limit(10));
    let answers = writes(
        &mut store,
        &[
            (ANNA, write("a", 1, 1, [put("k", "12345")])),
            (ANNA, write("b", 1, 1, [put("k", "1234")])),
            (ANNA, write("b", 1, 2, [put("k", "123")])),
            (ANNA, write("c", 1, 1, [put("k", "")])),
            (BEN, write("c", 1, 1, [put("k", "123456789")])),
            // Keeping a value's length, shrinking it and deleting it are always allowed.
            (ANNA, write("a", 1, 2, [put("k", "54321")])),
            (ANNA, write("a", 1, 3, [delete("k")])),
            (ANNA, write("b", 1, 3, [put("more", "123")])),
        ],
    );
    assert_eq!(answers, [true, false, true, false, true, true, true, false]);
}

/// Creates resources with each kind of request until the store refuses one. Returns how many were
/// created.
pub(super) fn create_all(store: &mut Storage, caller: u64, token: u64) -> usize {
    let created = store.transact(|txn| {
        let mut is_refused = |number: usize| {
            let name = format!("{caller}/{token}#{number}");
            let request = match number % 4 {
                0 => write(&name, token, 0, [put("k", "")]),
                1 => write(&name, token, 0, []),
                2 => write(&name, token, 1, [at_version(9, delete("k"))]),
                _ => raise(&name, token),
            };
            let outcome = txn.apply(Caller::from_number(caller), &request);
            matches!(outcome, Ok(Err(StoreRefusal::TooManyResources { .. })))
        };
        Ok((0..2_000).position(&mut is_refused))
    });
    created.expect("the disk is healthy").expect("there is a limit")
}

#[test]
fn eight_callers_cannot_exhaust_the_resource_limit_even_after_a_restart() {
    let (backend, mut store) = new_store();
    let created: Vec<_> = (1..=8).map(|caller| create_all(&mut store, caller, 1)).collect();
    assert_eq!(created, [500, 250, 16, 16, 16, 16, 16, 16]);
    apply(&mut store, write("8/1#0", 2, 0, [])).expect("another caller takes no resource over");
    let mut store = restarted(&backend, store);
    assert!((1..=8).all(|caller| create_all(&mut store, caller, 2) == 0));
    assert_eq!(create_all(&mut store, 9, 2), 16);
}

#[test]
fn a_per_client_quota_gives_every_tenant_the_same_number_of_resources() {
    let options = Options { resources_per_client_max: 80, ..options() };
    let mut store = opened(&Backend::default(), &options);
    assert!((1..=9).all(|caller| create_all(&mut store, caller, 1) == 80));
}

/// The lengths of all values, and the owners of resources. It recomputes all totals for each write.
#[derive(Clone, Default)]
struct Model {
    values: BTreeMap<(&'static str, &'static str), usize>,
    owners: BTreeMap<&'static str, Caller>,
}

/// A client puts a value of this length under a resource and a key, or deletes the key.
type Step = (Caller, &'static str, &'static str, Option<usize>);

impl Model {
    fn bytes(&self, resource: &str) -> usize {
        let own = self.values.iter().filter(|((of, _), _)| *of == resource);
        own.map(|((_, key), length)| key.len() + length).sum()
    }

    fn accepts(&mut self, (writer, resource, key, length): Step, has_limit: bool) -> bool {
        let mut next = self.clone();
        match length {
            Some(length) => next.values.insert((resource, key), length),
            None => next.values.remove(&(resource, key)),
        };
        let (before, after) = (self.bytes(resource), next.bytes(resource));
        if has_limit && before != after {
            let owner = *next.owners.entry(resource).or_insert(writer);
            let owned = next.owners.iter().filter(|(_, of)| **of == owner);
            if after > before && owned.map(|(name, _)| next.bytes(name)).sum::<usize>() > 10 {
                return false;
            }
            next.owners.retain(|name, _| *name != resource || after > 0);
        }
        *self = next;
        true
    }
}

/// The runs of a store: whether it has the limit, and its transactions.
fn runs() -> impl Strategy<Value = Vec<(bool, Vec<Vec<Step>>)>> {
    let (writer, resource) = (select(&[ANNA, BEN][..]), select(&["a", "a/1", "b"][..]));
    let step = (writer, resource, select(&["k", "kk"][..]), option::weighted(0.7, 0..8_usize));
    vec((prop::bool::weighted(0.7), vec(vec(step, 1..8), 1..3)), 3..6)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn a_resource_uses_the_byte_quota_of_its_first_writer_until_it_is_empty(runs in runs()) {
        let (mut backend, mut model) = (Backend::default(), Model::default());
        for (run, (has_limit, transactions)) in runs.into_iter().enumerate() {
            let limits = if has_limit { options_with_byte_limit(10) } else { options() };
            let mut store = opened(&backend, &limits);
            model.owners.retain(|_, _| has_limit);
            for steps in transactions {
                let request = |&(writer, resource, key, length): &Step| {
                    let change = length.map_or(delete(key), |it| put(key, &"v".repeat(it)));
                    (writer, write(resource, 1, 0, [change]))
                };
                let requests: Vec<_> = steps.iter().map(request).collect();
                let accepts = |step: &Step| model.accepts(*step, has_limit);
                let expected: Vec<_> = steps.iter().map(accepts).collect();
                prop_assert_eq!(writes(&mut store, &requests), expected);
            }
            match run % 2 {
                0 => backend = Backend::from_image(backend.live()),
                _ => store.close().expect("closes"),
            }
        }
    }
}
