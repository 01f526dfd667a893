//! The retry loop of this library. It retries a call until there is a definite response or the
//! deadline passes, and follows the leader. Claims do not use it, because their state machine has
//! its own retries.
//!
//! Retries are safe, because every request is idempotent: a claim has a request id, a release has a
//! token, a write has a sequence number, and a read changes nothing.
//!
//! Attempts are hedged: a timeout starts another attempt without cancelling the first, because the
//! node may just be slow. The first definite response wins.

use std::future::{Future, pending};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use leasehold_net::{describe_slow_lookup, for_cluster, no_response_message};
use leasehold_types::{AccessRefusal, Address, ClusterId, Fault};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::CheckedConfig;
use crate::error::Error;
use crate::transport::backoff::Backoff;
use crate::transport::channels::{Channels, Link, known_addresses};
use crate::transport::denials::Denials;
use crate::transport::endpoints::redirect_targets;
use crate::transport::identity::{Identity, Purpose, SurveyedChannels};
use crate::transport::timeouts::{self, Timeouts};

const BROADCAST_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const BACKOFF_LONGEST: Duration = Duration::from_millis(500);
/// Limit on the unanswered attempts of one call. The oldest are kept, because a slow node answers
/// them first.
const OPEN_ATTEMPTS_MAX: usize = 4;

#[derive(Debug)]
pub(crate) struct Retrier {
    pub(crate) config: CheckedConfig,
    channels: Channels,
    /// Index of the endpoint that responded last: a hint, so relaxed ordering is enough.
    preferred: AtomicUsize,
    /// Computes timeouts from the round trips of all calls. The lock is never held across an await.
    timeouts: Mutex<Timeouts>,
    started: Instant,
}

impl Retrier {
    pub(crate) fn new(config: CheckedConfig) -> Self {
        Self {
            channels: Channels::new(config.connector.clone(), config.connect_timeout),
            preferred: AtomicUsize::new(0),
            timeouts: Mutex::default(),
            started: config.runtime.now(),
            config,
        }
    }

    /// Retries a call until there is a definite response, the request timeout passes, or
    /// `should_retry` returns false after a fault or timeout. In the last case it still waits for
    /// the attempts in flight. If `cluster` is set, only the nodes of that cluster accept the
    /// request.
    ///
    /// If there is no definite response, returns the first fault after which the request may have
    /// been applied. If there is no such fault, returns the last one.
    ///
    /// `NOT_AUTHENTICATED` is a definite response only when it is [final](Denials).
    pub(crate) async fn call<T, Fut: Future<Output = Result<T, Error>>>(
        &self,
        cluster: Option<(&Identity, Purpose)>,
        ask: impl Fn(Link) -> Fut,
        should_retry: impl Fn(&Fault) -> bool,
    ) -> Result<T, Error> {
        self.call_within(self.config.request_timeout, cluster, ask, should_retry).await
    }

