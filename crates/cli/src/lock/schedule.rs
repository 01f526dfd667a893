//! Decides when a command is asked to stop (TERM) and when it is killed (KILL).
//!
//! The *deadline* of a lease is the instant until which the lease is guaranteed to be held. After
//! the deadline, the cluster may grant the resource to another client, so all processes of the
//! command must be dead by then. TERM is sent a quarter of the ttl before the deadline (at most 10
//! s), and KILL a tenth of the ttl before it (at most 2 s). A killed process needs only
//! milliseconds to end; the remainder is a safety margin for a busy machine.
//!
//! The client library renews every third of the ttl. If a renewal fails, the client still has more
//! than a third of the ttl to find a new leader before TERM is sent. `--kill-after` changes only
//! when TERM is sent.
//!
//! Termination cannot be cancelled once it has begun. If a renewal succeeds after TERM, the command
//! still has to end, but it gets its full time to clean up. If the lease is already lost, KILL is
//! sent immediately, because another client may hold the resource.

use std::time::Duration;

use leasehold_client::internal::Moment;
use leasehold_clock::Reading;
use rustix::process::Signal;

/// TERM is sent at most this long before the lease's deadline.
const TERM_LEAD_MAX: Duration = Duration::from_secs(10);
/// KILL is sent at most this long before the lease's deadline.
const KILL_LEAD_MAX: Duration = Duration::from_secs(2);
/// Time between TERM and KILL if the supervisor has died, so that nothing renews the lease.
const KILL_DELAY_SUPERVISOR_GONE: Duration = Duration::from_millis(500);
/// Time between TERM and KILL for processes that still run after the command has exited.
const KILL_DELAY_ORPHANS: Duration = Duration::from_secs(1);
/// Longest sleep between two checks of the schedule. It is short, because timers pause while the
/// machine is suspended. The clocks keep running, so the first check after a resume sends the
/// signals that are overdue.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The ttl must be at least this many times `--kill-after`, so that TERM comes well after a renewal
/// is due.
pub(crate) const TTL_PER_KILL_AFTER: u32 = 3;

/// When TERM and KILL are sent, relative to the lease's deadline.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) ttl: Duration,
    /// The time between TERM and KILL. `None`: it depends on the [`Cause`].
    pub(crate) kill_after: Option<Duration>,
}

impl Timing {
    /// TERM is sent this long before the lease's deadline.
    pub(crate) fn sigterm_lead(self) -> Duration {
        let usual = (self.ttl / 4).min(TERM_LEAD_MAX);
        self.kill_after.map_or(usual, |kill_after| kill_after + self.sigkill_lead())
    }

    /// KILL is sent this long before the lease's deadline.
    pub(crate) fn sigkill_lead(self) -> Duration {
        (self.ttl / 10).min(KILL_LEAD_MAX)
    }

    /// The time that a renewal may take before TERM is sent.
    pub(crate) fn time_to_renew(self) -> Duration {
        (self.ttl * 2 / 3).saturating_sub(self.sigterm_lead())
    }

    /// The time between TERM and KILL, unless the lease's deadline comes sooner.
    pub(crate) fn kill_delay(self, cause: Cause) -> Duration {
        self.kill_after.unwrap_or(match cause {
            Cause::SupervisorGone => KILL_DELAY_SUPERVISOR_GONE,
            Cause::CommandExited => KILL_DELAY_ORPHANS,
            _ => self.sigterm_lead().saturating_sub(self.sigkill_lead()),
        })
    }
}

/// Why the watchdog stops the command, or the processes that the command left running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Cause {
    /// Renewals got no response until the lease's deadline was near.
    DeadlineNear,
    /// The cluster said that the lease has ended, or the lease of an outer `lock` may have ended.
    LeaseLost,
    /// An operator has revoked the lease, which is still held until its deadline.
    Revoked,
    /// The supervisor, which renews the lease, has died.
    SupervisorGone,
    /// The command has exited, and left processes running.
    CommandExited,
    /// The command has run for as long as `--max-run` allows.
    MaxRun,
    /// The command was still running `--kill-after` after a forwarded TERM.
    Terminated,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Guarding,
    Stopping { cause: Cause, since: Reading },
    Killed { cause: Cause },
}

