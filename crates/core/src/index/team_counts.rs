//! The claims and the bytes of each team, which all its principals share.

use alloc::string::String;

use hashbrown::HashMap;
use leasehold_types::{PrincipalName, team_of};

/// The usage of the teams that have a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TeamCounts(HashMap<String, (u64, u64)>);

impl TeamCounts {
    /// The number of claims of a team, and their bytes.
    pub(crate) fn usage(&self, team: &str) -> (u64, u64) {
        self.0.get(team).copied().unwrap_or_default()
    }

    /// Replaces a usage of `old` by one of `new`, if the principal has a team.
    #[inline(always)]
    pub(crate) fn replace(&mut self, principal: &PrincipalName, old: (u64, u64), new: (u64, u64)) {
        let Some(team) = team_of(principal.as_str()) else { return };
        let (claims, bytes) = self.0.entry_ref(team).or_default();
        (*claims, *bytes) = (*claims - old.0 + new.0, *bytes - old.1 + new.1);
        if *claims == 0 {
            self.0.remove(team);
        }
    }
}