    /// Like [`call`](Self::call), with `time_left` in place of the request timeout.
    pub(crate) async fn call_within<T, Fut: Future<Output = Result<T, Error>>>(
        &self,
        time_left: Duration,
        cluster: Option<(&Identity, Purpose)>,
        ask: impl Fn(Link) -> Fut,
        should_retry: impl Fn(&Fault) -> bool,
    ) -> Result<T, Error> {
        let CheckedConfig { endpoints, request_timeout, random, connector, runtime, .. } =
            &self.config;
        let deadline = runtime.now() + time_left;
        let mut backoff = Backoff::up_to(BACKOFF_LONGEST);
        let mut timeouts = self.timeouts.lock().clone();
        let mut route = Route::new(self.preferred.load(Ordering::Relaxed));
        let mut is_first = true;
        let mut unknown: Option<Fault> = None;
        let mut connect_error: Option<String> = None;
        let mut other_clusters_in_a_row = 0;
        let mut denials = Denials::default();
        let mut open: Vec<Attempt<Fut>> = Vec::new();
        loop {
            let surveyed = SurveyedChannels::default();
            let own = match cluster {
                Some((identity, purpose)) => {
                    identity.cluster_id_for_call(purpose, deadline, &surveyed).await
                }
                None => Ok(None),
            };
            let own =
                own.map_err(|last| self.give_up(unknown.clone(), &open, last, &connect_error))?;
            if open.len() == OPEN_ATTEMPTS_MAX {
                unknown.get_or_insert_with(|| self.timeout_fault(&open[0]));
                open.pop();
            }
            let addresses = known_addresses(&**connector, endpoints);
            if let Some((identity, _)) = cluster.filter(|_| std::mem::take(&mut is_first)) {
                route.begin_at(identity.leader(), &addresses);
            }
            let address = route.address(&addresses);
            let connected = surveyed.into_inner().remove(&address);
            let mut link = self.channels.link_or_adopt(&address, connected, runtime.now());
            link.channel = for_cluster(link.channel, own.as_ref());
            let answer = Box::pin(ask(link));
            let (sent, mut timeout) = (runtime.now(), timeouts.next_timeout(*request_timeout));
            if denials.is_in_round() {
                // A timeout can make the refusal final, so a slow node gets more time.
                timeout = timeout.max(self.config.connect_timeout);
            }
            open.push(Attempt { address: address.clone(), endpoint: route.at, sent, answer });
            let (mut until, mut is_backing_off) = (deadline.min(sent + timeout), false);
            loop {
                let fault = match runtime.timeout_at(until, first_response(&mut open)).await {
                    Some((at, Ok(response))) => {
                        let now = runtime.now();
                        self.timeouts
                            .lock()
                            .record_round_trip(now - open[at].sent, now - self.started);
                        self.preferred.store(open[at].endpoint, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Some((at, Err(Error::Fault(mut fault)))) => {
                        if !fault.surely_not_applied() {
                            unknown.get_or_insert_with(|| fault.clone());
                        }
                        if let Fault::Unreachable { why } = &mut fault {
                            if !why.contains(open[at].address.as_str()) {
                                *why = format!("{}: {why}", open[at].address);
                            }
                            connect_error = Some(why.clone());
                        }
                        open.remove(at);
                        // The timeout of this attempt has already caused a retry.
                        if is_backing_off || at < open.len() {
                            continue;
                        }
                        fault
                    }
                    Some((
                        at,
                        Err(Error::Denied(refusal @ AccessRefusal::NotAuthenticated { .. })),
                    )) => {
                        let not_applied = Fault::Unreachable { why: refusal.to_string() };
                        denials.record_refusal(&open.remove(at).address, refusal.clone());
                        let is_over = runtime.now() >= deadline || !should_retry(&not_applied);
                        if is_over || denials.take_final(&addresses).is_some() {
                            return Err(refusal.into());
                        }
                        if is_backing_off || at < open.len() {
                            continue;
                        }
                        route.on_fault(&not_applied, false);
                        break;
                    }
                    Some((_, Err(definite))) => return Err(definite),
                    None if is_backing_off => break,
                    None => {
                        timeouts.record_timeout(timeout);
                        self.timeouts.lock().record_timeout(timeout);
                        self.timeout_fault(&open[0])
                    }
                };
                tracing::debug!(%address, %fault, "a call failed");
                self.channels.failed(&address, sent, &fault);
                cluster.inspect(|(identity, _)| identity.forget_leader(&address));
                if let (Fault::OtherCluster { found, .. }, Some((identity, purpose))) =
                    (&fault, cluster)
                    && ClusterId::new(found)
                        .is_ok_and(|found| identity.record_cluster_id(&address, &found))
                {
                    other_clusters_in_a_row += 1;
                    let may_follow = purpose == Purpose::Read && !identity.is_pinned();
                    if other_clusters_in_a_row >= addresses.len() && !may_follow {
                        return Err(self.give_up(unknown, &open, fault, &connect_error));
                    }
                } else {
                    other_clusters_in_a_row = 0;
                }
                match fault {
                    // A node sends these faults only after it has accepted the credential.
                    Fault::NoLeader { .. } | Fault::QueueFull { .. } => _ = denials.end_round(),
                    _ => denials.record_failure(&address),
                }
                if let Some(refusal) = denials.take_final(&addresses)
                    && should_retry(&fault)
                {
                    return Err(refusal.into());
                }
                // Follow redirects only if the cluster id is known, because the target could belong
                // to another cluster.
                route.on_fault(&fault, own.is_some());
                let requested = requested_pause(&fault).min(*request_timeout);
                let again = runtime.now() + backoff.pause(&**random).max(requested);
                // Reserve time for the response to the last attempt, because a timeout would turn
                // "not applied" into an unknown outcome.
                let reserve = match unknown.is_none() && open.is_empty() {
                    true => {
                        (runtime.now() - sent + timeouts::TIMEOUT_MIN).min(*request_timeout / 10)
                    }
                    false => Duration::ZERO,
                };
                is_backing_off = again + reserve < deadline && should_retry(&fault);
                if !is_backing_off && (open.is_empty() || runtime.now() >= deadline) {
                    return Err(self.give_up(unknown, &open, fault, &connect_error));
                }
                until = if is_backing_off { again } else { deadline };
            }
        }
    }

    /// The deadline of a call that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        self.config.runtime.now() + self.config.request_timeout
    }

    pub(crate) fn left_until(&self, deadline: Instant) -> Duration {
        deadline.saturating_duration_since(self.config.runtime.now())
    }

    /// The error of a call without a definite response. An unanswered attempt may still be applied.
    /// The text then also has the last error of a connection attempt, which may name the cause.
    fn give_up<F>(
        &self,
        unknown: Option<Fault>,
        open: &[Attempt<F>],
        last: Fault,
        connect_error: &Option<String>,
    ) -> Error {
        let unknown = unknown.or_else(|| open.first().map(|oldest| self.timeout_fault(oldest)));
        match (unknown.unwrap_or(last), connect_error) {
            (Fault::OutcomeUnknown { why }, Some(other)) => {
                Fault::OutcomeUnknown { why: format!("{why}; another attempt: {other}") }.into()
            }
            (fault, _) => fault.into(),
        }
    }

    fn timeout_fault<F>(&self, attempt: &Attempt<F>) -> Fault {
        let waited = self.config.runtime.now() - attempt.sent;
        let mut why = self.timeouts.lock().describe(&attempt.address, waited);
        why.extend(describe_slow_lookup(&attempt.address).map(|slowness| format!(": {slowness}")));
        Fault::OutcomeUnknown { why }
    }

    /// Whether the endpoints resolve to more than one address. If there is only one endpoint, waits
    /// for its DNS lookup.
    pub(crate) async fn has_several_addresses(&self) -> Result<bool, Fault> {
        let CheckedConfig { endpoints, request_timeout, connector, runtime, .. } = &self.config;
        let [only] = &endpoints[..] else { return Ok(true) };
        let addresses = runtime.timeout(*request_timeout, connector.addresses(only)).await;
        Ok(addresses.ok_or_else(|| Fault::Unreachable { why: no_response_message(only) })?.len()
            > 1)
    }

    /// Calls every address once. Returns the responses that come within a second, or within the
    /// measured timeout if that is longer. The next call begins with an address that has responded.
    pub(crate) async fn broadcast<T, Fut: Future<Output = Result<T, Error>>>(
        &self,
        ask: impl Fn(Link) -> Fut,
    ) -> Vec<T> {
        let CheckedConfig { endpoints, request_timeout, connector, runtime, .. } = &self.config;
        let (now, measured) = (runtime.now(), self.timeouts.lock().next_timeout(*request_timeout));
        let until = now + BROADCAST_TIMEOUT_MIN.max(measured).min(*request_timeout);
        let asked = known_addresses(&**connector, endpoints)
            .into_iter()
            .map(|address| runtime.timeout_at(until, ask(self.channels.link_to(&address, now))));
        let answers = join_all(asked).await;
        if let Some(at) = answers.iter().position(|answer| matches!(answer, Some(Ok(_)))) {
            self.preferred.store(at, Ordering::Relaxed);
        }
        answers.into_iter().flatten().flatten().collect()
    }
}

/// The pause that a newer server has asked for. The backoff alone suits all known faults.
fn requested_pause(fault: &Fault) -> Duration {
    let Fault::Unknown(error) = fault else { return Duration::ZERO };
    Duration::from_millis(error.codes.retry_after_ms.unwrap_or(0))
}

/// An attempt in flight.
struct Attempt<F> {
    address: Address,
    /// The route's endpoint index when this attempt was sent.
    endpoint: usize,
    sent: Instant,
    answer: Pin<Box<F>>,
}

/// Waits for the response to any attempt, and returns it with the index of the attempt. Cancel
/// safe.
async fn first_response<F: Future>(open: &mut [Attempt<F>]) -> (usize, F::Output) {
    if open.is_empty() {
        return pending().await;
    }
    let (answer, at, _) = select_all(open.iter_mut().map(|attempt| &mut attempt.answer)).await;
    (at, answer)
}

/// Chooses the node for the next attempt: the leader if a node has redirected to it, otherwise the
/// endpoints in rotation.
struct Route {
    at: usize,
    leader: Option<Address>,
    asked_leader: bool,
    /// Number of redirects followed, used to rotate through the suggested nodes.
    hints: usize,
}

impl Route {
    const fn new(at: usize) -> Self {
        Self { at, leader: None, asked_leader: false, hints: 0 }
    }

