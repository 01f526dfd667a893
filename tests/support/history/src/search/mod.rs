//! Searches for a linearization of a small history, for each resource separately.
//!
//! The search uses only the responses of calls, not revisions and events. It looks for an order of
//! the calls in which a sequential lease server gives the same responses. Each call must take
//! effect between its invocation and its response. The algorithm is Wing and Gong's (1993). As Lowe
//! (2017) proposes, it remembers the configurations that it has seen. A configuration is the set of
//! calls that have begun, plus the state of the model. Resources are independent (Herlihy and Wing,
//! 1990). The search is limited, because it takes exponential time in the worst case.
//!
//! The search is a cross-check of the fast checks, which `check` runs. The fast checks find more
//! errors, because they use revisions. The search is simpler, because it only needs a model of the
//! server. If only the search finds an error, the fast checks have a gap. Two gaps are intended:
//! - a `HELD` without a token or a `WAIT_OVER`, for a resource that no client can have held. The
//!   fast checks have nothing to compare it with.
//! - a claim that no client in the history requested. The fast checks assume a client that was not
//!   recorded.

mod calls;
mod model;

use std::collections::{BTreeMap, HashSet};

use super::History;
use calls::{Call, ResourceCalls};
use model::State;

/// The maximum number of calls for one resource.
pub const CALLS_MAX: usize = 64;
/// The maximum number of configurations for one resource.
pub const CONFIGURATIONS_MAX: usize = 200_000;

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The search has found an order.
    Linearizable,
    /// There is no such order.
    NotLinearizable,
    /// More than [`CALLS_MAX`] calls, or [`CONFIGURATIONS_MAX`] configurations.
    GaveUp,
}

/// Searches every resource that has only exclusive leases without lock-delay.
pub fn search(history: &History) -> BTreeMap<String, Verdict> {
    let plain = super::kinds::exclusive_only(history);
    let by_resource = calls::by_resource(plain.as_ref().unwrap_or(history));
    by_resource
        .iter()
        .map(|(resource, calls)| ((*resource).to_owned(), search_one(calls)))
        .collect()
}

/// The calls that have begun to take effect, and the resulting state of the server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Configuration {
    begun: u64,
    state: State,
}

fn search_one(calls: &ResourceCalls) -> Verdict {
    if calls.calls.len() > CALLS_MAX {
        return Verdict::GaveUp;
    }
    let mut seen: HashSet<Configuration> = HashSet::new();
    let mut stack = vec![Configuration { begun: 0, state: State::default() }];
    while let Some(here) = stack.pop() {
        if seen.contains(&here) {
            continue;
        }
        // Calls sent after the first outstanding response must be linearized after that response's
        // call.
        let Some(horizon) = first_outstanding_response(calls, &here) else {
            return Verdict::Linearizable;
        };
        stack.extend(here.next(calls, horizon));
        seen.insert(here);
        if seen.len() > CONFIGURATIONS_MAX {
            return Verdict::GaveUp;
        }
    }
    Verdict::NotLinearizable
}

/// The earliest response time among the calls that are not yet fully linearized. `None` if none of
/// them has a response.
fn first_outstanding_response(calls: &ResourceCalls, here: &Configuration) -> Option<u64> {
    let outstanding = calls.calls.iter().enumerate().filter(|(at, call)| {
        let has_begun = here.begun & (1 << at) != 0;
        !has_begun || here.state.keeps_waiting(call)
    });
    let first = outstanding.map(|(_, call)| call.span.answered_ns).min();
    first.filter(|answered| *answered < u64::MAX)
}

impl Configuration {
    /// All configurations that can come next.
    fn next(&self, calls: &ResourceCalls, horizon: u64) -> Vec<Self> {
        let can_begin =
            |at: usize, call: &Call| self.begun & (1 << at) == 0 && call.span.invoked_ns <= horizon;
        let mut next = Vec::new();
        for (at, call) in calls.calls.iter().enumerate().filter(|(at, call)| can_begin(*at, call)) {
            let state = self.state.after(call, calls);
            next.extend(state.map(|state| Self { begun: self.begun | (1 << at), state }));
        }
        let ends = self.state.after_one_expiry(horizon, calls).into_iter();
        next.extend(ends.map(|state| Self { begun: self.begun, state }));
        next
    }
}
