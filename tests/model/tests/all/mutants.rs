//! The table of trials. `leasehold-model mutants` runs all of them.

use leasehold_model::{Configuration, Mutant, Trial, trials};

#[test]
fn without_its_mutant_no_trial_breaks_anything() {
    // The configuration of a trial breaks nothing in the unchanged protocol. Uses the two trials
    // with the shortest counter-examples, and searches further than these need.
    for mutant in [Mutant::CancelOfUnknownForgotten, Mutant::NodeCancelsBrokenCall] {
        let trial = trials().into_iter().find(|trial| trial.mutant == mutant);
        let config = trial.expect("every mutant has a trial").config.without_mutant();
        let limits = leasehold_model::Limits { threads: 1, states: 20_000 };
        assert!(leasehold_model::search(config, &limits).broken.is_empty());
    }
}

#[test]
fn at_least_forty_mutants_are_caught_and_each_has_one_trial() {
    let trials = trials();
    assert!(trials.iter().filter(|trial| trial.breaks.is_some()).count() >= 40);
    for (index, trial) in trials.iter().enumerate() {
        assert!(trials[..index].iter().all(|earlier| earlier.mutant != trial.mutant));
    }
}

#[test]
fn every_quick_mutant_of_the_members_and_kinds_breaks_its_property() {
    let is_small =
        |trial: &Trial| matches!(trial.config, Configuration::Members(_) | Configuration::Kinds(_));
    for trial in trials().into_iter().filter(is_small) {
        // This one needs a second or more.
        if trial.mutant != Mutant::JointTakenBack {
            assert!(trial.is_good(&trial.run()), "{:?}", trial.mutant);
        }
    }
}
