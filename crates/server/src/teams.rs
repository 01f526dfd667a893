//! Applies the limits of one client's claims to all service accounts of a namespace together.
//!
//! The state machine limits each principal, but a team can create any number of them. This check is
//! not replicated, and lags behind the state. So a team can briefly exceed its limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leasehold_access::{Principal, team_of};
use leasehold_raft::Node;
use leasehold_types::{Fault, LimitReached};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How often the node counts the claims, while teams are acquiring.
const COUNT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Teams(Arc<Mutex<Count>>);

#[derive(Default)]
struct Count {
    at_limit: BTreeMap<String, LimitReached>,
    is_running: bool,
    due: Option<Instant>,
}

impl Teams {
    /// Refuses an acquire of a team that is at its limit. The error is a retryable fault, because
    /// the request may be a retry for a live claim.
    pub(crate) fn check(&self, node: &Node, principal: &Principal) -> Result<(), Fault> {
        let Some(team) = team_of(principal.as_str()) else { return Ok(()) };
        let mut count = self.0.lock();
        if !count.is_running && count.due.is_none_or(|due| due <= node.runtime().now()) {
            count.is_running = true;
            node.runtime().spawn(Box::pin(recount(node.clone(), self.0.clone())));
        }
        count.at_limit.get(team).map_or(Ok(()), |it| Err(Fault::QueueFull { reached: it.clone() }))
    }
}

async fn recount(node: Node, count: Arc<Mutex<Count>>) {
    // A node without a cluster has no state, and so no claims.
    let at_limit = node.query(|state| state.teams_at_limit(team_of)).await.unwrap_or_default();
    let due = Some(node.runtime().now() + COUNT_INTERVAL);
    *count.lock() = Count { at_limit, is_running: false, due };
}
