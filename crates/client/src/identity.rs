//! Decides which cluster a client belongs to. An address does not say that, because another cluster can answer there.
//!
//! * The cluster's id comes from the configuration, or else from the configured endpoints. An address that a node has named never
//!   changes it.
//! * Endpoints of two clusters are a conflict. It stops new claims, but never renewals or releases.
//! * The client follows a new cluster, as after a restore, only if it holds no lease, no id is configured, and every endpoint
//!   answers for the new cluster. A silent endpoint could still belong to the old one.
//!
//! To apply these rules, the client asks all endpoints for their cluster: a *survey*. It does so before its first request, and
//! again while there is a conflict.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use leasehold_api::pb::lease::v1::StatusRequest;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_net::endpoint;
use leasehold_types::{Address, ClusterId, Fault};
use tokio::time::Instant;

use crate::channel::KEEPALIVE;
use crate::config::CheckedConfig;

/// When most endpoints have answered, the others get this long, plus the time that the survey has taken so far. So a node that
/// hangs delays a new client only a little.
const STRAGGLERS: Duration = Duration::from_millis(200);
/// The shortest time between two surveys during a conflict.
const SURVEY_GAP: Duration = Duration::from_millis(250);

/// What a unary call does, which decides whether a conflict stops it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The call renews, changes or ends a claim that exists.
    Claim,
    /// The call reads.
    Read,
}

/// The cluster of one client. See the [module](self).
#[derive(Debug)]
pub(crate) struct Identity {
    config: CheckedConfig,
    /// Never held across an await.
    state: Mutex<State>,
    /// Held during a survey, so that concurrent requests share one.
    surveying: tokio::sync::Mutex<()>,
    /// Each lease has a clone, until it has ended.
    leases: Arc<()>,
}

#[derive(Debug)]
struct State {
    own: Option<ClusterId>,
    /// Whether a survey has found the own cluster, and no other one.
    is_confirmed: bool,
    /// The cluster that last answered at each endpoint.
    seen: Vec<Option<ClusterId>>,
    surveyed_at: Option<Instant>,
    /// The last conflict that was logged.
    logged: Option<Fault>,
}

impl Identity {
    pub(crate) fn new(config: CheckedConfig) -> Self {
        let (own, seen) = (config.cluster_id.clone(), vec![None; config.endpoints.len()]);
        let state = State { own, is_confirmed: false, seen, surveyed_at: None, logged: None };
        Self { config, state: state.into(), surveying: Default::default(), leases: Arc::default() }
    }

    /// Counts the leases. The client follows no other cluster while a strong reference to the result exists.
    pub(crate) fn leases(&self) -> Weak<()> {
        Arc::downgrade(&self.leases)
    }

    pub(crate) fn is_own(&self, cluster_id: &ClusterId) -> bool {
        self.state().own.as_ref() == Some(cluster_id)
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.config.cluster_id.is_some()
    }

