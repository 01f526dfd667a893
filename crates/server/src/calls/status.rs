//! The Status call: what this node knows about itself and its cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{Problem, duration_from_ms, duration_from_std};
use leasehold_host::Context;
use leasehold_raft::{LatencyReport, Member, Role};
use leasehold_types::{FencingToken, NodeId};

use crate::admission::Policy;
use crate::pipeline::{Call, Pipeline};

impl Call for pb::StatusRequest {
    const RPC: Rpc = rpcs::CLUSTER_STATUS;
    const POLICY: Policy = Policy::Always;
    type Response = pb::StatusResponse;

    async fn serve(self, pipeline: &Arc<Pipeline>, _: Context) -> Result<Self::Response, Problem> {
        let status = pipeline.node.status();
        let role = match pipeline.stopping.is_cancelled() {
            true if pipeline.node.was_removed() => pb::NodeRole::Removed,
            true => pb::NodeRole::Stopping,
            // A leader that has lost its majority cannot grant leases. Its status has no leader, so
            // report it as a candidate.
            false if status.role == Role::Leader && status.leader.is_none() => {
                pb::NodeRole::Candidate
            }
            false => role_to_wire(status.role),
        };
        let initial_end = || Some(pipeline.node.initial_state()?.grace_period_end());
        let grace_period_end = status.grace_period_end.or_else(initial_end);
        let grace_period_ms = grace_period_end.map_or(0, |end| end.since_ms(status.at));
        let LatencyReport { sync, round_trips } = pipeline.node.latencies();
        let others = status.members.iter().map(Member::node_id).filter(|id| *id != status.node_id);
        // A new member is assumed to have zero latency until its first probe.
        let took = |id| round_trips.get(&id).copied().unwrap_or(Some(Duration::ZERO));
        let round_trips = others.filter_map(|id| Some((id.0, duration_from_std(took(id)?))));
        Ok(pb::StatusResponse {
            sync_duration: Some(duration_from_std(sync)),
            round_trips: round_trips.collect(),
            grace_period_remaining: Some(duration_from_ms(grace_period_ms)),
            cluster_id: pipeline.cluster_id(),
            node_id: status.node_id.0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: role.into(),
            leader_id: status.leader.map_or(0, |leader| leader.node_id().0),
            term: status.term,
            last_log_index: status.last_log_index.unwrap_or(0),
            applied_index: status.applied_index.unwrap_or(0),
            snapshot_index: status.snapshot_index.unwrap_or(0),
            revision: status.revision.0,
            claims: status.claims,
            last_token: status.last_token.map_or(0, FencingToken::get),
            incarnation: pipeline.incarnation,
            members: status
                .members
                .into_iter()
                .map(|member| member_to_wire(member, &status.voters))
                .collect(),
            name: pipeline.node.own().name.to_string(),
            access_digest: pipeline.protection.access_digest(),
            accepts_plain_text: pipeline.protection.accepts_plain_text,
        })
    }
}

fn member_to_wire(member: Member, voters: &BTreeSet<NodeId>) -> pb::Member {
    pb::Member {
        node_id: member.node_id().0,
        client_address: member.client_address.to_string(),
        peer_address: member.peer_address.to_string(),
        name: member.name.to_string(),
        is_voter: voters.contains(&member.node_id()),
    }
}

fn role_to_wire(role: Role) -> pb::NodeRole {
    match role {
        Role::Leader => pb::NodeRole::Leader,
        Role::Follower => pb::NodeRole::Follower,
        Role::Candidate => pb::NodeRole::Candidate,
        Role::Learner => pb::NodeRole::Learner,
        Role::Stopped => pb::NodeRole::Stopping,
    }
}
