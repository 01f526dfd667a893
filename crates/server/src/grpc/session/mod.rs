//! The Session call: all requests, responses and pushed events of one client on one stream.
//!
//! Each stream has one task. It never waits for the client or for the log, because renewals must
//! continue meanwhile.
//!
//! The task reads requests even while the client does not read its responses. After it has refused
//! a request with `QUEUE_FULL`, it briefly stops reading ([`Backoff`]). When an error has ended the
//! session, it discards the remaining requests.
//!
//! A node at its session limit still accepts new sessions, because they may belong to lease
//! holders. The node evicts sessions without a live claim. An evicted session still answers the
//! requests that it has read.
//!
//! The client numbers its requests (`attempt`), and each response has the number of its request.
//! The node does not check whether a number was used before.

mod attempts;
mod backoff;
mod released_tokens;
mod replies;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use hashbrown::HashMap;
use leasehold_access::Permission;
use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::session_request::Command as Request;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::{Failure, Problem, duration_from_ms, event_to_wire, id_to_wire, proof_to_wire};
use leasehold_core::{Answer, Command, Outcome};
use leasehold_host::Context;
use leasehold_limits::table::BURST_ITEMS;
use leasehold_limits::{PoolPermit, Quota, QuotaPermit};
use leasehold_net::Runtime;
use leasehold_types::{
    BadField, ClaimAnswer, ClaimState, Event, EventKind, Fault, HIDDEN_NAME, RequestId,
    ResourceName, Revision,
};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::disconnects::{self, ANY_REQUEST};
use crate::hub::{EventReceiver, Subscriber, is_end};
use crate::leadership::Cluster;
use crate::pipeline::{Call, LeaseCommand, Pipeline, encode, latency};
use attempts::{Attempt, Attempts, Completion, Encode, token_released_by};
use backoff::Backoff;
use released_tokens::ReleasedTokens;
use replies::Replies;
pub(crate) use replies::ReplyStream;

/// After this many commands and renewed claims, the session yields to the scheduler, because a
/// client that renews thousands of leases at a time must not delay other clients.
const ITEMS_PER_TURN: usize = 256;

/// A session takes this many subscriptions from the quota at a time. The first batch needs no
/// permit.
const SUBSCRIPTIONS_PER_PERMIT: usize = 16;

/// A session whose token has lapsed ends this long after it has refused a request for that reason,
/// so that the client presents its current token. Meanwhile it serves the client's renewals.
const LAPSED_SESSION_TIME: Duration = Duration::from_secs(1);

type Inbound = Streaming<pb::SessionRequest>;

impl Call for Inbound {
    const RPC: Rpc = rpcs::SESSION;
    type Response = ReplyStream;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        mut context: Context,
    ) -> Result<Self::Response, Problem> {
        if pipeline.node.cluster_id().is_none() {
            return Err(Fault::NoLeader { leader_address: None }.into());
        }
        // A node never changes its cluster, so one check is enough for all requests.
        context.expected_cluster = None;
        let (replies, stream) = replies::replies(context.call.clone());
        let (subscriber, event_receiver) = Subscriber::new();
        let mut session = Session {
            permit: pipeline.admission.permit_session(&context)?,
            subscriptions: Subscriptions::default(),
            overhead: 0,
            pipeline: pipeline.clone(),
            context,
            is_reading: true,
            has_disconnected: false,
            ends_at: None,
            backoff: Backoff::default(),
            attempts: Attempts::new(pipeline.node.outcomes(), &pipeline.admission.limits),
            subscriber,
            event_receiver,
            released_tokens: ReleasedTokens::default(),
            cluster: pipeline.cluster.clone(),
        };
        let runtime = pipeline.node.runtime().clone();
        let mut inbound = self;
        pipeline.node.runtime().spawn(Box::pin(async move {
            let served = session.serve(&mut inbound, &replies, &*runtime).await;
            session.has_disconnected |= session.context.call.is_disconnected();
            if session.has_disconnected {
                session.mark_waiters().await;
            }
            drop(session);
            if let Err(problem) = served {
                replies.fail(problem);
                discard(inbound, &replies, &*runtime).await;
            }
        }));
        Ok(stream)
    }
}

