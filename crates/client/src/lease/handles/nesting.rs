//! Finds an acquire that the work of a lease calls for the same resource. It would wait for itself.

use std::sync::Arc;

use leasehold_types::LeaseKind;

use crate::lease::session::held::HeldLease;

tokio::task_local! {
    /// The leases whose work is being polled. A spawned task does not inherit them.
    static OUTER: Vec<Arc<HeldLease>>;
}

/// Runs `work` as the work of these leases.
pub(crate) async fn as_work_of<T>(
    mut leases: Vec<Arc<HeldLease>>,
    work: impl Future<Output = T>,
) -> T {
    leases.extend(OUTER.try_with(Vec::clone).unwrap_or_default());
    OUTER.scope(leases, work).await
}

/// Runs `call` as no lease's work, for a caller that ends the leases for which it waits.
pub(crate) async fn outside_work<T>(call: impl Future<Output = T>) -> T {
    OUTER.scope(Vec::new(), call).await
}

/// The valid leases on `resource` whose work the caller is, of any client. A slot does not count,
/// because another slot can become free.
pub(crate) fn outer_leases(resource: &str) -> Vec<Arc<HeldLease>> {
    let blocks = |lease: &&Arc<HeldLease>| {
        lease.resource.as_str() == resource
            && !matches!(lease.kind, LeaseKind::Slot { .. })
            && lease.check().is_ok()
    };
    OUTER.try_with(|outer| outer.iter().filter(blocks).cloned().collect()).unwrap_or_default()
}
