//! The pipeline that every request passes through.
//!
//! ```text
//! transport -> Context -> before_log -> log -> after_log -> encode -> count -> transport
//!                      (admit, decode)    (hide, prove, audit)
//! ```
//!
//! [`Pipeline::command`] shows these steps for a unary call. A session calls the same functions,
//! but has many commands in the log at a time. Reads, streams and admin calls are admitted and
//! counted in the same way, by [`Pipeline::call`].

use std::sync::Arc;
use std::time::Duration;

use leasehold_access::Permission;
use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::Problem;
use leasehold_core::{Answer, Command, Outcome, Settings};
use leasehold_host::{CallInfo, Context, Monitor, Protection};
use leasehold_raft::Subscriber;
use leasehold_raft::{Node, Outcomes, Proposal};
use leasehold_types::{
    AccessRefusal, BadField, ClaimAnswer, ClaimState, ConnectionTag, Fault, HIDDEN_NAME, Holder,
    Name, Refusal, RequestId, ResourceName,
};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::admission::{Admission, Policy};
use crate::config::{ExplicitSettings, TimingSection};
use crate::disconnects::{Disconnects, Waiter};
use crate::history::History;
use crate::hub::Hub;
use crate::leadership::Cluster;
use crate::metrics::Recorder;
use crate::proofs::Prover;
use crate::waiting::WaitingRoom;

/// The request message of a call that is not a [`LeaseCommand`], with the rules for that call.
pub(crate) trait Call: Send + Sized {
    /// The permission that the call needs.
    const RPC: Rpc;
    const POLICY: Policy = Policy::WhileRunning;
    type Response;

    /// The resource or the prefix for which the permission is needed.
    fn name(&self) -> &str {
        ""
    }

    /// Override this if the required permission depends on the request's fields.
    fn rpc(&self) -> Rpc {
        Self::RPC
    }

    /// Checks the fields and does the work. [`Admission::admit`] has accepted the request.
    fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> impl Future<Output = Result<Self::Response, Problem>> + Send;
}

/// A request that is one command in the log. A unary call or a session carries it.
pub(crate) trait LeaseCommand: Send + Sized {
    /// See [`Call::RPC`].
    const RPC: Rpc;
    const POLICY: Policy = Policy::WhileRunning;
    type Response;

    /// See [`Call::name`].
    fn name(&self) -> &str {
        ""
    }

    /// Whether the command names a lease by its token. That is public, so the client must prove who
    /// it is.
    fn has_token(&self) -> bool {
        false
    }

    /// How long the command may wait for others, to share their log entry.
    fn max_commit_delay(&self) -> Result<Duration, BadField> {
        Ok(Duration::ZERO)
    }

    /// Checks the fields.
    fn decode(self, pipeline: &Pipeline, context: &Context) -> Result<Command, BadField>;

    /// Builds the response. Returns `None` if `outcome` belongs to another kind of command.
    fn encode(outcome: &Outcome) -> Option<Self::Response>;
}

/// The handles and settings that all calls use.
pub(crate) struct Pipeline {
    pub(crate) node: Node,
    pub(crate) hub: Hub,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) history: Arc<History>,
    pub(crate) waiting_room: WaitingRoom,
    pub(crate) disconnects: Disconnects,
    pub(crate) stopping: CancellationToken,
    pub(crate) protection: Protection,
    pub(crate) prover: Prover,
    pub(crate) cluster: Subscriber<Cluster>,
    pub(crate) admission: Admission,
    pub(crate) timing: TimingSection,
    /// A watch ends when this node has had no leader for this long.
    pub(crate) leaderless_max: Duration,
    /// When a watch has last confirmed that this node is up to date.
    pub(crate) confirmed_at: Mutex<Instant>,
    pub(crate) cluster_name: Name,
    pub(crate) incarnation: u64,
    /// The settings of a cluster that this node initialises.
    pub(crate) settings: Settings,
    pub(crate) written_settings: ExplicitSettings,
}

impl Pipeline {
    /// Serves a unary call by committing one command to the log.
    pub(crate) async fn command<C: LeaseCommand>(
        &self,
        context: Context,
        request: C,
    ) -> Result<C::Response, Problem> {
        let began = self.node.runtime().now();
        let outcome = match self.before_log(&context, request) {
            Ok((command, delay)) => self.commit_within(&context, command, delay).await,
            Err(problem) => Err(problem),
        };
        let took = latency(self.node.runtime().now() - began, outcome.as_ref().ok());
        let answer = outcome.and_then(|outcome| encode::<C>(&outcome));
        self.count(&context, &C::RPC, answer.as_ref().err(), took);
        answer
    }

