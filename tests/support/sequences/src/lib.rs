//! Runs a model-based test with proptest, and counts the states that it reaches.

use std::cell::RefCell;
use std::collections::BTreeMap;

use proptest::strategy::Strategy;
use proptest::test_runner::{Config, RngSeed, TestRunner, contextualize_config};

/// How often the cases of a test have reached each named state.
#[derive(Debug, Default)]
pub struct States(RefCell<BTreeMap<&'static str, u64>>);

impl States {
    /// Counts `state` once.
    pub fn reach(&self, state: &'static str) {
        *self.0.borrow_mut().entry(state).or_default() += 1;
    }

    /// Counts `state` once if `condition` holds.
    pub fn reach_if(&self, condition: bool, state: &'static str) {
        if condition {
            self.reach(state);
        }
    }
}

/// Runs `test` with `cases` values of `strategy`, and prints how often each state was reached.
///
/// The seed is fixed, because another seed could miss a rare state. The environment variables
/// `PROPTEST_RNG_SEED` and `PROPTEST_CASES` override the seed and `cases`.
///
/// # Panics
///
/// If `test` panics; the message has the smallest failing value. Also if no case has reached one
/// of the `required` states.
pub fn check<S: Strategy>(
    cases: u32,
    strategy: S,
    required: &[&str],
    test: impl Fn(S::Value, &States),
) {
    let config = contextualize_config(Config {
        cases,
        rng_seed: RngSeed::Fixed(0),
        failure_persistence: None,
        max_shrink_iters: 10_000,
        max_shrink_time: 10_000, // milliseconds
        ..Config::default()
    });
    let states = States::default();
    let outcome = TestRunner::new(config).run(&strategy, |value| {
        test(value, &states);
        Ok(())
    });
    if let Err(failure) = outcome {
        panic!("{failure}");
    }
    let counts = states.0.into_inner();
    println!("states reached: {counts:#?}");
    let missing: Vec<_> = required.iter().filter(|state| !counts.contains_key(*state)).collect();
    assert!(missing.is_empty(), "no case has reached {missing:?}");
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    #[should_panic(expected = r#"no case has reached ["large"]"#)]
    fn a_test_fails_if_it_never_reaches_a_required_state() {
        check(10, 0..5, &["small", "large"], |number, states| {
            states.reach_if(number < 5, "small");
            states.reach_if(number >= 5, "large");
        });
    }
}
