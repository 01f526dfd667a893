//! Waits for a state of the servers, and reports how far they are.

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

/// The state of one operation, as a text for people.
pub(crate) struct Progress {
    listener: fn(&str),
    runtime: Arc<dyn Runtime>,
    timeout: Duration,
    /// The last state, and since when it has lasted.
    last: (String, Instant),
    /// The last state that the listener got, and when.
    reported: (String, Instant),
}

impl Progress {
    pub(crate) fn new(listener: fn(&str), runtime: Arc<dyn Runtime>, timeout: Duration) -> Self {
        let none = (String::new(), runtime.now());
        Self { listener, runtime, timeout, last: none.clone(), reported: none }
    }

    pub(crate) fn report(&mut self, state: String) {
        let (now, (reported, at)) = (self.runtime.now(), &self.reported);
        let words = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        if words(reported) != words(&state) || *reported != state && now >= *at + REPORT_EVERY {
            (self.listener)(&state);
            self.reported = (state.clone(), now);
        }
        if self.last.0 != state {
            self.last = (state, now);
        }
    }

    /// Reports a state that may last for any time, and waits a moment.
    pub(crate) async fn pause(&mut self, state: String) {
        self.report(state);
        self.runtime.sleep(LOOK_EVERY).await;
    }

    /// Reports a state that has lasted `since` then, and waits a moment. Fails if the state has
    /// lasted for the timeout.
    pub(crate) async fn wait(&mut self, state: String, since: Instant) -> Result<(), Error> {
        self.report(state);
        let Self { last: (state, began), timeout, runtime, .. } = self;
        *began = since.min(*began);
        if runtime.now() > *began + *timeout {
            return Err(Error::NoProgress(format!(
                "no progress within {timeout:?}: {state}; the outcome is unknown, so run the \
                 command again"
            )));
        }
        runtime.sleep(LOOK_EVERY).await;
        Ok(())
    }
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
