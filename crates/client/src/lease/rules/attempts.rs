//! Matches responses to attempts, and records when each attempt was sent. An attempt is one message
//! that carries a request. Each retry is a new attempt.
//!
//! A response is matched by its attempt number, and only once. So a duplicate response, a pushed
//! event, or a response to a forgotten attempt matches nothing and cannot extend a lease.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use leasehold_clock::Reading;

/// The unanswered attempts of all streams. Each one carries data `T`, which is returned with the
/// response.
#[derive(Debug)]
pub(crate) struct Attempts<T> {
    last: u64,
    /// The number of the first attempt on the current stream.
    first_of_stream: u64,
    open: BTreeMap<u64, PendingAttempt<T>>,
    /// Deadlines of attempts that have not timed out yet.
    timeouts: BTreeSet<(Duration, u64)>,
}

#[derive(Debug)]
struct PendingAttempt<T> {
    sent: Reading,
    times_out_at: Duration,
    about: T,
}

/// An attempt that was answered.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AnsweredAttempt<T> {
    /// The clock reading from just before the attempt was sent.
    pub(crate) sent: Reading,
    /// The data that was given to [`Attempts::open`].
    pub(crate) about: T,
}

impl<T> Default for Attempts<T> {
    fn default() -> Self {
        Self { last: 0, first_of_stream: 1, open: BTreeMap::new(), timeouts: BTreeSet::new() }
    }
}

impl<T> Attempts<T> {
    /// Registers an attempt and returns its number, which is never used again. `sent` is a clock
    /// reading from just before the attempt is sent.
    pub(crate) fn open(&mut self, sent: Reading, times_out_at: Duration, about: T) -> u64 {
        self.last += 1;
        let number = self.last;
        self.open.insert(number, PendingAttempt { sent, times_out_at, about });
        self.timeouts.insert((times_out_at, number));
        number
    }

    /// Removes and returns the attempt with this number. `None` if it was answered before or does
    /// not exist.
    pub(crate) fn complete(&mut self, number: u64) -> Option<AnsweredAttempt<T>> {
        let PendingAttempt { sent, times_out_at, about } = self.open.remove(&number)?;
        self.timeouts.remove(&(times_out_at, number));
        Some(AnsweredAttempt { sent, about })
    }

    /// Returns the attempts that have timed out since the last call. Their responses are still
    /// accepted, because a late response can still extend a lease.
    pub(crate) fn take_timed_out(&mut self, at: Duration) -> Vec<u64> {
        let later = self.timeouts.split_off(&(at + Duration::from_nanos(1), 0));
        let due = std::mem::replace(&mut self.timeouts, later);
        due.into_iter().map(|(_, number)| number).collect()
    }

    /// The data of an unanswered attempt.
    pub(crate) fn get(&self, number: u64) -> Option<&T> {
        self.open.get(&number).map(|open| &open.about)
    }

    /// When the next attempt times out.
    pub(crate) fn next_timeout(&self) -> Option<Duration> {
        self.timeouts.first().map(|(at, _)| *at)
    }

    /// The unanswered attempts with these numbers, oldest first.
    pub(crate) fn pending_in(&self, numbers: Range<u64>) -> impl Iterator<Item = (u64, &T)> {
        self.open.range(numbers).map(|(number, open)| (*number, &open.about))
    }

    /// The numbers of the attempts on the current stream.
    pub(crate) const fn current_stream_range(&self) -> Range<u64> {
        self.first_of_stream..self.last + 1
    }

    /// Switches to a new stream, and returns the attempt numbers of the previous one. Those
    /// attempts no longer time out, but their responses are still accepted.
    pub(crate) fn change_stream(&mut self) -> Range<u64> {
        self.timeouts.clear();
        let numbers = self.current_stream_range();
        self.first_of_stream = numbers.end;
        numbers
    }

    /// Removes attempts of earlier streams.
    pub(crate) fn forget(&mut self, numbers: Range<u64>) {
        while let Some((&number, _)) = self.open.range(numbers.clone()).next() {
            self.open.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn sent(ms: u64) -> Reading {
        let at = Duration::from_millis(ms);
        Reading { monotonic: at, raw: at, boot: at }
    }

    #[test]
    fn a_response_is_matched_by_attempt_number_only_once() {
        let mut attempts = Attempts::default();
        let first = attempts.open(sent(1), SECOND, "first");
        let second = attempts.open(sent(2), SECOND, "second");
        assert_eq!(
            attempts.complete(second),
            Some(AnsweredAttempt { sent: sent(2), about: "second" })
        );
        assert_eq!(attempts.complete(second), None, "a duplicate");
        assert_eq!(attempts.complete(0), None, "a push");
        assert_eq!(attempts.complete(99), None, "an unknown attempt");
        assert_eq!(
            attempts.complete(first),
            Some(AnsweredAttempt { sent: sent(1), about: "first" })
        );
    }

    #[test]
    fn an_attempt_times_out_once_and_can_still_be_answered_late() {
        let mut attempts = Attempts::default();
        let number = attempts.open(sent(1), SECOND, ());
        assert_eq!(attempts.take_timed_out(SECOND - Duration::from_nanos(1)), [0_u64; 0]);
        assert_eq!(attempts.take_timed_out(SECOND), [number]);
        assert_eq!(attempts.take_timed_out(SECOND * 2), [0_u64; 0]);
        assert!(attempts.complete(number).is_some());
    }

    #[test]
    fn a_broken_stream_discards_its_attempts_and_their_numbers_are_not_reused() {
        let mut attempts = Attempts::default();
        let old = attempts.open(sent(1), SECOND, "old");
        let numbers = attempts.change_stream();
        attempts.forget(numbers);
        assert_eq!(attempts.complete(old), None);
        assert!(attempts.open(sent(2), SECOND, "new") > old);
        assert_eq!(attempts.next_timeout(), Some(SECOND));
    }
}
