//! A node, a store and their holders, and the invariants that they must keep.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::mem::take;
use std::process::{Command, Output};

use leasehold_api::duration_from_std;
use leasehold_api::pb::admin::v1::witness_service_client::WitnessServiceClient;
use leasehold_api::pb::admin::v1::{ListCountersRequest, StoreCounter};
use leasehold_api::pb::lease::v1::{AcquireRequest, CancelRequest, Lease, LeaseKind};
use leasehold_api::pb::store::v1::restore_request::Step;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_api::pb::store::v1::{RestoreBegin, RestoreRequest, StatusRequest, StatusResponse};
use leasehold_sequences::States;
use leasehold_testkit::{Cluster, Setup};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::model::{Model, Store};
use super::proxy;
use crate::harness::timing::{LONG_TTL, eventually};
use crate::harness::wire::{self, LeaseClient, retry_until_definite};
use crate::harness::{TIMEOUT, binary};

/// An action of the holders, or a fault.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    AcquireExclusive,
    AcquireShared,
    AcquireSlot,
    /// Acquires two new resources under `order/`. One is listed first, and the other last.
    AcquireOrders,
    /// Ends the leases under `order/`. Their lock-delays stay in the listing.
    AbandonOrders,
    ReleaseOldest,
    ReleaseNewest,
    /// The newest holder writes.
    Write,
    /// The holder whose lease has ended last writes.
    WriteLate,
    EmptyStore,
    /// A restore into an empty store is killed after its first step.
    InterruptRestore,
    EmptyNode,
    RestartNode,
    /// Clients present tokens that no lease of the resource has.
    Forge,
    /// Restarts the store, and copies its directory meanwhile.
    SnapshotStore,
    /// The store starts on its snapshot, which is out of date or of a replaced database.
    RevertStore,
    /// A second store starts on a copy of the directory, and a holder writes to the first.
    StartClone,
    /// Restarts the node, and copies its directory meanwhile.
    SnapshotCluster,
    RevertCluster,
}

pub(super) struct System<'a> {
    /// Tells the systems apart in the output.
    pub(super) number: usize,
    pub(super) model: Model,
    pub(super) states: &'a States,
    pub(super) processes: Cluster,
    /// The requests at which the last command has paused.
    pub(super) paused: Vec<Vec<u8>>,
    pub(super) node: LeaseClient,
    pub(super) store: StoreServiceClient<Channel>,
    pub(super) directory: tempfile::TempDir,
}

impl<'a> System<'a> {
    /// Starts an empty node and an unbound store.
    pub(super) async fn start(number: usize, states: &'a States) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let processes = Cluster::on_loopback(Setup::new(binary(), directory.path()), 1).unwrap();
        let node = LeaseClient::new(wire::channel(processes.nodes[0].address));
        let store = StoreServiceClient::new(wire::channel(processes.stores[0].address));
        let system = Self {
            number,
            model: Model::default(),
            states,
            processes,
            paused: Vec::new(),
            node,
            store,
            directory,
        };
        system.start_daemons().await;
        system
    }

    pub(super) async fn start_daemons(&self) {
        self.processes.start_daemons().unwrap();
        self.processes.wait_for_stores().await.unwrap();
        eventually("the node to start", async || self.processes.nodes[0].status().await).await;
    }

    pub(super) fn log(&self, line: impl Display) {
        println!("{}: {line}", self.number);
    }

    pub(super) async fn store_status(&mut self) -> StatusResponse {
        let status = async || self.store.status(StatusRequest::default()).await;
        retry_until_definite(status).await.unwrap().into_inner()
    }

    /// The cluster's counters of its databases.
    pub(super) async fn counters(&self) -> BTreeMap<u64, StoreCounter> {
        let mut witness = WitnessServiceClient::new(wire::channel(self.processes.nodes[0].address));
        let list = async || witness.list_counters(ListCountersRequest {}).await;
        retry_until_definite(list).await.unwrap().into_inner().counters.into_iter().collect()
    }

