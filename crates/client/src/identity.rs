//! Decides which cluster a client belongs to. An address does not say that, because another cluster can answer there.
//!
//! * The cluster's id comes from the configuration, or else from the configured endpoints. An address that a node has named never
//!   changes it.
//! * A new client does not choose a small cluster while most endpoints are silent, because it may be a node that was made a cluster
//!   by mistake.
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
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_api::pb::lease::v1::{NodeRole, StatusRequest};
use leasehold_net::endpoint;
use leasehold_types::{Address, ClusterId, Fault};
use tokio::time::Instant;

use crate::channel::KEEPALIVE;
use crate::config::CheckedConfig;
use crate::wire::NodeStatus;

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

/// What a survey learns from one node.
struct Answer {
    cluster_id: ClusterId,
    members: usize,
    is_removed: bool,
}

/// A welcome message that the client has just got, and the address of its node.
type Known<'a> = Option<(&'a Address, &'a NodeStatus)>;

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
    /// Why the last survey could not confirm the only cluster that answered.
    doubt: Option<Fault>,
    surveyed_at: Option<Instant>,
    /// The last conflict that was logged.
    logged: Option<Fault>,
}

impl Identity {
    pub(crate) fn new(config: CheckedConfig) -> Self {
        let (own, seen) = (config.cluster_id.clone(), vec![None; config.endpoints.len()]);
        let state =
            State { own, is_confirmed: false, seen, doubt: None, surveyed_at: None, logged: None };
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
            None => {
                self.state().doubt.clone().filter(|_| fault.surely_not_applied()).unwrap_or(fault)
            }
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

    /// Decides whether the client may use a session with the node at `address`.
    ///
    /// # Errors
    /// [`Fault::OtherCluster`], or [`Fault::Unreachable`] if too few endpoints answer.
    pub(crate) async fn admit(&self, address: &Address, welcome: &NodeStatus) -> Result<(), Fault> {
        let found = &welcome.cluster_id;
        let is_endpoint = self.saw(address, found);
        // A holder makes no survey, because its renewals wait for a session.
        if !self.is_confirmed() || is_endpoint && !self.is_own(found) && self.may_follow() {
            self.survey(Some((address, welcome))).await;
        }
        if self.is_confirmed() && self.is_own(found) {
            return Ok(());
        }
        let conflict = self.conflict().filter(|_| is_endpoint || !self.is_confirmed());
        let mut state = self.state();
        let Some(expected) = state.own.clone().filter(|own| own != found) else {
            let silence = || Fault::Unreachable { why: "no endpoint has named its cluster".into() };
            return Err(conflict.or_else(|| state.doubt.clone()).unwrap_or_else(silence));
        };
        let fault = conflict.unwrap_or_else(|| other_cluster(address, found, &expected));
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
    /// [`Fault::OtherCluster`], if the endpoints have never agreed, or [`Fault::Unreachable`] if too few answer. A call about a claim fails only if the client cannot even
    /// choose a cluster.
    pub(crate) async fn for_call(&self, purpose: Purpose) -> Result<Option<ClusterId>, Fault> {
        if purpose == Purpose::Read || self.state().own.is_none() {
            self.survey(None).await;
        }
        let own = self.state().own.clone();
        let goes_on = self.is_confirmed() || purpose == Purpose::Claim && own.is_some();
        let fault = self.conflict().or_else(|| self.state().doubt.clone());
        fault.filter(|_| !goes_on).map_or(Ok(own), Err)
    }

    /// Asks all endpoints for their cluster, unless that is settled.
    pub(crate) async fn survey(&self, known: Known<'_>) {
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
        let (seen, doubt) = self.ask_all(known).await;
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
        let are_own = seen.iter().flatten().all(|id| state.own.as_ref() == Some(id));
        state.is_confirmed |= count.is_some() && are_own && doubt.is_none();
        state.doubt = doubt.filter(|_| !state.is_confirmed);
        (state.seen, state.surveyed_at) = (seen, Some(runtime.now()));
    }

    /// The cluster of each endpoint: `None` for one that does not answer in time, or belongs to no cluster. Also returns a fault if
    /// these answers are too few to choose a cluster.
    async fn ask_all(&self, known: Known<'_>) -> (Vec<Option<ClusterId>>, Option<Fault>) {
        let CheckedConfig { endpoints, runtime, connect_timeout, request_timeout, .. } =
            &self.config;
        let began = runtime.now();
        let mut until = began + (*connect_timeout).min(*request_timeout / 2);
        let mut asked = FuturesUnordered::new();
        for (at, address) in endpoints.iter().enumerate() {
            asked.push(async move {
                match known {
                    Some((known, NodeStatus { cluster_id, members, .. })) if known == address => (
                        at,
                        Some(Answer {
                            cluster_id: cluster_id.clone(),
                            members: members.len(),
                            is_removed: false,
                        }),
                    ),
                    _ => (at, self.ask(address).await),
                }
            });
        }
        let (mut seen, mut removed) = (vec![None; endpoints.len()], vec![None; endpoints.len()]);
        let mut members = 0;
        while let Some(Some((at, answer))) = runtime.timeout_at(until, asked.next()).await {
            let Some(answer) = answer else { continue };
            members = answer.members.max(members);
            (if answer.is_removed { &mut removed } else { &mut seen })[at] =
                Some(answer.cluster_id);
            if commonest(&seen).is_some_and(|(_, count)| count > endpoints.len() / 2) {
                until = until.min(runtime.now() + (runtime.now() - began) + STRAGGLERS);
            }
        }
        // A removed node grants nothing, so it is no rival. Alone, it still shows which cluster the client belongs to.
        if seen.iter().all(Option::is_none) && !self.is_confirmed() {
            seen = removed;
        }
        let (silent, all) = (asked.len(), endpoints.len());
        let is_too_small = !self.is_pinned() && silent * 2 > all && members * 2 < all;
        let doubt = commonest(&seen).filter(|_| is_too_small).map(|(id, _)| Fault::Unreachable {
            why: format!(
                "{silent} of {all} endpoints do not answer, and cluster {id} is too small to be theirs; if it is the right \
                 cluster, name only its nodes, or set LEASEHOLD_CLUSTER_ID"
            ),
        });
        (seen, doubt)
    }

    /// Uses a connection of its own, because a client must not keep one to each node.
    async fn ask(&self, address: &Address) -> Option<Answer> {
        let CheckedConfig { connector, connect_timeout, .. } = &self.config;
        // The survey's own time limit comes first, so that an endpoint that drops packets counts as silent.
        let channel = connector.connect_lazily(endpoint(address, *connect_timeout * 2, KEEPALIVE));
        let answer = ClusterServiceClient::new(channel).status(StatusRequest {}).await;
        let answer = answer.inspect_err(|status| tracing::debug!(%address, %status, "no status"));
        let status = answer.ok()?.into_inner();
        Some(Answer {
            cluster_id: ClusterId::new(&status.cluster_id).ok()?,
            members: status.members.len(),
            is_removed: status.role() == NodeRole::Removed,
        })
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
