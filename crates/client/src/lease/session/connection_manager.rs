//! Chooses the node of the session, and connects to it.
//!
//! ```text
//! Disconnected --dial succeeds--> Connected --timeouts or repeated faults--> Leaving
//!      ^                            |   ^                                     |  |
//!      +-------stream fails---------+   +--definite response, dial succeeds---+  |
//!      +-------stream fails------------------------------------------------------+
//! ```
//!
//! In `Disconnected` and `Leaving`, the manager dials the endpoints in turn, with a backoff. In
//! `Connected`, it dials only the leader, if that is another node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use leasehold_api::Problem;
use leasehold_clock::Reading;
use leasehold_net::no_response_message;
use leasehold_types::{AccessRefusal, Address, Fault};

use crate::config::CheckedConfig;
use crate::lease::rules::claims::Claims;
use crate::lease::session::connection::Connection;
use crate::lease::session::surveyed::{DialResult, SurveyedSessions, leads};
use crate::lease::session::wire::Welcome;
use crate::random::number_below;
use crate::transport::backoff::{Backoff, MAX_DELAY};
use crate::transport::channels::{is_resolved, known_addresses};
use crate::transport::denials::Denials;
use crate::transport::endpoints::Endpoints;
use crate::transport::identity::Identity;

/// The client switches nodes after this many consecutive faults.
const FAULTS_IN_A_ROW_MAX: u32 = 3;
/// Caps a holder's reconnect backoff at `ttl / DIALS_PER_TTL`. A holder needs many attempts,
/// because a node at its connection limit can evict a new connection before its first renewal.
const DIALS_PER_TTL: u32 = 50;

type LateDial = BoxFuture<'static, DialResult>;
/// A connection attempt. On timeout, it also yields the unfinished dial, which may still succeed.
type Dial = BoxFuture<'static, (DialResult, Option<LateDial>)>;

#[derive(Default)]
enum State {
    /// There is no stream.
    #[default]
    Disconnected,
    /// The stream works.
    Connected { connection: Connection, faults_in_a_row: u32 },
    /// The node is slow or keeps failing. Its stream is used until another one is open.
    Leaving(Connection),
}

impl State {
    /// Takes the stream, and leaves the state `Disconnected`.
    fn take(&mut self) -> Option<Connection> {
        match std::mem::take(self) {
            Self::Disconnected => None,
            Self::Connected { connection, .. } | Self::Leaving(connection) => Some(connection),
        }
    }
}

/// The current stream of a session, and the attempts to open the next one.
pub(crate) struct ConnectionManager {
    config: CheckedConfig,
    identity: Arc<Identity>,
    started: Reading,
    state: State,
    endpoints: Endpoints,
    denials: Denials,
    /// The leader's address, if the connected node is not the leader.
    leader_elsewhere: Option<Address>,
    /// A connection attempt in progress.
    dial: Option<Dial>,
    /// Dials that continue past their timeout, because the node or DNS may just be slow.
    late_dials: FuturesUnordered<LateDial>,
    redial: Backoff,
    /// Pause before the next connection attempt to an endpoint.
    redial_pause: Duration,
}

impl ConnectionManager {
    pub(crate) fn new(config: CheckedConfig, identity: Arc<Identity>, started: Reading) -> Self {
        let count = u64::try_from(config.endpoints.len()).unwrap_or(u64::MAX);
        let first = usize::try_from(number_below(&*config.random, count)).unwrap_or(0);
        Self {
            endpoints: Endpoints::new(config.endpoints.clone(), first),
            denials: Denials::default(),
            state: State::Disconnected,
            leader_elsewhere: None,
            dial: None,
            late_dials: FuturesUnordered::new(),
            redial: Backoff::up_to(MAX_DELAY),
            redial_pause: Duration::ZERO,
            config,
            identity,
            started,
        }
    }

    /// The stream on which the session sends.
    pub(crate) const fn current(&self) -> Option<&Connection> {
        match &self.state {
            State::Disconnected => None,
            State::Connected { connection, .. } | State::Leaving(connection) => Some(connection),
        }
    }

    /// Returns a cancel-safe future for the result of the next dial, and the current stream. So the
    /// session can wait for both.
    pub(crate) fn split(&mut self) -> (impl Future<Output = DialResult>, Option<&mut Connection>) {
        let Self { state, dial, late_dials, .. } = self;
        let dialled = async {
            tokio::select! {
                biased;
                (dialled, unfinished) = or_pending(dial.as_mut()) => {
                    *dial = None;
                    late_dials.extend(unfinished);
                    dialled
                }
                Some(dialled) = late_dials.next() => dialled,
            }
        };
        let connection = match state {
            State::Disconnected => None,
            State::Connected { connection, .. } | State::Leaving(connection) => Some(connection),
        };
        (dialled, connection)
    }

