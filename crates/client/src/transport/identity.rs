//! Determines which cluster a client uses. An address is not enough, because another cluster can
//! reuse it.
//!
//! * The cluster's id comes from the configuration, or else from the configured endpoints.
//!   Advertised addresses never change the id.
//! * A new client does not choose a small cluster while most endpoints are unresponsive, because
//!   that cluster may be a single node that was initialised by mistake.
//! * Endpoints that report different cluster ids are a conflict. A conflict blocks new claims, but
//!   not renewals or releases.
//! * The client switches to a new cluster, as after a restore, only if it holds no lease, no id is
//!   configured, and every endpoint belongs to the new cluster. An unresponsive endpoint could
//!   still belong to the old one.
//!
//! To apply these rules, the client asks all endpoints for their cluster id. This is called a
//! *survey*. It does so before its first request, and again while there is a conflict. Each address
//! of a DNS name counts as an endpoint. A survey also finds the leader, so that calls can begin
//! there.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_api::pb::lease::v1::{NodeRole, StatusRequest};
use leasehold_net::{Channel, endpoint, for_cluster, no_response_message};
use leasehold_types::{Address, ClusterId, Fault};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::CheckedConfig;
use crate::transport::channels::{CONNECT_TIMEOUTS_MAX, KEEPALIVE, is_resolved};

/// Extra wait for the remaining endpoints once a majority has responded, in addition to the last
/// round trip. Limits how long a hung node can delay a new client.
const STRAGGLER_WAIT: Duration = Duration::from_millis(200);
/// The shortest time between two surveys during a conflict.
const SURVEY_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// The kind of unary call, which determines whether a cluster id conflict blocks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The call renews, changes or ends a claim that exists.
    Claim,
    /// The call is read-only.
    Read,
}

/// The survey result for one address.
#[derive(Clone)]
pub(crate) enum SurveyResult {
    NoResponse,
    /// The request failed quickly, or the node is not initialised.
    NoCluster,
    Cluster {
        id: ClusterId,
        members: usize,
        is_removed: bool,
        leads: bool,
    },
}

/// The cluster id reported by each address.
type ClusterIds = BTreeMap<Address, ClusterId>;

/// A node's address and its result, if already known from a welcome message.
type KnownResult<'a> = Option<(&'a Address, SurveyResult)>;

