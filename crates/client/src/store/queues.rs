//! The queues in which writes without a sequence wait for their turn.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_api::pb::store::v1 as pb;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The queues of a client, by resource and token. A queue sends one write at a time, because
/// concurrent ones would refuse each other. It exists only while it has writes, and counts them.
#[derive(Debug, Default)]
pub(super) struct Queues(Mutex<BTreeMap<(String, u64), (Queue, usize)>>);

/// A FIFO lock.
type Queue = Arc<tokio::sync::Mutex<History>>;

/// What a write learns from the earlier writes of its queue.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) revision: u64,
    /// When the last fault has ended a write.
    pub(super) failed_at: Option<Instant>,
}

/// A write's membership in a queue.
pub(super) struct Place<'a> {
    queues: &'a Queues,
    name: (String, u64),
    pub(super) queue: Queue,
}

impl Queues {
    pub(super) fn join(&self, request: &pb::WriteRequest) -> Place<'_> {
        let (name, mut all) = ((request.resource.clone(), request.token), self.0.lock());
        let (queue, writes) = all.entry(name.clone()).or_default();
        *writes += 1;
        Place { queues: self, name, queue: Arc::clone(queue) }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut all = self.queues.0.lock();
        let (_, writes) = all.get_mut(&self.name).expect("a queue exists while it has writes");
        *writes -= 1;
        if *writes == 0 {
            all.remove(&self.name);
        }
    }
}
