//! The Session call: all requests, answers and pushed events of one client on one stream.
//!
//! Each stream has one task. It waits for the next input ([`Session::next_input`]) and handles it
//! ([`Session::on_input`]), without waiting for the client or for the log.
//!
//! The task reads requests even while the client does not read its answers. After it has refused a
//! request with `QUEUE_FULL`, it reads nothing for a moment ([`Rest`]). When an error has ended the
//! session, it discards the remaining requests.
//!
//! The client numbers its requests (`attempt`), and each answer has the number of its request. The
//! node does not check whether a number was used before.

mod attempts;
mod released_tokens;
mod replies;
mod rest;

use futures_util::FutureExt;
use hashbrown::HashMap;
use leasehold_access::rpcs;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::{
    Failure, Problem, RENEW_ITEMS_MAX, claim_from_answer, duration_from_ms, event_to_wire,
    id_to_wire,
};
use leasehold_core::{Answer, Command, Outcome};
use leasehold_host::Context;
use leasehold_net::CallInfo;
use leasehold_net::Runtime;
use leasehold_types::{
    BadField, ClaimAnswer, Event, EventKind, Fault, Renew, RequestId, ResourceName, Revision,
    Source, Standing,
};
use tokio::sync::watch;
use tonic::{Status, Streaming};

use super::{Services, answers};
use crate::hub::{Follower, Following, is_end};
use crate::leadership::Cluster;
use crate::timer::sleep_until;
use attempts::{Answered, Attempts, Kind};
use leasehold_limits::QuotaPermit;
use released_tokens::ReleasedTokens;
use replies::Replies;
pub(crate) use replies::ReplyStream;
use rest::Rest;

/// After this many commands and renewed claims, the session lets other tasks run, because a client
/// that renews thousands of leases at a time must not delay other clients.
const TOGETHER: usize = 256;

impl Services {
    pub(super) fn open_session(
        &self,
        source: Source,
        client: Context,
        inbound: Streaming<pb::SessionRequest>,
        call: CallInfo,
    ) -> Result<ReplyStream, Problem> {
        self.refuse_when_stopping()?;
        if self.node.cluster_id().is_none() {
            return Err(Fault::NoLeader { leader_address: None }.into());
        }
        let permit = self.sessions.take(source.caller)?;
        let (replies, stream) = replies::replies(call.clone());
        let (follower, following) = Follower::new();
        let session = Session {
            attempts: Attempts::new(
                self.limits.session_renewals_max(),
                self.limits.session_attempts_max(),
            ),
            services: self.clone(),
            source,
            client,
            call,
            inbound,
            reading: true,
            has_used_its_turn: false,
            rest: Rest::new(),
            follower,
            following,
            followed: HashMap::new(),
            released_tokens: ReleasedTokens::default(),
            cluster: self.cluster.clone(),
            _permit: permit,
        };
        self.node.runtime().spawn(Box::pin(session.run(replies)));
        Ok(stream)
    }
}

struct Session {
    services: Services,
    source: Source,
    client: Context,
    call: CallInfo,
    inbound: Streaming<pb::SessionRequest>,
    /// False after the client's last request, and when the node is stopping.
    reading: bool,
    /// Whether this session has just handled [`TOGETHER`] items, so that other tasks must run now.
    has_used_its_turn: bool,
    rest: Rest,
    attempts: Attempts,
    follower: Follower,
    following: Following,
    /// The claims whose events this session has subscribed to.
    followed: HashMap<RequestId, Followed>,
    released_tokens: ReleasedTokens,
    cluster: watch::Receiver<Cluster>,
    _permit: QuotaPermit,
}

/// A claim whose events the client gets.
#[derive(Debug)]
struct Followed {
    /// Whether the client has presented the request id on this stream. It has not if it only
    /// renewed the lease by its token.
    is_known: bool,
    /// The resource, as long as the claim waits.
    waits_for: Option<ResourceName>,
}

/// An input of the session's task.
enum Input {
    NextRequest(NextRequest),
    /// The pause in reading requests is over.
    Rested,
    Answered(Answered),
    Event(Event),
    ClusterChanged,
    RulesChanged,
    Stopping,
    ClientGone,
}

/// The client's next request. `None` after the last one. An error if the message is too large or
/// the connection broke.
type NextRequest = Result<Option<pb::SessionRequest>, Status>;

/// Claims to subscribe to, each with the revision of the answer that named it.
type ToFollow = Vec<(RequestId, Revision)>;

