//! The duration and the required counts of each kind of run.

use std::time::Duration;

use crate::testbed::cluster::ClusterSize;

/// The sizes of the clusters to test, in order. The clients include one watcher and two probers.
pub(crate) const SIZES: [ClusterSize; 2] = [
    ClusterSize { nodes: 3, stores: 1, clients: 11, snapshot_entries: 400 },
    ClusterSize { nodes: 5, stores: 2, clients: 11, snapshot_entries: 400 },
];

/// The longest pause between two faults.
pub(crate) const FAULT_INTERVAL: Duration = Duration::from_millis(400);

/// A preset for the duration of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Profile {
    /// Four minutes with all kinds of faults
    Ci,
    /// Half an hour with all kinds of faults
    Long,
}

/// Minimum counts for a run of the profile's full length.
pub(crate) type MinimumCounts = &'static [(&'static str, u64)];

impl Profile {
    pub(crate) fn minutes(self) -> f64 {
        match self {
            Self::Ci => 4.0,
            Self::Long => 30.0,
        }
    }

    pub(crate) fn minimum(self) -> MinimumCounts {
        match self {
            Self::Ci => &[
                ("sigkills", 100),
                ("pauses", 30),
                ("partitions", 20),
                ("dates set", 10),
                ("years in the logs", 2),
                ("leader changes", 15),
                ("members replaced", 2),
                ("members removed and added", 1),
                ("acknowledged increments", 750),
                ("grants", 200),
                ("expiries", 15),
                ("stale refused", 7),
                ("lost by the control", 1),
            ],
            Self::Long => &[
                ("sigkills", 625),
                ("pauses", 175),
                ("partitions", 175),
                ("dates set", 75),
                ("years in the logs", 2),
                ("leader changes", 125),
                ("members replaced", 15),
                ("members removed and added", 12),
                ("changes of members interrupted", 12),
                ("acknowledged increments", 7_500),
                ("grants", 1_500),
                ("expiries", 125),
                ("stale refused", 62),
                ("lost by the control", 2),
            ],
        }
    }
}
