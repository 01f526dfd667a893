//! A caller's share of a limit, and the error details when a limit is reached.

use alloc::borrow::Cow;

/// Which limit a request has reached. Sent as error metadata, one key per field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} reached the limit of {limit} {unit} (`{name}`)",
    if *.per_caller { "this client has" } else { "all clients together have" }
)]
pub struct LimitReached {
    /// The name of the limit. If the limit is a setting, this is also its config key.
    pub name: Cow<'static, str>,
    /// The value that was reached. For one caller, this can be its share of the setting.
    pub limit: u64,
    /// The unit of the limit, as a plural noun.
    pub unit: Cow<'static, str>,
    /// Whether only this caller is at its limit, so that others are still served.
    pub per_caller: bool,
}

/// The per-caller share of `limit`, given the total usage `used`.
///
/// This is half of the limit. But the last quarter is reserved for callers that use less than 1/64
/// of the limit, because otherwise two callers could take everything.
#[inline]
pub const fn share_of(limit: u64, used: u64) -> u64 {
    if used < limit - limit / 4 { limit.div_ceil(2) } else { limit.div_ceil(64) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eight_callers_at_their_quota_leave_a_tenth_of_the_limit_free() {
        for limit in [64, 100, 1_000, 100_000] {
            let mut used = 0;
            for caller in 0..8 {
                let own = (0..).find(|own| *own >= share_of(limit, used + own)).unwrap();
                assert!(caller > 0 || own == limit / 2);
                used += own;
            }
            assert!(limit - used >= limit / 10, "{used} of {limit}");
        }
    }
}