impl Session {
    async fn run(mut self, replies: Replies) {
        let Err(problem) = self.serve(&replies).await else { return };
        replies.fail(problem);
        let runtime = self.services.node.runtime().clone();
        discard(&*runtime, self.into_inbound(), &replies).await;
    }

    /// Keeps only the input stream. Dropping the rest returns the session's permit and ends its
    /// subscriptions.
    fn into_inbound(self) -> Streaming<pb::SessionRequest> {
        self.inbound
    }

    async fn serve(&mut self, replies: &Replies) -> Result<(), Problem> {
        self.cluster.mark_unchanged();
        self.welcome(replies).await?;
        loop {
            match self.next_input(replies).await {
                Input::ClientGone => return Ok(()),
                Input::Rested => self.rest.end(),
                input => self.on_input(input, replies).await?,
            }
            if std::mem::take(&mut self.has_used_its_turn) {
                tokio::task::yield_now().await;
            }
            if !self.reading && self.attempts.is_empty() {
                return self.services.refuse_when_stopping();
            }
        }
    }

    /// Waits for the next input. Every branch is cancel safe.
    async fn next_input(&mut self, replies: &Replies) -> Input {
        let rest_until = self.rest.until();
        tokio::select! {
            biased;
            answered = self.attempts.next() => Input::Answered(answered),
            Some(event) = self.following.events.recv() => Input::Event(event),
            asked = self.inbound.message(), if self.reading && rest_until.is_none() => Input::NextRequest(asked),
            () = sleep_until(self.services.node.runtime(), rest_until) => Input::Rested,
            Ok(()) = self.cluster.changed() => Input::ClusterChanged,
            () = self.client.rules_changed() => Input::RulesChanged,
            () = self.services.stopping.begun(), if self.reading => Input::Stopping,
            () = replies.closed() => Input::ClientGone,
        }
    }

    async fn on_input(&mut self, input: Input, replies: &Replies) -> Result<(), Problem> {
        match input {
            Input::NextRequest(asked) => self.on_asked(asked, replies),
            Input::Answered(answered) => self.on_answered(answered, replies).await,
            Input::Event(event) => self.on_event(event, replies),
            Input::ClusterChanged => self.welcome(replies).await,
            Input::RulesChanged => {
                self.end_unwanted().await;
                Ok(())
            }
            Input::Stopping => {
                self.reading = false;
                Ok(())
            }
            Input::ClientGone | Input::Rested => Ok(()),
        }
    }

    /// Handles this request and others that have arrived, up to [`TOGETHER`].
    fn on_asked(&mut self, first: NextRequest, replies: &Replies) -> Result<(), Problem> {
        let mut next = Some(first);
        let mut more = TOGETHER;
        while let Some(asked) = next {
            let Some(attempt) = asked.map_err(|status| Problem::from(&status))? else {
                self.reading = false;
                return Ok(());
            };
            more = more.saturating_sub(items_asked(&attempt));
            self.on_attempt(attempt, replies)?;
            next = if more > 0 && self.rest.until().is_none() {
                self.inbound.message().now_or_never()
            } else {
                None
            };
        }
        self.has_used_its_turn = more == 0;
        Ok(())
    }

    fn on_attempt(&mut self, asked: pb::SessionRequest, replies: &Replies) -> Result<(), Problem> {
        let pb::SessionRequest { attempt, command } = asked;
        if attempt == 0 {
            let allowed = "1 or more, never used before on this stream";
            return Err(BadField::new("attempt", "0", allowed).into());
        }
        match self.begin(attempt, command) {
            Ok(()) => {
                self.rest.is_not_needed();
                Ok(())
            }
            Err(problem) => {
                if matches!(problem, Problem::Fault(Fault::QueueFull { .. })) {
                    self.rest.begin(self.services.node.runtime().now());
                }
                replies.push(failed(attempt, &problem))
            }
        }
    }

    fn begin(
        &mut self,
        number: u64,
        asked: Option<pb::session_request::Command>,
    ) -> Result<(), Problem> {
        let (kind, command) = attempts::checked(asked, self.source.caller)?;
        self.services.refuse_when_stopping()?;
        let released_tokens = match &command {
            Command::Release { token, .. } => Some(*token),
            Command::Acquire(acquire) => {
                self.client.authorize(&rpcs::ACQUIRE, acquire.resource.as_str())?;
                self.services.count(self.source)?;
                None
            }
            Command::SetNote { .. } => {
                self.services.count(self.source)?;
                None
            }
            _ => None,
        };
        self.attempts.begin(&self.services.node, self.source, number, kind, command)?;
        if let Some(token) = released_tokens {
            self.released_tokens.note(token);
        }
        Ok(())
    }

