//! Explains why a store or a backup has a token that its cluster has not reached.

use leasehold_clock::{TOKENS_PER_SECOND, clocks_differ, first_token_now};

/// How far a token is ahead of a cluster's tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenLead {
    /// The cluster's tokens follow the clock, and pass this one within a minute. Clock skew between
    /// two clusters causes that.
    Brief { seconds: u64 },
    /// The token is far ahead of the clock, although the cluster is not. So it cannot be real.
    Impossible,
    /// The cluster may have been rolled back or replaced.
    Unexplained,
}

impl TokenLead {
    /// The lead of `token` over the token that the cluster has `reached` in a recent commit.
    pub(crate) fn of(token: u64, reached: u64) -> Self {
        first_token_now().map_or(Self::Unexplained, |now| Self::at(now, token, reached))
    }

    fn at(now: u64, token: u64, reached: u64) -> Self {
        let is_far_ahead = |token| token > now && clocks_differ(now, token);
        if !clocks_differ(now, reached) && !clocks_differ(reached, token) {
            Self::Brief { seconds: (token - reached) / TOKENS_PER_SECOND + 1 }
        } else if is_far_ahead(token) && !is_far_ahead(reached) {
            Self::Impossible
        } else {
            Self::Unexplained
        }
    }
}

/// The remedy for a [`TokenLead::Brief`].
pub(crate) fn wait_for_clock(seconds: u64) -> String {
    format!("wait {seconds} s for the cluster's tokens to pass it, and check the nodes' clocks")
}

#[cfg(test)]
mod tests {
    use super::TokenLead::{Brief, Impossible, Unexplained};
    use super::*;

    #[test]
    fn a_lead_is_judged_alike_whether_the_operators_clock_is_a_little_fast_or_slow() {
        const NOW: u64 = 1_800_000_000 * TOKENS_PER_SECOND;
        const HOUR: u64 = 3_600 * TOKENS_PER_SECOND;
        for now in [NOW - 5 * TOKENS_PER_SECOND, NOW, NOW + 5 * TOKENS_PER_SECOND] {
            for (token, reached, lead) in [
                (NOW + 1, NOW, Brief { seconds: 1 }),
                (NOW + 40 * TOKENS_PER_SECOND, NOW, Brief { seconds: 41 }),
                (NOW * 10, NOW, Impossible),
                (NOW * 10, 100, Impossible),
                // Clusters whose tokens do not follow the clock, or whose clocks are slow.
                (101, 100, Unexplained),
                (NOW + HOUR + 1, NOW + HOUR, Unexplained),
                (NOW - 1, NOW - HOUR, Unexplained),
            ] {
                assert_eq!(TokenLead::at(now, token, reached), lead, "{token} {reached} {now}");
            }
        }
    }
}