struct Session {
    pipeline: Arc<Pipeline>,
    context: Context,
    /// False after the request stream has ended or failed, and during shutdown.
    is_reading: bool,
    /// Whether the client has ended the stream before this node did.
    has_disconnected: bool,
    /// See [`LAPSED_SESSION_TIME`].
    ends_at: Option<Instant>,
    backoff: Backoff,
    attempts: Attempts,
    subscriber: Subscriber,
    event_receiver: EventReceiver,
    subscriptions: Subscriptions,
    released_tokens: ReleasedTokens,
    cluster: leasehold_raft::Subscriber<Cluster>,
    permit: PoolPermit,
    /// The bytes of `attempts` and `released_tokens` already charged to the memory limit.
    overhead: usize,
}

/// The claims that the client is subscribed to.
#[derive(Default)]
struct Subscriptions {
    claims: HashMap<RequestId, Subscription>,
    /// Quota permits for the subscriptions, held until the map shrinks.
    permits: Vec<QuotaPermit>,
    /// Whether a claim has ever waited. Otherwise renewals need no lookups.
    has_waited: bool,
}

/// A subscription to the events of one claim.
#[derive(Debug, Default)]
struct Subscription {
    /// Whether the client has presented the request id on this stream. False if the client only
    /// renewed the lease by its token.
    is_known: bool,
    /// The resource and the revision of the last response, as long as the claim waits.
    waits_for: Option<(ResourceName, Revision)>,
}

impl Subscriptions {
    /// Tracks a live claim. Returns true if it is new and must be registered with the hub.
    fn add(
        &mut self,
        context: &Context,
        quota: &Quota,
        claim: &ClaimAnswer,
        revision: Revision,
        is_known: bool,
    ) -> bool {
        let (before, room) =
            (self.claims.len(), (self.permits.len() + 1) * SUBSCRIPTIONS_PER_PERMIT);
        if before >= room && !self.claims.contains_key(&claim.request) {
            match context.take(quota, SUBSCRIPTIONS_PER_PERMIT) {
                Ok(permit) => self.permits.push(permit),
                // Skipping the subscription is safe, because the response to the next renewal has
                // the claim's state.
                Err(_) => return false,
            }
        }
        let followed = self.claims.entry(claim.request).or_default();
        let is_waiting = matches!(claim.state, ClaimState::Waiting { .. });
        followed.is_known |= is_known;
        self.has_waited |= is_waiting;
        // A renewal is applied before the other commands of its entry, but can be answered later.
        let revision = followed.waits_for.as_ref().map_or(revision, |it| it.1.max(revision));
        followed.waits_for = is_waiting.then(|| (claim.resource.clone(), revision));
        self.claims.len() > before
    }

    /// Forgets a claim that has ended. Frees memory and quota when most of the map is empty.
    fn remove(&mut self, request: &RequestId) -> Option<Subscription> {
        let needed = self.claims.len().div_ceil(SUBSCRIPTIONS_PER_PERMIT) + 1;
        if self.permits.len() > 4 * needed {
            self.permits.truncate(needed);
            self.claims.shrink_to(needed * SUBSCRIPTIONS_PER_PERMIT);
        }
        self.claims.remove(request)
    }

    /// The waiting claims that `command` renews.
    fn waiters_renewed_by(&self, command: &Command) -> Vec<RequestId> {
        let waits = |id: &RequestId| self.claims.get(id).is_some_and(|it| it.waits_for.is_some());
        match command {
            Command::Renew(renew) if self.has_waited => {
                renew.requests.iter().copied().filter(waits).collect()
            }
            _ => Vec::new(),
        }
    }

