//! Measures how long the writes to this node's log take.

use std::time::Duration;

use leasehold_host::Timer;
use openraft_rt::Instant;
use parking_lot::{Mutex, MutexGuard};

/// A disk that was idle for this long counts as quick again, because nothing else would end its
/// slowness.
const SYNCS_KEPT: Duration = Duration::from_secs(20);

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
    /// When the last write began or ended.
    since: I,
    under_way: bool,
}

impl<I: Instant> SyncTimer<I> {
    pub(crate) fn new() -> Self {
        let last = Syncs { samples: Samples::default(), since: I::now(), under_way: false };
        Self { last: Mutex::new(last), all: Timer::default() }
    }

    pub(crate) fn begin(&self) {
        let mut syncs = self.syncs();
        (syncs.since, syncs.under_way) = (I::now(), true);
    }

    pub(crate) fn end(&self) {
        let mut syncs = self.syncs();
        let took = syncs.since.elapsed();
        syncs.samples.push(took);
        self.all.observe(took);
        (syncs.since, syncs.under_way) = (I::now(), false);
    }

    /// The median and the maximum of the last writes. The maximum includes the write that is under
    /// way.
    pub(crate) fn median_and_max(&self) -> (Duration, Duration) {
        let syncs = self.syncs();
        let (median, max) = syncs.samples.median_and_max();
        (median, if syncs.under_way { max.max(syncs.since.elapsed()) } else { max })
    }

    fn syncs(&self) -> MutexGuard<'_, Syncs<I>> {
        let mut syncs = self.last.lock();
        if !syncs.under_way && syncs.since.elapsed() > SYNCS_KEPT {
            syncs.samples = Samples::default();
        }
        syncs
    }
}
