//! Tests that states with equal keys have the same successors.

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};

use stateright::Model;

use crate::configurations::small_leases;
use crate::members::{self, Cluster};
use crate::model::{Keyed, ProtocolModel, Searchable};
use crate::world::World;

type Key = Box<[u8]>;

/// What must be the same for states with equal keys: which properties hold, and the keys of the
/// successors. A step that changes nothing, such as a refused proposal, does not count.
#[derive(Debug, PartialEq, Eq)]
struct Seen {
    verdicts: Vec<bool>,
    next: BTreeSet<Key>,
}

fn see<W: Searchable>(model: &ProtocolModel<W>, state: &Keyed<W>) -> (Seen, Vec<Keyed<W>>) {
    let verdicts = W::properties().iter().map(|p| (p.condition)(model, state)).collect();
    let mut actions = Vec::new();
    model.actions(state, &mut actions);
    let next: Vec<_> = actions.into_iter().map(|action| model.step(state, action)).collect();
    let others = next.iter().filter(|next| *next != state).map(|next| next.key().into());
    (Seen { verdicts, next: others.collect() }, next)
}

/// Visits up to `states_max` states, breadth first. A second path can reach a known key with other
/// tokens, revisions, clients or lease times in the state. Then both states must have the same
/// successors.
fn compare<W: Searchable>(model: &ProtocolModel<W>, states_max: usize) -> usize {
    let mut known: BTreeMap<Key, Seen> = BTreeMap::new();
    let mut pending: VecDeque<Keyed<W>> = model.init_states().into();
    let mut compared = 0;
    while let Some(state) = pending.pop_front() {
        let (seen, next) = see(model, &state);
        if let Some(first) = known.get(state.key()) {
            assert_eq!(first, &seen, "one key, two futures: {state:?}");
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
fn states_with_one_key_have_the_same_verdicts_and_the_same_next_keys() {
    let leases = small_leases().into_iter();
    let leases = leases.map(|c| (c.name, compare::<World>(&ProtocolModel::new(c), 2_000)));
    let members = members::small_configurations().into_iter();
    let members = members.map(|c| (c.name, compare::<Cluster>(&ProtocolModel::new(c), 2_000)));
    for (name, compared) in leases.chain(members) {
        assert!(compared > 1_000, "{name}: only {compared} pairs");
    }
}

#[test]
fn clients_that_change_places_are_the_same_state_and_clients_with_other_clocks_are_not() {
    let begun_by = |config: &crate::config::Config, client| {
        let model = ProtocolModel::<World>::new(config.clone());
        let first = model.init_states().swap_remove(1 % config.rates.len());
        model.step(&first, crate::action::Action::Begin { client, waits: false })
    };
    let even = crate::config::Config::new("even", "");
    assert_eq!(begun_by(&even, 0).key(), begun_by(&even, 1).key());
    let drifting = even.with_drift();
    assert_ne!(begun_by(&drifting, 0).key(), begun_by(&drifting, 1).key());
}
