//! Tests that valid histories pass, and that each mutation is detected by the property that it
//! breaks.

use leasehold_history::{Counts, History, check};

use super::generator::{HistorySize, valid_history};
use super::mutations;

#[test]
fn a_valid_history_has_no_violations() {
    for seed in 0..300 {
        let report = check(&History::from_records(valid_history(seed, HistorySize::LARGE)));
        assert!(report.is_clean(), "seed {seed}\n{report}");
    }
}

#[test]
fn generated_histories_hit_every_coverage_counter() {
    let all = (0..40).flat_map(|seed| {
        let report = check(&History::from_records(valid_history(seed, HistorySize::LARGE)));
        Counts::NAMES.iter().map(move |name| (*name, report.counts.get(name)))
    });
    let mut sums = std::collections::BTreeMap::new();
    for (name, count) in all {
        *sums.entry(name).or_insert(0) += count.expect("a name of a count");
    }
    for name in Counts::NAMES {
        assert!(sums[name] >= 20, "{name}: {sums:?}");
    }
}

#[test]
fn the_generator_is_deterministic() {
    assert_eq!(valid_history(7, HistorySize::LARGE), valid_history(7, HistorySize::LARGE));
    assert_ne!(valid_history(7, HistorySize::LARGE), valid_history(8, HistorySize::LARGE));
}

#[test]
fn each_mutation_violates_the_expected_property() {
    const TIMES: usize = 30;
    for mutation in mutations::all() {
        let (mut applied, mut seed) = (0, 1_000);
        while applied < TIMES {
            assert!(seed < 1_400, "{}: only {applied} places in 400 histories", mutation.name);
            seed += 1;
            let mut records = valid_history(seed, HistorySize::LARGE);
            if !(mutation.apply)(&mut records, &mut fastrand::Rng::with_seed(seed)) {
                continue;
            }
            applied += 1;
            let report = check(&History::from_records(records));
            let noticed = report.breaks(mutation.detected_by);
            assert!(noticed, "{}, seed {seed}: not noticed\n{report}", mutation.name);
        }
    }
}

#[test]
fn a_violation_includes_history_line_numbers() {
    for mutation in mutations::all() {
        let mut records = valid_history(3, HistorySize::LARGE);
        if !(mutation.apply)(&mut records, &mut fastrand::Rng::with_seed(3)) {
            continue;
        }
        let history = History::from_records(records);
        for violation in check(&history).violations {
            assert!(!violation.lines.is_empty(), "{violation}");
            assert!(violation.lines.iter().all(|line| (1..=history.lines.len()).contains(line)));
        }
    }
}
