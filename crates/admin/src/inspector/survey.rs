//! Collects the input for the health checks: finds the servers, commits through each node, and
//! tests each link.
//!
//! Each survey opens new connections, because an existing connection would hide an expired
//! certificate.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold_api::pb::admin::v1::diagnostics_service_client::DiagnosticsServiceClient;
use leasehold_api::pb::admin::v1::{DiagnoseRequest, DiagnoseResponse, PingRequest, PingResponse};
use leasehold_api::pb::store::v1::StatusRequest;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_client::StoreStatus;
use leasehold_client::internal::find_conflict;
use leasehold_net::Channel;
use leasehold_types::Fault;
use tokio::time::Instant;
use tonic::{Response, Status};

use super::Inspector;
use super::clocks::ClockSamples;
use crate::error::Error;
use crate::handle::{AdminService, strip_scheme};
use crate::node::{Commit, Member, NodeConnection, NodeReport, straggler_wait};
use crate::unreachable::timeout_error;

/// Attempts per endpoint to reach a node that knows a leader. A load balancer may first pick a node
/// that is down or partitioned.
const ATTEMPTS: usize = 3;
/// A store's status is cached for this multiple of its response time, because PostgreSQL counts all
/// rows to compute it.
const STATUS_REUSE: u32 = 50;

/// The data collected about one server.
#[derive(Clone, Debug, Default)]
pub(super) struct Server {
    /// The name of a node, if it is known. Otherwise the address.
    pub(super) name: String,
    pub(super) address: String,
    pub(super) is_store: bool,
    /// Whether another cluster responds at the address that a member advertises.
    pub(super) is_foreign: bool,
    /// The node's id. It is set even for a member that does not respond.
    pub(super) node_id: Option<u64>,
    /// Why the server does not respond. If set, the following fields are empty.
    pub(super) error: Option<Error>,
    pub(super) answer: DiagnoseResponse,
    pub(super) answer_time: Duration,
    /// Further calls use this connection, because a load balancer may route a new one to another
    /// node.
    pub(super) channel: Option<Channel>,
    pub(super) node: Option<NodeReport>,
    pub(super) commit: Option<Result<Commit, Error>>,
    /// The node's ping results, keyed by peer id.
    pub(super) pings: BTreeMap<u64, PingResponse>,
    /// A store's cached status, and its expiry.
    pub(super) store: Option<(Result<StoreStatus, Error>, Instant)>,
    pub(super) clock: ClockSamples,
}

impl Server {
    fn failed(address: &str, is_store: bool, error: Error) -> Self {
        let (name, address) = (address.to_owned(), address.to_owned());
        Self { name, address, is_store, error: Some(error), ..Self::default() }
    }

    /// The status of a node that belongs to a cluster.
    pub(super) fn member(&self) -> Option<&NodeReport> {
        self.node.as_ref().filter(|node| !node.members.is_empty() && !node.is_removed())
    }

    /// Whether member `id` responds to this node, at least to small messages.
    pub(super) fn reaches(&self, id: u64) -> bool {
        let is_probed = self.member().is_some_and(|node| node.round_trips_us.contains_key(&id));
        self.pings.get(&id).map_or(is_probed, |ping| ping.answered)
    }

    /// Whether a commit or link test failed although the server is up, which suggests a stall.
    pub(super) fn may_have_stalled(&self) -> bool {
        let Some(node) = self.member() else { return false };
        let mut failed = self.pings.iter().filter(|(_, ping)| !ping.error.is_empty());
        failed.any(|(id, ping)| ping.answered || node.round_trips_us.contains_key(id))
            || node.leader.is_some() && matches!(self.commit, Some(Err(_)))
    }

    /// The fsync latency: the larger of the p99 and the latency of the latest writes, because the
    /// p99 reacts slowly.
    pub(super) fn sync_us(&self) -> u64 {
        self.answer.sync_p99_us.max(self.node.as_ref().map_or(0, |node| node.sync_us))
    }

    /// Why this server is unusable. The text includes no remedy.
    pub(super) fn failure_reason(&self) -> String {
        match &self.error {
            Some(Error::WrongService) if self.is_store => "it is a lease node, not a store".into(),
            Some(Error::WrongService) => "it is a store, not a lease node".into(),
            Some(Error::Tls { problem, .. }) => (*problem).into(),
            Some(error) => error.to_string(),
            None => "removed from its cluster".into(),
        }
    }
}

/// The status with the newest list of members.
pub(super) fn newest_report(servers: &[Server]) -> Option<&NodeReport> {
    servers.iter().filter_map(Server::member).max_by_key(|node| node.applied_index)
}