    /// The waiting claims, sorted to keep simulations deterministic.
    fn waiting(&self) -> BTreeMap<RequestId, &(ResourceName, Revision)> {
        self.claims.iter().filter_map(|(id, it)| Some((*id, it.waits_for.as_ref()?))).collect()
    }
}

impl Session {
    async fn serve(
        &mut self,
        inbound: &mut Inbound,
        replies: &Replies,
        runtime: &dyn Runtime,
    ) -> Result<(), Problem> {
        self.welcome(replies).await?;
        let mut end = Ok(());
        while self.is_reading || !self.attempts.is_empty() {
            let mut items = 0;
            // Every branch is cancel safe.
            tokio::select! {
                biased;
                first = self.attempts.next() => items = self.on_completions(first, replies).await?,
                Some(first) = self.event_receiver.events.recv() => {
                    items = self.on_events(&first, replies)?;
                }
                Ok(full) = &mut self.permit.evicted, if self.is_reading => {
                    (self.is_reading, end) = (false, Err(full.into()));
                }
                () = runtime.sleep_until_some(self.ends_at), if self.is_reading => {
                    (self.is_reading, end) = (false, self.context.authenticate());
                }
                first = inbound.message(), if self.is_reading && self.backoff.until.is_none() => {
                    match self.on_requests(first, inbound, replies) {
                        Ok(handled) => items = handled,
                        // The earlier requests are still answered.
                        Err(problem) => (self.is_reading, end) = (false, Err(problem)),
                    }
                }
                () = runtime.sleep_until_some(self.backoff.until) => self.backoff.until = None,
                Ok(()) = self.cluster.changed() => self.welcome(replies).await?,
                () = self.context.rules_changed() => {
                    // The client keeps its claims, because it may come back with a new bearer
                    // token.
                    if let Err(revoked) = self.context.authenticate() {
                        // A renewal that is applied after the mark would clear it.
                        self.attempts.withdraw_delayed();
                        (self.is_reading, end) = (false, Err(revoked));
                    }
                    self.block_forbidden();
                }
                () = self.pipeline.stopping.cancelled(), if self.is_reading => {
                    self.is_reading = false
                }
                () = replies.closed() => {
                    self.has_disconnected |= self.is_reading;
                    return Ok(());
                }
            }
            self.permit.set_holder(!self.subscriptions.claims.is_empty());
            if self.should_yield(items) {
                tokio::task::yield_now().await;
            }
        }
        end?;
        Ok(self.pipeline.admission.refuse_when_stopping()?)
    }

    /// Whether the session must yield after `items`. It yields earlier while the client's address
    /// is over its work budget (its share of CPU time), because thousands of sessions could each do
    /// [`ITEMS_PER_TURN`] items at once.
    fn should_yield(&self, items: usize) -> bool {
        items >= ITEMS_PER_TURN || items >= BURST_ITEMS.value && self.context.call.is_bursting()
    }

    /// Handles this request and others that have arrived, up to [`ITEMS_PER_TURN`] items. Returns
    /// the item count. `first` is an error if the message is too large or the connection broke.
    fn on_requests(
        &mut self,
        first: Result<Option<pb::SessionRequest>, Status>,
        inbound: &mut Inbound,
        replies: &Replies,
    ) -> Result<usize, Problem> {
        // Reads the clock once for the whole batch of requests, because it is not cheap.
        let (mut next, mut items, now) = (Some(first), 0, self.pipeline.node.runtime().now());
        while let Some(message) = next.take() {
            self.has_disconnected = !matches!(message, Ok(Some(_)));
            let Some(request) = message.map_err(|status| Problem::from(&status))? else {
                self.is_reading = false;
                break;
            };
            items += item_count(&request);
            self.on_request(request, now, replies)?;
            if !self.should_yield(items) && self.backoff.until.is_none() {
                next = inbound.message().now_or_never();
            }
        }
        self.context.call.add_work(items.min(ITEMS_PER_TURN));
        let bytes = self.attempts.bytes() + self.released_tokens.bytes();
        if bytes > self.overhead {
            self.context.call.add_overhead(bytes - self.overhead)?;
            self.overhead = bytes;
        }
        Ok(items)
    }

