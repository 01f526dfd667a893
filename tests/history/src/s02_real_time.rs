//! S2: if a grant was answered before another was requested, its token is smaller. No token is
//! known before its request.
//!
//! Together with S1 this proves that the order of tokens agrees with real time. It is checked
//! across all resources, because a cluster has only one sequence of tokens.

use super::evidence::Evidence;
use super::highest::Highest;
use super::report::{Property, Violation};

/// Compares each grant with the largest token that was known before its request.
pub(crate) fn check(evidence: &Evidence<'_>) -> Vec<Violation> {
    let grants = evidence.grants.values();
    let known = grants.map(|grant| (grant.known_ns, (grant.token, grant.known_line)));
    let known = Highest::new(known.collect());
    let mut violations = Vec::new();
    for grant in evidence.grants.values() {
        let Some((earlier, line)) = known.before(grant.asked_ns) else { continue };
        if earlier >= grant.token {
            let story = if earlier > grant.token {
                let token = grant.token;
                format!("token {earlier} was known before the smaller token {token} was asked for")
            } else {
                format!("token {earlier} was known before it was asked for")
            };
            let lines = [line, grant.asked_line, grant.known_line];
            violations.push(Violation::new(Property::S2RealTime, &lines, story));
        }
    }
    violations
}