/// Returns a fault if the nodes belong to several clusters, or to a cluster other than `pinned`.
pub(super) fn cluster_conflict(servers: &[Server], pinned: &str) -> Option<Fault> {
    let clusters = servers.iter().filter_map(|it| Some((&it.address, &*it.member()?.cluster_id)));
    find_conflict(Some(pinned).filter(|id| !id.is_empty()), clusters)
}

impl Inspector {
    /// Queries all servers. Returns the deduplicated nodes, sorted by name, and then the stores.
    pub(super) async fn find_servers(&self, store_timeout: Duration) -> Vec<Server> {
        let stores = self
            .stores
            .iter()
            .map(|address| self.query_server(strip_scheme(address), true, store_timeout));
        let (nodes, stores) = tokio::join!(self.find_nodes(), join_all(stores));
        [nodes, stores].concat()
    }

    /// The principal under which each responding node knows this client. Fails if no node serves
    /// the client, and one has denied it access.
    pub async fn principals(&self) -> Result<Vec<String>, Error> {
        let nodes = self.find_nodes().await;
        let serving = nodes.iter().filter(|node| node.error.is_none());
        let found = Vec::from_iter(serving.map(|node| node.answer.principal.clone()));
        let denial = nodes.into_iter().filter_map(|node| node.error).find(Error::is_denial);
        denial.filter(|_| found.is_empty()).map_or(Ok(found), Err)
    }

    /// Asks the endpoints, and then the other members at the addresses that they advertise.
    async fn find_nodes(&self) -> Vec<Server> {
        let names =
            Vec::from_iter(self.admin.config.endpoints.iter().map(|name| strip_scheme(name)));
        let lookups = Vec::from_iter(names.iter().map(|name| self.admin.addresses_of(name)));
        let (began, mut endpoints) = (self.admin.now(), Vec::new());
        for (found, name) in self.gather(lookups, |_| true).await.into_iter().zip(names) {
            endpoints.extend(found.unwrap_or_else(|| vec![name.to_owned()]));
        }
        let calls = Vec::from_iter(endpoints.iter().map(|at| self.query_endpoint(at)));
        let (answers, mut all) = (self.gather(calls, |it| it.member().is_some()).await, Vec::new());
        for (answer, at) in answers.into_iter().zip(&endpoints) {
            all.push(answer.unwrap_or_else(|| Server::failed(at, false, timeout_error(at))));
        }
        let wait = straggler_wait(self.admin.now() - began).min(self.admin.timeout());
        // Two rounds, because a removed node's member list is stale, and only helps to find the
        // current one.
        for _ in 0..2 {
            let removed = all.iter().flat_map(|it| &it.node).find(|node| node.is_removed());
            let Some(list) = newest_report(&all).or(removed).cloned() else { break };
            let unasked =
                list.members.iter().filter(|Member { node_id, client_address, .. }| {
                    all.iter()
                        .all(|it| it.node_id != Some(*node_id) && it.address != *client_address)
                });
            let calls = Vec::from_iter(
                unasked.map(|it| self.query_server(&it.client_address, false, wait)),
            );
            for server in join_all(calls).await {
                let other = server.member().filter(|it| it.cluster_id != list.cluster_id);
                let why =
                    other.map(|it| format!("this address belongs to cluster {}", it.cluster_id));
                let failed =
                    why.map(|it| Server::failed(&server.address, false, Error::NoAnswer(it)));
                all.push(failed.map_or(server, |failed| Server { is_foreign: true, ..failed }));
            }
        }
        deduplicate_nodes(all, &endpoints)
    }

    async fn query_endpoint(&self, address: &str) -> Server {
        let mut attempts = Vec::<Server>::new();
        let rank = |it: &Server| it.node.as_ref().map(|it| (it.leader.is_some(), it.members.len()));
        while attempts.len() < ATTEMPTS && attempts.last().and_then(rank) < Some((true, 0)) {
            attempts.push(self.query_server(address, false, self.admin.timeout()).await);
        }
        attempts.into_iter().max_by_key(rank).unwrap_or_default()
    }

