//! Waits for a state of the servers, and reports how far they are.
//!
//! Every wait has an exit: an operation may spend the timeout in each state, in total. Texts that
//! differ only in their numbers are one state. So a count that grows is no progress, and neither
//! are two errors that alternate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leasehold_client::Error::{Fault, Members};
use leasehold_net::Runtime;
use leasehold_types::MembersRefusal::{AlreadyInitialised, CannotJoin};
use tokio::time::Instant;

use crate::error::Error;

/// How often a text is reported in which only the numbers have changed.
const REPORT_EVERY: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// New members get this many timeouts, because a large snapshot shows no progress until its end.
const CATCH_UP_TIMEOUTS: u32 = 3;

/// The state of one operation, as a text for people.
pub(crate) struct Progress {
    listener: fn(&str),
    runtime: Arc<dyn Runtime>,
    timeout: Duration,
    /// The time that was spent in each state, and until when it is counted.
    spent: BTreeMap<String, Duration>,
    counted_until: Instant,
    /// The fewest log entries that new members have lacked.
    least_behind: u64,
    /// The last state that the listener got, and when.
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
        if words(reported) != words(&state) || *reported != state && now >= *at + REPORT_EVERY {
            (self.listener)(&state);
            self.reported = (state, now);
        }
    }

    /// Reports a state that has lasted `since` then, and waits a moment. Fails if the state has
    /// lasted for the timeout.
    pub(crate) async fn wait(&mut self, state: String, since: Instant) -> Result<(), Error> {
        let advice = "the outcome is unknown, so run the command again";
        self.wait_up_to(self.timeout, state, since, advice).await
    }

    /// Like [`Self::wait`], while a change of members is under way. `behind` is the number of log
    /// entries that new members lack. Each new minimum is progress.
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
                      to go on waiting; `leasehold cluster remove` takes a new member out";
        let limit = self.timeout.saturating_mul(CATCH_UP_TIMEOUTS);
        self.wait_up_to(limit, state, self.runtime.now(), advice).await
    }

    async fn wait_up_to(
        &mut self,
        limit: Duration,
        state: String,
        since: Instant,
        advice: &str,
    ) -> Result<(), Error> {
        self.report(state.clone());
        let now = self.runtime.now();
        let step = now - std::mem::replace(&mut self.counted_until, now);
        let spent = self.spent.entry(words(&state)).and_modify(|spent| *spent += step);
        if *spent.or_insert(now - since) > limit {
            let why = format!("no progress within {limit:?}: {state}; {advice}");
            return Err(Error::NoProgress(why));
        }
        self.runtime.sleep(LOOK_EVERY).await;
        Ok(())
    }
}

fn words(state: &str) -> String {
    state.replace(|c: char| c.is_ascii_digit(), "")
}

/// The text of an error that may pass without a change by the operator. Other errors are returned.
pub(crate) fn passing(error: Error) -> Result<String, Error> {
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

    /// As many looks as fit into ten timeouts.
    const LOOKS: u64 = 100;

    async fn gives_up(look: impl AsyncFn(&mut Progress, u64) -> Result<(), Error>) -> bool {
        let mut progress = Progress::new(|_| {}, Arc::new(leasehold_net::Tokio), 10 * LOOK_EVERY);
        for number in 1..LOOKS {
            if look(&mut progress, number).await.is_err() {
                return true;
            }
        }
        false
    }

    #[tokio::test(start_paused = true)]
    async fn states_that_alternate_or_change_only_their_numbers_are_no_progress() {
        let state = |n| if n % 2 == 0 { "no leader".into() } else { format!("silent for {n} ms") };
        assert!(gives_up(async |it, n| it.wait(state(n), Instant::now()).await).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_member_is_awaited_only_while_it_comes_closer() {
        let lacks = async |it: &mut Progress, n| it.wait_for_change(format!("lacks {n}"), n).await;
        assert!(gives_up(lacks).await);
        assert!(!gives_up(async |it, n| lacks(it, LOOKS - n).await).await);
    }
}
