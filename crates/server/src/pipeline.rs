//! The one path of every request.
//!
//! ```text
//! transport -> Context -> prepare -> decode -> log -> finish -> encode -> count -> transport
//!                   (authorize, admit)          (prove, hide, audit)
//! ```
//!
//! A read takes its answer from this node's state, in place of the log and `finish`.
//!
//! A transport only moves messages. Every step before and after the log is synchronous, so that
//! one request of a session cannot make the others wait. The exception is a large renewal
//! ([`Pipeline::wait_to_finish`]).

use std::sync::Arc;
use std::time::Duration;

use leasehold_access::Right;
use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::Problem;
use leasehold_core::{Answer, Command, Outcome, Settings};
use leasehold_host::{Context, Monitor, Protection};
use leasehold_limits::{FairSemaphore, NodeLimits, Pool, Quota, Rate};
use leasehold_raft::{Node, NodeStatus, Proposal};
use leasehold_types::{
    AccessRefusal, BadField, CLUSTER_ID_BYTES_MAX, ClaimAnswer, ConnectionTag, Fault, HIDDEN_NAME,
    Holder, Name, Refusal, RequestId, ResourceName, Revision, Standing,
};
use tokio::sync::watch::Receiver;
use tokio_util::sync::CancellationToken;

use crate::config::TimingSection;
use crate::history::History;
use crate::hub::Hub;
use crate::leadership::Cluster;
use crate::metrics::Recorder;
use crate::waiting::WaitingRoom;

/// The request message of a call, with the rules for that call.
pub(crate) trait Call: Send + Sized {
    /// The right that the call needs.
    const RPC: Rpc;
    /// Whether the call counts towards `requests_per_client_max`.
    const IS_COUNTED: bool = false;
    /// Whether a node that is stopping, or was removed, still answers.
    const IS_SERVED_WHILE_STOPPING: bool = false;
    /// False for a call that records its duration itself, because it waits for a resource.
    const IS_TIMED: bool = true;
    type Response;

    /// The resource or the prefix for which the right is needed.
    fn name(&self) -> &str {
        ""
    }

    /// For a call whose right depends on its fields.
    fn rpc(&self) -> Rpc {
        Self::RPC
    }

    /// Checks the fields and does the work. [`Pipeline::prepare`] has accepted the request.
    fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> impl Future<Output = Result<Self::Response, Problem>> + Send;
}

/// A request that is one command in the log. It is a [`Call`], and a session can carry it too.
pub(crate) trait LeaseCommand: Send + Sized {
    /// As [`Call::RPC`].
    const RPC: Rpc;
    /// As [`Call::IS_COUNTED`].
    const IS_COUNTED: bool = false;
    type Response;

    /// As [`Call::name`].
    fn name(&self) -> &str {
        ""
    }

    /// Checks the fields.
    fn decode(self, pipeline: &Pipeline, context: &Context) -> Result<Command, BadField>;

    /// `None` if the answer is one for another command.
    fn encode(answer: &Answer, revision: Revision) -> Option<Self::Response>;
}

impl<C: LeaseCommand> Call for C {
    const RPC: Rpc = <C as LeaseCommand>::RPC;
    const IS_COUNTED: bool = <C as LeaseCommand>::IS_COUNTED;
    type Response = <C as LeaseCommand>::Response;

    fn name(&self) -> &str {
        LeaseCommand::name(self)
    }

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let command = self.decode(pipeline, &context)?;
        encode::<C>(&pipeline.commit(&context, command).await?)
    }
}

/// The handles and settings that all calls use.
pub(crate) struct Pipeline {
    pub(crate) node: Node,
    pub(crate) hub: Hub,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) history: Arc<History>,
    pub(crate) waiting_room: WaitingRoom,
    pub(crate) stopping: CancellationToken,
    pub(crate) protection: Protection,
    pub(crate) cluster: Receiver<Cluster>,
    pub(crate) limits: NodeLimits,
    pub(crate) sessions: Pool,
    pub(crate) subscriptions: Quota,
    pub(crate) watches: Quota,
    pub(crate) waiting_calls: Quota,
    pub(crate) requests: Rate,
    pub(crate) reads: FairSemaphore,
    pub(crate) large_answers: FairSemaphore,
    pub(crate) watch_turns: FairSemaphore,
    pub(crate) timing: TimingSection,
    /// A watch ends when this node has known no leader for this long.
    pub(crate) leaderless_max: Duration,
    pub(crate) cluster_name: Name,
    pub(crate) incarnation: u64,
    /// The settings of a cluster that this node initialises.
    pub(crate) settings: Settings,
}

