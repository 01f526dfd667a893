//! Unary calls that follow the leader, with retries until there is a definite answer or the deadline passes.
//!
//! Retries are safe, because every request is idempotent: a claim has a request id, a release names its
//! token, a write has a sequence number, and a read changes nothing.

use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use leasehold_api::Problem;
use leasehold_net::{Channel, Runtime, for_cluster};
use leasehold_types::{Address, ClusterId, Fault};
use tonic::{Response, Status};

use crate::backoff::Backoff;
use crate::channel::Channels;
use crate::config::CheckedConfig;
use crate::endpoints::named_nodes;
use crate::identity::{Identity, Purpose};
use crate::random::Random;
use crate::timeouts::Timeouts;

const PAUSE_FIRST: Duration = Duration::from_millis(20);
const ANSWER_OF_EACH_MAX: Duration = Duration::from_secs(1);
const PAUSE_LONGEST: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Caller {
    endpoints: Vec<Address>,
    channels: Channels,
    request_timeout: Duration,
    random: Arc<dyn Random>,
    runtime: Arc<dyn Runtime>,
    /// Index of the endpoint that answered last: a hint, so relaxed ordering is enough.
    preferred: AtomicUsize,
    /// Computes timeouts from the round trips of all calls. The lock is never held across an await.
    timeouts: Mutex<Timeouts>,
}

impl Caller {
    pub(crate) fn new(
        endpoints: Vec<Address>,
        channels: Channels,
        request_timeout: Duration,
        random: Arc<dyn Random>,
        runtime: Arc<dyn Runtime>,
    ) -> Self {
        Self {
            endpoints,
            channels,
            request_timeout,
            random,
            runtime,
            preferred: AtomicUsize::new(0),
            timeouts: Mutex::default(),
        }
    }

    pub(crate) fn of_cluster(config: &CheckedConfig) -> Self {
        Self::new(
            config.endpoints.clone(),
            Channels::new(Arc::clone(&config.connector), config.connect_timeout),
            config.request_timeout,
            Arc::clone(&config.random),
            Arc::clone(&config.runtime),
        )
    }

    /// Repeats a call until there is a definite answer, the request timeout passes, or `keep_on` returns
    /// false after a fault.
    ///
    /// If there is no definite answer, returns the first fault after which the request may have been applied.
    /// If there is no such fault, returns the last one.
    pub(crate) async fn call<T, Fut>(
        &self,
        ask: impl Fn(Channel) -> Fut,
        keep_on: impl Fn(&Fault) -> bool,
    ) -> Result<T, Problem>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_with(None, true, ask, keep_on).await
    }

    /// Like [`call`](Self::call). A request that is not repeatable waits the whole request timeout for its answer. With a
    /// `cluster`, only its nodes accept the request.
    pub(crate) async fn call_with<T, Fut>(
        &self,
        cluster: Option<(&Identity, Purpose)>,
        is_repeatable: bool,
        ask: impl Fn(Channel) -> Fut,
        keep_on: impl Fn(&Fault) -> bool,
    ) -> Result<T, Problem>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let runtime = &*self.runtime;
        let deadline = runtime.now() + self.request_timeout;
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_LONGEST);
        let mut timeouts = self.timeouts().clone();
        let mut route = Route::new(self.preferred.load(Ordering::Relaxed));
        let mut unknown: Option<Fault> = None;
        let mut other_clusters_in_a_row = 0;
        loop {
            let own = match cluster {
                Some((identity, purpose)) => identity.for_call(purpose).await,
                None => Ok(None),
            };
            let own = own.map_err(|conflict| unknown.clone().unwrap_or(conflict))?;
            let address = route.address(&self.endpoints);
            let channel = for_cluster(self.channels.to(&address), own.as_ref());
            let sent = runtime.now();
            let until =
                if is_repeatable { deadline.min(sent + timeouts.current()) } else { deadline };
            let fault = match runtime.timeout_at(until, ask(channel)).await {
                Some(Ok(response)) => {
                    self.timeouts().answered(runtime.now() - sent);
                    self.preferred.store(route.at, Ordering::Relaxed);
                    return Ok(response.into_inner());
                }
                Some(Err(status)) => match Problem::from(&status) {
                    Problem::Fault(fault) => fault,
                    definite => return Err(definite),
                },
                None => {
                    timeouts.timed_out();
                    Fault::OutcomeUnknown { why: format!("{address} did not answer in time") }
                }
            };
            tracing::debug!(%address, %fault, "a call failed");
            let mut is_hopeless = false;
            if let (Fault::OtherCluster { found, .. }, Some((identity, purpose))) =
                (&fault, cluster)
                && ClusterId::new(found).is_ok_and(|found| identity.saw(&address, &found))
            {
                other_clusters_in_a_row += 1;
                let may_follow = purpose == Purpose::Read && !identity.is_pinned();
                is_hopeless = other_clusters_in_a_row >= self.endpoints.len() && !may_follow;
            } else {
                other_clusters_in_a_row = 0;
            }
            // Without the cluster's id, nothing would show that another cluster answers at the leader's address.
            route.after(&fault, own.is_some());
            if !fault.surely_not_applied() && unknown.is_none() {
                unknown = Some(fault.clone());
            }
            let again = runtime.now() + backoff.pause(&*self.random);
            if again >= deadline || is_hopeless || !keep_on(&fault) {
                return Err(unknown.unwrap_or(fault).into());
            }
            runtime.sleep_until(again).await;
        }
    }

    /// Calls every endpoint once. Returns the answers that come within a second. The next call begins with an endpoint that has answered.
    pub(crate) async fn ask_each<T, Fut>(&self, ask: impl Fn(Channel) -> Fut) -> Vec<T>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let until = self.runtime.now() + ANSWER_OF_EACH_MAX.min(self.request_timeout);
        let asked = self
            .endpoints
            .iter()
            .map(|address| self.runtime.timeout_at(until, ask(self.channels.to(address))));
        let answers = join_all(asked).await;
        if let Some(at) = answers.iter().position(|answer| matches!(answer, Some(Ok(_)))) {
            self.preferred.store(at, Ordering::Relaxed);
        }
        answers.into_iter().flatten().flatten().map(Response::into_inner).collect()
    }

    fn timeouts(&self) -> std::sync::MutexGuard<'_, Timeouts> {
        self.timeouts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Chooses the node for the next attempt: the leader if a node has named it, otherwise the endpoints in turn.
struct Route {
    at: usize,
    leader: Option<Address>,
    asked_leader: bool,
    /// How many named nodes were asked, so that several take turns.
    hints: usize,
}

impl Route {
    const fn new(at: usize) -> Self {
        Self { at, leader: None, asked_leader: false, hints: 0 }
    }

    fn address(&mut self, endpoints: &[Address]) -> Address {
        let leader = self.leader.take();
        self.asked_leader = leader.is_some();
        leader.unwrap_or_else(|| endpoints[self.at % endpoints.len()].clone())
    }

    /// Handles a failed attempt. The next attempt goes to a node that an endpoint has just named, otherwise to the next endpoint.
    fn after(&mut self, fault: &Fault, may_leave_endpoints: bool) {
        let named = named_nodes(fault);
        if may_leave_endpoints && !self.asked_leader && !named.is_empty() {
            self.leader = Some(named[self.hints % named.len()].clone());
            self.hints += 1;
        }
        if self.leader.is_none() {
            self.at = self.at.wrapping_add(1);
        }
    }
}