    pub(super) async fn apply(&mut self, event: Event) {
        if self.model.cluster.is_none() {
            return;
        }
        self.log(format_args!("{event:?}"));
        let Model { live, ended, store, .. } = &self.model;
        let node = &self.processes.nodes[0];
        match event {
            Event::AcquireExclusive => self.acquire("job/one", LeaseKind::Exclusive).await,
            Event::AcquireShared => self.acquire("job/shared", LeaseKind::Shared).await,
            Event::AcquireSlot => self.acquire("job/pool", LeaseKind::Slot).await,
            Event::AcquireOrders => {
                let grants = live.len() + ended.len();
                for number in [4_999 - grants, 5_000 + grants] {
                    self.acquire(&format!("order/{number}"), LeaseKind::Exclusive).await;
                }
            }
            Event::AbandonOrders => {
                let is_order = |it: &Lease| it.resource.starts_with("order/");
                while let Some(at) = self.model.live.iter().position(is_order) {
                    self.end(at, false).await;
                }
            }
            Event::ReleaseOldest | Event::ReleaseNewest if live.is_empty() => {}
            Event::ReleaseOldest => self.end(0, true).await,
            Event::ReleaseNewest => self.end(live.len() - 1, true).await,
            Event::Write => {
                if let Some(lease) = self.model.holders().pop() {
                    self.present(&lease, true).await;
                }
            }
            Event::WriteLate => {
                if let Some(lease) = ended.last().cloned().filter(|_| self.model.store_serves()) {
                    let is_accepted = self.present(&lease, true).await;
                    self.states.reach_if(!is_accepted, "a late write is refused");
                }
            }
            Event::EmptyStore => self.empty_store().await,
            Event::InterruptRestore if store.is_unbound() && store.marks.is_empty() => {
                let previous_restore_id = self.store_status().await.restore_id;
                let request = RestoreRequest {
                    restore_id: fastrand::u64(1..),
                    sequence: 1,
                    cluster_id: self.model.cluster.clone().unwrap().id,
                    database_id: 0,
                    step: Some(Step::Begin(RestoreBegin { previous_restore_id })),
                };
                let address = self.processes.stores[0].address;
                let mut admin = StoreAdminServiceClient::new(wire::channel(address));
                assert_eq!(admin.restore(request).await.unwrap().get_ref().discarded, 0);
                self.model.store.is_restore_unfinished = true;
            }
            Event::InterruptRestore => {}
            Event::EmptyNode => {
                assert!(node.kill().unwrap());
                node.wipe().unwrap();
                self.model.cluster = None;
                self.model.ended.append(&mut self.model.live);
                self.start_daemons().await;
            }
            Event::RestartNode => {
                assert!(node.kill().unwrap());
                self.start_cluster().await;
            }
            Event::Forge => self.forge().await,
            Event::SnapshotStore => self.snapshot_store().await,
            Event::RevertStore => self.revert_store().await,
            Event::StartClone => self.start_clone().await,
            Event::SnapshotCluster => self.snapshot_cluster().await,
            Event::RevertCluster => self.revert_cluster().await,
        }
    }

    pub(super) async fn start_cluster(&self) {
        self.start_daemons().await;
        self.processes.wait_for_leader(TIMEOUT).await.unwrap();
    }

    pub(super) async fn empty_store(&mut self) {
        assert!(self.processes.stores[0].kill().unwrap());
        self.processes.stores[0].wipe().unwrap();
        self.model.store = Store { disk: fastrand::u64(..), ..Store::default() };
        self.start_daemons().await;
    }

    /// Acquires a lease. If the resource is full, its oldest holder releases first.
    async fn acquire(&mut self, resource: &str, kind: LeaseKind) {
        self.release_refused_leases().await;
        let (live, is_rival) = (&self.model.live, |it: &Lease| it.resource == resource);
        let holders_max = if kind == LeaseKind::Exclusive { 1 } else { 2 };
        if live.iter().filter(|it| is_rival(it)).count() == holders_max {
            self.end(live.iter().position(is_rival).unwrap(), true).await;
        }
        let request = AcquireRequest {
            kind: kind.into(),
            slots: if kind == LeaseKind::Slot { 2 } else { 0 },
            lock_delay: Some(duration_from_std(LONG_TTL)),
            ..wire::acquire_waiting(resource, "holder", LONG_TTL, TIMEOUT)
        };
        let mut lease =
            wire::acquire_with_failover(vec![self.node.clone()], request).await.unwrap();
        if lease.fenced_as.is_empty() {
            lease.fenced_as = resource.to_owned();
        }
        self.log(format_args!("    {} has token {}", lease.fenced_as, lease.token));
        let shares =
            |it: &Lease| kind == LeaseKind::Shared && is_rival(it) && it.token == lease.token;
        let is_new = lease.token > self.model.last_token();
        assert!(is_new || self.model.live.iter().any(shares), "{} is no new token", lease.token);
        let cluster = self.model.cluster.as_mut().unwrap();
        let state = "a cluster that went back grants a new token";
        self.states.reach_if(is_new && cluster.has_gone_back, state);
        cluster.has_granted = true;
        cluster.claims += 1;
        self.model.live.push(lease);
    }

