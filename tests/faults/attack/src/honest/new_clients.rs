//! New clients. Each one connects to one node, sends one request, and leaves.

use std::time::Duration;

use super::{Context, client};
use crate::Outcome;

const PERIOD: Duration = Duration::from_millis(500);
/// How long a node may take to accept a new client and to answer it.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Connects a new client periodically, to the nodes in round-robin order.
pub(super) async fn run(mut context: Context, endpoints: Vec<String>) -> Outcome<()> {
    for endpoint in endpoints.into_iter().cycle() {
        if tokio::time::timeout(PERIOD, context.stopped.changed()).await.is_ok() {
            break;
        }
        let newcomer = client(vec![endpoint.clone()])?;
        let why = match tokio::time::timeout(TIMEOUT, newcomer.get("newcomer")).await {
            Ok(Ok(_)) => continue,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer within {TIMEOUT:?}"),
        };
        if context.criteria.answers {
            context.findings.harm("new client unanswered", &format!("{endpoint}: {why}"));
        }
    }
    Ok(())
}