impl Pipeline {
    /// Takes a request through the whole pipeline. `cluster_id` is the cluster that the client
    /// expects, if it names one.
    pub(crate) async fn call<C: Call>(
        self: &Arc<Self>,
        context: Context,
        cluster_id: Option<&[u8]>,
        request: C,
    ) -> Result<C::Response, Problem> {
        let began = C::IS_TIMED.then(|| self.node.runtime().now());
        let (principal, address) = (context.call.principal.clone(), context.call.address);
        let checked = cluster_id.map_or(Ok(()), |expected| self.refuse_other_cluster(expected));
        let answer =
            match checked.map_err(Problem::from).and_then(|()| self.prepare(&context, &request)) {
                Ok(()) => request.serve(self, context).await,
                Err(problem) => Err(problem),
            };
        self.monitor.count(&C::RPC, (&principal, address), answer.as_ref().err());
        began.inspect(|began| self.monitor.time(&C::RPC, self.node.runtime().now() - *began));
        answer
    }

    /// Authorizes and admits a request. This comes before the check of its fields, so that a client
    /// without the right learns nothing from an error.
    pub(crate) fn prepare<C: Call>(&self, context: &Context, request: &C) -> Result<(), Problem> {
        context.authorize(&request.rpc(), request.name())?;
        if !C::IS_SERVED_WHILE_STOPPING {
            self.refuse_when_stopping()?;
        }
        if C::IS_COUNTED {
            self.requests.count(context.caller(), || self.node.runtime().now())?;
        }
        Ok(())
    }

    /// Sends a command through the log, and finishes its outcome.
    pub(crate) async fn commit(
        &self,
        context: &Context,
        command: Command,
    ) -> Result<Outcome, Problem> {
        let by_token = renewed_by_token(&command);
        let outcome = self.node.propose(context.source(), command)?.await?;
        Self::wait_to_finish(context, &outcome, 0).await?;
        self.finish(context, by_token, outcome)
    }

    /// Charges the client's address for the answer to a renewal. A large one waits while its
    /// address is bursting, because the log renews claims faster than a node can answer them.
    /// `behind` is the number of claims in further renewals that wait with this one.
    pub(crate) async fn wait_to_finish(
        context: &Context,
        outcome: &Outcome,
        behind: usize,
    ) -> Result<(), Fault> {
        let Answer::Renewed(items) = &outcome.answer else { return Ok(()) };
        if items.len() > 1 && context.call.is_bursting() {
            if items.iter().any(Result::is_ok) {
                context.call.protect_connection();
            }
            let bytes = (items.len() + behind) * size_of_val(&items[0]);
            context.call.wait_out_burst(items.len(), bytes).await?;
        }
        context.call.add_work(items.len());
        Ok(())
    }

    /// Makes an outcome fit for its client, or turns it into its refusal. `by_token` is from
    /// [`renewed_by_token`].
    pub(crate) fn finish(
        &self,
        context: &Context,
        by_token: usize,
        mut outcome: Outcome,
    ) -> Result<Outcome, Problem> {
        let cluster_id = self.protection.grant_keys.as_ref().and_then(|_| self.node.cluster_id());
        if claims_in(&mut outcome.answer).next().is_some() {
            context.call.protect_connection();
        }
        for (at, claim) in claims_in(&mut outcome.answer) {
            if matches!(claim.standing, Standing::Waiting { .. }) {
                self.withdraw_if_forbidden(context, &claim.resource, claim.request);
            }
            if at < by_token {
                // The client did not present the request id, which is the key to the claim.
                claim.request = RequestId::HIDDEN;
            }
            if claim.is_foreign && !context.may(Right::Inspect, claim.resource.as_str()) {
                // Tokens are easy to guess.
                claim.resource = ResourceName::new(HIDDEN_NAME)?;
                claim.holder = Holder::new(HIDDEN_NAME)?;
            }
            self.protection.prove(cluster_id.as_ref(), claim);
        }
        match outcome.answer {
            Answer::Refused(refusal @ Refusal::NotOwner { .. }) => {
                Err(context.audit_refusal(refusal).into())
            }
            Answer::Refused(refusal) => Err(hide_other_lease(context, refusal).into()),
            Answer::Forbidden(resource) => {
                context.authorize(&rpcs::ACQUIRE, resource.as_str())?;
                let (principal, resource) =
                    (context.call.principal.to_string(), resource.to_string());
                let right = "set another client's note on".to_owned();
                let refusal = AccessRefusal::NotAllowed { principal, right, resource };
                Err(context.audit_refusal(refusal).into())
            }
            _ => Ok(outcome),
        }
    }

