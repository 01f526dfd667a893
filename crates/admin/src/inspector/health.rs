//! The overall health of a cluster and its stores, with measurements and findings.

use std::time::Duration;

use futures_util::future::join_all;
use leasehold_api::pb::admin::v1::IssuerKeys;
use leasehold_client::StoreStatus;
use serde::Serialize;

use super::Inspector;
use super::clocks::{Estimate, is_locally_corrected};
use super::findings::{CHECK_BEARER, Checks, Finding, Severity};
use super::survey::{Server, newest_report};
use crate::error::Error;
use crate::node::NodeReport;

/// The minimum time between two readings of a clock.
const CLOCK_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// The health of a cluster and its stores.
#[derive(Clone, Debug, Serialize)]
pub struct Health {
    /// "healthy", "degraded" or "down". It follows from the [`Severity`] of the first finding.
    pub verdict: &'static str,
    /// Empty if no member responds, or if the members belong to several clusters.
    pub cluster_id: String,
    /// This client's authenticated name. Empty if no server responds.
    pub principal: String,
    /// The names and prefixes that this client may inspect.
    pub inspectable: Vec<String>,
    /// The leader's node id. `None` if the cluster cannot commit.
    pub leader_id: Option<u64>,
    /// How many more voter failures the cluster tolerates in the worst case.
    pub spare_voters: u32,
    /// The number of claims in the cluster.
    pub claims: u64,
    /// The nodes, sorted by name, and then the stores.
    pub servers: Vec<ServerHealth>,
    /// What is wrong, in the order in which an operator should act.
    pub findings: Vec<Finding>,
    /// The access error, if a server denies this client and none responds successfully.
    #[serde(skip)]
    pub denial: Option<Error>,
}

/// The measurements of one server. They are `None` if the server does not respond.
#[derive(Clone, Debug, Default, Serialize)]
#[expect(missing_docs, reason = "the message DiagnoseResponse explains the other fields")]
pub struct ServerHealth {
    pub name: String,
    pub address: String,
    /// "node" or "store".
    pub kind: &'static str,
    pub node_id: Option<u64>,
    /// The role of a node, or "store".
    pub role: String,
    /// Why the server does not respond.
    pub error: Option<String>,
    /// Whether the server responds to this machine or to another member.
    pub up: bool,
    /// How long a commit through this node took, if it succeeded.
    pub commit_ms: Option<u64>,
    pub version: Option<String>,
    pub term: Option<u64>,
    pub unready: Option<String>,
    pub sync_p99_us: Option<u64>,
    pub pause_p99_us: Option<u64>,
    /// The slowest round trip to another member.
    pub round_trip_us: Option<u64>,
    pub disk_free_bytes: Option<u64>,
    pub uptime_ms: Option<u64>,
    /// The time until the first of the server's certificates expires.
    pub certificate_left_ms: Option<i64>,
    /// How much faster the server's clock runs than the local clock, in parts per million.
    pub clock_rate_ppm: Option<Estimate>,
    /// How far the server's wall clock is ahead of this machine's.
    pub clock_offset_ms: Option<Estimate>,
    pub issuers: Vec<IssuerKeys>,
    /// The status of a node.
    #[serde(skip)]
    pub node: Option<NodeReport>,
    /// The status of a store.
    #[serde(skip)]
    pub store: Option<StoreStatus>,
}

impl Inspector {
    /// Runs all checks. Commits a no-op entry through each node, and tests each link. Each step
    /// waits up to the request timeout. The first call measures the clock rates only if a clock
    /// shows a sign of drift. The estimates become more precise with each call, for up to a minute.
    pub async fn health(&self) -> Health {
        let began = self.admin.config.clock.read();
        let mut servers = self.find_servers(self.admin.timeout()).await;
        let process = |it: &Server| (it.address.clone(), it.answer.started_ms);
        for server in &mut servers {
            if let Some(old) = self.known.lock().iter().find(|old| process(old) == process(server))
            {
                (server.clock, server.store) = (old.clock.clone(), old.store.clone());
            }
        }
        join_all(servers.iter_mut().map(|server| self.read_clock(server))).await;
        // Query the stores first, so that their tokens are not newer than the cluster status.
        join_all(servers.iter_mut().map(|server| self.read_store(server))).await;
        let clocks_run = self.admin.config.runtime.sleep(CLOCK_INTERVAL_MIN);
        self.test_members(&mut servers, true).await;
        // Test again before reporting a failure, because a single stall or election is normal.
        if servers.iter().any(Server::may_have_stalled) {
            self.test_members(&mut servers, true).await;
        }
        self.known.lock().clone_from(&servers);
        if servers.iter().any(|server| server.clock.is_suspect())
            || is_locally_corrected(&began, &self.admin.config.clock.read())
        {
            clocks_run.await;
            return self.compare_clocks().await;
        }
        self.summarise(&servers)
    }

