//! Log compaction: decides when a node takes a snapshot, and how far it purges its log.

use std::time::Duration;

use leasehold_limits::table::LOG_BYTES_KEPT;
use openraft_rt::{AsyncRuntime, Instant};
use rand::RngExt;

use crate::config::SnapshotPolicy;
use crate::replica::Replica;

/// The snapshot interval grows by [`SnapshotPolicy::entries`] each time the state grows by this
/// many claims, because snapshots of a large state cost more (Ongaro, PhD thesis, 5.1.2).
const CLAIMS_PER_STEP: u64 = 200_000;
/// If the log is larger than the state, entries older than this are purged. This frees the memory
/// after a burst, even if the cluster then goes idle.
const PURGE_AGE: Duration = Duration::from_secs(60);
/// A log below this size is not purged by age, because that would free little memory.
const SMALL_LOG_BYTES: u64 = 2 << 20;
/// A generous estimate of a claim's size in a snapshot.
const CLAIM_BYTES: u64 = 128;

pub(super) struct Compactor<RT: AsyncRuntime> {
    policy: SnapshotPolicy,
    /// When the age of the entries was last checked, and the applied index at that time.
    checked: (RT::Instant, u64),
    /// The log is purged up to this index as soon as a snapshot covers it.
    purge_upto: Option<u64>,
}

/// The applied index, snapshot index and state size of a node.
pub(super) struct Position {
    pub(super) applied: u64,
    pub(super) snapshot: Option<u64>,
    pub(super) claims: u64,
}

impl<RT: AsyncRuntime> Compactor<RT> {
    pub(super) fn new(mut policy: SnapshotPolicy) -> Self {
        // With jitter, the nodes of a cluster do not take their snapshots at the same time.
        for limit in [&mut policy.entries, &mut policy.bytes] {
            *limit -= RT::thread_rng().random_range(0..=*limit / 4);
        }
        Self { policy, checked: (RT::Instant::now(), 0), purge_upto: None }
    }

    /// Triggers a snapshot or purge if one is due. Openraft ignores a snapshot request while it
    /// builds a snapshot. After each snapshot, openraft purges all but [`SnapshotPolicy::keep`]
    /// entries by itself.
    pub(super) async fn step(&mut self, replica: &Replica<RT>, position: Position) {
        let Position { applied, snapshot, claims } = position;
        if self.purge_upto.is_none() {
            self.purge_upto = self.next_purge(replica, applied, claims).filter(|index| *index > 0);
        }
        let entries = self.policy.entries;
        let interval = entries.saturating_add(entries.saturating_mul(claims) / CLAIMS_PER_STEP);
        let uncovered = snapshot.map_or(applied + 1, |index| applied.saturating_sub(index));
        if uncovered >= interval || self.purge_upto > snapshot {
            replica.take_snapshot().await;
        }
        if let Some(index) = self.purge_upto.take_if(|index| Some(*index) <= snapshot)
            && let Err(error) = replica.raft.trigger().purge_log(index).await
        {
            tracing::debug!(%error, "the log was not purged, because the node is stopping");
        }
    }

    fn next_purge(&mut self, replica: &Replica<RT>, applied: u64, claims: u64) -> Option<u64> {
        let bytes = replica.log.bytes();
        if bytes > self.policy.bytes {
            // Also limit the retained entries by size, because clients control how large they are.
            let by_size =
                replica.log.purge_index_for(LOG_BYTES_KEPT.value as u64).min(Some(applied));
            return by_size.max(applied.checked_sub(self.policy.keep_entries));
        }
        if self.checked.0.elapsed() < PURGE_AGE {
            return None;
        }
        let (_, old) = std::mem::replace(&mut self.checked, (RT::Instant::now(), applied));
        (bytes > SMALL_LOG_BYTES + claims * CLAIM_BYTES).then_some(old)
    }
}
