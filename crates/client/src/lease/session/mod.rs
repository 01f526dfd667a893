//! The background task of a client, which owns all its claims and the stream to the cluster.
//!
//! [`Session::next_event`] does all the waiting, and each of its branches is cancel safe.
//! [`Session::on_event`] handles events without blocking. The logic of claims is in [`Claims`].
//! The [`ConnectionManager`] chooses the node.
//!
//! Each step first reports leases that are no longer valid to the application, and only then sends
//! messages. Otherwise a Release could let another client get the resource while the application
//! still uses it.
//!
//! A timeout does not close the stream, because the node may only be slow. The session dials
//! another node, and keeps using the current stream until the new one is open. Even then it listens
//! on the old stream for late responses, and keeps it open until its waiting claims have moved.

mod connection;
mod connection_manager;
pub(crate) mod held;
mod owners;
mod surveyed;
pub(crate) mod view;
pub(crate) mod wire;

use std::fmt::Display;
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_all;
use leasehold_api::Problem;
use leasehold_clock::Reading;
use leasehold_types::{AccessRefusal, Acquire, Address, Fault};
use tokio::sync::{mpsc, oneshot};

use crate::config::CheckedConfig;
use crate::error::{Error, outcome_unknown};
use crate::lease::monitor::Monitor;
use crate::lease::rules::claim::{ClaimEvent, Settings, WorkReport};
use crate::lease::rules::claims::{ClaimKey, Claims};
use crate::lease::rules::message::{Command, Reply};
use crate::lease::rules::validity::Moment;
use crate::lease::session::connection::Connection;
use crate::lease::session::connection_manager::{ConnectionManager, or_pending};
use crate::lease::session::held::{CLOCK_POLL_INTERVAL, HeldLease};
use crate::lease::session::owners::{Owners, ReleaseReply};
use crate::lease::session::surveyed::DialResult;
use crate::lease::session::view::Closing;
use crate::lease::session::wire::{NodeMessage, Welcome};
use crate::transport::identity::Identity;

/// Capacity of the queue of new acquires.
const REQUESTS_MAX: usize = 1_024;
/// Maximum number of ready events to handle before sending. Without batching, each pushed event
/// would cause its own renewal, and a node refuses more than 64 concurrent renewals.
const EVENT_BATCH_MAX: usize = 256;
/// The assumed time for which the cluster remembers ended request ids, until a node reports the
/// actual time.
const REQUEST_ID_RETENTION_DEFAULT: Duration = Duration::from_secs(60);
/// How long the task sleeps when it has no claims.
const IDLE: Duration = Duration::from_secs(3_600);
/// Maximum number of old streams. The oldest are kept, because a slow cluster responds on them
/// first.
const OLD_STREAMS_MAX: usize = 4;
/// How long a closed client renews a lease that has no `max_hold`.
const HOLD_AFTER_CLOSE: Duration = Duration::from_secs(120);
/// The time between two warnings about one outage.
const OUTAGE_WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) key: ClaimKey,
    pub(crate) acquire: Acquire,
    pub(crate) notice: Duration,
    pub(crate) reply: oneshot::Sender<Result<Arc<HeldLease>, Error>>,
}

/// Tells the background task to end claims, or asks whether they have ended.
///
/// The channel for these messages is unbounded, but its queue stays short: a claim sends at most
/// five of them, and the number of new claims is limited by a bounded channel.
#[derive(Debug)]
pub(crate) enum EndRequest {
    /// Cancel or release the claim, then report the result.
    Release { key: ClaimKey, report: WorkReport, reply: Option<ReleaseReply> },
    /// Stop renewing the lease without releasing it.
    Detach(ClaimKey),
    /// Stop renewing the lease at this moment.
    RenewUntil(ClaimKey, Moment),
    /// Stop renewing the lease now, because a store has refused its token.
    TokenRefused(ClaimKey),
    /// Report whether a lease on this resource is still held.
    Holds(String, oneshot::Sender<bool>),
    /// Give up the waiting claims, refuse new ones, and give each lease a stop notice.
    Close,
    /// Give up all claims, although their work may still run.
    AbandonAll,
    /// Reply once no release or cancellation is pending.
    Flush(oneshot::Sender<()>),
}

/// The channels to the background task.
#[derive(Debug)]
pub(crate) struct SessionHandle {
    pub(crate) requests: mpsc::Sender<Request>,
    endings: mpsc::UnboundedSender<EndRequest>,
}

