//! All timeouts and intervals of a node.
//!
//! [`Timing::new`] derives most of them from three values: `heartbeat`, `election_min` and
//! `election_max`. These are base values for fast machines. The node adds a multiple of the latency
//! that it measures, so slow disks and links need no other settings. No timeout decides whether a
//! lease has ended, because leases end by lease time.
//!
//! `stamp_interval_ms` is a replicated setting, so that every leader uses the same value.

use std::time::Duration;

use leasehold_types::BadField;

/// The node's timeouts and intervals. Create them with [`Timing::new`]. After changing single
/// fields, check them with [`Timing::check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval between the leader's heartbeats. At most a third of `election_min`, so that one
    /// lost packet does not cause an election.
    pub heartbeat: Duration,
    /// Minimum random delay before a follower that suspects its leader starts an election.
    pub election_min: Duration,
    /// Maximum random delay before an election. It is also the timeout after which a follower
    /// suspects its leader. So replacing an unresponsive leader takes `election_max`, plus the
    /// random delay, plus two round trips.
    pub election_max: Duration,
    /// Interval between probes. A probe is a call that measures the link to another member.
    pub probe: Duration,
    /// Timeout for connecting to a peer.
    pub connect: Duration,
    /// Interval between pings on a connection to a peer, and the timeout for their responses. So a
    /// connection that broke silently is replaced within twice this time. Failovers do not wait for
    /// it.
    pub keepalive: Duration,
    /// Timeout of a vote, a probe or a heartbeat. A retry can start before it expires.
    pub rpc_timeout: Duration,
    /// Initial timeout for sending a snapshot to a peer and installing it there.
    pub snapshot_whole: Duration,
    /// How long a leader keeps serving without responses from a majority. Four times
    /// `election_max`, because a disk that stalls for half a second should not cause an election.
    pub quorum_timeout: Duration,
    /// How long a request may wait for a leader before it fails with `NO_LEADER`. Three times
    /// `election_max`: long enough to hide an ordinary failover from clients, and short enough that
    /// a partitioned node fails requests quickly.
    pub leaderless_timeout: Duration,
    /// How long a request may take in total before its outcome is reported as unknown. Enough for
    /// two failovers, and at least 2 s.
    pub proposal_deadline: Duration,
    /// How long a linearizable read may wait until the leader is confirmed and this node has caught
    /// up.
    pub barrier_deadline: Duration,
    /// Timeout of a leadership transfer. When it expires, the old leader steps down.
    pub transfer_leadership: Duration,
    /// How long a member must be unreachable before the leader replaces it by a node on an empty
    /// disk that has the same name and address. Zero disables this.
    pub replace_emptied_after: Duration,
}

/// The maximum time that the proposer and observer tasks sleep while they are idle.
pub(crate) const IDLE_MAX: Duration = Duration::from_millis(100);

impl Timing {
    /// Derives the other durations from these three.
    pub fn new(heartbeat: Duration, election_min: Duration, election_max: Duration) -> Self {
        Self {
            heartbeat,
            election_min,
            election_max,
            probe: election_max * 3 / 2,
            connect: (election_max * 4).max(Duration::from_secs(5)),
            keepalive: (election_max * 2).max(Duration::from_secs(2)),
            rpc_timeout: (election_max * 8).max(Duration::from_secs(10)),
            snapshot_whole: (election_max * 100).max(Duration::from_secs(60)),
            quorum_timeout: election_max * 4,
            leaderless_timeout: election_max * 3,
            proposal_deadline: (election_max * 6).max(Duration::from_secs(2)),
            barrier_deadline: election_max * 3,
            transfer_leadership: election_max * 3,
            replace_emptied_after: Duration::ZERO,
        }
    }

    /// The default: `heartbeat` is 50 ms, `election_min` 150 ms, and `election_max` 300 ms.
    /// Replacing an unresponsive leader takes about half a second. Ten minutes with saturated CPUs
    /// caused no election (benchmarks/comparison/limits.py). No lease is lost in a spurious election.
    pub fn quick() -> Self {
        Self::new(Duration::from_millis(50), Duration::from_millis(150), Duration::from_millis(300))
    }

    /// How long an unresponsive leader or majority still counts as alive, given the majority's
    /// latency.
    pub(crate) fn suspicion_timeout(&self, latency: Duration) -> Duration {
        self.election_max + latency * 2
    }

    /// [`Timing::quorum_timeout`] adjusted for the majority's latency. After this timeout, the
    /// leader stops sending for the same duration, which is long enough for its followers to begin
    /// an election.
    pub(crate) fn quorum_timeout_at(&self, latency: Duration) -> Duration {
        self.quorum_timeout + latency * 4
    }

    /// Checks that the durations are allowed and consistent.
    ///
    /// # Errors
    /// [`BadField`] for the first invalid duration.
    pub fn check(&self) -> Result<(), BadField> {
        let ms = Duration::from_millis;
        let bounds = [
            ("heartbeat", self.heartbeat, ms(5), self.election_min / 3),
            ("election_min", self.election_min, ms(15), self.election_max.saturating_sub(ms(1))),
            ("election_max", self.election_max, ms(16), ms(60_000)),
        ];
        for (field, got, least, most) in bounds {
            if got < least || got > most {
                let allowed = format!("{least:?} to {most:?}");
                return Err(BadField::new(field, format!("{got:?}"), allowed).inside("timing"));
            }
        }
        Ok(())
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::quick()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_timing_is_allowed() {
        assert_eq!(Timing::quick().check(), Ok(()));
    }

    #[test]
    fn a_heartbeat_interval_above_a_third_of_the_election_timeout_is_refused() {
        let slow = Timing { heartbeat: Duration::from_millis(51), ..Timing::quick() };
        assert_eq!(slow.check().expect_err("too slow").field, "timing.heartbeat");
    }

    #[test]
    fn the_election_timeout_range_must_allow_for_jitter() {
        let ms = Duration::from_millis;
        let narrow = Timing::new(ms(50), ms(300), ms(300));
        assert_eq!(narrow.check().expect_err("no room").field, "timing.election_min");
    }
}
