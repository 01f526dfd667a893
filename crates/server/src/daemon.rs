//! Reports a node's readiness, limit usage and metrics to the monitor.

use std::time::Duration;

use leasehold_host::{Daemon, Protection, Scrape, Timer};
use leasehold_limits::Limit;
use leasehold_limits::table::{CLAIM_BYTES, CLAIMS};
use leasehold_raft::Role;
use leasehold_types::NodeId;

use crate::pipeline::Pipeline;

/// How long a scrape waits for the state machine, which may be installing a snapshot.
const STATE_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
const NOT_COMPARED: &str =
    "the leader has not responded to this node, so the local log may be behind";

#[tonic::async_trait]
impl Daemon for Pipeline {
    fn protection(&self) -> &Protection {
        &self.protection
    }

    fn syncs(&self) -> Timer {
        self.node.measurements().syncs
    }

    fn on_tick(&self, lateness: Duration) {
        self.history.on_pause(lateness);
        self.history.on_latency(self.node.measurements().majority);
    }

    async fn check_ready(&self) -> Result<(), String> {
        let status = self.node.status();
        if self.node.was_removed() {
            return Err("it was removed from its cluster".into());
        } else if status.members.iter().all(|member| member.node_id() != status.node_id) {
            return Err("it does not belong to a cluster: run `leasehold status`".into());
        }
        let Some(leader) = status.leader.filter(|_| status.serving && status.has_quorum) else {
            return Err("it has no leader with a quorum".into());
        };
        let Some(peer) = self.node.measurements().peers.remove(&leader.node_id()) else {
            let leads = leader.node_id() == status.node_id;
            return if leads { Ok(()) } else { Err(NOT_COMPARED.into()) };
        };
        let own = status.applied_index.unwrap_or(0);
        match peer.applied_index.filter(|_| peer.answers).map(|it| it.saturating_sub(own)) {
            None => Err(NOT_COMPARED.into()),
            Some(0 | 1) => Ok(()),
            Some(lag) => Err(format!("its log is {lag} entries behind {}", leader.name)),
        }
    }

    async fn limits(&self) -> Vec<(Limit, usize)> {
        let queue = (self.admission.limits.queue_commands_max(), self.node.measurements().queued);
        let claims = self.node.query(|state| {
            let (settings, bytes) = (state.settings(), state.claim_bytes() as usize);
            [
                (CLAIMS.with(settings.claims_max as usize), state.claims_len()),
                (CLAIM_BYTES.with(settings.claim_bytes_max as usize), bytes),
            ]
        });
        // A node without a cluster has no state.
        let claims =
            self.node.runtime().timeout(STATE_QUERY_TIMEOUT, claims).await.and_then(Result::ok);
        let own = self.admission.usage().into_iter().chain([queue]);
        own.chain(claims.into_iter().flatten()).collect()
    }

    async fn export(&self, scrape: &mut Scrape) {
        self.monitor.export_last_backup(scrape);
        let (status, measured) = (self.node.status(), self.node.measurements());
        let leads = status.role == Role::Leader && status.serving;
        scrape.gauge("is_leader", "1 if this node is the leader and has a majority", leads.into());
        let answers =
            |id: &&NodeId| measured.peers.get(id).is_none_or(|it| it.answers && !it.disk_hangs);
        let (answering, voters) =
            (status.voters.iter().filter(answers).count(), status.voters.len());
        let spare = leads.then(|| ([], answering.saturating_sub(voters / 2 + 1) as f64));
        scrape.gauges(
            "spare_voters",
            "Voters that can fail without losing the majority",
            [],
            spare,
        );
        // While a member is being replaced, two members can have the same name.
        let mut peers: Vec<_> =
            measured.peers.values().map(|it| ([it.name.as_str()], it)).collect();
        peers.sort_by_key(|(name, peer)| (*name, !peer.answers));
        peers.dedup_by_key(|(name, _)| *name);
        let (peers, by) = (|| peers.iter().copied(), ["peer"]);
        let lags = peers().filter_map(|(name, it)| Some((name, it.lag.filter(|_| leads)? as f64)));
        scrape.gauges(
            "peer_lag_entries",
            "Log entries by which a member trails the leader",
            by,
            lags,
        );
        let reachable = peers().map(|(name, it)| (name, it.answers.into()));
        scrape.gauges("peer_reachable", "1 if the member responds to this node", by, reachable);
        let round_trips = peers().map(|(name, it)| (name, it.round_trips.clone()));
        scrape.add(
            "peer_round_trip_duration_seconds",
            "Round-trip time to each member",
            by,
            round_trips,
        );
        let help = "Latency from proposing a batch of commands to receiving its results";
        scrape.histogram("commit_duration_seconds", help, &measured.commits);
        let election_min = self.timing.election_min.as_secs_f64();
        scrape.gauge("election_min_seconds", "Configured timing.election_min", election_min);
        self.recorder.export(scrape);
    }
}