impl SessionHandle {
    /// Starts the background task on the current runtime.
    pub(crate) fn start(
        config: CheckedConfig,
        identity: Arc<Identity>,
        monitor: Arc<Monitor>,
    ) -> Self {
        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        let (endings, ended) = mpsc::unbounded_channel();
        let runtime = Arc::clone(&config.runtime);
        runtime.spawn(Session::new(config, identity, monitor, received, ended).run().boxed());
        Self { requests, endings }
    }

    pub(crate) fn end(&self, request: EndRequest) {
        // Fails only if the runtime was shut down. Then nothing renews the claim, and it expires.
        let _ = self.endings.send(request);
    }

    /// A sender for [`Self::end`] that does not keep the background task alive.
    pub(crate) fn weak_endings(&self) -> mpsc::WeakUnboundedSender<EndRequest> {
        self.endings.downgrade()
    }
}

/// A stream that the session has replaced, with the numbers of its attempts.
type OldStream = (Connection, Range<u64>);

struct Session {
    config: CheckedConfig,
    identity: Arc<Identity>,
    monitor: Arc<Monitor>,
    requests: Option<mpsc::Receiver<Request>>,
    endings: Option<mpsc::UnboundedReceiver<EndRequest>>,
    claims: Claims,
    owners: Owners,
    is_closed: bool,
    /// Pending `flush` calls.
    flushes: Vec<oneshot::Sender<()>>,
    connections: ConnectionManager,
    /// Earlier streams with unanswered attempts, oldest first.
    old_streams: Vec<OldStream>,
    /// When to warn about the current outage. `None` if nothing has failed since the last definite
    /// response.
    outage_warning: Option<Moment>,
}

enum Event {
    Requested(Option<Request>),
    Ending(Option<EndRequest>),
    NodeMessage(Result<NodeMessage, Fault>),
    /// A message on the old stream with this index.
    LateMessage(usize, Result<NodeMessage, Fault>),
    DialResult(Box<DialResult>),
    /// A timer has fired, or the full send queue has room again.
    Woken,
}

impl Session {
    fn new(
        config: CheckedConfig,
        identity: Arc<Identity>,
        monitor: Arc<Monitor>,
        requests: mpsc::Receiver<Request>,
        endings: mpsc::UnboundedReceiver<EndRequest>,
    ) -> Self {
        let started = config.clock.read();
        let settings = Settings {
            request_timeout: config.request_timeout,
            request_id_retention: REQUEST_ID_RETENTION_DEFAULT,
        };
        Self {
            claims: Claims::new(settings, Arc::clone(&config.random), started),
            owners: Owners::new(
                Arc::clone(&monitor),
                Arc::clone(&config.runtime),
                identity.leases(),
            ),
            connections: ConnectionManager::new(config.clone(), Arc::clone(&identity), started),
            requests: Some(requests),
            endings: Some(endings),
            is_closed: false,
            flushes: Vec::new(),
            old_streams: Vec::new(),
            outage_warning: None,
            identity,
            monitor,
            config,
        }
    }

    async fn run(mut self) {
        while !self.is_done() {
            let (runtime, pause) = (Arc::clone(&self.config.runtime), self.wake_in());
            let event = self.next_event(async move { runtime.sleep(pause).await }).await;
            // Read the clock once for all ready events. This is safe, because `step` reads it again
            // before it sends anything.
            let now = self.config.clock.read();
            self.monitor.record_awake(now);
            self.on_event(event, now);
            for _ in 1..EVENT_BATCH_MAX {
                match self.next_event(ready(())).await {
                    Event::Woken => break,
                    event => self.on_event(event, now),
                }
            }
            self.step();
        }
    }

    /// Whether all clients and guards are dropped and all claims are over.
    fn is_done(&self) -> bool {
        self.requests.is_none() && self.endings.is_none() && self.claims.are_all_over()
    }

    /// Waits for the next event, or until `wake` completes.
    async fn next_event(&mut self, wake: impl Future<Output = ()>) -> Event {
        let idle = self.claims.is_empty();
        let Self { requests, endings, connections, old_streams, .. } = self;
        let (dialled, connection) = connections.split();
        tokio::select! {
            biased;
            dialled = dialled => Event::DialResult(Box::new(dialled)),
            ending = or_pending(endings.as_mut().map(|it| it.recv())) => Event::Ending(ending),
            late = listen_to_old(old_streams), if !old_streams.is_empty() => late,
            event = listen(connection, idle) => event,
            request = or_pending(requests.as_mut().map(|it| it.recv())) => {
                Event::Requested(request)
            }
            () = wake => Event::Woken,
        }
    }

