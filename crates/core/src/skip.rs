//! The token skip, which keeps a cluster that went back from issuing a token twice.
//!
//! If all disks of a cluster are reverted, it forgets some of the tokens that it has issued. A
//! cluster starts at the token of the current time, and issues tokens more slowly than that token
//! grows. So the forgotten tokens are all below the token of the current time, and each new leader
//! skips to it. The same holds for revisions.

use core::ops::{Range, RangeInclusive};

use leasehold_types::{FencingToken, Revision};

use crate::state::LeaseState;

/// The tokens of the years 2004 to 2242. A cluster with smaller tokens was started without the
/// clock. JSON parsers that use 64-bit floats round larger ones.
const CLOCK_TOKENS: RangeInclusive<u64> = 1 << 50..=1 << 53;

/// Whether a skip to the token `to` changes a state with this next token.
pub fn is_skip_effective(next_token: FencingToken, to: FencingToken) -> bool {
    next_token < to && [next_token, to].iter().all(|token| CLOCK_TOKENS.contains(&token.get()))
}

impl LeaseState {
    /// Raises the next token to `to`, and the revision to just below it. Returns the revisions in
    /// between.
    pub(crate) fn skip_to(&mut self, to: FencingToken) -> Option<Range<Revision>> {
        if !is_skip_effective(self.counters.next_token, to) {
            return None;
        }
        self.counters.next_token = to;
        let (before, after) = (self.counters.revision, Revision(to.get() - 1));
        self.counters.revision = before.max(after);
        (before < after).then(|| Revision(before.0 + 1)..after)
    }
}
