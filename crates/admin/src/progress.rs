//! Polls the servers until they reach a wanted state, and reports progress.
//!
//! Every wait is bounded: an operation may spend at most the timeout in each state, in total. A
//! state is identified by its progress message, ignoring digits. So neither a growing count nor two
//! alternating errors count as progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leasehold_client::Error::{Fault, Members};
use leasehold_net::Runtime;
use leasehold_types::MembersRefusal::{AlreadyInitialised, CannotJoin};
use tokio::time::Instant;

use crate::error::Error;

/// The minimum interval between messages that differ only in their numbers.
const REPORT_EVERY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// New members may take this multiple of the timeout to catch up, because the transfer of a large
/// snapshot shows no progress until it ends.
const CATCH_UP_TIMEOUTS: u32 = 3;

/// Tracks and reports the progress of one operation.
pub(crate) struct Progress {
    listener: fn(&str),
    runtime: Arc<dyn Runtime>,
    timeout: Duration,
    /// The total time spent in each state, up to `counted_until`.
    spent: BTreeMap<String, Duration>,
    counted_until: Instant,
    /// The smallest replication lag of the new members so far, in log entries.
    least_behind: u64,
    /// The last state reported to the listener, and the time of that report.
    reported: (String, Instant),
}

impl Progress {
    pub(crate) fn new(listener: fn(&str), runtime: Arc<dyn Runtime>, timeout: Duration) -> Self {
        let (spent, counted_until, least_behind) = (BTreeMap::new(), runtime.now(), u64::MAX);
        let reported = (String::new(), counted_until);
        Self { listener, runtime, timeout, spent, counted_until, least_behind, reported }
    }

    pub(crate) fn report(&mut self, state: String) {
        let (now, (reported, at)) = (self.runtime.now(), &self.reported);
        if without_digits(reported) != without_digits(&state)
            || *reported != state && now >= *at + REPORT_EVERY
        {
            (self.listener)(&state);
            self.reported = (state, now);
        }
    }

    /// Reports a state that began at `since`, and sleeps for one poll interval. Fails if the state
    /// has lasted for the timeout.
    pub(crate) async fn wait(&mut self, state: String, since: Instant) -> Result<(), Error> {
        let advice = "the outcome is unknown, so run the command again";
        self.wait_up_to(self.timeout, state, since, advice).await
    }

    /// Like [`Self::wait`], while a membership change is in progress. `behind` is the number of log
    /// entries that new members lack. Each new minimum of `behind` restarts the timeout.
    pub(crate) async fn wait_for_change(
        &mut self,
        state: String,
        behind: u64,
    ) -> Result<(), Error> {
        if (1..self.least_behind).contains(&behind) {
            self.least_behind = behind;
            self.spent.clear();
        }
        let advice = "check the disks and links with `leasehold doctor`, and run the command again \
                      to keep waiting; `leasehold cluster remove` removes a new member";
        let limit = self.timeout.saturating_mul(CATCH_UP_TIMEOUTS);
        self.wait_up_to(limit, state, self.runtime.now(), advice).await
    }

    /// Like [`Self::wait`], with another limit.
    pub(crate) async fn wait_up_to(
        &mut self,
        limit: Duration,
        state: String,
        since: Instant,
        advice: &str,
    ) -> Result<(), Error> {
        self.report(state.clone());
        let now = self.runtime.now();
        let step = now - std::mem::replace(&mut self.counted_until, now);
        let spent = self.spent.entry(without_digits(&state)).and_modify(|spent| *spent += step);
        if *spent.or_insert(now - since) > limit {
            let why = format!("no progress within {limit:?}: {state}; {advice}");
            return Err(Error::NoProgress(why));
        }
        self.runtime.sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

fn without_digits(state: &str) -> String {
    state.replace(|c: char| c.is_ascii_digit(), "")
}

/// Returns the message of a transient error, and propagates any other error.
pub(crate) fn transient_message(error: Error) -> Result<String, Error> {
    match error {
        Error::Request(Fault(_) | Members(AlreadyInitialised { .. } | CannotJoin { .. })) => {
            Ok(error.to_string())
        }
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of polls in ten timeouts.
    const POLLS: u64 = 100;

    async fn gives_up(poll: impl AsyncFn(&mut Progress, u64) -> Result<(), Error>) -> bool {
        let mut progress =
            Progress::new(|_| {}, Arc::new(leasehold_net::Tokio), 10 * POLL_INTERVAL);
        for number in 1..POLLS {
            if poll(&mut progress, number).await.is_err() {
                return true;
            }
        }
        false
    }

    #[tokio::test(start_paused = true)]
    async fn alternating_states_and_changing_numbers_do_not_count_as_progress() {
        let state = |n| if n % 2 == 0 { "no leader".into() } else { format!("silent for {n} ms") };
        assert!(gives_up(async |it, n| it.wait(state(n), Instant::now()).await).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_member_is_awaited_only_while_its_lag_shrinks() {
        let lacks = async |it: &mut Progress, n| it.wait_for_change(format!("lacks {n}"), n).await;
        assert!(gives_up(lacks).await);
        assert!(!gives_up(async |it, n| lacks(it, POLLS - n).await).await);
    }
}