    fn on_request(
        &mut self,
        request: pb::SessionRequest,
        now: Instant,
        replies: &Replies,
    ) -> Result<(), Problem> {
        use pb::{AcquireRequest, CancelRequest, ReleaseRequest, RenewRequest, SetNoteRequest};
        let pb::SessionRequest { attempt: number, command } = request;
        if number == 0 {
            let allowed = "1 or more, never used before on this stream";
            return Err(BadField::new("attempt", "0", allowed).into());
        }
        let begun = match command {
            Some(Request::Acquire(it)) => self
                .begin(number, now, *it, |it| encode::<AcquireRequest>(it).map(Message::Acquired)),
            Some(Request::Renew(it)) => {
                self.begin(number, now, it, |it| encode::<RenewRequest>(it).map(Message::Renewed))
            }
            Some(Request::Release(it)) => self
                .begin(number, now, it, |it| encode::<ReleaseRequest>(it).map(Message::Released)),
            Some(Request::Cancel(it)) => self
                .begin(number, now, it, |it| encode::<CancelRequest>(it).map(Message::Cancelled)),
            Some(Request::SetNote(it)) => {
                self.begin(number, now, it, |it| encode::<SetNoteRequest>(it).map(Message::NoteSet))
            }
            None => {
                let allowed = "acquire, renew, release, cancel or set_note";
                Err(BadField::new("command", "nothing", allowed).into())
            }
        };
        let Err(problem) = begun else {
            self.backoff.on_success();
            return Ok(());
        };
        if matches!(problem, Problem::Fault(Fault::QueueFull { .. })) {
            self.backoff.on_refusal(self.pipeline.node.runtime().now());
        }
        if self.context.check_lapse().is_err() {
            self.ends_at.get_or_insert(now + LAPSED_SESSION_TIME);
        }
        replies.push(number, failure_message(&problem))
    }

    fn begin<C: LeaseCommand>(
        &mut self,
        number: u64,
        now: Instant,
        request: C,
        encode: Encode,
    ) -> Result<(), Problem> {
        let Self { pipeline, context, attempts, subscriptions, released_tokens, .. } = self;
        let rpc = const { &C::RPC };
        let begun = pipeline.before_log(context, request).and_then(|(command, delay)| {
            let released = token_released_by(&command);
            let waiters = subscriptions.waiters_renewed_by(&command);
            attempts.begin(
                &pipeline.node,
                context.source(),
                number,
                (command, delay, waiters),
                encode,
                (rpc, now),
            )?;
            if let Some(token) = released {
                released_tokens.insert(token);
            }
            Ok(())
        });
        begun.inspect_err(|problem| pipeline.monitor.count(rpc, context.client(), Some(problem)))
    }

    /// Answers this request and others that are complete, up to [`ITEMS_PER_TURN`] items. Returns
    /// the item count. Subscribes to their claims with one message to the hub.
    async fn on_completions(
        &mut self,
        first: Completion,
        replies: &Replies,
    ) -> Result<usize, Problem> {
        if self.event_receiver.take_missed() {
            while let Ok(event) = self.event_receiver.events.try_recv() {
                self.on_event(&event, replies)?;
            }
            // Replace the subscriber to end its remaining subscriptions, because the quota no
            // longer counts them.
            (self.subscriber, self.event_receiver) = Subscriber::new();
            self.subscriptions.claims.clear();
        }
        let (mut next, mut items, mut new_claims) = (Some(first), 0, Vec::new());
        let mut answers = Vec::new();
        let now = self.pipeline.node.runtime().now();
        while let Some((attempt, outcome)) = next {
            let claims = match &outcome {
                Ok(Outcome { answer: Answer::Renewed(claims), .. }) => claims.len().max(1),
                Ok(_) | Err(_) => 1,
            };
            items += claims;
            // Sends the earlier responses now, so that a throttled renewal does not delay them.
            if claims > 1 && self.context.call.is_bursting() {
                replies.push_all(std::mem::take(&mut answers))?;
            }
            let (rpc, began) = attempt.counted;
            let took = latency(now - began, outcome.as_ref().ok());
            let answer = self.answer(&attempt, outcome, &mut new_claims).await;
            self.pipeline.count(&self.context, rpc, answer.as_ref().err(), took);
            let message = Some(answer.unwrap_or_else(|problem| failure_message(&problem)));
            answers.push(pb::SessionResponse { attempt: attempt.number, message });
            next = if self.should_yield(items) { None } else { self.attempts.try_next() };
        }
        replies.push_all(answers)?;
        if !new_claims.is_empty() {
            self.pipeline.hub.follow(new_claims, &self.subscriber).await?;
        }
        Ok(items)
    }