    /// How long the task may sleep. While there are claims, at most [`CLOCK_POLL_INTERVAL`],
    /// because timers do not count the time during which the machine is suspended.
    fn wake_in(&self) -> Duration {
        let can_send = self.connections.current().is_some_and(|connection| connection.room() > 0);
        match self.claims.wake_in(can_send) {
            Some(next) => next.min(CLOCK_POLL_INTERVAL),
            None if self.claims.is_empty() => IDLE,
            None => CLOCK_POLL_INTERVAL,
        }
    }

    fn on_event(&mut self, event: Event, now: Reading) {
        match event {
            Event::Requested(Some(request)) => self.on_request(request, now),
            Event::Requested(None) => self.requests = None,
            Event::Ending(Some(EndRequest::Release { key, report, reply })) => {
                self.owners.await_release(key, reply);
                self.claims.finish(key, report, now);
            }
            Event::Ending(Some(EndRequest::Detach(key))) => self.claims.detach(key, now),
            Event::Ending(Some(EndRequest::RenewUntil(key, end))) => {
                self.claims.renew_until(key, end, now)
            }
            Event::Ending(Some(EndRequest::TokenRefused(key))) => {
                self.claims.on_token_refused(key, now)
            }
            Event::Ending(Some(EndRequest::Holds(resource, reply))) => {
                // Fails only if the application has stopped waiting.
                let _ = reply.send(self.owners.holds(&resource));
            }
            Event::Ending(Some(EndRequest::Close)) => self.close(now),
            Event::Ending(Some(EndRequest::AbandonAll)) => {
                self.owners.keys().for_each(|key| _ = self.claims.give_up(key, now));
            }
            Event::Ending(Some(EndRequest::Flush(reply))) => self.flushes.push(reply),
            Event::Ending(None) => self.endings = None,
            Event::NodeMessage(Ok(NodeMessage::Answered(attempt, answer))) => {
                self.on_response(attempt, answer, now)
            }
            Event::NodeMessage(Ok(NodeMessage::Pushed(request, grant))) => {
                self.claims.on_push(request, grant, now)
            }
            Event::NodeMessage(Ok(NodeMessage::Disconnected(request))) => {
                self.claims.on_marked_disconnected(request, now)
            }
            Event::NodeMessage(Ok(NodeMessage::Welcome(welcome))) => {
                self.claims.record_activity(now);
                if let Some(Connection { address, .. }) = self.connections.current() {
                    self.monitor.record_welcome(address, welcome.leader_id.is_some());
                }
                self.connections.on_welcome(&welcome, now);
            }
            Event::NodeMessage(Ok(NodeMessage::Ignored)) => {}
            Event::NodeMessage(Err(fault)) => self.stream_failed(&fault, now),
            Event::LateMessage(_, Ok(NodeMessage::Answered(attempt, answer))) => {
                self.claims.on_response(attempt, answer, now)
            }
            // The current stream delivers the same events.
            Event::LateMessage(_, Ok(_)) => {}
            Event::LateMessage(at, Err(_)) => {
                self.claims.forget(self.old_streams.remove(at).1);
                self.claims.on_old_stream_closed(now);
            }
            Event::DialResult(dialled) => self.on_dial_result(*dialled, now),
            Event::Woken => {}
        }
    }