    /// Whether there is no stream, or its node is slow or keeps failing.
    pub(crate) const fn needs_stream(&self) -> bool {
        !matches!(self.state, State::Connected { .. })
    }

    /// Dials the next endpoint, unless there are no claims, the stream works or a dial is in
    /// progress.
    pub(crate) fn dial_if_needed(&mut self, claims: &Claims, now: Reading) {
        if claims.is_empty() {
            // These refusals would be out of date when the next claim comes.
            self.denials.end_round();
            return;
        }
        if !self.needs_stream() || self.dial.is_some() {
            return;
        }
        let addresses = known_addresses(&*self.config.connector, &self.config.endpoints);
        self.endpoints.set_configured(addresses);
        if let Some(address) = self.denials.untried(self.endpoints.known()).cloned() {
            return self.dial_after(Duration::ZERO, address, None);
        }
        let (picked, is_first) = (self.endpoints.pick(self.at(&now)), self.redial_pause.is_zero());
        let address = self.identity.leader().filter(|_| is_first).unwrap_or(picked);
        let surveyed = (is_first && self.identity.needs_first_survey())
            .then(|| SurveyedSessions::open(self.config.clone(), Arc::clone(&self.identity)));
        self.dial_after(self.redial_pause, address, surveyed);
    }

    /// Connects to the leader if it is another node. Until that succeeds, the current node forwards
    /// requests. Call it in each step, because the leader may have been avoided or unreachable when
    /// the node reported it.
    pub(crate) fn follow_leader(&mut self, now: Reading) {
        let (Some(leader), None) = (&self.leader_elsewhere, &self.dial) else { return };
        let (State::Connected { connection, .. } | State::Leaving(connection)) = &self.state else {
            return;
        };
        let at = self.at(&now);
        if self.endpoints.accept_redirect(leader, &connection.address, at) {
            self.dial_after(Duration::ZERO, leader.clone(), None);
        }
    }

    /// Queries the cluster id of every endpoint.
    pub(crate) fn survey_in_background(&self) {
        let identity = Arc::clone(&self.identity);
        self.config.runtime.spawn(async move { identity.survey().await }.boxed());
    }

    /// Makes a new stream the current one. Returns the stream that it replaces.
    pub(crate) fn on_connected(
        &mut self,
        connection: Connection,
        welcome: &Welcome,
        now: Reading,
    ) -> Option<Connection> {
        let (address, leads) = (&connection.address, leads(welcome));
        tracing::debug!(%address, node_id = %welcome.node_id, leads, "connected to a node");
        self.endpoints.on_connected(address, leads);
        self.denials.end_round();
        let old = self.state.take();
        (self.state, self.dial) = (State::Connected { connection, faults_in_a_row: 0 }, None);
        // A node without a leader may be partitioned, so keep the pending dials in that case.
        if welcome.leader_id.is_some() {
            self.late_dials.clear();
        }
        self.on_welcome(welcome, now);
        old
    }

    /// Returns the refusal of the credential, once it is [final](Denials).
    pub(crate) fn on_dial_failed(
        &mut self,
        address: &Address,
        problem: &Problem,
        claims: &Claims,
        now: Reading,
    ) -> Option<AccessRefusal> {
        if let Problem::Fault(fault) = problem {
            self.endpoints.learn_from(fault);
        }
        // Only a node without a cluster refuses a session for this reason.
        if let Problem::Fault(Fault::NoLeader { .. }) = problem {
            self.identity.announce_leases(address);
        }
        self.endpoints.failed(address, self.at(&now));
        self.identity.forget_leader(address);
        self.schedule_redial(claims);
        match problem {
            // The node of an open stream still accepts the credential.
            _ if self.current().is_some() => {}
            Problem::Access(refusal @ AccessRefusal::NotAuthenticated { .. }) => {
                self.denials.record_refusal(address, refusal.clone());
            }
            _ => self.denials.record_failure(address),
        }
        self.denials.take_final(self.endpoints.known())
    }

    /// Handles the node's report about the leader and the members.
    pub(crate) fn on_welcome(&mut self, welcome: &Welcome, now: Reading) {
        if let State::Connected { faults_in_a_row, .. } = &mut self.state {
            *faults_in_a_row = 0;
        }
        if let Some(connection) = self.current().filter(|_| leads(welcome)) {
            self.identity.record_leader(&connection.address);
        }
        let elsewhere = welcome.leader_id.is_some_and(|leader| leader != welcome.node_id);
        self.leader_elsewhere = welcome.leader_address.clone().filter(|_| elsewhere);
        // Resolve the members' names now, so that a failover need not wait for DNS.
        self.endpoints.record_members(&known_addresses(&*self.config.connector, &welcome.members));
        self.follow_leader(now);
    }