    async fn query_server(&self, address: &str, is_store: bool, timeout: Duration) -> Server {
        let began = self.admin.now();
        let call = self.admin.hedged(|| async {
            let channel = self.admin.channel(address)?;
            let mut service = DiagnosticsServiceClient::new(channel.clone());
            let mut answer = self.to_result(service.diagnose(DiagnoseRequest::default()).await)?;
            let node = answer.node.take().map(NodeReport::from);
            if node.is_some() == is_store {
                return Err(Error::WrongService);
            }
            Ok(Server {
                name: node.as_ref().map_or(address, |node| &node.name).to_owned(),
                address: address.to_owned(),
                is_store,
                node_id: node.as_ref().map(|node| node.node_id),
                answer,
                answer_time: self.admin.now() - began,
                channel: Some(channel),
                node,
                ..Server::default()
            })
        });
        let answer = self.admin.config.runtime.timeout(timeout, call).await;
        let answer = answer.unwrap_or_else(|| Err(timeout_error(address)));
        answer.unwrap_or_else(|error| Server::failed(address, is_store, error))
    }

    /// Waits for one call, for up to the request timeout.
    pub(super) async fn call<T>(
        &self,
        server: &Server,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        self.to_result(
            self.admin.with_timeout(call).await.ok_or_else(|| timeout_error(&server.address))?,
        )
    }

    pub(super) async fn read_store(&self, server: &mut Server) {
        let Some(channel) = server.channel.clone().filter(|_| server.is_store) else { return };
        let (mut service, began) = (StoreServiceClient::new(channel), self.admin.now());
        if server.store.as_ref().is_none_or(|(_, until)| *until < began) {
            let status = self.call(server, service.status(StatusRequest::default())).await;
            let until = began + (self.admin.now() - began) * STATUS_REUSE;
            server.store = Some((status.map(StoreStatus::from), until));
        }
    }

    /// Commits a no-op through each member. If `links` is set, each member also pings its peers.
    pub(super) async fn test_members(&self, servers: &mut [Server], links: bool) {
        if cluster_conflict(servers, &self.admin.config.cluster_id).is_none() {
            join_all(servers.iter_mut().map(|server| self.test_member(server, links))).await;
        }
    }

    async fn test_member(&self, server: &mut Server, links: bool) -> Option<()> {
        let (report, channel) = (server.member()?, server.channel.as_ref()?);
        let others = report.members.iter().filter(|it| links && it.node_id != report.node_id);
        let pings = join_all(others.map(|to| self.ping(server, channel.clone(), to.node_id)));
        let mut node = NodeConnection { report: report.clone(), channel: channel.clone() };
        let commit = async {
            // Fail fast if the node has no leader and cannot reach a majority. Otherwise let the
            // commit wait, because an election may be in progress.
            if report.leader.is_none() && report.round_trips_us.len() < report.voters().count() / 2
            {
                return Err(Error::NoAnswer("it has no known leader".into()));
            }
            let tested = self.admin.with_timeout(self.admin.test_node(&mut node)).await;
            tested.ok_or_else(|| timeout_error(&server.address))?
        };
        let (commit, pings) = tokio::join!(commit, pings);
        (server.node, server.commit) = (Some(node.report), Some(commit));
        server.pings = pings.into_iter().collect();
        Some(())
    }

    async fn ping(&self, from: &Server, channel: Channel, node_id: u64) -> (u64, PingResponse) {
        let mut service = AdminService::new(channel);
        let answer = self.call(from, service.ping(PingRequest { node_id })).await;
        let failed = |why: Error| PingResponse { error: why.to_string(), ..Default::default() };
        (node_id, answer.unwrap_or_else(failed))
    }
}

/// Deduplicates the nodes, and attaches to each unresponsive member the error for its address.
fn deduplicate_nodes(all: Vec<Server>, endpoints: &[String]) -> Vec<Server> {
    let (failed, mut nodes): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| it.error.is_some());
    nodes.sort_by_key(|node| node.node_id);
    nodes.dedup_by_key(|node| node.node_id);
    for Member { node_id, name, client_address, .. } in
        newest_report(&nodes).map(|list| list.members.clone()).unwrap_or_default()
    {
        // In a container network, the host name is the node's name, but the node advertises a
        // published port.
        let host = format!("{name}:");
        let own =
            failed.iter().find(|it| it.address == client_address || it.address.starts_with(&host));
        let taken = Error::NoAnswer("this address belongs to another node".into());
        let own = own.cloned().unwrap_or_else(|| Server::failed(&client_address, false, taken));
        if nodes.iter().all(|node| node.node_id != Some(node_id)) {
            nodes.push(Server { name, node_id: Some(node_id), ..own });
        }
    }
    for server in failed.into_iter().filter(|it| endpoints.contains(&it.address)) {
        if nodes.iter().all(|node| node.address != server.address) {
            nodes.push(server);
        }
    }
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    nodes
}