    /// Builds the response to a request. Adds the claims that need a subscription to `new_claims`.
    async fn answer(
        &mut self,
        attempt: &Attempt,
        outcome: Result<Outcome, Fault>,
        new_claims: &mut Vec<(RequestId, Revision)>,
    ) -> Result<Message, Problem> {
        let Self { pipeline, context, attempts, subscriptions, released_tokens, .. } = self;
        if let Some(token) = attempt.releases
            && !matches!(outcome, Ok(Outcome { answer: Answer::Released { .. }, .. }))
        {
            // The release has failed, so the lease's end must still be pushed.
            released_tokens.remove(token);
        }
        let outcome @ Outcome { revision, last_revision, .. } = outcome?;
        let follow = |claim: &ClaimAnswer, is_known| {
            if subscriptions.add(
                context,
                &pipeline.admission.subscriptions,
                claim,
                last_revision,
                is_known,
            ) {
                new_claims.push((claim.request, revision));
            }
        };
        let outcome =
            pipeline.after_log(context, outcome, attempt.by_token, attempts.claims, follow).await?;
        (attempt.encode)(&outcome)
    }

    /// Blocks the waiting claims for which the client has lost its permission or its bearer token.
    fn block_forbidden(&self) {
        for (request, (resource, _)) in self.subscriptions.waiting() {
            self.pipeline.block_if_forbidden(&self.context, resource, (request, ANY_REQUEST));
        }
    }

    /// Marks the waiting claims of a client that has disconnected. Then marks the claims of the
    /// requests that are still in flight, because each of these requests would clear the mark.
    async fn mark_waiters(&mut self) {
        self.attempts.withdraw_delayed();
        // It may be too late to withdraw a renewal, and it would prevent the marks below.
        for request in self.attempts.renewed_waiters() {
            self.pipeline.disconnects.mark_once(&self.context.call, request);
        }
        let mark = |waiter| self.pipeline.disconnects.mark(&self.context.call, waiter);
        for (request, (_, revision)) in self.subscriptions.waiting() {
            mark((request, *revision));
        }
        // Only the last request of each claim counts. Further marks could use up their quota.
        let mut latest = BTreeMap::new();
        while !self.attempts.is_empty() {
            let (_, outcome) = self.attempts.next().await;
            for (request, revision) in outcome.iter().flat_map(disconnects::waiters_in) {
                latest.entry(request).and_modify(|it| *it = revision.max(*it)).or_insert(revision);
            }
        }
        latest.into_iter().for_each(mark);
    }

    /// Handles this event and others that have arrived, up to [`ITEMS_PER_TURN`]. Returns the event
    /// count.
    fn on_events(&mut self, first: &Event, replies: &Replies) -> Result<usize, Problem> {
        self.on_event(first, replies)?;
        let mut items = 1;
        while !self.should_yield(items)
            && let Ok(event) = self.event_receiver.events.try_recv()
        {
            self.on_event(&event, replies)?;
            items += 1;
        }
        Ok(items)
    }

