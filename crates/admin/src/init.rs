//! Initialises a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold_api::pb::admin::v1::{InitRequest, NodeInfoResponse};
use leasehold_api::{duration_from_response, duration_from_std};
use leasehold_client::Error::Members;
use leasehold_client::internal::TTL_DEFAULT;
use leasehold_clock::{clocks_differ, first_token_now, time_of_first_token};
use leasehold_types::{MembersRefusal, command_line};

use crate::error::Error;
use crate::handle::{Admin, AdminService, format_duration};
use crate::membership::{ClusterMembers, format_members};
use crate::node::{Member, NodeConnection, NodeReport, straggler_wait};
use crate::node_infos::{NodeInfo, NodeInfos};
use crate::progress::transient_message;

/// How many tokens an earlier cluster may have issued after the operator recorded its last token.
/// At 100,000 leases a second, this is enough for four months. It also covers 12 days in which that
/// cluster's tokens followed a clock that is ahead of the new cluster's.
const TOKENS_SKIPPED: u64 = 1 << 40;

/// The initial state of a new cluster.
#[derive(Clone, Debug, Default)]
pub struct InitOptions {
    /// Every token of the new cluster is larger than this.
    pub above: u64,
    /// If true, the first token is `above` + 1 instead of being derived from the wall clocks. Only
    /// for clusters whose tokens no store has seen before.
    pub ignores_clock: bool,
    /// How long the new cluster waits before it grants leases. `None` if the operator has not
    /// considered an earlier cluster. No cluster is created then, if there is evidence of one.
    pub grace_period: Option<Duration>,
    /// Whether to create the cluster before its nodes have run for one default ttl.
    pub skips_wait: bool,
    /// Settings that override the nodes' config files.
    pub settings: BTreeMap<String, String>,
    /// The id of the cluster that the new one replaces.
    pub lost_cluster: Option<String>,
    /// Evidence that an earlier cluster has granted leases, worded for an error message. If set,
    /// [`Admin::init`] accepts an existing cluster, but does not create one.
    pub earlier_leases: Option<String>,
}

impl InitOptions {
    /// Fails unless the cluster of this node was initialised as requested.
    fn check_initialised(&self, address: &str, node: &NodeInfoResponse) -> Result<(), Error> {
        let grace_period = duration_from_response(node.grace_period);
        let differs =
            |(name, value): &(&String, &String)| node.first_settings.get(*name) != Some(*value);
        let why = if self.lost_cluster.as_ref() == Some(&node.cluster_id) {
            "which is the source of this backup".to_owned()
        } else if node.first_token <= self.above {
            format!("whose first token is {}", node.first_token)
        } else if grace_period < self.grace_period.unwrap_or_default() {
            format!("which had a grace period of {}", format_duration(grace_period))
        } else if let Some((name, value)) = self.settings.iter().find(differs) {
            format!("which was not initialised with {name} = {value}")
        } else {
            return Ok(());
        };
        Err(Error::Usage(format!(
            "{address} already belongs to cluster {}, {why}; check the addresses, or, to discard \
             that cluster, empty the data directories of all its nodes",
            node.cluster_id
        )))
    }

    /// Evidence of an earlier cluster that one of these nodes has seen, unless a grace period is
    /// given.
    fn earlier_cluster(&self, nodes: &[NodeInfo]) -> Option<String> {
        let (address, node) =
            nodes.iter().find(|(_, node)| !node.expected_cluster_id.is_empty())?;
        let id = &node.expected_cluster_id;
        self.grace_period
            .is_none()
            .then(|| format!("{address} has seen a request for cluster {id}"))
    }

    /// The time until the nodes accept the initialisation. A grace period covers the end of their
    /// wait.
    fn remaining_wait(&self, nodes: &[NodeInfo]) -> Option<Duration> {
        let longest = nodes.iter().map(|(_, node)| duration_from_response(node.init_wait)).max()?;
        let remaining = longest.saturating_sub(self.grace_period.unwrap_or_default());
        (!self.skips_wait && !remaining.is_zero()).then_some(remaining)
    }

