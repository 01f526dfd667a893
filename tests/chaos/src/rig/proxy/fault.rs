//! The faults of one direction of a link, and counters of their effects.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;

/// What a proxy does with the bytes that it receives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Passes them on.
    #[default]
    None,
    /// Passes them on after the first duration plus a random part of the second.
    Delay(Duration, Duration),
    /// Keeps them until the fault is over, and then passes them on.
    Hold,
    /// Drops them, while the other direction works. When the fault is over, resets the connection,
    /// because bytes are missing in the stream.
    Swallow,
    /// Flips one bit in each piece that was read.
    Corrupt,
    /// Passes on half of a piece and resets the connection at both ends.
    Reset,
}

macro_rules! kinds {
    ($($fault:pat => $kind:ident,)*) => {
        /// How many pieces each fault has affected.
        #[derive(Debug, Default)]
        pub(crate) struct Hits { $($kind: AtomicU64,)* }

        impl Hits {
            /// Counts one piece.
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
    Fault::Swallow => swallowed,
    Fault::Corrupt => corrupted,
    Fault::Reset => reset,
}

/// The faults of the connections that one host opens to another, for each direction.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    /// For bytes from the host that opened the connection.
    pub(super) forth: watch::Sender<Fault>,
    /// For bytes to that host.
    pub(super) back: watch::Sender<Fault>,
    pub(super) hits: Arc<Hits>,
}

impl Link {
    /// A link without faults. Later ones are counted in `hits`.
    pub(crate) fn new(hits: Arc<Hits>) -> Self {
        Self { forth: watch::Sender::default(), back: watch::Sender::default(), hits }
    }
}