    /// Reports leases that are no longer valid, and only then sends messages.
    fn step(&mut self) {
        let now = self.config.clock.read();
        self.monitor.record_awake(now);
        self.claims.tick(now);
        let has_fallen_silent = self.claims.is_stream_suspect() && !self.connections.needs_stream();
        if (self.count_failed_renewals() || has_fallen_silent)
            && let Some(address) = self.connections.current().map(|it| it.address.clone())
        {
            self.record_error(&address, &format_args!("no response from {address}"), now);
        }
        self.outage_warning.take_if(|_| self.claims.is_empty());
        if self.claims.is_stream_suspect() {
            self.connections.leave(
                &outcome_unknown("the node does not respond"),
                &self.claims,
                now,
            );
        }
        self.close_streams_to_old_cluster(now);
        self.report(now);
        if !self.flushes.is_empty() && !self.claims.is_any_ending() {
            // Sending fails only if the application has stopped waiting.
            self.flushes.drain(..).for_each(|reply| _ = reply.send(()));
        }
        let is_done =
            |(_, numbers): &mut OldStream| !self.claims.has_pending_attempts(numbers.clone());
        // Closing a stream marks the waiting claims that were last renewed on it as disconnected.
        if !self.claims.has_unmoved_waiters()
            && self.old_streams.extract_if(.., is_done).count() > 0
        {
            self.claims.on_old_stream_closed(now);
        }
        self.connections.dial_if_needed(&self.claims, now);
        self.connections.follow_leader(now);
        if let Some(connection) = self.connections.current() {
            // The clock is read before anything is sent, because the validity of leases counts from
            // this reading.
            let before = self.config.clock.read();
            let (conflict, mut is_stopped) = (self.identity.conflict(), false);
            for (attempt, command) in self.claims.take_messages(before, connection.room()) {
                match (&command, &conflict) {
                    (Command::Acquire(_), Some(fault)) => {
                        let problem = fault.clone().into();
                        self.claims.fail_locally(
                            attempt,
                            Reply::Failed { problem, retry_after: None },
                            before,
                        );
                        is_stopped = true;
                    }
                    _ => connection.send(attempt, command),
                }
            }
            // Query the endpoints again to detect when the cluster id conflict is resolved.
            if is_stopped {
                self.connections.survey_in_background();
            }
        }
    }

    /// Adds the renewals that have just failed to the statistics. Returns whether there are any.
    fn count_failed_renewals(&mut self) -> bool {
        let count = self.claims.take_failed_renewals();
        if count > 0 {
            self.monitor.count_failed_renewals(count);
        }
        count > 0
    }

    /// Records an error that affects all claims. Warns about an outage that outlasts the request
    /// timeout, because a waiting acquire may never return an error.
    fn record_error(&mut self, address: &Address, error: &dyn Display, now: Reading) {
        self.monitor.record_error(address, error, now);
        let first = Moment::new(now, self.config.request_timeout);
        if self.outage_warning.get_or_insert(first).has_come(&now) {
            self.outage_warning = Some(Moment::new(now, OUTAGE_WARNING_INTERVAL));
            tracing::warn!(%address, "the cluster is unavailable; retrying: {error}");
        }
    }

    /// Closes all streams if the client has switched to a new cluster during a read or a dial.
    fn close_streams_to_old_cluster(&mut self, now: Reading) {
        if self.owners.cluster_id.as_ref().is_some_and(|id| !self.identity.is_own_cluster(id)) {
            self.stream_failed(&Fault::NoLeader { leader_address: None }, now);
            self.old_streams.drain(..).for_each(|(_, numbers)| self.claims.forget(numbers));
        }
    }

    fn report(&mut self, now: Reading) {
        loop {
            let events = self.claims.take_events();
            if events.is_empty() {
                return;
            }
            for (key, mut event) in events {
                self.annotate_slowness(&mut event);
                if !self.owners.report(key, event) {
                    self.claims.give_up(key, now);
                }
            }
        }
    }

    /// Adds the slow node and the measured times to an error.
    fn annotate_slowness(&self, event: &mut ClaimEvent) {
        if let ClaimEvent::Failed(Error::Fault(Fault::OutcomeUnknown { why }))
        | ClaimEvent::Over(Err(Error::Fault(Fault::OutcomeUnknown { why }))) = event
        {
            let old = self.old_streams.iter().map(|(old, numbers)| (old, numbers.clone()));
            let mut streams = old.chain(self.connections.current().map(|it| (it, 0..u64::MAX)));
            let found =
                streams.find_map(|(it, its)| self.claims.describe_slowness(&it.address, its));
            why.extend(found.map(|slowness| format!(": {slowness}")));
        }
    }

    fn on_request(&mut self, request: Request, now: Reading) {
        let Request { key, acquire, notice, reply } = request;
        if self.is_closed {
            // Fails only if the application has stopped waiting.
            let _ = reply.send(Err(Error::Closed));
            return;
        }
        // Skip the request if its acquire future was dropped. Its `EndRequest` message may have
        // arrived before the request, and then nothing would ever end this claim.
        if !reply.is_closed() {
            self.owners.add(key, (acquire.resource.clone(), acquire.terms.kind), notice, reply);
            self.claims.acquire(key, acquire, notice, now);
        }
    }