    /// Whether the endpoints have ever agreed on the client's cluster. A conflict before that is an error of the configuration.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.state().is_confirmed
    }

    /// The error for an endpoint at which another cluster has answered.
    pub(crate) fn conflict(&self) -> Option<Fault> {
        let state = self.state();
        let expected = state.own.as_ref().or_else(|| state.seen.iter().flatten().next())?;
        self.config.endpoints.iter().zip(&state.seen).find_map(|(address, seen)| {
            let found = seen.as_ref().filter(|found| *found != expected)?;
            Some(other_cluster(address, found, expected))
        })
    }

    /// Adds the conflict, if there is one, to the fault of a request that got no definite answer.
    pub(crate) fn explain(&self, fault: Fault, purpose: Purpose) -> Fault {
        match self.conflict() {
            None => fault,
            Some(conflict) if purpose == Purpose::Read || fault.surely_not_applied() => conflict,
            Some(conflict) => Fault::OutcomeUnknown {
                why: format!("no answer from the own cluster, and {conflict}"),
            },
        }
    }

    /// Records that this cluster has answered at this address. Returns false if the address is not an endpoint.
    pub(crate) fn saw(&self, address: &Address, cluster_id: &ClusterId) -> bool {
        let mut state = self.state();
        let each = self.config.endpoints.iter().zip(&mut state.seen);
        each.filter(|(endpoint, _)| *endpoint == address)
            .for_each(|(_, seen)| *seen = Some(cluster_id.clone()));
        self.config.endpoints.contains(address)
    }

    /// Decides whether the client may use a session with the node at `address`, which belongs to the cluster `found`.
    ///
    /// # Errors
    /// [`Fault::OtherCluster`].
    pub(crate) async fn admit(&self, address: &Address, found: &ClusterId) -> Result<(), Fault> {
        let is_endpoint = self.saw(address, found);
        // A holder makes no survey, because its renewals wait for a session.
        if is_endpoint && (!self.is_confirmed() || !self.is_own(found) && self.may_follow()) {
            self.survey(Some((address, found))).await;
        }
        if self.is_confirmed() && self.is_own(found) {
            return Ok(());
        }
        let expected = self.state().own.clone().unwrap_or_else(|| found.clone());
        let conflict = self.conflict().filter(|_| is_endpoint);
        let fault = conflict.unwrap_or_else(|| other_cluster(address, found, &expected));
        let mut state = self.state();
        if state.is_confirmed && state.logged.replace(fault.clone()).as_ref() != Some(&fault) {
            let check = if is_endpoint { "the endpoints" } else { "the nodes' `client_address`" };
            tracing::error!(
                "cluster {found} answers at {address}, and the client stays with {expected}; check {check}"
            );
        }
        Err(fault)
    }

    /// The cluster that a unary call must name. `None` if no endpoint has answered yet.
    ///
    /// # Errors
    /// [`Fault::OtherCluster`], if the endpoints have never agreed. A call about a claim fails only if the client cannot even
    /// choose a cluster.
    pub(crate) async fn for_call(&self, purpose: Purpose) -> Result<Option<ClusterId>, Fault> {
        if purpose == Purpose::Read || self.state().own.is_none() {
            self.survey(None).await;
        }
        let own = self.state().own.clone();
        let goes_on = self.is_confirmed() || purpose == Purpose::Claim && own.is_some();
        self.conflict().filter(|_| !goes_on).map_or(Ok(own), Err)
    }

    /// Asks all endpoints for their cluster, unless that is settled. `known` is an answer that the caller has just got.
    pub(crate) async fn survey(&self, known: Option<(&Address, &ClusterId)>) {
        let (runtime, before) = (&self.config.runtime, self.state().surveyed_at);
        let is_needed = || match self.conflict() {
            None => !self.is_confirmed(),
            Some(_) => self.state().surveyed_at.is_none_or(|at| runtime.now() >= at + SURVEY_GAP),
        };
        if !is_needed() {
            return;
        }
        let _surveying = self.surveying.lock().await;
        if !is_needed() || known.is_none() && self.state().surveyed_at != before {
            return;
        }
        let seen = self.ask_all(known).await;
        let (commonest, count) = commonest(&seen).unzip();
        let mut state = self.state();
        let all_agree = count == Some(seen.len());
        if self.may_follow() && (!state.is_confirmed || all_agree) {
            if let (true, Some(old), Some(new)) = (state.is_confirmed, &state.own, commonest)
                && old != new
            {
                tracing::warn!(%old, %new, "all endpoints belong to a new cluster, and the client follows it");
            }
            state.own = commonest.cloned();
        }
        let mut answers = seen.iter().flatten().peekable();
        state.is_confirmed |=
            answers.peek().is_some() && answers.all(|id| state.own.as_ref() == Some(id));
        (state.seen, state.surveyed_at) = (seen, Some(runtime.now()));
    }

    /// The cluster of each endpoint. `None` for one that does not answer in time, or belongs to no cluster.
    async fn ask_all(&self, known: Option<(&Address, &ClusterId)>) -> Vec<Option<ClusterId>> {
        let CheckedConfig { endpoints, runtime, connect_timeout, request_timeout, .. } =
            &self.config;
        let began = runtime.now();
        let mut until = began + (*connect_timeout).min(*request_timeout / 2);
        let mut asked = FuturesUnordered::new();
        for (at, address) in endpoints.iter().enumerate() {
            asked.push(async move {
                match known {
                    Some((known, cluster_id)) if known == address => (at, Some(cluster_id.clone())),
                    _ => (at, self.ask(address).await),
                }
            });
        }
        let mut seen = vec![None; endpoints.len()];
        while let Some(Some((at, cluster_id))) = runtime.timeout_at(until, asked.next()).await {
            seen[at] = cluster_id;
            if commonest(&seen).is_some_and(|(_, count)| count > endpoints.len() / 2) {
                until = until.min(runtime.now() + (runtime.now() - began) + STRAGGLERS);
            }
        }
        seen
    }

    /// Uses a connection of its own, because a client must not keep one to each node.
    async fn ask(&self, address: &Address) -> Option<ClusterId> {
        let CheckedConfig { connector, connect_timeout, .. } = &self.config;
        let channel = connector.connect_lazily(endpoint(address, *connect_timeout, KEEPALIVE));
        let answer = ClusterServiceClient::new(channel).status(StatusRequest {}).await;
        let answer = answer.inspect_err(|status| tracing::debug!(%address, %status, "no status"));
        ClusterId::new(&answer.ok()?.into_inner().cluster_id).ok()
    }

    fn may_follow(&self) -> bool {
        !self.is_pinned() && Arc::strong_count(&self.leases) == 1
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The cluster that has answered at more endpoints than any other one, and the number of these endpoints.
fn commonest(seen: &[Option<ClusterId>]) -> Option<(&ClusterId, usize)> {
    let answers = || seen.iter().flatten();
    let counted = || answers().map(|id| (id, answers().filter(|other| *other == id).count()));
    let (first, most) = counted().max_by_key(|(_, count)| *count)?;
    counted().all(|(id, count)| id == first || count < most).then_some((first, most))
}

fn other_cluster(address: &Address, found: &ClusterId, expected: &ClusterId) -> Fault {
    let (address, found, expected) = (address.to_string(), found.to_string(), expected.to_string());
    Fault::OtherCluster { address, found, expected }
}
