//! Versions of the data, so that a cluster can be upgraded one node after another.

/// A version of the formats in which nodes store and send data, and of the rules by which they
/// apply the log.
///
/// A program can read all versions from [`Self::OLDEST`] to [`Self::NEWEST`]. A leader writes a new
/// version only after every member has said that it reads it. The version is part of each entry, so
/// all nodes apply an entry by the same rules, whichever program they run. It never goes back.
///
/// To change a format or a rule: raise `NEWEST`, and keep the old format or rule for data of a
/// smaller version. The proposer must refuse a new command while the log has a smaller version.
/// `tests/e2e/upgrade` builds such a next version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DataVersion(u8);

impl DataVersion {
    /// The oldest version that this program reads.
    ///
    /// Every list of members contains the state of the initialisation, in the version of that time.
    /// So this can only rise when no cluster is left that was initialised with an older version.
    pub const OLDEST: Self = Self(1);
    /// The newest version that this program reads.
    pub const NEWEST: Self = Self(1);

    /// The number of this version, from 1. It is the second byte of every document.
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