    fn close(&mut self, now: Reading) {
        self.is_closed = true;
        // A grant of this batch of events has no guard yet.
        self.report(now);
        let end = Moment::new(now, HOLD_AFTER_CLOSE);
        for (key, closing) in self.owners.close(end) {
            match closing {
                Closing::Unused => _ = self.claims.finish(key, WorkReport::UNUSED, now),
                Closing::Limited => self.claims.renew_until(key, end, now),
                Closing::Unchanged => {}
            }
        }
    }

    fn on_response(&mut self, attempt: u64, answer: Reply, now: Reading) {
        let (fault, error) = (answer.fault().cloned(), answer.error().cloned());
        self.claims.on_response(attempt, answer, now);
        let is_outage =
            matches!(fault, Some(Fault::NoLeader { .. } | Fault::OutcomeUnknown { .. }));
        if (self.count_failed_renewals() || is_outage)
            && let (Some(connection), Some(error)) = (self.connections.current(), error)
        {
            self.record_error(&connection.address.clone(), &error, now);
        }
        match fault {
            None => {
                self.outage_warning = None;
                self.connections.on_definite_response(now);
            }
            Some(
                fault @ (Fault::ShuttingDown
                | Fault::NodeRemoved { .. }
                | Fault::StorageFailed { .. }
                | Fault::OtherCluster { .. }),
            ) => self.stream_failed(&fault, now),
            Some(fault) => self.connections.on_fault(&fault, &self.claims, now),
        }
    }

    fn on_dial_result(&mut self, (address, outcome): DialResult, now: Reading) {
        match outcome {
            Ok((connection, welcome)) => self.on_connected(connection, &welcome, now),
            Err(problem) => {
                tracing::debug!(%address, %problem, "cannot connect to a node");
                if self.connections.current().is_none() {
                    self.monitor.count_failed_renewals(self.claims.count_due_renewals());
                }
                // While the stream works, an unreachable leader does not prevent renewals.
                if self.connections.needs_stream() {
                    self.record_error(&address, &problem, now);
                }
                let denial = self.connections.on_dial_failed(&address, &problem, &self.claims, now);
                if let Some(refusal) = denial {
                    self.claims.deny_acquires(&refusal.into(), now);
                }
                match problem {
                    Problem::Fault(fault @ Fault::OtherCluster { .. }) => {
                        // The endpoints never agreed on a cluster. This is a configuration error,
                        // so fail fast.
                        if !self.identity.is_confirmed() {
                            self.claims.refuse_unsent(&fault.into(), now);
                        }
                    }
                    // Another node may accept the credential.
                    Problem::Access(AccessRefusal::NotAuthenticated { .. }) => {}
                    problem => self.claims.on_connect_failed(problem, now),
                }
            }
        }
    }

    fn on_connected(&mut self, connection: Connection, welcome: &Welcome, now: Reading) {
        // Leases granted on the previous stream must get that stream's cluster id.
        self.report(now);
        self.close_streams_to_old_cluster(now);
        self.monitor.record_welcome(&connection.address, welcome.leader_id.is_some());
        self.owners.cluster_id = Some(welcome.cluster_id.clone());
        if let Some(old) = self.connections.on_connected(connection, welcome, now) {
            if self.old_streams.len() == OLD_STREAMS_MAX {
                self.claims.forget(self.old_streams.remove(OLD_STREAMS_MAX - 1).1);
            }
            self.old_streams.push((old, self.claims.on_stream_switched(now)));
        }
        self.claims.on_stream_opened(welcome.request_id_retention, now);
    }

    fn stream_failed(&mut self, fault: &Fault, now: Reading) {
        if let Some(connection) = self.connections.disconnect(fault, &self.claims, now) {
            self.claims.on_stream_lost(now);
            self.count_failed_renewals();
            self.record_error(&connection.address, fault, now);
        }
    }
}

/// Waits for a message or, if the send queue is full, for room in it. Cancel safe.
async fn listen(connection: Option<&mut Connection>, idle: bool) -> Event {
    match connection {
        Some(connection) if connection.room() == 0 && !idle => {
            connection.next_or_writable().await.map_or(Event::Woken, Event::NodeMessage)
        }
        Some(connection) => Event::NodeMessage(connection.next().await),
        None => std::future::pending().await,
    }
}

/// Waits for a message on any of one or more old streams. Cancel safe.
async fn listen_to_old(streams: &mut [OldStream]) -> Event {
    let (message, at, _) = select_all(streams.iter_mut().map(|(it, _)| it.next().boxed())).await;
    Event::LateMessage(at, message)
}
