//! Data versions, for rolling upgrades.

/// A version of the formats in which nodes store and send data, and of the rules by which they
/// apply the log.
///
/// A binary can read all versions from [`Self::OLDEST`] to [`Self::NEWEST`]. A leader writes a new
/// version only after every member has reported support for it. The version is part of each entry,
/// so all nodes apply an entry by the same rules, whichever binary they run. The version never
/// decreases.
///
/// To change a format or a rule: raise `NEWEST`, and keep the old format or rule for data of a
/// smaller version. The proposer must refuse a new kind of command until the log has reached the
/// new version. `tests/system/test_upgrade.py` upgrades from the last release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DataVersion(u8);

impl DataVersion {
    /// The oldest version that this binary reads.
    ///
    /// Every membership entry contains the cluster's initial state in its original version. So this
    /// constant can be raised only when no cluster remains that was initialised with an older one.
    pub const OLDEST: Self = Self(1);
    /// The newest version that this binary reads.
    pub const NEWEST: Self = Self(5);
    /// The version that adds the token skip, the stores' counters and the epoch of the proof key.
    pub const V2: Self = Self(2);
    /// The version that adds the predecessor of a claim, and in which a grant gives a waiting claim
    /// the rest of its ttl.
    pub const V3: Self = Self(3);
    /// The version in which the principals of a team share the limits of one caller.
    pub const V4: Self = Self(4);
    /// The version in which any entry can advance the next token to the current time.
    pub const V5: Self = Self(5);

    /// The number of this version, from 1. It is the second byte of every document.
    pub const fn number(self) -> u8 {
        self.0
    }

    /// The newest version that both this binary and a peer support, given the peer's `newest`.
    pub fn shared_with(newest: u32) -> Self {
        u8::try_from(newest).map_or(Self::NEWEST, Self).clamp(Self::OLDEST, Self::NEWEST)
    }
}

impl core::fmt::Display for DataVersion {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        self.0.fmt(f)
    }
}
