//! The two ways in which the token counter follows the wall clock.
//!
//! A **skip** keeps a cluster that went back from issuing a token twice. If all disks of a cluster
//! are reverted, it forgets some of the tokens that it has issued. A cluster starts at the token of
//! the current time, and issues tokens more slowly than that token grows. So the forgotten tokens
//! are all below the token of the current time, and each new leader skips to it. The same holds for
//! revisions.
//!
//! An **advance** keeps the tokens of different clusters roughly in the order of time, so that a
//! database that has seen another cluster's token soon accepts this cluster's again. It leaves the
//! revision alone, because the event hub of each node remembers every gap in the revisions.

use core::ops::{Range, RangeInclusive};

use leasehold_types::{FencingToken, Revision};

use crate::state::LeaseState;

/// The tokens of the years 2004 to 2242. A cluster with smaller tokens was started without the
/// clock. JSON parsers that use 64-bit floats round larger ones.
const CLOCK_TOKENS: RangeInclusive<u64> = 1 << 50..=1 << 53;

fn are_clock_tokens(tokens: [FencingToken; 2]) -> bool {
    tokens.iter().all(|token| CLOCK_TOKENS.contains(&token.get()))
}

/// Whether an advance to the token `to` changes a state with this next token.
pub fn is_advance_effective(next_token: FencingToken, to: FencingToken) -> bool {
    next_token < to && are_clock_tokens([next_token, to])
}

/// Whether a skip to the token `to` changes a state with this next token and revision.
///
/// Each grant takes a revision, so only an advance can leave the revision behind the last token.
/// This rule therefore serves the data versions without advances too.
pub fn is_skip_effective(next_token: FencingToken, revision: Revision, to: FencingToken) -> bool {
    (next_token < to || revision.0 < to.get() - 1) && are_clock_tokens([next_token, to])
}

impl LeaseState {
    /// Raises the next token to `to`.
    pub(crate) fn advance_to(&mut self, to: FencingToken) {
        if is_advance_effective(self.counters.next_token, to) {
            self.counters.next_token = to;
        }
    }

    /// Raises the next token to `to`, and the revision to just below it. Returns the revisions in
    /// between.
    pub(crate) fn skip_to(&mut self, to: FencingToken) -> Option<Range<Revision>> {
        if !is_skip_effective(self.counters.next_token, self.counters.revision, to) {
            return None;
        }
        self.advance_to(to);
        let (before, after) = (self.counters.revision, Revision(to.get() - 1));
        self.counters.revision = before.max(after);
        (before < after).then(|| Revision(before.0 + 1)..after)
    }
}
