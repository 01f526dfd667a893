//! Marks the waiting claims of clients that have disconnected. Otherwise a dead process would get
//! the lease, and block the resource for its ttl and its lock-delay.
//!
//! The node cannot know whether the client has died or moved to another node. So the state machine
//! decides: it marks the claim only if the claim's last request came on the closed connection. The
//! mark can still be wrong, because a request can be applied after its own retry on a new
//! connection. The client then gets the event of the mark, and clears the mark with a request.
//!
//! The node learns the revision of a request only after its commit. A mark that waited for this
//! revision would leave a gap of one commit for a grant. So a mark can also apply after
//! [`ANY_REQUEST`].

use std::time::Duration;

use leasehold_core::{Answer, Command, Outcome};
use leasehold_host::CallInfo;
use leasehold_limits::{NodeLimits, Quota};
use leasehold_raft::{Node, Outcomes};
use leasehold_types::{ClaimState, RequestId, Revision};
use tokio_util::sync::CancellationToken;

/// The time that a live client needs to send its next poll to another node on a fast network.
const NEXT_POLL: Duration = Duration::from_secs(2);
/// Number of round trips and fsyncs needed for a new connection and its first request.
const LATENCIES_PER_POLL: u32 = 8;
/// The backoff after a mark could not be committed, for example during an election.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// A waiting claim, and the revision of its last applied request on a connection.
pub(crate) type Waiter = (RequestId, Revision);

/// The revision of a [`Waiter`] that must be marked, whichever request was its last one.
pub(crate) const ANY_REQUEST: Revision = Revision(u64::MAX);

/// The waiting claims in the outcome of a request.
pub(crate) fn waiters_in(outcome: &Outcome) -> impl Iterator<Item = Waiter> {
    let (one, renewed) = match &outcome.answer {
        Answer::Claim(claim) => (Some(claim), &[][..]),
        Answer::Renewed(items) => (None, &items[..]),
        _ => (None, &[][..]),
    };
    let claims = one.into_iter().chain(renewed.iter().flatten());
    let waiting = claims.filter(|claim| matches!(claim.state, ClaimState::Waiting { .. }));
    waiting.map(|claim| (claim.request, outcome.last_revision))
}

/// How long the node waits for the next poll, after a poll has reached its deadline.
pub(crate) fn time_for_next_poll(node: &Node) -> Duration {
    let latencies = node.latencies();
    let slowest = latencies.round_trips.into_values().flatten().fold(latencies.sync, Ord::max);
    NEXT_POLL + slowest * LATENCIES_PER_POLL
}

/// Proposes the marks of disconnected claims.
#[derive(Clone)]
pub(crate) struct Disconnects {
    node: Node,
    stopping: CancellationToken,
    /// Limits the pending marks. At the limit, the waiting claim of a disconnected client is not
    /// marked, and can be granted until it expires.
    pending: Quota,
}

impl Disconnects {
    pub(crate) fn new(node: Node, stopping: CancellationToken, limits: &NodeLimits) -> Self {
        let pending = Quota::new(limits.waiting_calls_max(), limits.waiting_calls_max());
        Self { node, stopping, pending }
    }

    /// Marks a claim of the closed `call` as disconnected, in the background.
    pub(crate) fn mark(&self, call: &CallInfo, waiter: Waiter) {
        self.mark_when(call, std::future::ready(Some(waiter)));
    }

    /// Marks a claim whose renewal on the closed `call` has no outcome yet. It is not retried,
    /// because the client may be using another connection by then.
    pub(crate) fn mark_once(&self, call: &CallInfo, request: RequestId) {
        let command = Command::Disconnect { request, last_request: ANY_REQUEST };
        if !call.is_evicted()
            && let Err(fault) = self.node.propose(call.source, command)
        {
            tracing::debug!(%fault, "the claim of a disconnected client is not marked yet");
        }
    }

    /// Withdraws the unary renewal of a closed connection. If it is applied anyway, this marks its
    /// waiting claims, because it prevents or clears their other marks.
    pub(crate) fn abandon_renewal(&self, call: &CallInfo, mut renewal: Outcomes) {
        renewal.withdraw_delayed();
        let Ok(permit) = self.pending.take(call.source.caller, false, 1) else { return };
        let (disconnects, call) = (self.clone(), call.clone());
        self.node.runtime().spawn(Box::pin(async move {
            let (_, outcome) = renewal.next().await;
            drop(permit);
            outcome.iter().flat_map(waiters_in).for_each(|waiter| disconnects.mark(&call, waiter));
        }));
    }

    /// Like [`Self::mark`], as soon as `waiter` yields the claim. The claims of an evicted call are
    /// not marked, because otherwise a flood of connections could make the queue skip live clients.
    pub(crate) fn mark_when(
        &self,
        call: &CallInfo,
        waiter: impl Future<Output = Option<Waiter>> + Send + 'static,
    ) {
        if call.is_evicted() {
            return;
        }
        let (node, stopping, source) = (self.node.clone(), self.stopping.clone(), call.source);
        let Ok(permit) = self.pending.take(source.caller, false, 1) else { return };
        let marking = async move {
            let _permit = permit;
            let Some((request, last_request)) = waiter.await else { return };
            let command = || Command::Disconnect { request, last_request };
            // Retries without a limit, because the claim does not expire while there is no leader.
            let mut backoff = BACKOFF_MIN;
            while let Err(fault) = async { node.propose(source, command())?.await }.await {
                tracing::debug!(%fault, "the claim of a disconnected client is not marked yet");
                node.runtime().sleep(backoff).await;
                backoff = BACKOFF_MAX.min(2 * backoff);
            }
        };
        let until_stopped = async move { _ = stopping.run_until_cancelled(marking).await };
        self.node.runtime().spawn(Box::pin(until_stopped));
    }
}