    /// Begins the rotation at the leader, if it is one of the endpoints.
    fn begin_at(&mut self, leader: Option<Address>, endpoints: &[Address]) {
        self.at = endpoints.iter().position(|it| Some(it) == leader.as_ref()).unwrap_or(self.at);
    }

    fn address(&mut self, endpoints: &[Address]) -> Address {
        let leader = self.leader.take();
        self.asked_leader = leader.is_some();
        leader.unwrap_or_else(|| endpoints[self.at % endpoints.len()].clone())
    }

    /// Handles a failed attempt. The next attempt goes to the redirect target if there is one,
    /// otherwise to the next endpoint.
    fn on_fault(&mut self, fault: &Fault, may_leave_endpoints: bool) {
        let named = redirect_targets(fault);
        if may_leave_endpoints && !self.asked_leader && !named.is_empty() {
            self.leader = Some(named[self.hints % named.len()].clone());
            self.hints += 1;
        }
        if self.leader.is_none() {
            self.at = self.at.wrapping_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClientConfig;

    #[tokio::test(start_paused = true)]
    async fn a_retry_too_close_to_the_deadline_does_not_make_the_outcome_unknown() {
        for (timeout_ms, round_trip_ms) in [(300, 20), (2_000, 1), (2_000, 150), (10_000, 700)] {
            let request_timeout = Duration::from_millis(timeout_ms);
            let endpoints = vec!["127.0.0.1:1".into()];
            let config = ClientConfig { endpoints, request_timeout, ..ClientConfig::default() };
            let retrier = Retrier::new(config.try_into().unwrap());
            let no_leader = |_| async {
                tokio::time::sleep(Duration::from_millis(round_trip_ms)).await;
                Err::<(), _>(Fault::NoLeader { leader_address: None }.into())
            };
            // Repeat the test, because jitter changes the timing of the last attempt.
            for _ in 0..100 {
                let began = Instant::now();
                let error = retrier.call(None, no_leader, |_| true).await.unwrap_err();
                assert!(matches!(error, Error::Fault(Fault::NoLeader { .. })), "{error}");
                assert!(began.elapsed() + BACKOFF_LONGEST >= request_timeout * 9 / 10);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unknown_outcome_is_reported_even_if_it_arrives_after_its_attempt_has_timed_out() {
        let config = ClientConfig { endpoints: vec!["127.0.0.1:1".into()], ..Default::default() };
        let (retrier, attempts) = (Retrier::new(config.try_into().unwrap()), AtomicUsize::new(0));
        let ask = |_| async {
            if attempts.fetch_add(1, Ordering::Relaxed) > 0 {
                return Err::<(), _>(Fault::ShuttingDown.into());
            }
            tokio::time::sleep(Duration::from_secs(3)).await;
            Err(crate::error::outcome_unknown("lost").into())
        };
        let error = retrier.call(None, ask, |_| true).await.unwrap_err();
        assert!(matches!(error, Error::Fault(Fault::OutcomeUnknown { .. })), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_broken_connection_does_not_hide_why_the_other_attempts_were_rejected() {
        let config = ClientConfig { endpoints: vec!["127.0.0.1:1".into()], ..Default::default() };
        let (retrier, attempts) = (Retrier::new(config.try_into().unwrap()), AtomicUsize::new(0));
        let ask = |_| async {
            Err::<(), _>(match attempts.fetch_add(1, Ordering::Relaxed) {
                0 => crate::error::outcome_unknown("broken pipe").into(),
                _ => Fault::Unreachable { why: "no certificate".into() }.into(),
            })
        };
        let error = retrier.call(None, ask, |_| true).await.unwrap_err();
        assert_eq!(error.reason(), "OUTCOME_UNKNOWN");
        assert!(error.to_string().contains("127.0.0.1:1: no certificate"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_is_not_authenticated_only_if_every_node_refuses_or_fails() {
        for (nodes, may_repeat, expected) in [
            (["refuses", "refuses", "accepts"], true, "OK"),
            (["refuses", "down", "slow"], true, "OK"),
            (["refuses", "refuses", "refuses"], true, "NOT_AUTHENTICATED"),
            (["down", "refuses", "hangs"], true, "NOT_AUTHENTICATED"),
            (["refuses", "no leader", "refuses"], true, "NO_LEADER"),
            (["refuses", "refuses", "hangs"], false, "OUTCOME_UNKNOWN"),
        ] {
            let endpoints = ["0:1", "1:1", "2:1"].map(String::from).into();
            let config = ClientConfig { endpoints, ..Default::default() };
            let (retrier, began) = (Retrier::new(config.try_into().unwrap()), Instant::now());
            let ask = |link: Link| async move {
                match nodes[link.address.host().parse::<usize>().unwrap()] {
                    "refuses" => Err(AccessRefusal::NotAuthenticated { why: "new".into() }.into()),
                    "down" => Err(Fault::Unreachable { why: "down".into() }.into()),
                    "no leader" => Err(Fault::NoLeader { leader_address: None }.into()),
                    "hangs" => pending().await,
                    node => {
                        let delay_ms = if node == "slow" { 900 } else { 0 };
                        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                        Ok(())
                    }
                }
            };
            let result = retrier.call(None, ask, |it| may_repeat || it.surely_not_applied()).await;
            assert_eq!(result.map_or_else(|it| it.reason(), |()| "OK"), expected, "{nodes:?}");
            let is_fast = began.elapsed() < retrier.config.request_timeout / 2;
            assert!(is_fast || expected != "NOT_AUTHENTICATED", "{nodes:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_that_is_dropped_at_the_limit_makes_the_outcome_unknown() {
        let (endpoints, request_timeout) = (vec!["127.0.0.1:1".into()], Duration::from_secs(60));
        let config = ClientConfig { endpoints, request_timeout, ..Default::default() };
        let retrier = Retrier::new(config.try_into().unwrap());
        let answered_at = Instant::now() + request_timeout / 2;
        let ask = |_| async {
            tokio::time::sleep_until(answered_at).await;
            Err::<(), _>(Fault::ShuttingDown.into())
        };
        let error = retrier.call(None, ask, |_| true).await.unwrap_err();
        assert!(matches!(error, Error::Fault(Fault::OutcomeUnknown { .. })), "{error}");
    }
}
