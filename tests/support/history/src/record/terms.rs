//! The kind of a claim, its slot and its lock-delay.

use leasehold_types::LeaseKind;
use serde::{Deserialize, Serialize};

/// The options of a claim. The default is an exclusive lease without lock-delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClaimOptions {
    /// Whether the claim is for a shared lease.
    pub shared: bool,
    /// The number of slots, if the claim is for a slot.
    pub slots: Option<u32>,
    /// The slot that was granted.
    pub slot: Option<u32>,
    /// The lock-delay. In a `belief` record, it is 0 if the client reported that its work had
    /// stopped.
    pub lock_delay_ms: u64,
}

impl ClaimOptions {
    /// The options of a claim without lock-delay.
    pub fn of(kind: LeaseKind, slot: Option<u32>) -> Self {
        let slots = if let LeaseKind::Slot { of } = kind { Some(of.get()) } else { None };
        Self { shared: kind == LeaseKind::Shared, slots, slot, lock_delay_ms: 0 }
    }

    /// Whether these are the default options.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Whether two leases with these options must not be held at the same time.
    pub fn excludes(&self, other: &Self) -> bool {
        match (self.slot, other.slot) {
            (Some(one), Some(other)) => one == other,
            _ => !(self.shared && other.shared),
        }
    }
}