    /// Reads the clocks again, and returns the last [`health`](Self::health) with more precise clock
    /// rates. The other measurements are not repeated.
    pub async fn compare_clocks(&self) -> Health {
        let mut servers = self.known.lock().clone();
        join_all(servers.iter_mut().map(|server| self.read_clock(server))).await;
        self.known.lock().clone_from(&servers);
        self.summarise(&servers)
    }

    /// Explains why the cluster or the stores do not respond, for an error message. `None` if they
    /// do. Because many clients may call this, it reads no clocks, and tests links only if one
    /// seems broken.
    pub async fn outage(&self) -> Option<Finding> {
        let mut servers = self.find_servers(self.admin.timeout()).await;
        self.test_members(&mut servers, false).await;
        let is_link = |it: &Finding| (it.severity, it.reason) == (Severity::Down, "BROKEN_LINK");
        let mut health = self.summarise(&servers);
        if health.findings.iter().any(is_link) {
            self.test_members(&mut servers, true).await;
            health = self.summarise(&servers);
        }
        let Health { leader_id, denial, findings, .. } = health;
        if let Some(lapse) = denial.as_ref().filter(|denial| denial.is_lapse()) {
            let (reason, remedy) = (lapse.reason_and_exit_code().0, CHECK_BEARER.to_owned());
            let (server, problem) = (String::new(), lapse.to_string());
            return Some(Finding { severity: Severity::Down, reason, server, problem, remedy });
        }
        let has_store = servers.iter().any(|it| it.is_store && it.error.is_none());
        // Omit a cluster id mismatch, because the client library reports it if it matters to the
        // request.
        let first = findings.into_iter().next().filter(|it| it.reason != "OTHER_CLUSTER");
        first.filter(|_| leader_id.is_none() && !has_store && denial.is_none())
    }

    async fn read_clock(&self, server: &mut Server) -> Option<()> {
        server.clock.read(&self.admin.config, server.channel.clone()?).await
    }

    pub(super) fn summarise(&self, servers: &[Server]) -> Health {
        let certificates = (self.read_dates)(&self.admin.config.connector.certificates());
        let checks = Checks::run(&self.admin.config, &certificates, servers);
        let answer = servers.iter().find(|server| server.error.is_none());
        let denial = servers.iter().flat_map(|it| &it.error).find(|error| error.is_denial());
        let led = servers.iter().filter_map(Server::member).filter(|it| it.leader_id.is_some());
        Health {
            verdict: match checks.found.first().map(|finding| finding.severity) {
                Some(Severity::Down) => "down",
                Some(Severity::Degraded) => "degraded",
                Some(Severity::Warning) | None => "healthy",
            },
            cluster_id: checks.cluster_id.to_owned(),
            principal: answer.map(|it| it.answer.principal.clone()).unwrap_or_default(),
            inspectable: answer.map(|it| it.answer.inspectable.clone()).unwrap_or_default(),
            leader_id: led
                .max_by_key(|it| it.term)
                .and_then(|it| it.leader_id)
                .filter(|_| checks.serves),
            spare_voters: checks.spare_voters,
            claims: newest_report(servers).map_or(0, |node| node.claims),
            servers: servers.iter().map(|server| measurements(server, &checks)).collect(),
            denial: denial.filter(|_| answer.is_none()).cloned(),
            findings: checks.found,
        }
    }
}

fn measurements(server: &Server, checks: &Checks<'_>) -> ServerHealth {
    let Server { name, address, node_id, answer, node, .. } = server.clone();
    let kind = if server.is_store { "store" } else { "node" };
    let up = server.error.is_none() || node_id.is_some_and(|id| checks.is_up(id));
    let named = ServerHealth { name, address, kind, node_id, up, ..Default::default() };
    if server.error.is_some() {
        return ServerHealth { error: Some(server.failure_reason()), ..named };
    }
    let ends = answer.certificates.iter().map(|it| it.end_ms as i64 - answer.time_ms as i64);
    ServerHealth {
        role: node.as_ref().map_or_else(|| kind.to_owned(), |node| node.role.to_string()),
        commit_ms: server.commit.iter().flatten().next().map(|it| it.took.as_millis() as u64),
        term: node.as_ref().map(|node| node.term),
        sync_p99_us: Some(server.sync_us()),
        pause_p99_us: Some(answer.pause_p99_us),
        round_trip_us: node.iter().flat_map(|node| node.round_trips_us.values()).max().copied(),
        disk_free_bytes: answer.disk_free_bytes,
        uptime_ms: Some(answer.uptime_ms),
        certificate_left_ms: ends.min(),
        clock_rate_ppm: server.clock.rate_ppm(),
        clock_offset_ms: server.clock.offset_ms(),
        issuers: answer.issuers,
        version: Some(answer.version),
        unready: Some(answer.unready).filter(|why| !why.is_empty()),
        node,
        store: server.store.clone().and_then(|(status, _)| status.ok()),
        ..named
    }
}
