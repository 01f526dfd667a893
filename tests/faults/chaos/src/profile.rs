//! The duration, the load and the required counts of each kind of run.

use std::time::Duration;

use crate::testbed::cluster::ClusterSize;

/// The load that the clients produce.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    pub(crate) counters: u64,
    /// Workers in each client process.
    pub(crate) lanes: u32,
    pub(crate) ttl: Duration,
    pub(crate) stops_one_in: u32,
    pub(crate) increments_per_lease: u32,
    pub(crate) increments_only: bool,
}

/// A preset for the duration and the load of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Profile {
    /// Four minutes with all kinds of faults
    Ci,
    /// Half an hour with all kinds of faults
    Long,
    /// Fifteen minutes with few faults and as many increments as possible
    Increments,
}

/// Minimum counts for a run of the profile's full length.
pub(crate) type MinimumCounts = &'static [(&'static str, u64)];

impl Profile {
    pub(crate) fn minutes(self) -> f64 {
        match self {
            Self::Ci => 4.0,
            Self::Long => 30.0,
            Self::Increments => 15.0,
        }
    }

    /// The sizes of the clusters to test, in order. The clients include one watcher and two
    /// probers.
    pub(crate) fn sizes(self) -> Vec<ClusterSize> {
        let three = ClusterSize { nodes: 3, stores: 1, clients: 11, snapshot_entries: 400 };
        let five = ClusterSize { nodes: 5, stores: 2, clients: 11, snapshot_entries: 400 };
        match self {
            Self::Ci | Self::Long => vec![three, five],
            Self::Increments => vec![three],
        }
    }

    pub(crate) fn workload(self) -> Workload {
        let everything = Workload {
            counters: 6,
            lanes: 1,
            ttl: Duration::from_millis(1_500),
            stops_one_in: 60,
            increments_per_lease: 12,
            increments_only: false,
        };
        match self {
            Self::Ci | Self::Long => everything,
            Self::Increments => Workload {
                counters: 64,
                lanes: 6,
                stops_one_in: 20_000,
                increments_per_lease: 2_000,
                increments_only: true,
                ..everything
            },
        }
    }

    /// The longest pause between two faults.
    pub(crate) fn fault_interval(self) -> Duration {
        match self {
            Self::Ci | Self::Long => Duration::from_millis(400),
            Self::Increments => Duration::from_secs(4),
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
            Self::Increments => &[
                ("sigkills", 40),
                ("pauses", 20),
                ("dates set", 5),
                ("years in the logs", 2),
                ("acknowledged increments", 100_000),
                ("grants", 100),
                ("lost by the control", 1),
            ],
        }
    }
}
