//! Admission control: decides whether this node accepts a request, and when to serve it.
//!
//! [`Admission::admit`] refuses a request for four reasons, in this order: the client expects
//! another cluster, it lacks the permission, the node is stopping, or the caller is above
//! `requests_per_second_per_client_max`. Renewals, releases and cancels need no permission and are
//! not rate-limited, so that a holder can always keep or end its lease. Each session, watch and
//! waiting call needs a *permit*. At the limit, a new session evicts another one, but a new watch
//! or waiter is refused. Expensive work waits in a fair queue for its *turn*.
//!
//! An admitted request can still fail validation, or find a full queue in its session, in the
//! proposer, or while waiting for a turn. Connections, memory and message size are limited earlier,
//! at the client port.

use std::sync::OnceLock;

use leasehold_access::rpcs::Rpc;
use leasehold_api::Problem;
use leasehold_core::Answer;
use leasehold_host::{Context, STREAM_BYTES};
use leasehold_limits::table::READS_WAITING;
use leasehold_limits::{
    FairSemaphore, Limit, NodeLimits, Pool, PoolPermit, Quota, QuotaPermit, Rate,
};
use leasehold_raft::{Node, NodeStatus};
use leasehold_types::{CLUSTER_ID_BYTES_MAX, ClusterId, Fault};
use tokio_util::sync::CancellationToken;

/// The maximum number of concurrent reads. More would only increase their latency.
const CONCURRENT_READS: usize = 64;
/// How many large responses are built concurrently. A page of a list can take 15 MB of memory.
const CONCURRENT_LARGE_RESPONSES: usize = 2;
/// Memory that a waiting call uses in addition to an ordinary call, in bytes.
const WAITING_BYTES: usize = 4 << 10;
/// Memory that a watch uses in addition to an ordinary call, in bytes.
const WATCH_BYTES: usize = 6 << 10;

/// The admission checks for a call, in addition to the cluster id and permission checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    /// Refused during shutdown, and counted towards `requests_per_second_per_client_max`.
    RateLimited,
    /// Refused during shutdown.
    WhileRunning,
    /// Served even by a stopping or removed node.
    Always,
}

/// A node's client limits, and each caller's usage.
pub(crate) struct Admission {
    node: Node,
    stopping: CancellationToken,
    pub(crate) limits: NodeLimits,
    requests: Rate,
    sessions: Pool,
    watches: Quota,
    waiting_calls: Quota,
    /// Limits the subscriptions to claim events. At the limit, a session continues, but does not
    /// push the events of further claims.
    pub(crate) subscriptions: Quota,
    pub(crate) read_turns: FairSemaphore,
    pub(crate) large_answer_turns: FairSemaphore,
    pub(crate) watch_turns: FairSemaphore,
    /// The first cluster that a request has named while this node belonged to none.
    pub(crate) expected_cluster: OnceLock<ClusterId>,
}

impl Admission {
    pub(crate) fn new(node: Node, stopping: CancellationToken, limits: &NodeLimits) -> Self {
        let per_client = limits.streams_per_client_max();
        Self {
            node,
            stopping,
            limits: limits.clone(),
            requests: Rate::new(limits.requests_per_second_per_client_max()),
            sessions: Pool::new(limits.sessions_max(), per_client),
            watches: Quota::new(limits.watches_max(), per_client),
            waiting_calls: Quota::new(limits.waiting_calls_max(), per_client),
            subscriptions: Quota::new(limits.subscriptions_max(), limits.subscriptions_max()),
            read_turns: FairSemaphore::new(CONCURRENT_READS, READS_WAITING),
            large_answer_turns: FairSemaphore::new(CONCURRENT_LARGE_RESPONSES, READS_WAITING),
            // The watch quota already bounds the length of this queue.
            watch_turns: FairSemaphore::new(1, READS_WAITING.with(usize::MAX)),
            expected_cluster: OnceLock::new(),
        }
    }

    /// Admits a request for the resource or prefix `name`. Admission runs before validation, so
    /// that errors do not leak information to unauthorized clients.
    pub(crate) fn admit(
        &self,
        context: &Context,
        rpc: &Rpc,
        name: &str,
        policy: Policy,
    ) -> Result<(), Problem> {
        if let Some(expected) = &context.expected_cluster {
            self.refuse_other_cluster(expected)?;
        }
        context.authorize(rpc, name)?;
        if policy != Policy::Always {
            self.refuse_when_stopping()?;
        }
        if policy == Policy::RateLimited {
            self.requests.count(context.source().caller, || self.node.runtime().now())?;
        }
        Ok(())
    }

