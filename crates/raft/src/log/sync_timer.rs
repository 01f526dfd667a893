//! Measures how long the writes to this node's log take.

use std::time::Duration;

use leasehold_host::Timer;
use openraft_rt::Instant;
use parking_lot::{Mutex, MutexGuard};

/// Samples expire this long after the last write of records. This stops the probing of a slow disk,
/// so an idle node writes nothing.
const SAMPLE_RETENTION: Duration = Duration::from_secs(20);

/// The last three measurements.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Samples([Duration; 3]);

impl Samples {
    pub(crate) fn push(&mut self, sample: Duration) {
        self.0 = [self.0[1], self.0[2], sample];
    }

    pub(crate) fn median_and_max(mut self) -> (Duration, Duration) {
        self.0.sort_unstable();
        (self.0[1], self.0[2])
    }
}

/// Times the writes to this node's log.
#[derive(Debug)]
pub(crate) struct SyncTimer<I> {
    last: Mutex<Syncs<I>>,
    pub(crate) all: Timer,
}

#[derive(Debug)]
struct Syncs<I> {
    samples: Samples,
    /// When the write in progress started.
    began: Option<I>,
    /// When the last write with records ended.
    written: I,
}

impl<I: Instant> SyncTimer<I> {
    pub(crate) fn new() -> Self {
        let last = Syncs { samples: Samples::default(), began: None, written: I::now() };
        Self { last: Mutex::new(last), all: Timer::default() }
    }

    pub(crate) fn begin(&self) {
        self.syncs().began = Some(I::now());
    }

    /// Records the duration of a write. A write without records is a probe of the disk, and its
    /// duration replaces all earlier measurements.
    pub(crate) fn end(&self, has_records: bool) {
        let mut syncs = self.syncs();
        let took = syncs.began.take().map(|began| began.elapsed()).unwrap_or_default();
        self.all.observe(took);
        if has_records {
            syncs.samples.push(took);
            syncs.written = I::now();
        } else {
            syncs.samples = Samples([took; 3]);
        }
    }

    /// Whether a recent write took longer than `limit`, and the log has been idle for that long.
    pub(crate) fn needs_probe(&self, limit: Duration) -> bool {
        let syncs = self.syncs();
        let is_idle = syncs.began.is_none() && syncs.written.elapsed() > limit;
        is_idle && syncs.samples.median_and_max().1 > limit
    }

    /// The median and maximum duration of the last writes. The maximum includes the write that is
    /// in progress.
    pub(crate) fn median_and_max(&self) -> (Duration, Duration) {
        let syncs = self.syncs();
        let (median, max) = syncs.samples.median_and_max();
        (median, syncs.began.map_or(max, |began| max.max(began.elapsed())))
    }

    fn syncs(&self) -> MutexGuard<'_, Syncs<I>> {
        let mut syncs = self.last.lock();
        if syncs.began.is_none() && syncs.written.elapsed() > SAMPLE_RETENTION {
            syncs.samples = Samples::default();
        }
        syncs
    }
}
