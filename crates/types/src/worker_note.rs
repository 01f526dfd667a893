//! [`WorkerNote`]: what a worker of a shard group tells the other workers and the nodes.

use core::fmt;

/// The part of `GROUP/workers/NAME` between the names of the group and of the worker.
pub const WORKERS_INFIX: &str = "/workers/";

/// The note of the lease `GROUP/workers/NAME`, such as `shards=64 at_most=8 capacity=3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerNote {
    /// The number of shards in the group.
    pub count: u32,
    /// The application's limit for this worker's shards.
    pub at_most: Option<u32>,
    /// The number of shards that work there. Only a worker that cannot run more sets it.
    pub capacity: Option<u32>,
}

impl WorkerNote {
    /// Parses a note. Returns `None` if it does not begin with a shard count. Ignores unknown
    /// words, so that later versions can add some.
    pub fn parse(note: &str) -> Option<Self> {
        let count = note.strip_prefix("shards=")?.split(' ').next()?.parse().ok()?;
        let number = |key| note.split(' ').find_map(|word| word.strip_prefix(key)?.parse().ok());
        Some(Self { count, at_most: number("at_most="), capacity: number("capacity=") })
    }

    /// The largest share that the other workers leave to this worker.
    pub fn limit(&self) -> u32 {
        self.at_most.into_iter().chain(self.capacity).fold(self.count, u32::min)
    }
}

impl fmt::Display for WorkerNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shards={}", self.count)?;
        self.at_most.iter().try_for_each(|it| write!(f, " at_most={it}"))?;
        self.capacity.iter().try_for_each(|it| write!(f, " capacity={it}"))
    }
}

/// Returns `GROUP` if `resource` is `GROUP/workers/HOLDER`, the name of a worker's own lease.
pub fn group_of_worker<'a>(resource: &'a str, holder: &str) -> Option<&'a str> {
    resource.strip_suffix(holder)?.strip_suffix(WORKERS_INFIX)
}