    /// The token of the first grant. It is derived from the wall clock that is furthest ahead.
    /// Fails if the clocks differ by more than a minute.
    fn first_token(&self, nodes: &[NodeInfo]) -> Result<u64, Error> {
        let after = self.above.saturating_add(1);
        if self.ignores_clock {
            return Ok(after);
        }
        let mut clocks = vec![("this machine", first_token_now().unwrap_or_default())];
        clocks.extend(nodes.iter().map(|(address, node)| (address.as_str(), node.first_token_now)));
        if let Some((wrong, _)) = clocks.iter().find(|(_, token)| *token == 0) {
            return Err(Error::Usage(format!(
                "the clock of {wrong} shows a time before this version was built; set the clock \
                 and retry. The first token is derived from the time, and must exceed all tokens \
                 of earlier clusters"
            )));
        }
        clocks.sort_unstable_by_key(|(_, token)| *token);
        let (early, late) = (clocks[0], clocks[clocks.len() - 1]);
        if clocks_differ(early.1, late.1) {
            let show = |(address, token): (&str, u64)| {
                let time = humantime::format_rfc3339_seconds(time_of_first_token(token));
                format!("{address} shows {time}")
            };
            return Err(Error::Usage(format!(
                "the clocks differ by more than a minute: {}, {}; the first token is derived from \
                 the time: set the clocks and retry",
                show(early),
                show(late)
            )));
        }
        // If the earlier cluster's tokens were ahead of the clock, skip a range, because that
        // cluster may have issued more tokens.
        Ok(if late.1 > self.above { late.1 } else { after.saturating_add(TOKENS_SKIPPED) })
    }
}

impl Admin {
    /// Initialises a cluster from the nodes at these addresses, and waits until it has a leader.
    /// Does nothing if the nodes already form a cluster. The endpoints may point to an existing
    /// cluster.
    ///
    /// Empty nodes cannot know whether they replace a lost cluster. So this first waits until they
    /// have run for one default ttl, by which time the usual leases of that cluster have ended.
    pub async fn init(
        &self,
        addresses: &[String],
        options: &InitOptions,
    ) -> Result<ClusterMembers, Error> {
        let (mut progress, mut changed, mut since) = (self.progress(), false, self.now());
        let (leader, nodes) =
            futures_util::future::join(self.leader(None), self.node_infos(addresses)).await;
        let mut nodes = nodes?;
        // Check only once, because later the endpoints may point to the new cluster.
        let wait = straggler_wait(self.now() - since);
        self.refuse_reused_addresses(leader, &nodes, options, wait).await?;
        let mut earlier_leases = options.earlier_leases.clone();
        loop {
            check_compatible(&nodes)?;
            let initialised = nodes.answering.iter().find(|(_, node)| !node.cluster_id.is_empty());
            let state = if let Some((address, node)) = initialised {
                options.check_initialised(address, node)?;
                let cluster_id = &node.cluster_id;
                earlier_leases = Some(format!("{address} belonged to cluster {cluster_id}"));
                // Check the node's own member list first, because a cluster that has lost its
                // majority cannot confirm its membership.
                let report = self.node_status(address).await.ok();
                let is_isolated_by_stale_address = report
                    .as_ref()
                    .is_some_and(|report| is_isolated_by_stale_address(report, &nodes));
                let listed = report.map(|report| report.members).unwrap_or_default();
                if listed.is_empty() {
                    since = self.now();
                    Some(format!("cluster {cluster_id} is initialised and is electing a leader"))
                } else if let Some(missing) = check_for_non_members(cluster_id, &listed, &nodes)? {
                    Some(format!("waiting for {missing}"))
                } else if is_isolated_by_stale_address {
                    Some(format!(
                        "cluster {cluster_id} is initialised, but its nodes have moved: run `{}`",
                        command_line("cluster readdress", addresses, "")
                    ))
                } else {
                    let list = self
                        .with_endpoints(addresses, cluster_id)
                        .membership(&mut progress)
                        .await?;
                    match check_for_non_members(cluster_id, &list.members, &nodes)? {
                        None => return Ok(list.into_members(changed)),
                        Some(missing) => Some(format!("waiting for {missing}")),
                    }
                }
            } else if let Some(missing) = nodes.describe_unresponsive(&[]) {
                Some(format!("waiting for {missing}"))
            } else if let Some(sign) = &earlier_leases {
                return Err(grace_period_required_error(sign));
            } else if let Some(sign) = options.earlier_cluster(&nodes.answering) {
                return Err(grace_period_required_error(&sign));
            } else if let Some(remaining) = options.remaining_wait(&nodes.answering) {
                let state = format!(
                    "waiting {} s, until the leases of any earlier cluster have expired",
                    remaining.as_millis().div_ceil(1_000)
                );
                // The wait begins again when a node restarts, so the limit allows for two.
                let limit = self.timeout().saturating_add(2 * TTL_DEFAULT);
                progress.wait_up_to(limit, state, since, "check why the nodes restart").await?;
                None
            } else {
                (changed, since) = (true, self.now());
                self.start_init(nodes.answering, options)
                    .await
                    .err()
                    .map(transient_message)
                    .transpose()?
            };
            if let Some(state) = state {
                progress.wait(state, since).await?;
            }
            since = self.now();
            nodes = self.node_infos(addresses).await?;
        }
    }