    /// Handles this answer and others that are ready, up to [`TOGETHER`], with one message to the
    /// hub.
    async fn on_answered(&mut self, first: Answered, replies: &Replies) -> Result<(), Problem> {
        if self.following.take_missed() {
            self.followed.clear();
        }
        let mut to_follow = ToFollow::new();
        let mut next = Some(first);
        let mut more = TOGETHER;
        while let Some(answered) = next {
            more = more.saturating_sub(items_of(&answered));
            replies.push(self.reply(answered, &mut to_follow).await)?;
            next = if more > 0 { self.attempts.next().now_or_never() } else { None };
        }
        self.has_used_its_turn = more == 0;
        if to_follow.is_empty() {
            return Ok(());
        }
        let followed = self.services.hub.follow(to_follow, &self.follower).await;
        followed.map_err(|_| Fault::ShuttingDown.into())
    }

    async fn reply(&mut self, answered: Answered, to_follow: &mut ToFollow) -> pb::SessionResponse {
        let Answered { number, kind, outcome } = answered;
        let message = match outcome {
            Ok(outcome) => self.message(kind, outcome, to_follow).await,
            Err(fault) => Err(fault.into()),
        };
        match message {
            Ok(message) => pb::SessionResponse { attempt: number, message: Some(message) },
            Err(problem) => failed(number, &problem),
        }
    }

    async fn message(
        &mut self,
        kind: Kind,
        outcome: Outcome,
        to_follow: &mut ToFollow,
    ) -> Result<Message, Problem> {
        Ok(match kind {
            Kind::Acquire => {
                let mut acquired = answers::acquired(outcome)?;
                let cluster_id = self.services.node.cluster_id();
                self.services.protection.prove(cluster_id.as_ref(), &mut acquired.claim);
                self.follow(&acquired.claim, true, acquired.revision, to_follow);
                if matches!(acquired.claim.standing, Standing::Held { .. }) {
                    self.call.earn_place();
                }
                let claim = Some(claim_from_answer(&acquired.claim));
                Message::Acquired(pb::SessionAcquired { claim, revision: acquired.revision.0 })
            }
            Kind::Renew { by_token } => {
                let mut renewed = answers::renewed(outcome)?;
                for (at, item) in renewed.items.iter().enumerate() {
                    if let Ok(claim) = item {
                        self.follow(claim, at >= by_token, renewed.revision, to_follow);
                        self.call.earn_place();
                    }
                }
                self.services.end_unwanted(self.source, &self.client, &renewed).await;
                renewed.hide_request_ids(by_token);
                let cluster_id = self.services.node.cluster_id();
                let protection = &self.services.protection;
                Message::Renewed(renewed.into_wire(protection, cluster_id.as_ref()).await)
            }
            Kind::Release => {
                let released = answers::released(outcome);
                let audited = released.inspect_err(|problem| answers::audit(&self.client, problem));
                Message::Released(audited?)
            }
            Kind::Cancel => Message::Cancelled(answers::cancelled(outcome)?),
            Kind::SetNote => Message::NoteSet(answers::note_set(outcome)?),
        })
    }

    fn follow(
        &mut self,
        claim: &ClaimAnswer,
        is_known: bool,
        after: Revision,
        to_follow: &mut ToFollow,
    ) {
        let is_waiting = matches!(claim.standing, Standing::Waiting { .. });
        let waits_for = is_waiting.then(|| claim.resource.clone());
        match self.followed.get_mut(&claim.request) {
            Some(known) => {
                known.is_known |= is_known;
                known.waits_for = waits_for;
            }
            None => {
                self.followed.insert(claim.request, Followed { is_known, waits_for });
                to_follow.push((claim.request, after));
            }
        }
    }