#[derive(Debug)]
pub(crate) struct Schedule {
    timing: Timing,
    deadline: Moment,
    phase: Phase,
    /// The time at which to send KILL after a forwarded TERM. This is not a [`Phase`], because a
    /// command that exits in time does not count as stopped.
    kill_at: Option<Moment>,
}

impl Schedule {
    pub(crate) fn new(timing: Timing, deadline: Moment) -> Self {
        Self { timing, deadline, phase: Phase::Guarding, kill_at: None }
    }

    /// Records that TERM was forwarded to the command. KILL follows only with `--kill-after`.
    pub(crate) fn on_sigterm_forwarded(&mut self, now: &Reading) {
        self.kill_at = self.kill_at.or(self.timing.kill_after.map(|it| Moment::new(*now, it)));
    }

    /// Moves the deadline, after a renewal. A deadline that is earlier than the current one is
    /// ignored.
    pub(crate) fn extend(&mut self, deadline: Moment, now: &Reading) {
        if deadline.remaining(now) > self.deadline.remaining(now) {
            self.deadline = deadline;
        }
    }

    /// Begins to stop the command. Repeated calls keep the first cause.
    pub(crate) fn stop(&mut self, cause: Cause, now: &Reading) -> Option<Signal> {
        match self.phase {
            Phase::Guarding | Phase::Stopping { .. } if cause == Cause::LeaseLost => {
                self.phase = Phase::Killed { cause: self.cause().unwrap_or(cause) };
                Some(Signal::KILL)
            }
            Phase::Guarding => {
                self.phase = Phase::Stopping { cause, since: *now };
                Some(Signal::TERM)
            }
            Phase::Stopping { .. } | Phase::Killed { .. } => None,
        }
    }

    /// Returns the signal that is due at `now`, if any.
    pub(crate) fn tick(&mut self, now: &Reading) -> Option<Signal> {
        match self.phase {
            Phase::Guarding | Phase::Stopping { .. }
                if self.kill_at.is_some_and(|at| at.has_come(now)) =>
            {
                self.phase = Phase::Killed { cause: self.cause().unwrap_or(Cause::Terminated) };
                Some(Signal::KILL)
            }
            Phase::Guarding if self.time_until_sigterm(now).is_zero() => {
                self.stop(Cause::DeadlineNear, now)
            }
            Phase::Stopping { cause, since }
                if self.time_until_sigkill(cause, &since, now).is_zero() =>
            {
                self.phase = Phase::Killed { cause };
                Some(Signal::KILL)
            }
            Phase::Guarding | Phase::Stopping { .. } | Phase::Killed { .. } => None,
        }
    }

    /// How long to sleep before the next [`Self::tick`].
    pub(crate) fn next_tick_in(&self, now: &Reading) -> Duration {
        let due = match self.phase {
            Phase::Guarding => self.time_until_sigterm(now),
            Phase::Stopping { cause, since } => self.time_until_sigkill(cause, &since, now),
            Phase::Killed { .. } => POLL_INTERVAL,
        };
        due.min(POLL_INTERVAL)
    }

    /// Why the command is being stopped. `None` while it may run.
    pub(crate) fn cause(&self) -> Option<Cause> {
        match self.phase {
            Phase::Guarding => None,
            Phase::Stopping { cause, .. } | Phase::Killed { cause } => Some(cause),
        }
    }

    pub(crate) fn has_killed(&self) -> bool {
        matches!(self.phase, Phase::Killed { .. })
    }

    fn time_until_sigterm(&self, now: &Reading) -> Duration {
        self.deadline.remaining(now).saturating_sub(self.timing.sigterm_lead())
    }

