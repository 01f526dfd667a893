//! The counter with which a store notices that its database went back.
//!
//! The database and the cluster both keep the counter. The store commits each step in its database
//! first, and then publishes it to the cluster. It begins a step only when the last one is
//! published. So a healthy database is level with the cluster, or one step ahead.

use leasehold_fence::Floor;
use leasehold_types::ClusterId;

/// Skipping advances the revision by this much, so that the store never reuses a version that a
/// client read from lost data. At a million writes a second, this is enough for twelve days.
const REVISIONS_SKIPPED: u64 = 1 << 40;
/// Skipping also adds a random number below this limit, because two restores of one backup must not
/// give the same versions to different values. `raise_floor` in PostgreSQL does the same.
const REVISIONS_SKIPPED_AT_RANDOM: u64 = 1 << 44;

/// The revision after which a store continues that had reached `revision`, and may have lost data.
pub(crate) const fn skip_revisions(revision: u64, random: u64) -> u64 {
    revision.saturating_add(REVISIONS_SKIPPED + random % REVISIONS_SKIPPED_AT_RANDOM)
}

/// The counter in a database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counter {
    /// A random number, drawn when the database is bound. Until then, it is the database's id.
    pub(crate) id: u64,
    /// The number of steps so far.
    pub(crate) count: u64,
    /// A random number of the last step, so that clones differ even at the same count.
    pub(crate) value: u64,
}

/// The cluster's record of a [`Counter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) count: u64,
    pub(crate) value: u64,
    pub(crate) floor: Floor,
    pub(crate) is_retired: bool,
}

/// How a database relates to the cluster's record of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Level,
    /// The cluster has not yet heard of this counter, or of its last step.
    Unpublished,
    /// The cluster has forgotten published steps.
    ClusterWentBack,
    /// The database is an old copy, or a clone of one that has advanced since.
    OldCopy,
    /// Like `OldCopy`, but an operator has raised the floor since, and so accepts the loss. The
    /// counter continues at this count, which is above that of every other copy.
    AcceptedLoss {
        count: u64,
    },
    /// Another database has replaced this one.
    Retired,
}

impl Counter {
    /// Compares this counter with the cluster's, which must have been read later. Another store on
    /// the same database may have advanced both in between. So a caller must act on a bad result
    /// only by a [`CounterChange`], which checks the database again.
    pub(crate) fn compare(self, floor: Floor, published: Option<Published>) -> Comparison {
        let Some(Published { count, value, floor: known_floor, is_retired }) = published else {
            return if self.count == 0 {
                Comparison::Unpublished
            } else {
                Comparison::ClusterWentBack
            };
        };
        match self.count.checked_sub(count) {
            _ if is_retired => Comparison::Retired,
            Some(0) if self.value == value => Comparison::Level,
            Some(1) => Comparison::Unpublished,
            Some(2..) => Comparison::ClusterWentBack,
            _ if floor > known_floor => Comparison::AcceptedLoss { count: count.saturating_add(1) },
            _ => Comparison::OldCopy,
        }
    }
}

/// A compare-and-swap of the counter in the database.
#[derive(Clone, Debug)]
pub(crate) struct CounterChange {
    pub(crate) cluster_id: ClusterId,
    pub(crate) from: Counter,
    /// `None` unbinds the store.
    pub(crate) to: Option<Counter>,
    /// Whether the database has lost writes.
    pub(crate) skips_revisions: bool,
}

#[cfg(test)]
mod tests {
    use super::Comparison::*;
    use super::*;

    #[test]
    fn only_a_database_that_is_level_or_ahead_is_trusted() {
        let published = |count, value, floor, is_retired| {
            Some(Published { count, value, floor: Floor::new(floor), is_retired })
        };
        for (count, published, expected) in [
            (0, None, Unpublished),
            (1, None, ClusterWentBack),
            (5, published(5, 7, 100, false), Level),
            (5, published(5, 7, 99, false), Level),
            (5, published(4, 1, 100, false), Unpublished),
            (5, published(3, 1, 100, false), ClusterWentBack),
            (5, published(5, 8, 100, false), OldCopy),
            (5, published(6, 7, 100, false), OldCopy),
            (5, published(9, 1, 101, false), OldCopy),
            (5, published(9, 1, 99, false), AcceptedLoss { count: 10 }),
            (5, published(5, 7, 100, true), Retired),
            (5, published(4, 1, 100, true), Retired),
            (5, published(9, 1, 99, true), Retired),
        ] {
            let found = Counter { id: 1, count, value: 7 }.compare(Floor::new(100), published);
            assert_eq!(found, expected, "{count} and {published:?}");
        }
    }
}
