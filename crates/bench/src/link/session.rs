//! A Session stream that many clients share.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use leasehold_api::pb::lease::v1::claim;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::pb::lease::v1::{
    Event, EventKind, RenewRequest, SessionRequest, SessionResponse,
};
use leasehold_api::{Failure, RENEW_ITEMS_MAX};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tonic::Streaming;

use super::dial::{Stream, Target, dial_leader};
use super::wire::{BROKEN, NOT_ANSWERED, renewed_lease};
use crate::locks::{LockRequest, OpError};

/// Pause between attempts to connect.
const REDIAL_PAUSE: Duration = Duration::from_millis(20);

/// A Session stream. Cheap to clone. It ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    shared: Arc<Shared>,
    timeout: Duration,
}

#[derive(Debug)]
struct Shared {
    next_attempt: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` while the stream is being reopened.
    outgoing: Option<mpsc::Sender<SessionRequest>>,
    answers: HashMap<u64, oneshot::Sender<Result<Message, OpError>>>,
    waiting: HashMap<Bytes, PendingAcquire>,
}

/// A claim that may have to wait in the queue.
#[derive(Debug)]
struct PendingAcquire {
    granted: oneshot::Sender<Result<u64, OpError>>,
    /// Whether the cluster has confirmed that the claim waits in the queue. Only confirmed claims
    /// are renewed.
    answered: bool,
}

impl Session {
    pub(super) fn new(stream: Stream, target: Target, ttl: Duration, timeout: Duration) -> Self {
        let shared = Arc::new(Shared { next_attempt: AtomicU64::new(1), state: Mutex::default() });
        shared.state.lock().outgoing = Some(stream.outgoing);
        tokio::spawn(read(Arc::downgrade(&shared), stream.incoming, target));
        tokio::spawn(keep_alive(Arc::downgrade(&shared), ttl / 3));
        Self { shared, timeout }
    }

    pub(super) async fn acquire(&self, ask: LockRequest) -> Result<u64, OpError> {
        let (request, wait) = (ask.request.clone(), ask.wait);
        let (granted, grant) = oneshot::channel();
        if !wait.is_zero() {
            // Register the claim before sending it, because the event with its grant may arrive
            // right after the response.
            let waiting = PendingAcquire { granted, answered: false };
            self.shared.state.lock().waiting.insert(request.clone(), waiting);
        }
        let outcome = match self.send_command(Command::Acquire(Box::new(ask.into_wire()))).await {
            Ok(Message::Acquired(answer)) => match answer.claim.and_then(|claim| claim.state) {
                Some(claim::State::Lease(lease)) => Ok(lease.token),
                Some(claim::State::Waiting(_)) => {
                    if let Some(waiting) = self.shared.state.lock().waiting.get_mut(&request) {
                        waiting.answered = true;
                    }
                    let granted = tokio::time::timeout(wait + self.timeout, grant).await;
                    granted.map_or(Err(NOT_ANSWERED), |sent| sent.unwrap_or(Err(BROKEN)))
                }
                None => Err(BROKEN),
            },
            Ok(_) => Err(BROKEN),
            Err(failed) => Err(failed),
        };
        if !wait.is_zero() {
            self.shared.state.lock().waiting.remove(&request);
        }
        outcome
    }

    pub(super) async fn send_command(&self, command: Command) -> Result<Message, OpError> {
        let attempt = self.shared.next_attempt.fetch_add(1, Ordering::Relaxed);
        let (answered, answer) = oneshot::channel();
        let outgoing = {
            let mut state = self.shared.state.lock();
            let outgoing = state.outgoing.clone();
            outgoing.inspect(|_| drop(state.answers.insert(attempt, answered)))
        };
        let Some(outgoing) = outgoing else {
            // Pause, because a closed loop starts its next operation immediately. Without the
            // pause, it would count thousands of failures until the stream is open again.
            tokio::time::sleep(REDIAL_PAUSE).await;
            return Err(BROKEN);
        };
        let asked = async {
            let request = SessionRequest { attempt, command: Some(command) };
            outgoing.send(request).await.map_err(|_| BROKEN)?;
            answer.await.unwrap_or(Err(BROKEN))
        };
        let outcome = tokio::time::timeout(self.timeout, asked).await;
        outcome.unwrap_or_else(|_| {
            self.shared.state.lock().answers.remove(&attempt);
            Err(NOT_ANSWERED)
        })
    }
}

impl State {
    fn receive(&mut self, SessionResponse { attempt, message }: SessionResponse) {
        let Some(message) = message else { return };
        // A send fails if the client is no longer waiting.
        match (self.answers.remove(&attempt), message) {
            (_, Message::Pushed(event)) => self.on_event(&event),
            (Some(client), Message::Failed(raw)) => {
                let _ = client.send(Err(OpError(Failure::from(*raw).problem().reason())));
            }
            (Some(client), message) => drop(client.send(Ok(message))),
            // The response to a renewal of waiting claims also shows grants whose event was lost.
            (None, Message::Renewed(answer)) => {
                for lease in answer.results.into_iter().filter_map(renewed_lease) {
                    self.end_wait(&lease.request_id, Ok(lease.token));
                }
            }
            (None, _) => {}
        }
    }

    fn on_event(&mut self, event: &Event) {
        let outcome = match event.kind() {
            EventKind::Granted => Ok(event.token),
            EventKind::Expired => Err(OpError("WAIT_OVER")),
            EventKind::Released => Err(OpError("ENDED")),
            EventKind::Queued
            | EventKind::Disconnected
            | EventKind::Reconnected
            | EventKind::NoteSet
            | EventKind::Revoked
            | EventKind::Unspecified => return,
        };
        self.end_wait(&event.request_id, outcome);
    }

    fn end_wait(&mut self, request: &Bytes, outcome: Result<u64, OpError>) {
        if let Some(waiting) = self.waiting.remove(request) {
            let _ = waiting.granted.send(outcome);
        }
    }
}

/// Reads messages, and reopens a broken stream, until the last [`Session`] is dropped. That also
/// drops the sender of the stream, so the stream ends.
async fn read(
    shared: Weak<Shared>,
    mut incoming: Streaming<SessionResponse>,
    target: Target,
) -> Option<()> {
    loop {
        while let Ok(Some(response)) = incoming.message().await {
            shared.upgrade()?.state.lock().receive(response);
        }
        // Resetting the state makes all in-flight requests fail.
        *shared.upgrade()?.state.lock() = State::default();
        let stream = loop {
            match dial_leader(&target).await {
                Ok(stream) => break stream,
                Err(_) if shared.strong_count() == 0 => return None,
                Err(_) => tokio::time::sleep(REDIAL_PAUSE).await,
            }
        };
        incoming = stream.incoming;
        shared.upgrade()?.state.lock().outgoing = Some(stream.outgoing);
    }
}

/// Renews the waiting claims regularly, because they would otherwise expire in the queue.
async fn keep_alive(shared: Weak<Shared>, every: Duration) {
    loop {
        tokio::time::sleep(every).await;
        let Some(shared) = shared.upgrade() else { return };
        let (outgoing, waiting) = {
            let state = shared.state.lock();
            let waiting = state.waiting.iter().filter(|(_, waiting)| waiting.answered);
            let waiting: Vec<Bytes> = waiting.map(|(request, _)| request.clone()).collect();
            (state.outgoing.clone(), waiting)
        };
        let Some(outgoing) = outgoing else { continue };
        for some in waiting.chunks(RENEW_ITEMS_MAX) {
            let attempt = shared.next_attempt.fetch_add(1, Ordering::Relaxed);
            let renew = RenewRequest {
                tokens: Vec::new(),
                request_ids: some.to_vec(),
                max_commit_delay: None,
            };
            let command = Some(Command::Renew(renew));
            if outgoing.send(SessionRequest { attempt, command }).await.is_err() {
                break;
            }
        }
    }
}
