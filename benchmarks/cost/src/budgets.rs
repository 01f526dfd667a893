//! The committed budgets, and the comparison of counts with them.

use std::collections::BTreeMap;

use leasehold_testkit::Outcome;
use serde::Deserialize;

use crate::memory::LeaseMemory;
use crate::requests::{Measurement, Measurements};

/// Instructions per command, for each part.
pub(crate) type Counts = BTreeMap<String, u64>;

/// The content of `budgets.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Budgets {
    bytes_per_lease_max: u64,
    requests: BTreeMap<String, f64>,
    shapes: Vec<ScalingLimit>,
}

/// The maximum ratio between the costs of two parts.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ScalingLimit {
    large: String,
    small: String,
    ratio_max: f64,
}

impl Budgets {
    pub(crate) fn committed() -> Outcome<Self> {
        let budgets = toml::from_str(include_str!("../budgets.toml"));
        budgets.map_err(|error| format!("budgets.toml: {error}").into())
    }

    /// Checks the instruction counts. Returns one message for each violated scaling limit.
    pub(crate) fn check(&self, counts: &Counts) -> Vec<String> {
        self.shapes.iter().filter_map(|limit| limit.violation(counts)).collect()
    }

    /// Checks the costs of whole requests. Returns one message for each violated budget.
    pub(crate) fn check_requests(&self, measurements: &Measurements) -> Vec<String> {
        let check =
            |(name, &Measurement { value, ratio_max }): (&String, _)| match self.requests.get(name)
            {
                None => Some(format!("{name} has no budget; it is {value:.3}")),
                Some(budget) if value > budget * ratio_max => Some(format!(
                    "{name} is {value:.3}, more than {ratio_max} times its budget of {budget}"
                )),
                Some(budget) if value < budget / ratio_max => {
                    Some(format!("{name} is {value:.3}; lower its budget of {budget}"))
                }
                Some(_) => None,
            };
        let uncounted = self.requests.keys().filter(|name| !measurements.contains_key(*name));
        let uncounted = uncounted.map(|name| format!("{name} has a budget and was not counted"));
        measurements.iter().filter_map(check).chain(uncounted).collect()
    }

    /// Returns a message if a lease uses more memory than its budget.
    pub(crate) fn check_memory(&self, bytes: LeaseMemory) -> Option<String> {
        let (takes, most) = (bytes.state, self.bytes_per_lease_max);
        (takes > most)
            .then(|| format!("a live lease takes {takes} bytes, at most {most} are allowed"))
    }
}

impl ScalingLimit {
    fn violation(&self, counts: &Counts) -> Option<String> {
        let Self { large, small, ratio_max } = self;
        let (Some(&more), Some(&less)) = (counts.get(large), counts.get(small)) else {
            return Some(format!(
                "{large} and {small} have a scaling limit but were not both counted"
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
            requests: [("r".to_owned(), 2.0)].into(),
            shapes: vec![ScalingLimit { large: "a".into(), small: "b".into(), ratio_max: 10.5 }],
        }
    }

    fn counts(list: &[(&str, u64)]) -> Counts {
        list.iter().map(|(part, count)| ((*part).to_owned(), *count)).collect()
    }

    #[test]
    fn a_request_outside_its_margin_or_without_a_budget_fails() {
        let check = |name: &str, value| {
            budgets()
                .check_requests(&[(name.to_owned(), Measurement { value, ratio_max: 1.5 })].into())
        };
        assert_eq!([check("r", 1.4), check("r", 3.0)].concat(), [""; 0]);
        assert_eq!(check("r", 3.1), ["r is 3.100, more than 1.5 times its budget of 2"]);
        assert_eq!(check("r", 0.9), ["r is 0.900; lower its budget of 2"]);
        assert_eq!(
            check("s", 2.0),
            ["s has no budget; it is 2.000", "r has a budget and was not counted"]
        );
    }

    #[test]
    fn a_lease_above_its_memory_budget_fails() {
        let check = |state| budgets().check_memory(LeaseMemory { state, snapshot: 1 });
        assert_eq!(check(300), None);
        assert_eq!(check(301).unwrap(), "a live lease takes 301 bytes, at most 300 are allowed");
    }

    #[test]
    fn a_ratio_above_its_scaling_limit_or_without_counts_fails() {
        assert_eq!(budgets().check(&counts(&[("a", 1_050), ("b", 100)])), [""; 0]);
        let violations = budgets().check(&counts(&[("a", 1_050)]));
        assert_eq!(violations, ["a and b have a scaling limit but were not both counted"]);
        let violations = budgets().check(&counts(&[("a", 1_050), ("b", 95)]));
        assert_eq!(violations, ["a costs 1050, more than 10.5 times b with 95"]);
    }

    #[test]
    fn the_committed_budgets_parse_and_refer_to_existing_components() {
        let budgets = Budgets::committed().expect("they are read");
        let known: Vec<&str> = crate::parts::ALL.iter().map(|part| part.name).collect();
        let named: Vec<&str> =
            budgets.shapes.iter().flat_map(|limit| [&*limit.large, &*limit.small]).collect();
        named.iter().for_each(|name| assert!(known.contains(name), "{name} is not a known part"));
        known.iter().for_each(|name| assert!(named.contains(name), "{name} has no limit"));
    }
}
