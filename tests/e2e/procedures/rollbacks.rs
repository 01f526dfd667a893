//! Copies the directories of the store and of the node, and starts daemons on the copies.

use std::mem::replace;
use std::path::Path;
use std::process::Command;

use leasehold_api::pb::lease::v1::{Lease, LeaseKind};
use leasehold_api::pb::store::v1::StatusRequest;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_testkit::{Daemon, free_address};

use super::model::{Cluster, Model, Store};
use super::system::System;
use super::tokens::send;
use crate::harness::timing::eventually;
use crate::harness::wire;

/// Replaces the directory `to` with a copy of `from`.
fn copy(from: &Path, to: &Path) {
    if to.exists() {
        std::fs::remove_dir_all(to).unwrap();
    }
    assert!(Command::new("cp").arg("-Rp").args([from, to]).status().unwrap().success());
}

fn take_snapshot(daemon: &Daemon) {
    assert!(daemon.kill().unwrap());
    copy(&daemon.data, &daemon.data.with_extension("snapshot"));
}

fn revert(daemon: &Daemon) {
    assert!(daemon.kill().unwrap());
    copy(&daemon.data.with_extension("snapshot"), &daemon.data);
}

async fn wait_until_unbound(daemon: &Daemon) {
    let mut store = StoreServiceClient::new(wire::channel(daemon.address));
    let unbound = async || {
        let status = store.status(StatusRequest::default()).await.ok()?;
        status.get_ref().cluster_id.is_empty().then_some(())
    };
    eventually("an unbound store", unbound).await;
}

impl System<'_> {
    pub(super) async fn snapshot_store(&mut self) {
        if self.model.store_serves() {
            take_snapshot(&self.processes.stores[0]);
            self.start_daemons().await;
            let status = self.store_status().await;
            self.model.store_snapshot = Some((self.model.store.clone(), status));
        }
    }

    pub(super) async fn revert_store(&mut self) {
        let Some((old, then)) = self.model.store_snapshot.clone() else { return };
        let now = self.store_status().await;
        let Model { cluster, store, .. } = &self.model;
        let Cluster { id, retired, .. } = cluster.as_ref().unwrap();
        if old.cluster_id != *id {
            return;
        } else if retired.contains(&then.counter_id) {
            self.states.reach("a replaced store returns");
        } else if self.model.store_serves()
            && now.counter_id == then.counter_id
            && store.writes > old.writes
        {
            // The store does not notice the loss of writes that no step of its counter covers yet.
            let step = async || {
                self.counters()
                    .await
                    .remove(&then.counter_id)
                    .filter(|it| it.count > then.counter_count)
            };
            eventually("a step of the counter", step).await;
            self.states.reach("an old copy is unbound");
            let lacks_mark = old.marks.iter().any(|(name, it)| store.marks.get(name) > Some(it));
            self.states.reach_if(lacks_mark, "an old copy lacks the mark that refuses a token");
        } else {
            return;
        }
        revert(&self.processes.stores[0]);
        self.start_daemons().await;
        // Not even the first requests may succeed.
        for lease in self.model.stale_leases().iter().chain(&self.model.live) {
            let response = send(&mut self.store, lease, true).await;
            assert!(response.is_err(), "a store that went back accepts {lease:?}");
        }
        wait_until_unbound(&self.processes.stores[0]).await;
        self.model.store = Store { cluster_id: String::new(), ..old };
    }

    pub(super) async fn start_clone(&mut self) {
        let is_writer = |it: &_| Lease::kind(it) != LeaseKind::Shared;
        let Some(writer) = self.model.holders().into_iter().rfind(is_writer) else { return };
        self.processes.add_store("clone", free_address()).unwrap();
        let stores = &self.processes.stores;
        assert!(stores[0].kill().unwrap());
        copy(&stores[0].data, &stores[1].data);
        self.start_daemons().await;
        self.present(&writer, true).await;
        let clone = self.processes.stores.pop().unwrap();
        wait_until_unbound(&clone).await;
        let mut store = StoreServiceClient::new(wire::channel(clone.address));
        assert_eq!(wire::reason(&send(&mut store, &writer, true).await.unwrap_err()), "UNBOUND");
        self.states.reach("a clone is unbound");
    }

    pub(super) async fn snapshot_cluster(&mut self) {
        take_snapshot(&self.processes.nodes[0]);
        self.start_cluster().await;
        let Model { cluster, live, cluster_snapshot, .. } = &mut self.model;
        *cluster_snapshot = cluster.clone().map(|it| (it, live.clone()));
    }

    /// The cluster forgets the leases that it has granted since its snapshot, and their releases.
    pub(super) async fn revert_cluster(&mut self) {
        let model = &mut self.model;
        let is_current = |it: &(Cluster, _)| it.0.id == model.cluster.as_ref().unwrap().id;
        let Some((old, live)) = model.cluster_snapshot.clone().filter(is_current) else { return };
        revert(&self.processes.nodes[0]);
        (model.cluster, model.has_gone_back) = (Some(Cluster { has_gone_back: true, ..old }), true);
        model.ended.extend(replace(&mut model.live, live));
        model.ended.retain(|it| !model.live.contains(it));
        for lease in &model.live {
            model.revived.insert(lease.token);
            // No newer token has used its name, so it is harmless.
            model.unconfirmed.remove(&lease.token);
        }
        let is_stale = model.live.iter().any(|it| model.is_stale(it));
        self.states.reach_if(is_stale, "a cluster that went back revives a stale lease");
        self.start_cluster().await;
    }
}