    /// Fails if one of these nodes has taken over the address of a member of the cluster at the
    /// endpoints. A new cluster at that address would serve the same clients. A cluster that has
    /// lost its majority may be replaced, but only with a grace period or from a backup.
    async fn refuse_reused_addresses(
        &self,
        leader: Option<NodeConnection>,
        nodes: &NodeInfos,
        options: &InitOptions,
        wait: Duration,
    ) -> Result<(), Error> {
        let leader = leader.map(|leader| leader.report);
        if leader.as_ref().is_some_and(|it| nodes.non_members(&it.members).next().is_none()) {
            return Ok(());
        }
        let alive = self.answering_nodes(wait).await;
        let answers = |member: &&Member| alive.iter().any(|node| node.node_id == member.node_id);
        // A cluster whose majority responds is not lost, even if it is electing its leader.
        let has_majority =
            |node: &&NodeReport| node.voters().filter(answers).count() > node.voters().count() / 2;
        let living = leader.as_ref().or(alive.iter().find(has_majority));
        let has_grace_period = options.grace_period.is_some_and(|it| !it.is_zero());
        let expects_loss = has_grace_period || options.lost_cluster.is_some();
        let survivor = alive.iter().find(|node| !node.members.is_empty() && !expects_loss);
        let Some(NodeReport { cluster_id, members, .. }) = living.or(survivor) else {
            return Ok(());
        };
        for (address, node) in nodes.non_members(members) {
            // A member that responds has not lost its disk. From this machine, its address merely
            // reaches a different node.
            let mut lost = members.iter().filter(|member| !answers(member));
            let own = node.node.as_ref().map(|node| &node.client_address);
            if lost.any(|member| Some(&member.client_address) == own) {
                return Err(match living {
                    Some(_) => not_a_member_error(cluster_id, members, address),
                    None => grace_period_required_error(&format!(
                        "cluster {cluster_id} lists {address}"
                    )),
                });
            }
        }
        Ok(())
    }

    /// Asks one node to initialise the cluster. Tries the nodes in id order, so that two concurrent
    /// commands ask the same node.
    async fn start_init(
        &self,
        mut nodes: Vec<NodeInfo>,
        options: &InitOptions,
    ) -> Result<(), Error> {
        nodes.sort_unstable_by_key(|(_, node)| node.node_id);
        let request = InitRequest {
            members: nodes.iter().filter_map(|(_, node)| node.node.clone()).collect(),
            first_token: options.first_token(&nodes)?,
            grace_period: options.grace_period.map(duration_from_std),
            skip_wait: options.skips_wait,
            settings: options.settings.clone().into_iter().collect(),
        };
        for (address, _) in &nodes {
            let mut node = AdminService::new(self.channel(address)?);
            match self.await_response(node.init(request.clone())).await {
                Err(Error::Request(Members(MembersRefusal::HasVoted))) => {}
                answer => return answer.map(drop),
            }
        }
        Err(MembersRefusal::HasVoted.into())
    }
}

/// Whether a node has no leader, and has a stale address for one of `nodes`.
fn is_isolated_by_stale_address(report: &NodeReport, nodes: &NodeInfos) -> bool {
    let mut nodes =
        nodes.answering.iter().filter_map(|(_, it)| Some((it.node_id, it.node.as_ref()?)));
    report.leader_id.is_none()
        && nodes.any(|(id, node)| report.has_stale_address(id, &node.peer_address))
}

