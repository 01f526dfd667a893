//! Tests the table of mutant cases. `leasehold-model mutants` runs all of them.

use leasehold_model::{Configuration, Mutant, MutantCase, mutant_cases};

#[test]
fn mutant_cases_pass_with_the_unchanged_protocol() {
    // Uses the two cases with the shortest counter-examples, and searches deeper than they need.
    for mutant in [Mutant::CancelOfUnknownForgotten, Mutant::NodeCancelsBrokenCall] {
        let case = mutant_cases().into_iter().find(|case| case.mutant == mutant);
        let config = case.expect("every mutant has a case").config.without_mutant();
        let limits = leasehold_model::SearchLimits { threads: 1, states: 20_000 };
        assert!(leasehold_model::search(config, &limits).broken.is_empty());
    }
}

#[test]
fn at_least_forty_mutants_are_caught_and_each_has_one_case() {
    let mutant_cases = mutant_cases();
    assert!(mutant_cases.iter().filter(|case| case.breaks.is_some()).count() >= 40);
    for (index, case) in mutant_cases.iter().enumerate() {
        assert!(mutant_cases[..index].iter().all(|earlier| earlier.mutant != case.mutant));
    }
}

#[test]
fn quick_mutants_of_membership_and_lease_kinds_violate_the_expected_properties() {
    let is_small = |case: &MutantCase| {
        matches!(case.config, Configuration::Members(_) | Configuration::Kinds(_))
    };
    for case in mutant_cases().into_iter().filter(is_small) {
        // This mutant is skipped because it takes a second or more.
        if case.mutant != Mutant::JointRolledBack {
            assert!(case.passed(&case.run()), "{:?}", case.mutant);
        }
    }
}