    /// Ends the claims that wait for a resource that the client may not hold any more.
    async fn end_unwanted(&mut self) {
        let unwanted = self.followed.iter().filter(|(_, followed)| {
            let resource = followed.waits_for.as_ref();
            resource
                .is_some_and(|name| self.client.authorize(&rpcs::ACQUIRE, name.as_str()).is_err())
        });
        let mut requests: Vec<RequestId> = unwanted.map(|(request, _)| *request).collect();
        // The order of a hash map is random, and a simulation must be repeatable.
        requests.sort_unstable();
        for requests in requests.chunks(RENEW_ITEMS_MAX) {
            // The answer shows which of them still wait. A lease must not end because of a mistake
            // in the access file.
            let (tokens, caller) = (Vec::new(), self.source.caller);
            let renew = Command::Renew(Renew { tokens, requests: requests.to_vec(), caller });
            if let Ok(proposal) = self.services.node.propose(self.source, renew)
                && let Ok(outcome) = proposal.await
                && let Ok(renewed) = answers::renewed(outcome)
            {
                self.services.end_unwanted(self.source, &self.client, &renewed).await;
            }
        }
    }

    fn on_event(&mut self, event: Event, replies: &Replies) -> Result<(), Problem> {
        let is_known = match is_end(&event) {
            true => self.followed.remove(&event.request).map(|followed| followed.is_known),
            false => self.followed.get_mut(&event.request).map(|followed| {
                if matches!(event.kind, EventKind::Granted { .. }) {
                    followed.waits_for = None;
                }
                followed.is_known
            }),
        };
        if self.released_tokens.take(&event) {
            return Ok(());
        }
        let mut pushed = event_to_wire(&event);
        if is_known == Some(true) {
            pushed.request_id = id_to_wire(event.request);
        }
        let message = Some(Message::Pushed(pushed));
        replies.push(pb::SessionResponse { attempt: 0, message })
    }

    /// Sends the leader and the members to the client. Ends the session if this node is no member
    /// any more, so that the client goes to another one at once.
    async fn welcome(&mut self, replies: &Replies) -> Result<(), Problem> {
        let request_memory_ms = self.services.request_memory_ms().await;
        let Cluster { leader, members } = self.cluster.borrow_and_update().clone();
        let own = self.services.node.own().node_id();
        if !members.is_empty() && members.iter().all(|member| member.node_id() != own) {
            let leader_address = leader.map(|leader| leader.client_address);
            return Err(Fault::NoLeader { leader_address }.into());
        }
        let (leader_id, leader_address) = leader.map_or((0, String::new()), |leader| {
            (leader.node_id().0, leader.client_address.to_string())
        });
        let welcome = pb::SessionWelcome {
            cluster_id: self.services.cluster_id(),
            node_id: self.services.node.own().node_id().0,
            leader_id,
            leader_address,
            request_memory: Some(duration_from_ms(request_memory_ms)),
            knows_kinds: true,
            member_addresses: members.iter().map(|one| one.client_address.to_string()).collect(),
        };
        let message = Some(Message::Welcome(welcome));
        replies.push(pb::SessionResponse { attempt: 0, message })
    }
}

/// How much a request counts towards [`TOGETHER`].
fn items_asked(asked: &pb::SessionRequest) -> usize {
    match &asked.command {
        Some(pb::session_request::Command::Renew(renew)) => {
            (renew.tokens.len() + renew.request_ids.len()).max(1)
        }
        _ => 1,
    }
}

fn items_of(answered: &Answered) -> usize {
    match &answered.outcome {
        Ok(Outcome { answer: Answer::Renewed(items), .. }) => items.len().max(1),
        Ok(_) | Err(_) => 1,
    }
}

/// Discards requests until the answer stream is closed, because unread ones would use up the
/// flow-control window of the whole connection. Pauses after every [`TOGETHER`] items, because
/// reading them takes time that other clients need.
async fn discard(
    runtime: &dyn Runtime,
    mut inbound: Streaming<pb::SessionRequest>,
    replies: &Replies,
) {
    let mut items = 0;
    loop {
        tokio::select! {
            biased;
            asked = inbound.message() => match asked {
                Ok(Some(attempt)) => items += items_asked(&attempt),
                Ok(None) | Err(_) => return,
            },
            () = replies.closed() => return,
        }
        if items >= TOGETHER {
            let turns = u32::try_from(items / TOGETHER).unwrap_or(u32::MAX);
            runtime.sleep(rest::SHORTEST.saturating_mul(turns)).await;
            items = 0;
        }
    }
}

fn failed(attempt: u64, problem: &Problem) -> pb::SessionResponse {
    let message = Some(Message::Failed(Failure::from(problem).into()));
    pb::SessionResponse { attempt, message }
}
