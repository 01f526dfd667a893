//! Ends the waiting claims of clients that have disconnected. Otherwise a dead process would get
//! the lease, and block the resource for its ttl and its lock-delay.
//!
//! The node cannot know whether the client has died or moved to another node. So the state machine
//! decides: the claim ends only if it still waits, and if its last request came on the closed
//! connection. The claim is kept if a request was still in flight at the disconnect, because that
//! request can be applied after its own retry on a new connection. Such a claim expires after its
//! ttl, as it does if the withdrawal fails.

use std::time::Duration;

use leasehold_core::Command;
use leasehold_host::CallInfo;
use leasehold_types::{RequestId, Revision};

use crate::pipeline::Pipeline;

/// The time that a live client needs to reconnect to another node on a fast network.
const RECONNECT: Duration = Duration::from_secs(2);
/// Number of round trips and fsyncs needed for a new connection and its first request.
const LATENCIES_PER_RECONNECT: u32 = 8;

/// A waiting claim, and the revision of its last applied request on a connection.
pub(crate) type Waiter = (RequestId, Revision);

/// Withdraws a claim of the closed `call`, after the client has had time to reconnect.
pub(crate) fn withdraw_later(pipeline: &Pipeline, call: &CallInfo, (request, revision): Waiter) {
    if call.is_evicted() {
        return;
    }
    let (node, stopping, source) = (pipeline.node.clone(), pipeline.stopping.clone(), call.source);
    let Ok(permit) = pipeline.admission.withdrawals.take(source.caller, false, 1) else { return };
    pipeline.node.runtime().spawn(Box::pin(async move {
        let _permit = permit;
        let latencies = node.latencies();
        let slowest = latencies.round_trips.into_values().flatten().fold(latencies.sync, Ord::max);
        let pause = node.runtime().sleep(RECONNECT + slowest * LATENCIES_PER_RECONNECT);
        if stopping.run_until_cancelled(pause).await.is_none() {
            return;
        }
        let withdraw = Command::Withdraw { request, silent_after: Some(revision) };
        if let Err(fault) = async { node.propose(source, withdraw)?.await }.await {
            tracing::debug!(%fault, "the claim of a disconnected client was not withdrawn");
        }
    }));
}
