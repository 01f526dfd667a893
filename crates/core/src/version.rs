//! Versions of the data, so that a cluster can be upgraded one node after another.

/// A version of the formats in which nodes store and send data, and of the rules by which they
/// apply the log.
///
/// A program can read all versions from [`Self::OLDEST`] to [`Self::NEWEST`]. A leader writes a new
/// version only after every member has said that it reads it. The version is part of each entry, so
/// all nodes apply an entry by the same rules, whichever program they run. It never goes back.
///
/// To change a format or a rule: raise `NEWEST`, and let the old one apply while
/// [`LeaseState::version`] is smaller.
///
/// [`LeaseState::version`]: crate::LeaseState::version
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DataVersion(u8);

impl DataVersion {
    /// The oldest version that this program reads.
    ///
    /// Every list of members contains the state of the initialisation, in the version of that time.
    /// So this can only rise when no cluster is left that was initialised with an older version.
    pub const OLDEST: Self = Self(1);
    /// The newest version that this program reads.
    pub const NEWEST: Self = Self::TTL_LIMIT;
    /// The first version with shared leases, slots, lock-delays and notes.
    pub const KINDS: Self = Self(2);
    /// The first version that refuses a ttl above the limit. Earlier ones reduce it to the limit.
    pub const TTL_LIMIT: Self = Self(3);

    /// The number of this version, from 1.
    pub const fn number(self) -> u8 {
        self.0
    }

    /// The newest version that this program and another one read, if the other one reads versions
    /// up to `newest`.
    pub fn shared_with(newest: u32) -> Self {
        u8::try_from(newest).map_or(Self::NEWEST, Self).clamp(Self::OLDEST, Self::NEWEST)
    }
}

impl core::fmt::Display for DataVersion {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        self.0.fmt(f)
    }
}