    fn on_event(&mut self, event: &Event, replies: &Replies) -> Result<(), Problem> {
        let is_known = match is_end(event) {
            true => self.subscriptions.remove(&event.request).map(|followed| followed.is_known),
            false => self.subscriptions.claims.get_mut(&event.request).map(|followed| {
                if matches!(event.kind, EventKind::Granted { .. }) {
                    followed.waits_for = None;
                }
                followed.is_known
            }),
        };
        if self.released_tokens.take(event) {
            return Ok(());
        }
        let mut pushed = event_to_wire(event);
        if is_known == Some(true) {
            pushed.request_id = id_to_wire(event.request);
            if let EventKind::Granted { token, deadline, .. } = event.kind {
                pushed.valid_for = Some(duration_from_ms(deadline.since_ms(event.at)));
                let fenced_as = event.resource.fenced_as(event.slot);
                let proof = self.pipeline.prover.proof(&fenced_as, token, event.lease_kind);
                pushed.proof = Some(proof.map(proof_to_wire).unwrap_or_default());
            }
        } else if !self.context.may(Permission::Inspect, &pushed.resource) {
            (pushed.resource, pushed.holder) = (HIDDEN_NAME.into(), HIDDEN_NAME.into());
            pushed.note.clear();
        }
        replies.push(0, Message::Pushed(Box::new(pushed)))
    }

    /// Sends the leader and the members to the client. Ends the session if this node is no longer a
    /// member, so that the client switches nodes immediately.
    async fn welcome(&mut self, replies: &Replies) -> Result<(), Problem> {
        let Pipeline { node, settings, .. } = &*self.pipeline;
        let memory_ms = node.query(|state| state.settings().request_id_retention_ms).await;
        let Cluster { leader, members } = self.cluster.borrow_and_update().clone();
        let own = node.own().node_id();
        if !members.is_empty() && members.iter().all(|member| member.node_id() != own) {
            let leader_address = leader.map(|leader| leader.client_address);
            return Err(Fault::NoLeader { leader_address }.into());
        }
        let (leader_id, leader_address) = leader.map_or((0, String::new()), |leader| {
            (leader.node_id().0, leader.client_address.to_string())
        });
        let welcome = pb::SessionWelcome {
            cluster_id: self.pipeline.cluster_id(),
            node_id: own.0,
            leader_id,
            leader_address,
            request_id_retention: Some(duration_from_ms(
                memory_ms.unwrap_or(settings.request_id_retention_ms),
            )),
            member_addresses: members.iter().map(|one| one.client_address.to_string()).collect(),
        };
        replies.push(0, Message::Welcome(Box::new(welcome)))
    }
}

/// How much a request counts towards [`ITEMS_PER_TURN`].
fn item_count(request: &pb::SessionRequest) -> usize {
    match &request.command {
        Some(Request::Renew(renew)) => (renew.tokens.len() + renew.request_ids.len()).max(1),
        _ => 1,
    }
}

/// Discards requests until the response stream is closed, because unread ones would use up the
/// flow-control window of the whole connection. Pauses after every [`ITEMS_PER_TURN`] items,
/// because reading them takes time that other clients need.
async fn discard(mut inbound: Inbound, replies: &Replies, runtime: &dyn Runtime) {
    let mut items = 0;
    loop {
        tokio::select! {
            biased;
            message = inbound.message() => match message {
                Ok(Some(request)) => items += item_count(&request),
                Ok(None) | Err(_) => return,
            },
            () = replies.closed() => return,
        }
        if items >= ITEMS_PER_TURN {
            let pauses = u32::try_from(items / ITEMS_PER_TURN).unwrap_or(u32::MAX);
            runtime.sleep(backoff::BACKOFF_MIN.saturating_mul(pauses)).await;
            items = 0;
        }
    }
}

fn failure_message(problem: &Problem) -> Message {
    Message::Failed(Box::new(Failure::from(problem).into()))
}