    /// Serves a call that is not a [`LeaseCommand`].
    pub(crate) async fn call<C: Call>(
        self: &Arc<Self>,
        context: Context,
        request: C,
    ) -> Result<C::Response, Problem> {
        let began = self.node.runtime().now();
        let answer = match self.admission.admit(&context, &request.rpc(), request.name(), C::POLICY)
        {
            Ok(()) => request.serve(self, context.clone()).await,
            Err(problem) => Err(problem),
        };
        self.count(&context, &C::RPC, answer.as_ref().err(), self.node.runtime().now() - began);
        answer
    }

    /// Admits a request, and checks its fields. Returns its command and its maximum commit delay.
    /// This is synchronous, so that one request of a session cannot make the others wait.
    pub(crate) fn before_log<C: LeaseCommand>(
        &self,
        context: &Context,
        request: C,
    ) -> Result<(Command, Duration), Problem> {
        self.admission.admit(context, &C::RPC, request.name(), C::POLICY)?;
        if request.has_token() {
            context.check_lapse()?;
        }
        let max_commit_delay = request.max_commit_delay()?;
        Ok((request.decode(self, context)?, max_commit_delay))
    }

    /// Sends one command through the log, and its outcome through [`Self::after_log`].
    pub(crate) async fn commit(
        &self,
        context: &Context,
        command: Command,
    ) -> Result<Outcome, Problem> {
        self.commit_within(context, command, Duration::ZERO).await
    }

    async fn commit_within(
        &self,
        context: &Context,
        command: Command,
        max_commit_delay: Duration,
    ) -> Result<Outcome, Problem> {
        let by_token = renewed_by_token(&command);
        let may_renew_waiters = matches!(&command, Command::Renew(it) if !it.requests.is_empty());
        let outcomes = self.node.outcomes();
        self.node.propose_into(context.source(), command, max_commit_delay, &outcomes, 0)?;
        let (disconnects, call) = (&self.disconnects, &context.call);
        let mut guard = RenewalGuard { disconnects, call, may_renew_waiters, outcomes: None };
        let (_, outcome) = guard.outcomes.insert(outcomes).next().await;
        guard.outcomes = None;
        self.after_log(context, outcome?, by_token, 0, |_, _| {}).await
    }

    /// Prepares an outcome for its client by adding proofs and hiding secrets, or returns its
    /// refusal.
    ///
    /// `by_token` is from [`renewed_by_token`], and `behind` is for
    /// [`Admission::wait_for_response_turn`]. `on_claim` gets each live claim before anything is
    /// hidden, with a flag that shows whether the client has presented its request id.
    pub(crate) async fn after_log(
        &self,
        context: &Context,
        mut outcome: Outcome,
        by_token: usize,
        behind: usize,
        mut on_claim: impl FnMut(&ClaimAnswer, bool),
    ) -> Result<Outcome, Problem> {
        if claims_in(&mut outcome.answer).next().is_some() {
            context.call.protect_connection();
        }
        if let Err(fault) =
            Admission::wait_for_response_turn(context, &outcome.answer, behind).await
        {
            // A session needs the last revision of each waiting claim, to mark it as disconnected.
            let claims = claims_in(&mut outcome.answer);
            let waiting = claims.filter(|(_, it)| matches!(it.state, ClaimState::Waiting { .. }));
            waiting.for_each(|(at, claim)| on_claim(claim, at >= by_token));
            return Err(fault.into());
        }
        let revision = outcome.last_revision;
        for (at, claim) in claims_in(&mut outcome.answer) {
            on_claim(claim, at >= by_token);
            if matches!(claim.state, ClaimState::Waiting { .. }) {
                self.block_if_forbidden(context, &claim.resource, (claim.request, revision));
            }
            if at < by_token {
                // The client did not present the request id, which gives control of the claim.
                claim.request = RequestId::HIDDEN;
            }
            if claim.is_foreign && !context.may(Permission::Inspect, claim.resource.as_str()) {
                // Redacts the claim's names, because anyone could guess the token.
                claim.resource = ResourceName::new(HIDDEN_NAME)?;
                claim.holder = Holder::new(HIDDEN_NAME)?;
            }
            self.prover.prove(claim);
        }
        match outcome.answer {
            Answer::Refused(refusal @ Refusal::NotOwner { .. }) => {
                Err(context.audit_refusal(refusal).into())
            }
            Answer::Refused(refusal) => Err(redact_other_lease(context, refusal).into()),
            Answer::Forbidden(resource) => {
                context.authorize(&rpcs::ACQUIRE, resource.as_str())?;
                let (principal, resource) =
                    (context.call.principal.to_string(), resource.to_string());
                let permission = "set another client's note on".to_owned();
                let refusal = AccessRefusal::NotAllowed { principal, permission, resource };
                Err(context.audit_refusal(refusal).into())
            }
            _ => Ok(outcome),
        }
    }

