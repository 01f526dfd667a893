//! Tests that states with equal keys have the same successors.

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};

use stateright::Model;

use crate::configurations::small_leases;
use crate::members::{self, Cluster};
use crate::model::{KeyedState, ModelState, ProtocolModel};
use crate::state::SystemState;

type Key = Box<[u8]>;

/// The properties that hold in a state, and the keys of its successors. States with equal keys must
/// have equal signatures. A step that changes nothing, such as a refused proposal, does not count.
#[derive(Debug, PartialEq, Eq)]
struct StateSignature {
    verdicts: Vec<bool>,
    next: BTreeSet<Key>,
}

fn observe<W: ModelState>(
    model: &ProtocolModel<W>,
    state: &KeyedState<W>,
) -> (StateSignature, Vec<KeyedState<W>>) {
    let verdicts = W::properties().iter().map(|p| (p.condition)(model, state)).collect();
    let mut actions = Vec::new();
    model.actions(state, &mut actions);
    let next: Vec<_> = actions.into_iter().map(|action| model.step(state, action)).collect();
    let others = next.iter().filter(|next| *next != state).map(|next| next.key().into());
    (StateSignature { verdicts, next: others.collect() }, next)
}

/// Visits up to `states_max` states, breadth first. Two paths can reach the same key with different
/// tokens, revisions, clients or lease times. Both states must then have the same successors.
fn compare<W: ModelState>(model: &ProtocolModel<W>, states_max: usize) -> usize {
    let mut known: BTreeMap<Key, StateSignature> = BTreeMap::new();
    let mut pending: VecDeque<KeyedState<W>> = model.init_states().into();
    let mut compared = 0;
    while let Some(state) = pending.pop_front() {
        let (seen, next) = observe(model, &state);
        if let Some(first) = known.get(state.key()) {
            assert_eq!(first, &seen, "states with equal keys behave differently: {state:?}");
            compared += 1;
            continue;
        }
        if known.len() < states_max {
            pending.extend(next);
        }
        known.insert(state.key().into(), seen);
    }
    compared
}

#[test]
fn states_with_equal_keys_are_bisimilar() {
    let leases = small_leases().into_iter();
    let leases = leases.map(|c| (c.name, compare::<SystemState>(&ProtocolModel::new(c), 2_000)));
    let members = members::small_configurations().into_iter();
    let members = members.map(|c| (c.name, compare::<Cluster>(&ProtocolModel::new(c), 2_000)));
    for (name, compared) in leases.chain(members) {
        assert!(compared > 1_000, "{name}: only {compared} pairs");
    }
}

#[test]
fn clients_are_symmetric_only_if_their_clock_rates_are_equal() {
    let begun_by = |config: &crate::config::Config, client| {
        let model = ProtocolModel::<SystemState>::new(config.clone());
        let first = model.init_states().swap_remove(1 % config.rates.len());
        model.step(&first, crate::action::Action::Begin { client, waits: false })
    };
    let even = crate::config::Config::new("even", "");
    assert_eq!(begun_by(&even, 0).key(), begun_by(&even, 1).key());
    let drifting = even.with_drift();
    assert_ne!(begun_by(&drifting, 0).key(), begun_by(&drifting, 1).key());
}
