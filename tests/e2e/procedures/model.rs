//! What the holders and the operator know, from responses and from the commands' help texts.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_api::pb::lease::v1::Lease;
use leasehold_api::pb::store::v1::StatusResponse;

#[derive(Default)]
pub(super) struct Model {
    /// `None` while the node is empty.
    pub(super) cluster: Option<Cluster>,
    pub(super) store: Store,
    pub(super) cluster_backup: Option<Cluster>,
    pub(super) store_backup: Option<Store>,
    /// The leases that have ended, including those of lost clusters.
    pub(super) ended: Vec<Lease>,
    /// The live leases, oldest first.
    pub(super) live: Vec<Lease>,
    /// The highest token that the store must refuse, for each resource or slot. It never decreases.
    pub(super) stale: BTreeMap<String, u64>,
    /// A command has said that the store refuses the holders of all tokens up to this one.
    pub(super) announced: u64,
    /// The tokens that the store has refused only because their leases had ended.
    pub(super) unconfirmed: BTreeSet<u64>,
    /// The tokens of the leases that were live again after a cluster went back.
    pub(super) revived: BTreeSet<u64>,
    pub(super) cluster_snapshot: Option<(Cluster, Vec<Lease>)>,
    /// A copy of the store's directory, and the store's status then.
    pub(super) store_snapshot: Option<(Store, StatusResponse)>,
    /// Whether any cluster went back so far.
    pub(super) has_gone_back: bool,
}

#[derive(Clone, Default)]
pub(super) struct Cluster {
    pub(super) id: String,
    pub(super) grace_period_ms: u64,
    pub(super) has_granted: bool,
    /// The last token of all earlier clusters.
    pub(super) above: u64,
    /// The number of live leases and lock-delays.
    pub(super) claims: u64,
    /// The counter id of the database that has last served this cluster.
    pub(super) database: Option<u64>,
    /// The counter ids of the databases that `adopt` and `restore` have replaced.
    pub(super) retired: BTreeSet<u64>,
    pub(super) has_gone_back: bool,
}

#[derive(Clone, Default)]
pub(super) struct Store {
    /// Empty while the store is unbound.
    pub(super) cluster_id: String,
    pub(super) marks: BTreeMap<String, u64>,
    /// The token of each resource's last write, which is also the written value.
    pub(super) values: BTreeMap<String, u64>,
    pub(super) has_accepted: bool,
    pub(super) was_pruned: bool,
    pub(super) is_restore_unfinished: bool,
    /// The number of accepted writes.
    pub(super) writes: u64,
    /// A random number, which changes when the store is emptied.
    pub(super) disk: u64,
}

impl Store {
    pub(super) fn is_unbound(&self) -> bool {
        self.cluster_id.is_empty()
    }

    pub(super) fn has_seen_a_token(&self) -> bool {
        self.has_accepted || self.was_pruned
    }
}

impl Model {
    /// Whether the store is bound to the running cluster.
    pub(super) fn store_serves(&self) -> bool {
        let is_own = |it: &Cluster| it.id == self.store.cluster_id;
        !self.store.is_unbound() && self.cluster.as_ref().is_some_and(is_own)
    }

    pub(super) fn last_token(&self) -> u64 {
        self.ended.iter().chain(&self.live).map(|it| it.token).max().unwrap_or(0)
    }

    /// The live leases that the store must accept.
    pub(super) fn holders(&self) -> Vec<Lease> {
        let is_excused = |it: &Lease| {
            it.token <= self.announced || self.revived.contains(&it.token) && self.is_stale(it)
        };
        self.live.iter().filter(|it| self.store_serves() && !is_excused(it)).cloned().collect()
    }

    pub(super) fn is_stale(&self, lease: &Lease) -> bool {
        self.stale.get(&lease.fenced_as) >= Some(&lease.token)
    }

    /// The leases that the store must refuse: the newest stale one of each name.
    pub(super) fn stale_leases(&self) -> Vec<Lease> {
        let is_newest = |it: &&Lease| self.stale.get(&it.fenced_as) == Some(&it.token);
        self.ended.iter().chain(&self.live).filter(is_newest).cloned().collect()
    }

    pub(super) fn oldest_live_token(&self, prefix: &str) -> Option<u64> {
        self.live.iter().filter(|it| it.resource.starts_with(prefix)).map(|it| it.token).min()
    }

    /// From now on, the store must refuse these leases.
    pub(super) fn fence_off(&mut self, is_stale: impl Fn(&Lease) -> bool) {
        for lease in self.ended.iter().chain(&self.live).filter(|it| is_stale(it)) {
            let stale = self.stale.entry(lease.fenced_as.clone()).or_default();
            *stale = lease.token.max(*stale);
        }
    }
}