/// Fails if the nodes cannot form one cluster.
fn check_compatible(NodeInfos { answering, .. }: &NodeInfos) -> Result<(), Error> {
    let agree = |what: &str, value: fn(&NodeInfoResponse) -> &str| {
        let values = answering.iter().map(|(_, node)| value(node)).filter(|it| !it.is_empty());
        if values.collect::<BTreeSet<_>>().len() <= 1 {
            return Ok(());
        }
        let each: Vec<_> =
            answering.iter().map(|(at, node)| format!("{at}: {:?}", value(node))).collect();
        Err(Error::Usage(format!("{what}: {}; check the addresses", each.join(", "))))
    };
    agree("the nodes belong to different clusters", |node| &node.cluster_id)?;
    agree("the nodes are configured for different clusters", |node| &node.cluster_name)
}

/// Fails if a responding node is not among `members`. Returns the unresponsive addresses that do
/// not belong to a member.
fn check_for_non_members(
    cluster_id: &str,
    members: &[Member],
    nodes: &NodeInfos,
) -> Result<Option<String>, Error> {
    match nodes.non_members(members).next() {
        Some((address, _)) => Err(not_a_member_error(cluster_id, members, address)),
        None => Ok(nodes.describe_unresponsive(members)),
    }
}

fn grace_period_required_error(sign: &str) -> Error {
    Error::Usage(format!(
        "{sign}, so clients may still hold leases that a new cluster would grant again. A new \
         cluster needs --grace-period. Run `leasehold status` for the next steps"
    ))
}

fn not_a_member_error(cluster_id: &str, members: &[Member], address: &str) -> Error {
    Error::Usage(format!(
        "cluster {cluster_id} is already initialised, without {address}; its members are {}. Run \
         `leasehold status` with all nodes in --endpoints for the next steps",
        format_members(members)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_token_is_based_on_the_latest_node_clock_and_exceeds_old_tokens() {
        let now = first_token_now().expect("the clock is right");
        let first_token = |above, clocks: [u64; 3]| {
            let node = |first_token_now| NodeInfoResponse { first_token_now, ..Default::default() };
            let nodes = clocks.map(|clock| ("node".to_owned(), node(clock)));
            let options = InitOptions { above, ..InitOptions::default() };
            options.first_token(&nodes).map_err(|error| error.to_string())
        };
        let (late, hour) = (now + (59 << 20), 3_600 << 20);
        for place in 0..3 {
            let with = |clock| [0, 1, 2].map(|at| if at == place { clock } else { now });
            for (above, first) in [(0, late), (late - 1, late), (late, late + 1 + (1 << 40))] {
                assert_eq!(first_token(above, with(late)), Ok(first));
            }
            for (clock, why) in [(0, "was built"), (now - hour, "differ"), (now + hour, "differ")] {
                assert!(first_token(0, with(clock)).expect_err(why).contains(why));
            }
        }
        assert!(first_token(0, [now - hour; 3]).is_err(), "this machine's clock counts, too");
    }

    #[test]
    fn init_succeeds_only_if_the_cluster_was_created_with_the_requested_options() {
        let settings = || [("a", "1"), ("b", "2")].map(|(key, value)| (key.into(), value.into()));
        let node = NodeInfoResponse {
            cluster_id: "new".to_owned(),
            first_token: 100,
            grace_period: Some(duration_from_std(Duration::from_secs(5))),
            first_settings: settings().into(),
            ..NodeInfoResponse::default()
        };
        let is_done = |change: fn(&mut InitOptions)| {
            let mut options = InitOptions {
                above: 99,
                ignores_clock: false,
                grace_period: Some(Duration::from_secs(5)),
                skips_wait: false,
                settings: settings().into(),
                lost_cluster: Some("lost".to_owned()),
                earlier_leases: None,
            };
            change(&mut options);
            options.check_initialised("node", &node).is_ok()
        };
        assert!(is_done(|_| ()) && is_done(|asked| *asked = InitOptions::default()));
        assert!(!is_done(|asked| asked.above += 1));
        assert!(!is_done(|asked| asked.grace_period = Some(Duration::from_millis(5_001))));
        assert!(!is_done(|asked| drop(asked.settings.insert("b".into(), "3".into()))));
        assert!(!is_done(|asked| asked.lost_cluster = Some("new".to_owned())));
    }
}
