//! The clock of nodes on the simulated runtime.

use leasehold_clock::{Clock, Reading};
pub(crate) use leasehold_sim_runtime::virtual_now;

/// A clock that reads virtual time, which is the same for all nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VirtualClock;

impl Clock for VirtualClock {
    fn read(&self) -> Reading {
        let now = virtual_now();
        Reading { monotonic: now, raw: now, boot: now }
    }
}
