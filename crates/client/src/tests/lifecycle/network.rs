//! The network with its faults, and the cluster behind it.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{Problem, duration_from_ms, id_to_wire, proof_to_wire};
use leasehold_sequences::States;
use leasehold_types::{FencingToken, Refusal};

use super::events::Fault;
use crate::error::outcome_unknown;
use crate::lease::rules::message::{Command, Reply};
use crate::tests::support::fake_lease::{Session, not_authenticated};
use crate::tests::support::model::Model;
use crate::tests::support::wire;

/// Converts the client's time to lease time. The client's clock is as slow, and the leader's clock
/// is as fast, as the protocol allows.
pub const fn lease_time(client_time: u64) -> u64 {
    client_time * 1_001 / 999
}

#[derive(Clone)]
pub struct Request {
    pub command: Command,
    pub sent_at: u64,
    session: usize,
    attempt: u64,
    fault: Option<Fault>,
}

/// A response that has reached the client.
pub struct Response {
    pub request: Request,
    pub reply: Reply,
    /// The client may ignore responses on older streams.
    pub is_on_newest_stream: bool,
}

#[derive(Default)]
pub struct Network {
    pub cluster: Model,
    /// The latest fault, and when it ends.
    pub fault: Option<(Fault, u64)>,
    /// The token of a lease that belongs to the client's previous principal.
    pub foreign_token: Option<FencingToken>,
    /// All streams, oldest first. A closed stream is `None`.
    pub sessions: Vec<Option<Session>>,
    /// The messages in flight with their times of arrival. Those with a reply are on the way back.
    in_flight: Vec<(u64, Request, Option<Reply>)>,
    pushed_grants: usize,
    /// The number of streams whose credential has ended.
    unauthenticated_sessions: usize,
}

impl Network {
    pub fn next_arrival(&self) -> Option<u64> {
        self.in_flight.iter().map(|(at, ..)| *at).min()
    }

    /// Accepts the requests that the client has just sent, and returns their commands.
    pub fn accept(&mut self, now: u64) -> Vec<Command> {
        let (fault, mut commands) = (self.fault_at(now), Vec::new());
        for (session, open) in self.sessions.iter_mut().enumerate() {
            while let Some(Session { requests, .. }) = open
                && let Some(Some(Ok(raw))) = requests.next().now_or_never()
            {
                let (attempt, command) = (raw.attempt, wire::command(raw));
                commands.push(command.clone());
                let delay = if let Some(Fault::LateRequests(delay)) = fault { delay } else { 0 };
                let delay = delay + commit_delay(&command, now).as_millis() as u64;
                let request = Request { command, sent_at: now, session, attempt, fault };
                self.in_flight.push((now + delay, request, None));
            }
            open.take_if(|it| it.responses.is_closed());
        }
        commands
    }

    /// Applies the requests that have arrived, even if their stream has closed since.
    pub fn serve(&mut self, now: u64, states: &States) {
        self.cluster.advance_to(lease_time(now));
        let arrived = self.in_flight.extract_if(.., |(at, _, reply)| *at <= now && reply.is_none());
        for (_, request, _) in Vec::from_iter(arrived) {
            let (delays, state): (&[u64], _) = match request.fault {
                None => (&[1], "no fault"),
                Some(Fault::LateRequests(_)) => (&[1], "late request"),
                Some(Fault::LateResponses(delay)) => (&[delay], "late response"),
                Some(Fault::LostRequests) => (&[], "lost request"),
                Some(Fault::LostResponses) => (&[], "lost response"),
                Some(Fault::DuplicateResponses) => (&[1, 300], "duplicate response"),
                Some(Fault::NoLeader) => (&[1], "no leader"),
                Some(Fault::OutcomeUnknown) => (&[1], "unknown outcome"),
            };
            states.reach(state);
            let reply = self.apply(&request, states);
            for delay in delays {
                self.in_flight.push((now + delay, request.clone(), Some(reply.clone())));
            }
        }
    }

    /// Gives the client the responses that have arrived, and returns them.
    pub fn deliver(&mut self, now: u64) -> Vec<Response> {
        let mut delivered = Vec::new();
        let arrived = self.in_flight.extract_if(.., |(at, _, reply)| *at <= now && reply.is_some());
        for (_, request, reply) in arrived {
            if let (Some(session), Some(reply)) = (&self.sessions[request.session], reply) {
                // A newer server can send such messages at any time.
                for message in [None, unknown_event(&request.command)] {
                    let unknown = pb::SessionResponse { attempt: 0, message };
                    session.responses.try_send(Ok(unknown)).unwrap();
                }
                session
                    .responses
                    .try_send(Ok(wire::response(request.attempt, reply.clone())))
                    .unwrap();
                let is_on_newest_stream = request.session + 1 == self.sessions.len();
                delivered.push(Response { request, reply, is_on_newest_stream });
            }
        }
        self.push_grant(now);
        delivered
    }