/// Asks one address in a survey. The result of a failed request is [`SurveyResult::NoResponse`].
type Probe<'a> = &'a (dyn Fn(Address) -> BoxFuture<'a, SurveyResult> + Sync);

/// The open connections of a survey, for the call that has started it.
pub(crate) type SurveyedChannels = Mutex<BTreeMap<Address, Channel>>;

/// The cluster of one client. See the [module](self).
#[derive(Debug)]
pub(crate) struct Identity {
    config: CheckedConfig,
    /// This lock is never held across an await.
    state: Mutex<State>,
    /// Held during a survey, so that concurrent requests share its result.
    surveying: tokio::sync::Mutex<()>,
    /// Reference count of live leases: each lease holds a clone.
    leases: Arc<()>,
}

#[derive(Debug, Default)]
struct State {
    own: Option<ClusterId>,
    /// Whether a survey has found the client's cluster and no other.
    is_confirmed: bool,
    seen: ClusterIds,
    /// Set if only one cluster responded to the last survey, but from too few endpoints to confirm
    /// it.
    doubt: Option<Fault>,
    surveyed_at: Option<Instant>,
    /// The last node that has claimed to be the leader, unless it has failed since. Only a hint.
    leader: Option<Address>,
    /// The last conflict that was logged.
    logged: Option<Fault>,
}

impl Identity {
    pub(crate) fn new(config: CheckedConfig) -> Self {
        let state = State { own: config.cluster_id.clone(), ..State::default() };
        Self { config, state: state.into(), surveying: Default::default(), leases: Arc::default() }
    }

    /// The reference count of live leases. Each lease upgrades this `Weak`, and the client does not
    /// switch clusters while any lease is valid.
    pub(crate) fn leases(&self) -> Weak<()> {
        Arc::downgrade(&self.leases)
    }

    pub(crate) fn is_own_cluster(&self, cluster_id: &ClusterId) -> bool {
        self.state.lock().own.as_ref() == Some(cluster_id)
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.config.cluster_id.is_some()
    }

    /// Whether the endpoints have ever agreed on the client's cluster. A conflict before that is a
    /// configuration error.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.state.lock().is_confirmed
    }

    /// Whether the cluster is not confirmed, and no survey is running.
    pub(crate) fn needs_first_survey(&self) -> bool {
        !self.is_confirmed() && self.surveying.try_lock().is_ok()
    }

    /// The address at which a call should begin, because a follower needs another round trip.
    pub(crate) fn leader(&self) -> Option<Address> {
        self.state.lock().leader.clone()
    }

    pub(crate) fn record_leader(&self, address: &Address) {
        self.state.lock().leader = Some(address.clone());
    }

    /// Records that the node at this address has failed.
    pub(crate) fn forget_leader(&self, address: &Address) {
        self.state.lock().leader.take_if(|leader| leader == address);
    }

    /// Returns a fault if an endpoint has reported a different cluster id.
    pub(crate) fn conflict(&self) -> Option<Fault> {
        let state = self.state.lock();
        let seen = state.seen.iter().map(|(address, id)| (address, id.as_str()));
        find_conflict(state.own.as_ref().map(ClusterId::as_str), seen)
    }

    /// Adds the conflict, if there is one, to the fault of a request that got no definite response.
    pub(crate) fn explain(&self, fault: Fault, purpose: Purpose) -> Fault {
        match self.conflict() {
            None => self
                .state
                .lock()
                .doubt
                .clone()
                .filter(|_| fault.surely_not_applied())
                .unwrap_or(fault),
            Some(conflict) if purpose == Purpose::Read || fault.surely_not_applied() => conflict,
            Some(conflict) => Fault::OutcomeUnknown {
                why: format!("no response from this client's cluster, and {conflict}"),
            },
        }
    }

    /// Records the cluster id that an address reported. Returns false if the address is not an
    /// endpoint.
    pub(crate) fn record_cluster_id(&self, address: &Address, cluster_id: &ClusterId) -> bool {
        let is_endpoint =
            self.config.endpoints.iter().any(|one| one.has_same_host_and_port(address));
        if is_endpoint {
            self.state.lock().seen.insert(address.clone(), cluster_id.clone());
        }
        is_endpoint
    }

    /// Decides whether the client may use a session with the node at `address`, which reported the
    /// cluster `found` and listed this many members.
    ///
    /// # Errors
    /// [`Fault::OtherCluster`], or [`Fault::Unreachable`] if too few endpoints respond.
    pub(crate) async fn admit(
        &self,
        address: &Address,
        found: &ClusterId,
        members: usize,
    ) -> Result<(), Fault> {
        let is_endpoint = self.record_cluster_id(address, found);
        // Skip the survey while leases are held, because it would delay their renewals.
        if !self.is_confirmed()
            || is_endpoint && !self.is_own_cluster(found) && self.may_switch_cluster()
        {
            let answer = SurveyResult::Cluster {
                id: found.clone(),
                members,
                is_removed: false,
                leads: false,
            };
            self.survey_with(Some((address, answer)), &Mutex::default()).await;
        }
        if self.is_confirmed() && self.is_own_cluster(found) {
            return Ok(());
        }
        let conflict = self.conflict().filter(|_| is_endpoint || !self.is_confirmed());
        let mut state = self.state.lock();
        let Some(expected) = state.own.clone().filter(|own| own != found) else {
            let silence = || Fault::Unreachable { why: "no endpoint reported a cluster id".into() };
            return Err(conflict.or_else(|| state.doubt.clone()).unwrap_or_else(silence));
        };
        let fault =
            conflict.unwrap_or_else(|| other_cluster(address, found.as_str(), expected.as_str()));
        if state.is_confirmed && state.logged.replace(fault.clone()).as_ref() != Some(&fault) {
            let check =
                if is_endpoint { "the endpoints" } else { "the nodes' `advertise_client_address`" };
            tracing::error!(
                "{address} belongs to cluster {found}, but the client keeps using {expected}; \
                 check {check}"
            );
        }
        Err(fault)
    }

    /// The cluster id to send with a unary call. `None` if no endpoint has responded yet.
    ///
    /// # Errors
    /// [`Fault::OtherCluster`], if the endpoints have never agreed, or
    /// [`Fault::Unreachable`] if too few respond. A call about an existing claim fails only if the
    /// client has no cluster id yet.
    pub(crate) async fn cluster_id_for_call(
        &self,
        purpose: Purpose,
        deadline: Instant,
        channels: &SurveyedChannels,
    ) -> Result<Option<ClusterId>, Fault> {
        if purpose == Purpose::Read || self.state.lock().own.is_none() {
            let survey = self.survey_with(None, channels);
            let surveyed = self.config.runtime.timeout_at(deadline, survey).await;
            if surveyed.is_none() && !self.is_confirmed() {
                return Err(Fault::Unreachable {
                    why: no_response_message(&self.config.endpoints[0]),
                });
            }
        }
        let own = self.state.lock().own.clone();
        let goes_on = self.is_confirmed() || purpose == Purpose::Claim && own.is_some();
        let fault = self.conflict().or_else(|| self.state.lock().doubt.clone());
        fault.filter(|_| !goes_on).map_or(Ok(own), Err)
    }

    /// Asks all endpoints for their cluster id, unless it is confirmed and there is no conflict.
    pub(crate) async fn survey(&self) {
        self.survey_with(None, &Mutex::default()).await;
    }

    async fn survey_with(&self, known: KnownResult<'_>, channels: &SurveyedChannels) {
        let probe = async |address: Address| {
            let (result, channel) = self.ask_status(address.clone()).await;
            if let SurveyResult::Cluster { .. } = result {
                channels.lock().insert(address, channel);
            }
            result
        };
        self.survey_by(&|address| probe(address).boxed(), known).await;
    }

    /// Like [`survey`](Self::survey), with the caller's way to ask an address.
    pub(crate) async fn survey_by(&self, probe: Probe<'_>, known: KnownResult<'_>) {
        let (runtime, before) = (&self.config.runtime, self.state.lock().surveyed_at);
        let is_needed = || match self.conflict() {
            None => !self.is_confirmed(),
            Some(_) => self
                .state
                .lock()
                .surveyed_at
                .is_none_or(|at| runtime.now() >= at + SURVEY_INTERVAL_MIN),
        };
        if !is_needed() {
            return;
        }
        let _surveying = self.surveying.lock().await;
        if !is_needed() || known.is_none() && self.state.lock().surveyed_at != before {
            return;
        }
        let answers = self.query_all_addresses(probe, known).await;
        let (seen, doubt) = self.tally(&answers);
        let (most_common, count) = most_common(&seen).unzip();
        let mut state = self.state.lock();
        let all_agree = count == Some(answers.len());
        if self.may_switch_cluster() && (!state.is_confirmed || all_agree) {
            if let (true, Some(old), Some(new)) = (state.is_confirmed, &state.own, most_common)
                && old != new
            {
                tracing::warn!(
                    %old, %new, "all endpoints belong to a new cluster, so the client switches to it"
                );
            }
            state.own = most_common.cloned();
        }
        let are_own = seen.values().all(|id| state.own.as_ref() == Some(id));
        state.is_confirmed |= count.is_some() && are_own && doubt.is_none();
        let is_leader = |answer: &SurveyResult| matches!(answer, SurveyResult::Cluster { id, leads: true, .. } if state.own.as_ref() == Some(id));
        state.leader =
            answers.into_iter().find_map(|(at, answer)| is_leader(&answer).then_some(at));
        state.doubt = doubt.filter(|_| !state.is_confirmed);
        (state.seen, state.surveyed_at) = (seen, Some(runtime.now()));
    }

    /// Asks each address of each endpoint. An address that has not reported a cluster id is asked
    /// again after the connect timeout, because a load balancer may then choose another node. This
    /// interval doubles, because more connections would make an overloaded node slower. The first
    /// response's round trip sets the timeout for the others.
    async fn query_all_addresses(
        &self,
        probe: Probe<'_>,
        known: KnownResult<'_>,
    ) -> BTreeMap<Address, SurveyResult> {
        let CheckedConfig { endpoints, connector, runtime, connect_timeout, .. } = &self.config;
        let longest =
            (*connect_timeout * CONNECT_TIMEOUTS_MAX).min(self.config.request_timeout / 2);
        let look_up = |name| connector.addresses(name).map(move |addresses| (name, addresses));
        let mut lookups: FuturesUnordered<_> = endpoints.iter().map(look_up).collect();
        let mut answers: BTreeMap<_, _> =
            endpoints.iter().map(|name| (name.clone(), SurveyResult::NoResponse)).collect();
        let (mut asked, mut again) = (FuturesUnordered::new(), runtime.now() + *connect_timeout);
        let mut interval = *connect_timeout;
        // The deadline is set when the first DNS lookup completes.
        let mut until: Option<Instant> = None;
        while answers.values().any(|answer| matches!(answer, SurveyResult::NoResponse)) {
            tokio::select! {
                biased;
                Some((name, addresses)) = lookups.next() => {
                    until.get_or_insert(runtime.now() + longest);
                    again = runtime.now() + *connect_timeout;
                    answers.remove(name);
                    for address in addresses {
                        let known = known.clone().filter(|(at, _)| **at == address);
                        let answer = known.map_or(SurveyResult::NoResponse, |(_, answer)| answer);
                        answers.insert(address.clone(), answer);
                        asked.push(self.ask(probe, address));
                    }
                }
                Some((address, answer, took)) = asked.next() => {
                    let names_cluster = matches!(answer, SurveyResult::Cluster { .. });
                    let old = answers.get_mut(&address);
                    if let Some(old @ (SurveyResult::NoResponse | SurveyResult::NoCluster)) = old {
                        *old = answer;
                    }
                    if let (true, (seen, None)) = (names_cluster, self.tally(&answers)) {
                        let count = most_common(&seen).map_or(0, |(_, count)| count);
                        let are_most = count > answers.len() / 2;
                        let wait = took + if are_most { STRAGGLER_WAIT } else { *connect_timeout };
                        until = until.map(|until| until.min(runtime.now() + wait));
                    }
                }
                () = runtime.sleep_until(until.unwrap_or(again).min(again)) => {
                    if until.is_some_and(|until| until <= again) {
                        break;
                    }
                    interval *= 2;
                    again = runtime.now() + interval;
                    let open = answers.iter().filter(|(address, answer)| {
                        !matches!(answer, SurveyResult::Cluster { .. })
                            && is_resolved(&**connector, address)
                    });
                    asked.extend(open.map(|(address, _)| self.ask(probe, address.clone())));
                }
            }
        }
        answers
    }

    /// Collects the cluster id of each address. Also returns a fault if too few responded to choose
    /// a cluster.
    fn tally(&self, answers: &BTreeMap<Address, SurveyResult>) -> (ClusterIds, Option<Fault>) {
        let (mut seen, mut removed, mut members, mut silent) =
            (ClusterIds::new(), ClusterIds::new(), 0, 0);
        for (address, answer) in answers {
            silent += usize::from(matches!(answer, SurveyResult::NoResponse));
            if let SurveyResult::Cluster { id, members: count, is_removed, .. } = answer {
                members = members.max(*count);
                (if *is_removed { &mut removed } else { &mut seen })
                    .insert(address.clone(), id.clone());
            }
        }
        // A removed node cannot grant leases, so it is not a conflict. Use its cluster id only as a
        // fallback.
        if seen.is_empty() && !self.is_confirmed() {
            seen = removed;
        }
        let all = answers.len();
        let is_too_small = !self.is_pinned() && silent * 2 > all && members * 2 < all;
        let doubt = most_common(&seen).filter(|_| is_too_small).map(|(id, _)| Fault::Unreachable {
            why: format!(
                "{silent} of {all} endpoints do not respond, and cluster {id} has too few members \
                 to include them; if it is the right cluster, list only its nodes, or set \
                 LEASEHOLD_CLUSTER_ID"
            ),
        });
        (seen, doubt)
    }

    /// Asks one address, and measures how long that takes.
    async fn ask(&self, probe: Probe<'_>, address: Address) -> (Address, SurveyResult, Duration) {
        let CheckedConfig { runtime, connect_timeout, .. } = &self.config;
        let began = runtime.now();
        let (answer, took) = (probe(address.clone()).await, runtime.now() - began);
        match answer {
            // Only a slow failure suggests dropped packets.
            SurveyResult::NoResponse if took < *connect_timeout => {
                (address, SurveyResult::NoCluster, took)
            }
            answer => (address, answer, took),
        }
    }

    /// Queries one address over a new connection, so that the client does not stay connected to
    /// every node.
    pub(crate) async fn ask_status(&self, address: Address) -> (SurveyResult, Channel) {
        let limit = self.config.connect_timeout * CONNECT_TIMEOUTS_MAX;
        let channel = self.config.connector.connect_lazily(endpoint(&address, limit, KEEPALIVE));
        let status = ClusterServiceClient::new(channel.clone()).status(StatusRequest {}).await;
        let answer = match status.map(tonic::Response::into_inner) {
            Ok(status) => {
                ClusterId::new(&status.cluster_id).map_or(SurveyResult::NoCluster, |id| {
                    SurveyResult::Cluster {
                        id,
                        members: status.members.len(),
                        is_removed: status.role() == NodeRole::Removed,
                        leads: status.role() == NodeRole::Leader,
                    }
                })
            }
            Err(status) => {
                tracing::debug!(%address, %status, "the status request failed");
                SurveyResult::NoResponse
            }
        };
        (answer, channel)
    }

    /// Tells a node without a cluster that this client still holds leases, so that `cluster init`
    /// demands a grace period. The node refuses the call, but remembers its cluster id.
    pub(crate) fn announce_leases(&self, address: &Address) {
        let own = self.state.lock().own.clone();
        let Some(own) = own.filter(|_| Arc::strong_count(&self.leases) > 1) else { return };
        let CheckedConfig { connector, runtime, connect_timeout, .. } = &self.config;
        let (timers, limit) = (runtime.clone(), *connect_timeout);
        let channel = connector.connect_lazily(endpoint(address, limit, KEEPALIVE));
        let mut node = ClusterServiceClient::new(for_cluster(channel, Some(&own)));
        let call = async move { drop(timers.timeout(limit, node.status(StatusRequest {})).await) };
        runtime.spawn(call.boxed());
    }

    fn may_switch_cluster(&self) -> bool {
        !self.is_pinned() && Arc::strong_count(&self.leases) == 1
    }
}

/// The most frequent cluster id and its count. `None` on a tie.
fn most_common(seen: &ClusterIds) -> Option<(&ClusterId, usize)> {
    let answers = || seen.values();
    let counted = || answers().map(|id| (id, answers().filter(|other| *other == id).count()));
    let (first, most) = counted().max_by_key(|(_, count)| *count)?;
    counted().all(|(id, count)| id == first || count < most).then_some((first, most))
}

/// Returns a fault for the first address whose cluster id differs from `expected`, which defaults
/// to the first id. `seen` yields (address, cluster id) pairs.
pub fn find_conflict<'a>(
    mut expected: Option<&'a str>,
    mut seen: impl Iterator<Item = (impl Display, &'a str)>,
) -> Option<Fault> {
    let (address, found) = seen.find(|(_, found)| *expected.get_or_insert(found) != *found)?;
    Some(other_cluster(address, found, expected?))
}

fn other_cluster(address: impl Display, found: &str, expected: &str) -> Fault {
    let (address, found, expected) = (address.to_string(), found.to_string(), expected.to_string());
    Fault::OtherCluster { address, found, expected }
}
