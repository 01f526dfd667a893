//! The shard groups of the client libraries, as the events show them. This is only for operators:
//! no lease depends on it.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_api::pb::admin::v1 as pb;
use leasehold_core::LeaseState;
use leasehold_types::{Event, EventKind, LeaseKind, WORKERS_INFIX, WorkerNote, group_of_worker};

/// The maximum number of workers that a report names for one group.
const WORKERS_LISTED_MAX: usize = 8;

/// A semaphore and its workers. Either can exist without the other.
#[derive(Debug, Default)]
pub(crate) struct ShardGroup {
    /// The number of shards. It outlasts the workers' leases, because a worker that cannot follow
    /// its group keeps only its shards.
    count: u32,
    owned: u64,
    workers: BTreeMap<String, WorkerNote>,
    /// The workers that have lowered their capacity.
    limited: BTreeMap<String, u32>,
}

impl ShardGroup {
    /// The number of shards that are free or in lock-delay.
    pub(crate) fn unowned(&self) -> u64 {
        u64::from(self.count).saturating_sub(self.owned)
    }

    pub(crate) fn limited_workers(&self) -> u64 {
        self.limited.len() as u64
    }

    pub(crate) fn to_wire(&self, name: &str) -> pb::ShardGroup {
        let listed = self.limited.iter().take(WORKERS_LISTED_MAX);
        pb::ShardGroup {
            name: name.to_owned(),
            shards: self.count,
            unowned_shards: self.unowned(),
            workers: self.workers.len() as u64,
            limited_workers: self.limited_workers(),
            capacities: listed.map(|(worker, capacity)| (worker.clone(), *capacity)).collect(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ShardGroups {
    all: BTreeMap<String, ShardGroup>,
    /// The groups with unowned shards or limited workers, so that a report visits no others.
    degraded: BTreeSet<String>,
}

impl ShardGroups {
    pub(crate) fn of(state: &LeaseState) -> Self {
        let mut groups = Self::default();
        for (name, leases) in state.semaphores() {
            groups.update(name.as_str(), |group| group.owned = leases as u64);
        }
        let names = state.counts().map(|(name, ..)| name.as_str());
        let views =
            names.filter(|name| name.contains(WORKERS_INFIX)).filter_map(|it| state.get(it));
        for lease in views.filter_map(|view| view.lease) {
            if lease.claim.kind == LeaseKind::Exclusive {
                let (resource, holder) = (&lease.claim.resource, &lease.claim.holder);
                groups.set_worker(resource.as_str(), holder.as_str(), lease.note.as_str());
            }
        }
        groups
    }

    #[inline]
    pub(crate) fn apply(&mut self, event: &Event) {
        let (resource, holder) = (event.resource.as_str(), event.holder.as_str());
        match (event.lease_kind, &event.kind) {
            (LeaseKind::Slot { .. }, EventKind::Granted { .. }) => {
                self.update(resource, |group| group.owned += 1);
            }
            (LeaseKind::Slot { .. }, EventKind::Ended { token: Some(_), .. }) => {
                self.update(resource, |group| group.owned = group.owned.saturating_sub(1));
            }
            (
                LeaseKind::Exclusive,
                EventKind::Granted { .. } | EventKind::NoteSet { token: Some(_) },
            ) => self.set_worker(resource, holder, event.note.as_str()),
            (LeaseKind::Exclusive, EventKind::Ended { token: Some(_), .. }) => {
                self.set_worker(resource, holder, "");
            }
            _ => {}
        }
    }

    pub(crate) fn degraded(&self) -> impl Iterator<Item = (&str, &ShardGroup)> {
        self.degraded.iter().map(|name| (name.as_str(), &self.all[name]))
    }

    /// The number of workers of a group.
    pub(crate) fn workers(&self, name: &str) -> u64 {
        self.all.get(name).map_or(0, |group| group.workers.len() as u64)
    }

    /// Records the note of an exclusive lease. A lease without a shard count is no worker's.
    #[inline]
    fn set_worker(&mut self, resource: &str, worker: &str, note: &str) {
        let Some(name) = group_of_worker(resource, worker) else { return };
        self.update(name, |ShardGroup { workers, limited, .. }| {
            let note = WorkerNote::parse(note);
            workers.remove(worker);
            limited.remove(worker);
            workers.extend(note.map(|note| (worker.to_owned(), note)));
            limited.extend(note.and_then(|note| Some((worker.to_owned(), note.capacity?))));
        });
    }

    fn update(&mut self, name: &str, change: impl FnOnce(&mut ShardGroup)) {
        let group = match self.all.get_mut(name) {
            Some(group) => group,
            None => self.all.entry(name.to_owned()).or_default(),
        };
        change(group);
        let is_gone = group.owned == 0 && group.workers.is_empty();
        group.count = group.workers.values().next().map_or(group.count, |note| note.count);
        if is_gone || group.unowned() == 0 && group.limited.is_empty() {
            self.degraded.remove(name);
        } else if !self.degraded.contains(name) {
            self.degraded.insert(name.to_owned());
        }
        if is_gone {
            self.all.remove(name);
        }
    }
}
