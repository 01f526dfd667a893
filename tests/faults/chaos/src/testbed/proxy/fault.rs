//! The faults of one direction of a link, and counters of their effects.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;

/// What a proxy does with the bytes that it receives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Forwards the bytes unchanged.
    #[default]
    None,
    /// Forwards the bytes after a delay: `(minimum, maximum jitter)`.
    Delay(Duration, Duration),
    /// Holds the bytes back until the fault is cleared.
    Hold,
    /// Drops the bytes in this direction. Resets the connection when the fault is cleared, because
    /// the stream has a gap.
    Blackhole,
    /// Flips one bit in each chunk that was read.
    Corrupt,
    /// Forwards half of a chunk and resets the connection at both ends.
    Reset,
}

macro_rules! kinds {
    ($($fault:pat => $kind:ident,)*) => {
        /// How many chunks each fault has affected.
        #[derive(Debug, Default)]
        pub(crate) struct FaultCounts { $($kind: AtomicU64,)* }

        impl FaultCounts {
            /// Counts one chunk.
            pub(super) fn count(&self, fault: Fault) {
                match fault {
                    Fault::None => {}
                    $($fault => { self.$kind.fetch_add(1, Ordering::Relaxed); })*
                }
            }

            /// The counters with their names.
            pub(crate) fn by_name(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($kind), self.$kind.load(Ordering::Relaxed)),)*]
            }
        }
    };
}

kinds! {
    Fault::Delay(..) => delayed,
    Fault::Hold => held,
    Fault::Blackhole => swallowed,
    Fault::Corrupt => corrupted,
    Fault::Reset => reset,
}

/// The faults of the connections that one host opens to another, for each direction.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    /// The fault for bytes from the host that opened the connection.
    pub(super) outbound: watch::Sender<Fault>,
    /// The fault for bytes to the host that opened the connection.
    pub(super) inbound: watch::Sender<Fault>,
    pub(super) hits: Arc<FaultCounts>,
}

impl Link {
    /// Creates a link without faults. `hits` counts the effects of faults that are set later.
    pub(crate) fn new(hits: Arc<FaultCounts>) -> Self {
        Self { outbound: watch::Sender::default(), inbound: watch::Sender::default(), hits }
    }
}