    /// Ends the search for another node, because the current one works.
    pub(crate) fn on_definite_response(&mut self, now: Reading) {
        self.redial.reset();
        if let State::Connected { faults_in_a_row, .. } = &mut self.state {
            *faults_in_a_row = 0;
        } else if let Some(connection) = self.state.take() {
            (self.state, self.dial) = (State::Connected { connection, faults_in_a_row: 0 }, None);
            self.late_dials.clear();
            self.follow_leader(now);
        }
    }

    /// Switches to the leader if it is known, and away from a node that keeps failing.
    pub(crate) fn on_fault(&mut self, fault: &Fault, claims: &Claims, now: Reading) {
        match fault {
            // The node is only busy, so the client stays with it. Each claim retries after a
            // backoff.
            Fault::QueueFull { .. } | Fault::TooManyRequests { .. } => return,
            // Every node returns this fault, so switching would not help.
            Fault::OutdatedMember => return,
            Fault::NoLeader { leader_address: Some(leader) } => {
                self.leader_elsewhere = Some(leader.clone());
                self.follow_leader(now);
            }
            // Keep the known leader on `NoLeader` without an address, because that fault can be
            // older than the node's last message about the leader.
            _ => {}
        }
        if let State::Connected { faults_in_a_row, .. } = &mut self.state {
            *faults_in_a_row += 1;
            if *faults_in_a_row >= FAULTS_IN_A_ROW_MAX && self.dial.is_none() {
                self.leave(fault, claims, now);
            }
        }
    }

    /// Begins to look for another node. A definite response from the current node ends the search.
    pub(crate) fn leave(&mut self, fault: &Fault, claims: &Claims, now: Reading) {
        if matches!(self.state, State::Connected { .. })
            && let Some(connection) = self.state.take()
        {
            tracing::debug!(address = %connection.address, %fault, "switching to another node");
            self.endpoints.failed(&connection.address, self.at(&now));
            self.identity.forget_leader(&connection.address);
            self.state = State::Leaving(connection);
            self.schedule_redial(claims);
        }
    }

    /// Gives up the current stream, and returns it.
    pub(crate) fn disconnect(
        &mut self,
        fault: &Fault,
        claims: &Claims,
        now: Reading,
    ) -> Option<Connection> {
        self.leave(fault, claims, now);
        self.state.take()
    }

    fn schedule_redial(&mut self, claims: &Claims) {
        if let Some(ttl) = claims.shortest_ttl_held() {
            self.redial.shorten_to(ttl / DIALS_PER_TTL);
        }
        self.redial_pause = self.redial.pause(&*self.config.random);
    }

    /// Dials `address`, unless a survey opens the sessions. In that case, the result can be the
    /// session with any endpoint.
    fn dial_after(
        &mut self,
        pause: Duration,
        address: Address,
        mut surveyed: Option<SurveyedSessions>,
    ) {
        let CheckedConfig { connector, runtime, connect_timeout, endpoints, .. } =
            self.config.clone();
        // Advertised addresses are often unreachable from the client, so they get a shorter
        // timeout.
        let is_endpoint =
            endpoints.iter().any(|endpoint| endpoint.has_same_host_and_port(&address));
        let timeout = if is_endpoint { connect_timeout } else { connect_timeout / 5 };
        let (identity, config, to) = (self.identity.clone(), self.config.clone(), address.clone());
        let has_enough = self.late_dials.len() >= endpoints.len();
        let dial = async move {
            if let Some(sessions) = &mut surveyed
                && let Some(first) = sessions.first(&to).await
            {
                return (first, surveyed);
            }
            ((to.clone(), Connection::dial(&config, to).await), None)
        };
        let admit = async move |(dialled, others): (DialResult, Option<SurveyedSessions>)| {
            let (address, Ok((_, welcome))) = &dialled else { return dialled };
            match identity.admit(address, &welcome.cluster_id, welcome.members.len()).await {
                Ok(()) => others.and_then(|it| it.leader(&identity)).unwrap_or(dialled),
                Err(fault) => (dialled.0, Err(fault.into())),
            }
        };
        self.dial = Some(Box::pin(async move {
            runtime.sleep(pause).await;
            let mut dial = dial.boxed();
            if let Some(dialled) = runtime.timeout(timeout, &mut dial).await {
                return (admit(dialled).await, None);
            }
            let late = Err(Fault::Unreachable { why: no_response_message(&address) }.into());
            let goes_on = !has_enough || is_resolved(&*connector, &address);
            ((address, late), goes_on.then(|| async move { admit(dial.await).await }.boxed()))
        }));
    }

    fn at(&self, now: &Reading) -> Duration {
        now.holder_elapsed_since(&self.started)
    }
}

pub(super) async fn or_pending<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
