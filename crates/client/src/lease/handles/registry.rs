//! The leases that the application holds, over all clients of this process. A store client uses
//! them to fence a read that has no token.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_net::PerProcess;
use leasehold_types::ResourceName;
use parking_lot::Mutex;

use crate::lease::session::held::HeldLease;

/// The name that storage uses, the token, and the lease's address, because readers share a token.
type Key = (ResourceName, u64, usize);

static LEASES: PerProcess<Mutex<BTreeMap<Key, Arc<HeldLease>>>> = PerProcess::new();

fn key(lease: &Arc<HeldLease>) -> Key {
    (lease.fenced_as.clone(), lease.token.get(), Arc::as_ptr(lease).addr())
}

pub(crate) fn add(lease: &Arc<HeldLease>) {
    LEASES.get().lock().insert(key(lease), Arc::clone(lease));
}

pub(crate) fn remove(lease: &Arc<HeldLease>) {
    LEASES.get().lock().remove(&key(lease));
}

/// The newest valid lease on `name` of each cluster.
pub(crate) fn valid_leases(name: &ResourceName) -> Vec<Arc<HeldLease>> {
    let range = (name.clone(), 0, 0)..=(name.clone(), u64::MAX, usize::MAX);
    let all = Vec::from_iter(LEASES.get().lock().range(range).map(|(_, it)| Arc::clone(it)));
    let mut found: Vec<Arc<HeldLease>> = Vec::new();
    for lease in all.into_iter().rev() {
        if found.iter().all(|it| it.cluster_id != lease.cluster_id) && lease.check().is_ok() {
            found.push(lease);
        }
    }
    found
}
