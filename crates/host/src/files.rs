//! The open file limit, and how many connections it allows.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for uses other than accepted connections. An idle node has 16 open,
/// and needs more for snapshots and connections to its peers.
const FILES_RESERVED: usize = 128;
/// A daemon needs at least this many connections, for the other members and a few clients.
const CONNECTIONS_MIN: usize = 128;

/// The soft limit to set if the hard limit is infinite. This is `OPEN_MAX` of macOS, as its
/// setrlimit(2) advises. With an infinite soft limit, macOS would silently enforce a lower one.
const FILES_WITHOUT_HARD_LIMIT: u64 = 10_240;

/// The open file limit is too low for a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the open file limit is {limit}, and at least {} are needed: raise it with `ulimit -n` or \
     LimitNOFILE=",
    FILES_RESERVED + CONNECTIONS_MIN
)]
pub struct TooFewFiles {
    /// The soft limit of this process.
    pub limit: usize,
}

/// The number of connections that this process can accept without running out of open files.
pub fn max_connections_for_file_limit() -> Result<usize, TooFewFiles> {
    let limit = getrlimit(Resource::Nofile).current;
    connections_for_limit(limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX))
}

fn connections_for_limit(limit: usize) -> Result<usize, TooFewFiles> {
    let connections = limit.saturating_sub(FILES_RESERVED);
    if connections < CONNECTIONS_MIN { Err(TooFewFiles { limit }) } else { Ok(connections) }
}

/// Raises the soft open file limit to the hard limit, because the usual soft limit of 1,024 is too
/// low for a daemon's connections. Returns the new soft limit, or `u64::MAX` if there is none.
pub fn raise_open_files() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: Some(highest_soft_limit(limit)), ..limit };
    let in_force = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => raised.current,
        Err(error) => {
            tracing::warn!(%error, "the open file limit cannot be raised to its hard limit");
            limit.current
        }
    };
    in_force.unwrap_or(u64::MAX)
}

fn highest_soft_limit(Rlimit { current, maximum }: Rlimit) -> u64 {
    maximum.unwrap_or(current.unwrap_or(0).max(FILES_WITHOUT_HARD_LIMIT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_descriptors_are_reserved_and_a_low_limit_is_an_error() {
        assert_eq!(connections_for_limit(1_024), Ok(896));
        let error = connections_for_limit(255).expect_err("too low");
        assert!(error.to_string().contains("is 255, and at least 256"), "{error}");
    }

    #[test]
    fn the_soft_open_file_limit_is_raised_to_the_hard_limit_but_stays_finite() {
        for (current, maximum, raised) in [
            (Some(1_024), Some(4_096), 4_096),
            (Some(256), None, 10_240),
            (Some(50_000), None, 50_000),
            (None, None, 10_240),
        ] {
            assert_eq!(highest_soft_limit(Rlimit { current, maximum }), raised);
        }
        let highest = highest_soft_limit(getrlimit(Resource::Nofile));
        assert_eq!(raise_open_files(), highest);
        assert_eq!(getrlimit(Resource::Nofile).current, Some(highest));
    }
}