    fn time_until_sigkill(&self, cause: Cause, since: &Reading, now: &Reading) -> Duration {
        let kill_delay = self.timing.kill_delay(cause);
        let by_kill_delay = kill_delay.saturating_sub(now.holder_elapsed_since(since));
        let by_deadline = self.deadline.remaining(now).saturating_sub(self.timing.sigkill_lead());
        by_kill_delay.min(by_deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(4);
    const USUAL: Timing = Timing { ttl: TTL, kill_after: None };
    const WITH_KILL_AFTER: Timing =
        Timing { ttl: TTL, kill_after: Some(Duration::from_millis(1_300)) };

    fn at(ms: u64) -> Reading {
        let time = Duration::from_millis(ms);
        Reading { monotonic: time, raw: time, boot: time }
    }

    fn deadline(from_ms: u64) -> Moment {
        Moment::new(at(from_ms), TTL)
    }

    /// Ticks every millisecond, and returns each signal with its time.
    fn signals(schedule: &mut Schedule, from_ms: u64, to_ms: u64) -> Vec<(u64, Signal)> {
        (from_ms..to_ms)
            .filter_map(|ms| schedule.tick(&at(ms)).map(|signal| (ms, signal)))
            .collect()
    }

    #[test]
    fn without_renewals_the_command_is_killed_before_the_deadline() {
        let mut schedule = Schedule::new(USUAL, deadline(0));
        assert_eq!(
            signals(&mut schedule, 0, 9_000),
            [(3_000, Signal::TERM), (3_600, Signal::KILL)]
        );
        assert_eq!(schedule.cause(), Some(Cause::DeadlineNear));
    }

    #[test]
    fn no_signal_is_sent_while_renewals_succeed() {
        let mut schedule = Schedule::new(USUAL, deadline(0));
        for round in 0..20 {
            let now = round * 1_000;
            schedule.extend(deadline(now), &at(now));
            assert_eq!(signals(&mut schedule, now, now + 1_000), []);
        }
    }

    #[test]
    fn a_delayed_deadline_counts_from_the_senders_clock_reading() {
        let mut schedule = Schedule::new(USUAL, deadline(0));
        schedule.extend(deadline(500), &at(2_900));
        assert_eq!(
            signals(&mut schedule, 2_900, 9_000),
            [(3_500, Signal::TERM), (4_100, Signal::KILL)]
        );
    }

    #[test]
    fn an_update_with_an_earlier_deadline_is_ignored() {
        let mut schedule = Schedule::new(USUAL, deadline(1_000));
        schedule.extend(deadline(0), &at(1_500));
        assert_eq!(
            signals(&mut schedule, 1_500, 9_000),
            [(4_000, Signal::TERM), (4_600, Signal::KILL)]
        );
    }

    #[test]
    fn a_renewal_after_sigterm_does_not_cancel_sigkill() {
        let mut schedule = Schedule::new(USUAL, deadline(0));
        assert_eq!(signals(&mut schedule, 0, 3_001), [(3_000, Signal::TERM)]);
        schedule.extend(deadline(3_000), &at(3_100));
        assert_eq!(signals(&mut schedule, 3_100, 9_000), [(3_600, Signal::KILL)]);
    }

    #[test]
    fn a_lost_lease_triggers_sigkill_immediately() {
        let mut schedule = Schedule::new(USUAL, deadline(0));
        assert_eq!(schedule.stop(Cause::LeaseLost, &at(100)), Some(Signal::KILL));
        assert!(schedule.has_killed());
    }

    #[test]
    fn sigkill_is_never_delayed_past_the_deadline() {
        for cause in [Cause::SupervisorGone, Cause::CommandExited] {
            let mut schedule = Schedule::new(USUAL, deadline(0));
            assert_eq!(schedule.stop(cause, &at(2_999)), Some(Signal::TERM), "{cause:?}");
            let killed = signals(&mut schedule, 2_999, 9_000);
            assert!(
                matches!(killed[..], [(ms, Signal::KILL)] if ms <= 3_600),
                "{cause:?} {killed:?}"
            );
        }
    }

    #[test]
    fn a_watchdog_that_wakes_past_the_deadline_kills_immediately() {
        let mut schedule = Schedule::new(USUAL, deadline(0));
        assert_eq!(
            signals(&mut schedule, 60_000, 60_010),
            [(60_000, Signal::TERM), (60_001, Signal::KILL)]
        );
    }

    #[test]
    fn time_in_suspend_counts_towards_the_deadline() {
        let mut schedule = Schedule::new(USUAL, deadline(0));
        let resumed = Reading { boot: Duration::from_millis(3_700), ..at(100) };
        assert_eq!(schedule.tick(&resumed), Some(Signal::TERM));
        assert_eq!(schedule.tick(&resumed), Some(Signal::KILL));
    }

    #[test]
    fn the_first_stop_reason_is_not_overwritten() {
        let mut schedule = Schedule::new(USUAL, deadline(0));
        assert_eq!(schedule.stop(Cause::CommandExited, &at(0)), Some(Signal::TERM));
        assert_eq!(schedule.stop(Cause::SupervisorGone, &at(1)), None);
        assert_eq!(schedule.stop(Cause::LeaseLost, &at(2)), Some(Signal::KILL));
        assert_eq!(schedule.cause(), Some(Cause::CommandExited));
    }

    #[test]
    fn the_watchdog_wakes_in_time_for_the_next_signal() {
        let schedule = Schedule::new(USUAL, deadline(0));
        assert_eq!(schedule.next_tick_in(&at(0)), POLL_INTERVAL);
        assert_eq!(schedule.next_tick_in(&at(2_990)), Duration::from_millis(10));
        assert_eq!(schedule.next_tick_in(&at(4_000)), Duration::ZERO);
    }

    #[test]
    fn lead_times_are_capped_for_long_ttls() {
        let timing = Timing { ttl: Duration::from_secs(3_600), kill_after: None };
        assert_eq!(timing.sigterm_lead(), Duration::from_secs(10));
        assert_eq!(timing.sigkill_lead(), Duration::from_secs(2));
    }

    #[test]
    fn the_kill_after_option_sends_sigterm_earlier_and_does_not_delay_sigkill() {
        let mut schedule = Schedule::new(WITH_KILL_AFTER, deadline(0));
        assert_eq!(
            signals(&mut schedule, 0, 9_000),
            [(2_300, Signal::TERM), (3_600, Signal::KILL)]
        );
    }

    #[test]
    fn the_kill_after_option_applies_unless_the_lease_is_lost() {
        for cause in [Cause::SupervisorGone, Cause::CommandExited, Cause::MaxRun] {
            let mut schedule = Schedule::new(WITH_KILL_AFTER, deadline(0));
            assert_eq!(schedule.stop(cause, &at(100)), Some(Signal::TERM), "{cause:?}");
            assert_eq!(signals(&mut schedule, 100, 9_000), [(1_400, Signal::KILL)], "{cause:?}");
        }
        let mut schedule = Schedule::new(WITH_KILL_AFTER, deadline(0));
        assert_eq!(schedule.stop(Cause::MaxRun, &at(100)), Some(Signal::TERM));
        assert_eq!(schedule.stop(Cause::LeaseLost, &at(101)), Some(Signal::KILL));
    }

    #[test]
    fn a_forwarded_sigterm_escalates_to_sigkill_only_if_kill_after_is_set() {
        for (timing, expected) in [(USUAL, vec![]), (WITH_KILL_AFTER, vec![(1_400, Signal::KILL)])]
        {
            let mut schedule = Schedule::new(timing, deadline(0));
            schedule.on_sigterm_forwarded(&at(100));
            schedule.on_sigterm_forwarded(&at(200));
            assert_eq!(schedule.cause(), None);
            assert_eq!(signals(&mut schedule, 200, 2_000), expected);
        }
    }

    #[test]
    fn sigkill_comes_at_the_earliest_time_that_any_cause_requires() {
        for (forwarded, killed) in [(2_000, 3_300), (2_900, 3_600)] {
            let mut schedule = Schedule::new(WITH_KILL_AFTER, deadline(0));
            schedule.on_sigterm_forwarded(&at(forwarded));
            assert_eq!(
                signals(&mut schedule, forwarded, 9_000).pop(),
                Some((killed, Signal::KILL))
            );
            assert_eq!(schedule.cause(), Some(Cause::DeadlineNear));
        }
    }
}