    /// Ends a waiting claim if its client may not hold the resource any more. Does not wait for the
    /// outcome: after a failure, the next renewal tries it again, or the claim expires.
    pub(crate) fn withdraw_if_forbidden(
        &self,
        context: &Context,
        resource: &ResourceName,
        request: RequestId,
    ) {
        if context.authorize(&rpcs::ACQUIRE, resource.as_str()).is_err() {
            drop(self.withdraw(context, request));
        }
    }

    /// Ends a claim only if it still waits, so that a mistake in the access file ends no lease.
    pub(crate) fn withdraw(
        &self,
        context: &Context,
        request: RequestId,
    ) -> Result<Proposal, Fault> {
        self.node.propose(context.source(), Command::Withdraw { request })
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

    /// Fails if a client expects another cluster than this node's.
    fn refuse_other_cluster(&self, expected: &[u8]) -> Result<(), Fault> {
        // Without a cluster, the node could join another one while the call waits for a leader.
        let own = self.node.cluster_id().ok_or(Fault::NoLeader { leader_address: None })?;
        if own.as_str().as_bytes() == expected {
            return Ok(());
        }
        Err(Fault::OtherCluster {
            address: self.node.own().client_address.to_string(),
            found: own.to_string(),
            expected: String::from_utf8_lossy(expected)
                .chars()
                .take(CLUSTER_ID_BYTES_MAX)
                .collect(),
        })
    }

    /// The number of a request's connection, from an offset that differs for each node and start.
    pub(crate) fn connection_tag(&self, context: &Context) -> ConnectionTag {
        let offset = self.node.own().node_id().0 ^ self.incarnation.wrapping_mul(0x9E37_79B9);
        ConnectionTag(offset.wrapping_add(context.source().connection) as u32)
    }

    /// The id of this node's cluster, as it is sent to clients. Empty before there is one.
    pub(crate) fn cluster_id(&self) -> String {
        self.node.cluster_id().map_or_else(String::new, |id| id.to_string())
    }
}

/// Removes from a refusal what it says about a lease that the client may not inspect.
fn hide_other_lease(context: &Context, mut refusal: Refusal) -> Refusal {
    let is_hidden = |resource: &ResourceName| !context.may(Right::Inspect, resource.as_str());
    match &mut refusal {
        Refusal::Held { resource, by } if is_hidden(resource) => *by = None,
        Refusal::WrongResource { actual, .. } => drop(actual.take_if(|it| is_hidden(it))),
        _ => {}
    }
    refusal
}

/// How many claims a command renews.
pub(crate) fn renewed_by(command: &Command) -> usize {
    match command {
        Command::Renew(renew) => renew.tokens.len() + renew.requests.len(),
        _ => 0,
    }
}

/// How many claims a command names by their tokens. They come first in the answer to a renewal.
pub(crate) fn renewed_by_token(command: &Command) -> usize {
    match command {
        Command::Renew(renew) => renew.tokens.len(),
        _ => 0,
    }
}

/// The live claims in an answer, each with its position in the request.
pub(crate) fn claims_in(answer: &mut Answer) -> impl Iterator<Item = (usize, &mut ClaimAnswer)> {
    let (one, renewed) = match answer {
        Answer::Claim(claim) => (Some((0, claim)), &mut [][..]),
        Answer::Renewed(items) => (None, &mut items[..]),
        _ => (None, &mut [][..]),
    };
    let renewed = renewed.iter_mut().enumerate();
    one.into_iter().chain(renewed.filter_map(|(at, item)| Some((at, item.as_mut().ok()?))))
}

/// The response to a command, from its finished outcome.
pub(crate) fn encode<C: LeaseCommand>(outcome: &Outcome) -> Result<C::Response, Problem> {
    C::encode(&outcome.answer, outcome.revision).ok_or_else(|| unexpected(&outcome.answer))
}

/// The error for an answer that does not fit its command. Only a bug causes it.
pub(crate) fn unexpected(answer: &impl std::fmt::Debug) -> Problem {
    Fault::OutcomeUnknown { why: format!("the answer does not fit the command: {answer:?}") }.into()
}
