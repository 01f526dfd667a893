//! The floor: the smallest accepted token. It protects the resources whose high-water marks were
//! lost in a restore, or deleted by a prune.

use core::fmt;

use leasehold_types::FencingToken;

use crate::Stale;

/// The smallest token that the storage accepts, for any resource. [`Floor::NONE`] accepts every
/// token.
///
/// The mark of a resource is the highest token seen for it. A restored backup lacks the marks that
/// were set after it was made, so it would accept stale tokens. Therefore set the floor above every
/// token issued before the restore, and check it before the mark. A mark below the floor can be
/// deleted, because the floor already refuses every token that this mark would refuse.
///
/// Like a mark, the floor never decreases unless an operator corrects a mistake. It must be durable
/// before any response depends on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Floor(u64);

impl Floor {
    /// No floor.
    pub const NONE: Self = Self(0);

    /// A floor at `smallest_accepted`; 0 is no floor.
    pub const fn new(smallest_accepted: u64) -> Self {
        Self(smallest_accepted)
    }

    /// The floor as a number, to store it.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Refuses a token below the floor. The caller must then check the token with
    /// [`Mark::admit`](crate::Mark::admit), too.
    ///
    /// # Errors
    /// [`Stale::BelowFloor`].
    pub const fn admit(self, token: FencingToken) -> Result<(), Stale> {
        if token.get() < self.0 {
            return Err(Stale::BelowFloor { presented: token, floor: self });
        }
        Ok(())
    }

    /// The higher of the two floors.
    #[must_use]
    pub const fn raised_to(self, other: Self) -> Self {
        if other.0 > self.0 { other } else { self }
    }
}

impl fmt::Display for Floor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