    /// Adds an answered request to the metrics.
    pub(crate) fn count(
        &self,
        context: &Context,
        rpc: &Rpc,
        why: Option<&Problem>,
        took: Duration,
    ) {
        self.monitor.count(rpc, context.client(), why);
        self.monitor.time(rpc, took);
    }

    /// Prevents the grant of a waiting claim whose client may not hold the resource any more. If
    /// only the bearer token has ended, the claim is marked as disconnected, because the client may
    /// come back with a new token. Otherwise the claim ends. Does not wait for the outcome: after a
    /// failure, the next renewal retries, or the claim expires. A lapsed token of an issuer blocks
    /// nothing, because each renewal would clear the mark.
    pub(crate) fn block_if_forbidden(
        &self,
        context: &Context,
        resource: &ResourceName,
        waiter: Waiter,
    ) {
        match context.authorize(&rpcs::ACQUIRE, resource.as_str()) {
            Ok(()) | Err(Problem::Fault(_)) => {}
            Err(Problem::Access(AccessRefusal::NotAuthenticated { .. })) => {
                self.disconnects.mark(&context.call, waiter);
            }
            Err(_) => drop(self.withdraw(context, waiter.0)),
        }
    }

    /// Ends a claim only if it still waits, so that a mistake in the access file cannot end a
    /// lease.
    pub(crate) fn withdraw(
        &self,
        context: &Context,
        request: RequestId,
    ) -> Result<Proposal, Fault> {
        self.node.propose(context.source(), Command::Withdraw { request })
    }

    /// The tag of a request's connection: the connection's number plus an offset that differs per
    /// node and restart.
    pub(crate) fn connection_tag(&self, context: &Context) -> ConnectionTag {
        let offset = self.node.own().node_id().0 ^ self.incarnation.wrapping_mul(0x9E37_79B9);
        ConnectionTag(offset.wrapping_add(context.source().connection) as u32)
    }

    /// The id of this node's cluster, as it is sent to clients. Empty before there is one.
    pub(crate) fn cluster_id(&self) -> String {
        self.node.cluster_id().map_or_else(String::new, |id| id.to_string())
    }
}

/// Passes a unary renewal to [`Disconnects::abandon_renewal`], if its connection closes before it
/// has an outcome.
struct RenewalGuard<'a> {
    disconnects: &'a Disconnects,
    call: &'a CallInfo,
    may_renew_waiters: bool,
    outcomes: Option<Outcomes>,
}

impl Drop for RenewalGuard<'_> {
    fn drop(&mut self) {
        if let Some(renewal) = self.outcomes.take()
            && self.may_renew_waiters
            && self.call.is_disconnected()
        {
            self.disconnects.abandon_renewal(self.call, renewal);
        }
    }
}

/// The latency of a request for the metrics. It leaves out the commit delay, which the client has
/// asked for.
pub(crate) fn latency(took: Duration, outcome: Option<&Outcome>) -> Duration {
    took.saturating_sub(Duration::from_micros(outcome.map_or(0, |it| it.commit_delay_us)))
}

/// Redacts a refusal's details about a lease that the client may not inspect.
pub(crate) fn redact_other_lease(context: &Context, mut refusal: Refusal) -> Refusal {
    let is_hidden = |resource: &ResourceName| !context.may(Permission::Inspect, resource.as_str());
    match &mut refusal {
        Refusal::Held { resource, by } if is_hidden(resource) => *by = None,
        Refusal::WrongResource { actual, .. } => drop(actual.take_if(|it| is_hidden(it))),
        _ => {}
    }
    refusal
}

/// How many claims a command identifies by token. They come first in the response to a renewal.
pub(crate) fn renewed_by_token(command: &Command) -> usize {
    match command {
        Command::Renew(renew) => renew.tokens.len(),
        _ => 0,
    }
}

/// The live claims in a response, each with its position in the request.
fn claims_in(answer: &mut Answer) -> impl Iterator<Item = (usize, &mut ClaimAnswer)> {
    let (one, renewed) = match answer {
        Answer::Claim(claim) => (Some((0, claim)), &mut [][..]),
        Answer::Renewed(items) => (None, &mut items[..]),
        _ => (None, &mut [][..]),
    };
    let renewed = renewed.iter_mut().enumerate();
    one.into_iter().chain(renewed.filter_map(|(at, item)| Some((at, item.as_mut().ok()?))))
}

/// Builds the response to a command from an outcome that has passed through `after_log`.
pub(crate) fn encode<C: LeaseCommand>(outcome: &Outcome) -> Result<C::Response, Problem> {
    C::encode(outcome).ok_or_else(|| unexpected(&outcome.answer))
}

/// The error for a result that does not match its command. Only a bug causes it.
pub(crate) fn unexpected(answer: &impl std::fmt::Debug) -> Problem {
    Fault::OutcomeUnknown { why: format!("the result does not match the command: {answer:?}") }
        .into()
}