    /// Fails if the node is shutting down, or was removed from its cluster.
    pub(crate) fn refuse_when_stopping(&self) -> Result<(), Fault> {
        if !self.stopping.is_cancelled() {
            return Ok(());
        }
        if !self.node.was_removed() {
            return Err(Fault::ShuttingDown);
        }
        let NodeStatus { node_id, members, .. } = self.node.status();
        let others = members.iter().filter(|member| member.node_id() != node_id);
        let others: Vec<&str> = others.map(|member| member.client_address.as_str()).collect();
        Err(Fault::NodeRemoved { others: others.join(",") })
    }

    /// Fails if a client expects a cluster other than this node's.
    fn refuse_other_cluster(&self, expected: &str) -> Result<(), Fault> {
        // An uninitialised node could join a different cluster while the call waits for a leader.
        let Some(own) = self.node.cluster_id() else {
            if let Ok(expected) = ClusterId::new(expected) {
                self.expected_cluster.get_or_init(|| expected);
            }
            return Err(Fault::NoLeader { leader_address: None });
        };
        if own.as_str() == expected {
            return Ok(());
        }
        Err(Fault::OtherCluster {
            address: self.node.own().client_address.to_string(),
            found: own.to_string(),
            expected: expected.chars().take(CLUSTER_ID_BYTES_MAX).collect(),
        })
    }

    /// Admits a session. At `sessions_max`, it evicts another session instead of refusing this one,
    /// which may belong to a lease holder.
    pub(crate) fn permit_session(&self, context: &Context) -> Result<PoolPermit, Fault> {
        context.call.add_overhead(STREAM_BYTES)?;
        Ok(self.sessions.take(context.source()))
    }

    pub(crate) fn permit_watch(&self, context: &Context) -> Result<QuotaPermit, Fault> {
        let permit = context.take(&self.watches, 1)?;
        context.call.add_overhead(WATCH_BYTES)?;
        Ok(permit)
    }

    /// Allows a claim to join a queue.
    pub(crate) fn permit_new_waiter(&self, context: &Context) -> Result<QuotaPermit, Fault> {
        context.take(&self.waiting_calls, 1)
    }

    /// Allows a call to wait for a queued claim, even without a `permit`. Otherwise new waiters could
    /// take the claim's place between two of its polls. The port's memory bounds these calls.
    pub(crate) fn permit_waiting(
        &self,
        context: &Context,
        permit: Option<QuotaPermit>,
    ) -> Result<QuotaPermit, Fault> {
        context.call.add_overhead(WAITING_BYTES)?;
        Ok(permit.unwrap_or_else(|| self.waiting_calls.overdraw(context.source().caller)))
    }

    /// Waits until this call may build a large response. Its turn lasts until the response begins.
    pub(crate) async fn wait_for_large_response_turn(
        &self,
        context: &Context,
    ) -> Result<(), Fault> {
        let turn = context.call.acquire_response_permit(&self.large_answer_turns).await?;
        context.call.keep_until_answered(turn);
        Ok(())
    }

    /// Delays the response to a multi-claim renewal while the client's address is over its work
    /// budget (its share of CPU time). This is needed because a node applies renewals faster than
    /// it can send their responses. `behind` is the number of claims in the renewals queued after
    /// this one.
    pub(crate) async fn wait_for_response_turn(
        context: &Context,
        answer: &Answer,
        behind: usize,
    ) -> Result<(), Fault> {
        let Answer::Renewed(items) = answer else { return Ok(()) };
        if items.len() > 1 {
            let bytes = (items.len() + behind) * size_of_val(&items[0]);
            context.call.wait_for_work_budget(items.len(), bytes).await?;
            context.call.add_work(items.len());
        }
        Ok(())
    }

    /// Each permit limit and its current usage.
    pub(crate) fn usage(&self) -> [(Limit, usize); 4] {
        let Self { watches, waiting_calls, subscriptions, sessions, .. } = self;
        [watches.usage(), waiting_calls.usage(), subscriptions.usage(), sessions.usage()]
    }
}