    fn apply(&mut self, request: &Request, states: &States) -> Reply {
        let problem: Problem = match (request.fault, &request.command) {
            _ if request.session < self.unauthenticated_sessions => {
                states.reach("request with an old credential");
                not_authenticated()
            }
            (Some(Fault::NoLeader | Fault::LostRequests), _) => {
                leasehold_types::Fault::NoLeader { leader_address: None }.into()
            }
            (_, &Command::Release { token, .. })
                if [self.foreign_token, self.cluster.holder()] == [Some(token); 2] =>
            {
                states.reach("release by a new principal");
                Refusal::NotOwner { token }.into()
            }
            (Some(Fault::OutcomeUnknown), command) => {
                self.cluster.apply(command);
                outcome_unknown("the leader changed").into()
            }
            (_, command) => {
                let mut reply = self.cluster.apply(command);
                if let Reply::Renewed(_, delay) = &mut reply {
                    *delay = commit_delay(command, request.sent_at);
                }
                return reply;
            }
        };
        Reply::Failed { problem, retry_after: None }
    }

    /// Ends the credential of all open streams. At even times, the node closes the streams. At odd
    /// times, it only refuses their requests.
    pub fn end_credential(&mut self, now: u64) {
        self.unauthenticated_sessions = self.sessions.len();
        if now.is_multiple_of(2) {
            for session in self.sessions.iter_mut().filter_map(Option::take) {
                // This fails if the client has just closed the stream.
                _ = session.responses.try_send(Err(not_authenticated().into()));
            }
        }
    }

    /// Pushes a new grant.
    fn push_grant(&mut self, now: u64) {
        let grants = &self.cluster.granted;
        if std::mem::replace(&mut self.pushed_grants, grants.len()) < grants.len()
            && let Some(lease) = self.cluster.answer(grants[grants.len() - 1])
        {
            let event = pb::Event {
                kind: pb::EventKind::Granted.into(),
                request_id: id_to_wire(lease.request),
                token: self.cluster.holder().unwrap().get(),
                slot: lease.slot,
                ttl: Some(duration_from_ms(lease.ttl.as_ms())),
                proof: lease.proof.map(proof_to_wire),
                valid_for: Some(duration_from_ms(lease.valid_for_ms)),
                ..pb::Event::default()
            };
            self.push(event, now);
        }
    }

    /// Revokes the current lease, and pushes the event.
    pub fn revoke(&mut self, now: u64) {
        if let Some(request) = self.cluster.revoke() {
            let (kind, request_id) = (pb::EventKind::Revoked.into(), id_to_wire(request));
            self.push_grant(now);
            self.push(pb::Event { kind, request_id, ..pb::Event::default() }, now);
        }
    }

    /// Marks the waiting claims as disconnected, and pushes the events.
    pub fn disconnect_waiters(&mut self, now: u64, states: &States) {
        for request in self.cluster.disconnect_waiters() {
            states.reach("disconnected waiter");
            let (kind, request_id) = (pb::EventKind::Disconnected.into(), id_to_wire(request));
            self.push(pb::Event { kind, request_id, ..pb::Event::default() }, now);
        }
    }

    /// During a fault, a push is lost.
    fn push(&self, event: pb::Event, now: u64) {
        if let (None, Some(Some(session))) = (self.fault_at(now), self.sessions.last()) {
            let message = Some(pb::session_response::Message::Pushed(Box::new(event)));
            session.responses.try_send(Ok(pb::SessionResponse { attempt: 0, message })).unwrap();
        }
    }

    fn fault_at(&self, now: u64) -> Option<Fault> {
        self.fault.filter(|(_, until)| now < *until).map(|(fault, _)| fault)
    }
}

/// The node uses all of the allowed commit delay, unless another entry happens to leave.
fn commit_delay(command: &Command, sent_at: u64) -> Duration {
    match command {
        Command::Renew(_, delay) if !sent_at.is_multiple_of(4) => *delay,
        _ => Duration::ZERO,
    }
}

/// An event of an unknown kind about the first claim of a renewal. It has the fields of a grant.
fn unknown_event(command: &Command) -> Option<pb::session_response::Message> {
    let Command::Renew(requests, _) = command else { return None };
    Some(pb::session_response::Message::Pushed(Box::new(pb::Event {
        kind: 99,
        request_id: id_to_wire(requests[0]),
        token: 99,
        ttl: Some(duration_from_ms(1_200)),
        proof: Some(Default::default()),
        ..pb::Event::default()
    })))
}
