//! The committed budgets, and the comparison of counts with them.

use std::collections::BTreeMap;

use leasehold_testkit::Outcome;
use serde::Deserialize;

use crate::memory::Bytes;
use crate::requests::{Figure, Figures};

/// Instructions per command, for each part.
pub(crate) type Counts = BTreeMap<String, u64>;

/// How much a count may be above its budget, in percent. The C library copies memory differently on
/// other processors.
const ABOVE_PERCENT: u64 = 10;
/// How much a count may be below its budget, in percent. If a budget is too high, the loss of an
/// earlier gain goes unnoticed.
const BELOW_PERCENT: u64 = 20;

/// The content of `budgets.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Budgets {
    bytes_per_lease_max: u64,
    instructions: Counts,
    requests: BTreeMap<String, f64>,
    shapes: Vec<Shape>,
}

/// The maximum ratio between the costs of two parts.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Shape {
    large: String,
    small: String,
    ratio_max: f64,
}

impl Budgets {
    pub(crate) fn committed() -> Outcome<Self> {
        let budgets = toml::from_str(include_str!("../budgets.toml"));
        budgets.map_err(|error| format!("budgets.toml: {error}").into())
    }

    /// All problems, one sentence each.
    pub(crate) fn judge(&self, counts: &Counts) -> Vec<String> {
        let mut wrong = Vec::new();
        for (part, &count) in counts {
            let Some(&budget) = self.instructions.get(part) else {
                wrong.push(format!("{part} has no budget; it costs {count}"));
                continue;
            };
            if count * 100 > budget * (100 + ABOVE_PERCENT) {
                wrong.push(format!("{part} costs {count}, its budget is {budget}"));
            }
            if count * 100 < budget * (100 - BELOW_PERCENT) {
                wrong.push(format!("{part} costs {count}; lower its budget of {budget}"));
            }
        }
        for part in self.instructions.keys().filter(|part| !counts.contains_key(*part)) {
            wrong.push(format!("{part} has a budget and was not counted"));
        }
        wrong.extend(self.shapes.iter().filter_map(|shape| shape.wrong_with(counts)));
        wrong
    }

    /// All problems with whole requests, one sentence each.
    pub(crate) fn judge_requests(&self, figures: &Figures) -> Vec<String> {
        let judge =
            |(name, &Figure { value, ratio_max }): (&String, _)| match self.requests.get(name) {
                None => Some(format!("{name} has no budget; it is {value:.3}")),
                Some(budget) if value > budget * ratio_max => Some(format!(
                    "{name} is {value:.3}, more than {ratio_max} times its budget of {budget}"
                )),
                Some(budget) if value < budget / ratio_max => {
                    Some(format!("{name} is {value:.3}; lower its budget of {budget}"))
                }
                Some(_) => None,
            };
        let uncounted = self.requests.keys().filter(|name| !figures.contains_key(*name));
        let uncounted = uncounted.map(|name| format!("{name} has a budget and was not counted"));
        figures.iter().filter_map(judge).chain(uncounted).collect()
    }

    /// The problem with the memory of a lease, if there is one.
    pub(crate) fn judge_memory(&self, bytes: Bytes) -> Option<String> {
        let (takes, most) = (bytes.state, self.bytes_per_lease_max);
        (takes > most)
            .then(|| format!("a live lease takes {takes} bytes, at most {most} are allowed"))
    }
}

impl Shape {
    fn wrong_with(&self, counts: &Counts) -> Option<String> {
        let Self { large, small, ratio_max } = self;
        let (Some(&more), Some(&less)) = (counts.get(large), counts.get(small)) else {
            return Some(format!(
                "{large} and {small} are to be compared and were not both counted"
            ));
        };
        let fits = more as f64 <= less as f64 * ratio_max;
        (!fits).then(|| {
            format!("{large} costs {more}, more than {ratio_max} times {small} with {less}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budgets() -> Budgets {
        Budgets {
            bytes_per_lease_max: 300,
            instructions: counts(&[("a", 1_000), ("b", 100)]),
            requests: [("r".to_owned(), 2.0)].into(),
            shapes: vec![Shape { large: "a".into(), small: "b".into(), ratio_max: 10.5 }],
        }
    }

    fn counts(list: &[(&str, u64)]) -> Counts {
        list.iter().map(|(part, count)| ((*part).to_owned(), *count)).collect()
    }

    #[test]
    fn a_count_within_its_budget_is_nothing_to_complain_about() {
        assert_eq!(budgets().judge(&counts(&[("a", 1_100), ("b", 105)])), [""; 0]);
        assert_eq!(budgets().judge(&counts(&[("a", 850), ("b", 81)])), [""; 0]);
    }

    #[test]
    fn a_count_above_or_far_below_its_budget_is_named() {
        let wrong = budgets().judge(&counts(&[("a", 799), ("b", 111)]));
        assert_eq!(
            wrong,
            ["a costs 799; lower its budget of 1000", "b costs 111, its budget is 100"]
        );
    }

    #[test]
    fn a_part_without_a_budget_and_a_budget_without_a_part_are_named() {
        let wrong = budgets().judge(&counts(&[("a", 1_000), ("c", 7)]));
        assert_eq!(
            wrong,
            [
                "c has no budget; it costs 7",
                "b has a budget and was not counted",
                "a and b are to be compared and were not both counted",
            ]
        );
    }

    #[test]
    fn a_request_outside_its_margin_or_without_a_budget_is_named() {
        let judged = |name: &str, value| {
            budgets().judge_requests(&[(name.to_owned(), Figure { value, ratio_max: 1.5 })].into())
        };
        assert_eq!([judged("r", 1.4), judged("r", 3.0)].concat(), [""; 0]);
        assert_eq!(judged("r", 3.1), ["r is 3.100, more than 1.5 times its budget of 2"]);
        assert_eq!(judged("r", 0.9), ["r is 0.900; lower its budget of 2"]);
        assert_eq!(
            judged("s", 2.0),
            ["s has no budget; it is 2.000", "r has a budget and was not counted"]
        );
    }

    #[test]
    fn a_lease_that_takes_more_than_it_may_is_named() {
        let judged = |state| budgets().judge_memory(Bytes { state, snapshot: 1 });
        assert_eq!(judged(300), None);
        assert_eq!(judged(301).unwrap(), "a live lease takes 301 bytes, at most 300 are allowed");
    }

    #[test]
    fn what_grows_too_fast_is_named_though_both_are_within_their_budgets() {
        let wrong = budgets().judge(&counts(&[("a", 1_050), ("b", 95)]));
        assert_eq!(wrong, ["a costs 1050, more than 10.5 times b with 95"]);
    }

    #[test]
    fn the_committed_budgets_are_read_and_name_parts_that_exist() {
        let budgets = Budgets::committed().expect("they are read");
        let known: Vec<&str> = crate::parts::ALL.iter().map(|part| part.name).collect();
        let mut named: Vec<&str> = budgets.instructions.keys().map(String::as_str).collect();
        named.extend(budgets.shapes.iter().flat_map(|shape| [&*shape.large, &*shape.small]));
        named.iter().for_each(|name| assert!(known.contains(name), "{name} is no part"));
        known.iter().for_each(|name| assert!(named.contains(name), "{name} has no budget"));
    }
}
