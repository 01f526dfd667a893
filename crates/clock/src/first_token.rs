//! Derives the first token of a new cluster from the wall-clock time.
//!
//! Stores remember the tokens of earlier clusters, even if those clusters lost all their disks. So
//! a new cluster must start with a larger token. Its first token is the unix time in seconds times
//! 2^20, plus the microseconds. A cluster issues fewer than a million tokens a second, so the
//! tokens of every cluster that was initialised earlier are smaller. The result fits in 53 bits
//! until the year 2242, so JSON parsers that use 64-bit floats do not round it.
//!
//! From then on, the leader keeps the next token close to the token of the current time. No lease
//! begins or ends by the wall clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// When this program was built, in seconds since 1970.
const BUILD_TIME_SECS: u64 = match u64::from_str_radix(env!("LEASEHOLD_BUILT"), 10) {
    Ok(seconds) => seconds,
    Err(_) => panic!("the build script writes a number"),
};

/// Maximum clock skew between machines, in seconds.
const TOLERANCE: u64 = 60;

const SHIFT: u32 = 20;

/// How much the token of the current time grows in a second.
pub const TOKENS_PER_SECOND: u64 = 1 << SHIFT;

/// The wall-clock time since the Unix epoch, or zero if the clock is set before it.
pub fn wall_clock_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The first token of a cluster that is initialised now. `None` if this machine's clock shows a
/// time before this program was built.
pub fn first_token_now() -> Option<u64> {
    first_token(wall_clock_time(), BUILD_TIME_SECS)
}

fn first_token(now: Duration, built: u64) -> Option<u64> {
    (now.as_secs() + TOLERANCE >= built).then(|| token_of(now))
}

pub(crate) fn token_of(time: Duration) -> u64 {
    (time.as_secs() << SHIFT) + u64::from(time.subsec_micros())
}

/// The wall-clock time encoded in a first token, truncated to seconds.
pub fn time_of_first_token(token: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(token >> SHIFT)
}

/// Whether two first tokens come from clocks that differ by more than a minute.
pub fn clocks_differ(one: u64, other: u64) -> bool {
    (one >> SHIFT).abs_diff(other >> SHIFT) > TOLERANCE
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_micros(1_800_000_000_999_999);

    #[test]
    fn the_first_token_of_a_new_cluster_exceeds_all_tokens_of_an_older_cluster() {
        let first = first_token(NOW, 0).expect("the clock is right");
        assert_eq!(first, (1_800_000_000 << 20) + 999_999);
        let busy = |time: Duration| first + time.as_micros() as u64;
        for later in [Duration::from_micros(1), Duration::from_secs(1), Duration::from_secs(86_400)]
        {
            let next = first_token(NOW + later, 0).expect("the clock is right");
            // Assume that the cluster issues a million tokens per second.
            assert!(next >= busy(later), "{later:?}");
        }
        assert_eq!(time_of_first_token(first), UNIX_EPOCH + Duration::from_secs(1_800_000_000));
    }

    #[test]
    fn first_token_fails_if_the_wall_clock_is_earlier_than_the_build_time() {
        assert_eq!(first_token(NOW, 1_800_000_061), None);
        assert!(first_token(NOW, 1_800_000_060).is_some());
        assert!(first_token_now().is_some(), "the current time is after the build time");
    }

    #[test]
    fn clock_skew_of_up_to_one_minute_is_tolerated() {
        let [one, near, far] = [0, 60, 61].map(|apart| {
            first_token(NOW + Duration::from_secs(apart), 0).expect("the clock is right")
        });
        assert!(!clocks_differ(one, near) && clocks_differ(one, far) && clocks_differ(far, one));
    }
}