    pub(super) async fn end(&mut self, at: usize, work_stopped: bool) {
        let lease = self.model.live.remove(at);
        let request = CancelRequest {
            request_id: lease.request_id.clone(),
            work_stopped,
            is_abandoned: false,
        };
        retry_until_definite(async || self.node.cancel(request.clone()).await).await.unwrap();
        self.model.cluster.as_mut().unwrap().claims -= u64::from(work_stopped);
        self.model.ended.push(lease);
    }

    pub(super) async fn check_invariants(&mut self) {
        let node = eventually("a status", async || self.processes.nodes[0].status().await).await;
        assert_eq!(node.cluster_id, self.model.cluster.clone().unwrap_or_default().id);
        let status = self.store_status().await;
        let Store { cluster_id, marks, values, has_accepted, .. } = self.model.store.clone();
        assert_eq!(status.cluster_id, cluster_id, "the store's cluster");
        assert_eq!(status.is_restore_unfinished, self.model.store.is_restore_unfinished);
        assert_eq!(status.resources, marks.len() as u64, "the marks should be {marks:?}");
        assert_eq!(status.keys, values.len() as u64, "the values should be {values:?}");
        if self.model.store_serves() {
            let is_known = async || self.counters().await.remove(&status.counter_id);
            eventually("the cluster to know the store's database", is_known).await;
            self.model.cluster.as_mut().unwrap().database = Some(status.counter_id);
        }
        let log = self.processes.stores[0].log();
        assert!(self.model.has_gone_back || !log.contains("the cluster went back"), "{log}");
        self.check_refused_tokens().await;
        self.release_refused_leases().await;
        for lease in self.model.holders() {
            assert!(lease.token >= status.floor, "the floor refuses {}", lease.fenced_as);
            // An unused store must stay unused, because the commands treat it differently.
            if has_accepted {
                self.present(&lease, false).await;
            }
            assert!(!self.is_revoked(&lease).await, "the holder of {} is revoked", lease.fenced_as);
        }
    }

    pub(super) async fn check_values(&mut self) {
        for (name, token) in &self.model.store.values {
            let get = async || self.store.get(wire::read(name, "key")).await;
            let entry = retry_until_definite(get).await.unwrap().into_inner().entry.unwrap();
            assert_eq!((entry.value, entry.token), (token.to_string().into(), *token), "{name}");
        }
    }

    /// Runs `leasehold` through the [`proxy`], and applies `meanwhile` at its first pause.
    pub(super) async fn cli(&mut self, line: &str, mut meanwhile: &[Event]) -> Output {
        self.log(format_args!("$ leasehold {line}"));
        let (sender, mut pauses) = tokio::sync::mpsc::unbounded_channel();
        let (mut proxies, Cluster { nodes, stores, .. }) = (JoinSet::new(), &self.processes);
        let node =
            proxy::start(&mut proxies, nodes[0].address, proxy::node_filter, sender.clone()).await;
        let store =
            proxy::start(&mut proxies, stores[0].address, proxy::store_filter, sender).await;
        let mut command = Command::new(binary());
        command.args(["--timeout=1m", "--output=json", "--endpoints", &node, "--store", &store]);
        command.args(line.split(' ')).current_dir(&self.directory);
        let mut ended = tokio::task::spawn_blocking(move || command.output().unwrap());
        self.paused.clear();
        loop {
            let (request, _resume) = tokio::select! {
                output = &mut ended => return output.unwrap(),
                Some(pause) = pauses.recv() => pause,
            };
            self.paused.push(request);
            for event in take(&mut meanwhile) {
                self.log("    meanwhile:");
                self.apply(*event).await;
            }
        }
    }
}
