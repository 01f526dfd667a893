//! S2: if a grant was answered before another was requested, its token is smaller. No client
//! observes a token before the acquire that obtained it was sent.
//!
//! Together with S1 this proves that the order of tokens agrees with real time. It is checked
//! across all resources, because a cluster has only one sequence of tokens.

use super::index::IndexedHistory;
use super::report::{Property, Violation};
use super::running_max::RunningMax;

/// Compares each grant with the largest token that was known before its request.
pub(crate) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let grants = index.grants.values();
    let known = grants.map(|grant| (grant.known_ns, (grant.token, grant.known_line)));
    let known = RunningMax::new(known.collect());
    let mut violations = Vec::new();
    for grant in index.grants.values() {
        let Some((earlier, line)) = known.before(grant.requested_ns) else { continue };
        if earlier >= grant.token {
            let message = if earlier > grant.token {
                let token = grant.token;
                format!("token {earlier} was known before the smaller token {token} was requested")
            } else {
                format!("token {earlier} was known before it was requested")
            };
            let lines = [line, grant.request_line, grant.known_line];
            violations.push(Violation::new(Property::S2RealTime, &lines, message));
        }
    }
    violations
}
