//! The schedule of renewals for waiting claims. It does not read the clock: the time is an
//! argument.
//!
//! A claim is renewed a third of its ttl after it was last known to be alive, together with all
//! others that are due at about that time. It is dropped when no call waits for it any more, or
//! when renewing it has failed for too long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold_types::{Caller, LeaseTtl, RequestId};
use tokio::time::Instant;

/// Claims due within this time are renewed together.
const COALESCE_WINDOW: Duration = Duration::from_millis(25);
/// Minimum delay before a failed renewal is retried.
const RETRY_MIN: Duration = Duration::from_millis(20);

/// A claim and the calls that wait for it.
#[derive(Debug)]
struct Timer<W> {
    /// The caller that the renewals are attributed to, for limits and fair queues.
    caller: Caller,
    waiters: Vec<W>,
    ttl: Duration,
    /// When the claim was last known to be alive.
    confirmed: Instant,
    /// When the next renewal is due. `None` while one is in progress.
    due: Option<Instant>,
}

/// All claims with waiting calls. `W` is the handle of a waiting call.
#[derive(Debug)]
pub(super) struct Schedule<W> {
    entries: BTreeMap<RequestId, Timer<W>>,
    by_due: BTreeSet<(Instant, RequestId)>,
    timeout: Duration,
}

impl<W> Schedule<W> {
    /// A claim is given up when it could not be renewed for its ttl or for `timeout`, whichever is
    /// longer.
    pub(super) fn new(timeout: Duration) -> Self {
        Self { entries: BTreeMap::new(), by_due: BTreeSet::new(), timeout }
    }

    /// Adds a waiting call for a claim that has `valid_for` left of its `ttl`.
    pub(super) fn add(
        &mut self,
        now: Instant,
        caller: Caller,
        request: RequestId,
        ttl: LeaseTtl,
        valid_for: Duration,
        waiter: W,
    ) {
        let ttl = ttl.as_duration();
        let spent = ttl.saturating_sub(valid_for);
        let due = now + (ttl / 3).saturating_sub(spent);
        let entry = self.entries.entry(request).or_insert_with(|| {
            self.by_due.insert((due, request));
            Timer { caller, waiters: Vec::with_capacity(1), ttl, confirmed: now, due: Some(due) }
        });
        entry.waiters.push(waiter);
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.by_due.first().map(|(due, _)| *due)
    }

    /// Takes up to `limit` due claims, grouped by caller. The result of each renewal must be
    /// reported with [`Self::on_renewed`], [`Self::on_renewal_failed`] or [`Self::remove`]. Drops
    /// waiting calls for which `is_wanted` returns false, and claims that no call waits for any
    /// more.
    pub(super) fn take_due(
        &mut self,
        now: Instant,
        limit: usize,
        is_wanted: impl Fn(&W) -> bool,
    ) -> BTreeMap<Caller, Vec<RequestId>> {
        let mut taken = BTreeMap::<Caller, Vec<RequestId>>::new();
        for _ in 0..limit {
            let Some(&(due, request)) = self.by_due.first() else { break };
            if due > now + COALESCE_WINDOW {
                break;
            }
            self.by_due.pop_first();
            let Some(entry) = self.entries.get_mut(&request) else { continue };
            entry.due = None;
            entry.waiters.retain(&is_wanted);
            match entry.waiters.is_empty() {
                true => drop(self.entries.remove(&request)),
                false => taken.entry(entry.caller).or_default().push(request),
            }
        }
        taken
    }

    /// Records that a renewal succeeded and the claim is still waiting.
    pub(super) fn on_renewed(&mut self, now: Instant, request: RequestId) {
        let Some(entry) = self.entries.get_mut(&request) else { return };
        entry.confirmed = now;
        let due = now + entry.ttl / 3;
        self.put_back(request, due);
    }

    /// Records that a renewal failed. Returns the waiting calls if the claim is given up now.
    pub(super) fn on_renewal_failed(&mut self, now: Instant, request: RequestId) -> Vec<W> {
        let Some(entry) = self.entries.get(&request) else { return Vec::new() };
        if now.saturating_duration_since(entry.confirmed) >= entry.ttl.max(self.timeout) {
            return self.remove(request);
        }
        let due = now + (entry.ttl / 12).max(RETRY_MIN);
        self.put_back(request, due);
        Vec::new()
    }

    /// Removes a claim and returns the calls that waited for it.
    pub(super) fn remove(&mut self, request: RequestId) -> Vec<W> {
        let Some(entry) = self.entries.remove(&request) else { return Vec::new() };
        if let Some(due) = entry.due {
            self.by_due.remove(&(due, request));
        }
        entry.waiters
    }

    fn put_back(&mut self, request: RequestId, due: Instant) {
        let Some(entry) = self.entries.get_mut(&request) else { return };
        if let Some(old) = entry.due.replace(due) {
            self.by_due.remove(&(old, request));
        }
        self.by_due.insert((due, request));
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(6);

    fn request(number: u8) -> RequestId {
        RequestId::from_bytes([number; 16])
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// A schedule with one new claim, whose ttl is 3 s. The call `"ann"` waits for it.
    fn schedule_with_one_claim() -> (Instant, Schedule<&'static str>) {
        let (now, mut schedule) = (Instant::now(), Schedule::new(TIMEOUT));
        let ttl = LeaseTtl::from_ms(3_000).expect("a ttl");
        schedule.add(now, Caller::NODE, request(1), ttl, ms(3_000), "ann");
        (now, schedule)
    }

    fn take_at_most(
        schedule: &mut Schedule<&'static str>,
        now: Instant,
        limit: usize,
    ) -> Vec<RequestId> {
        schedule.take_due(now, limit, |_| true).into_values().flatten().collect()
    }

    fn take(schedule: &mut Schedule<&'static str>, now: Instant) -> Vec<RequestId> {
        take_at_most(schedule, now, 100)
    }

    #[test]
    fn a_waiting_claim_is_renewed_after_a_third_of_its_ttl() {
        let (now, mut schedule) = schedule_with_one_claim();
        assert_eq!(schedule.next_due(), Some(now + ms(1_000)));
        assert_eq!(take(&mut schedule, now + ms(900)), []);
        assert_eq!(take(&mut schedule, now + ms(1_000)), [request(1)]);
        schedule.on_renewed(now + ms(1_200), request(1));
        assert_eq!(schedule.next_due(), Some(now + ms(2_200)));
    }

    #[test]
    fn a_claim_has_at_most_one_renewal_in_flight() {
        let (now, mut schedule) = schedule_with_one_claim();
        assert_eq!(take(&mut schedule, now + ms(1_000)).len(), 1);
        assert_eq!(take(&mut schedule, now + ms(9_000)), []);
    }

    #[test]
    fn claims_due_at_about_the_same_time_are_batched_up_to_the_limit() {
        let (now, mut schedule) = schedule_with_one_claim();
        let ttl = LeaseTtl::from_ms(3_000).expect("a ttl");
        for number in 2..=9 {
            let later = now + ms(u64::from(number));
            schedule.add(later, Caller::NODE, request(number), ttl, ms(3_000), "bob");
        }
        let now = now + ms(1_000);
        assert_eq!(take_at_most(&mut schedule, now, 4).len(), 4);
        assert_eq!(take_at_most(&mut schedule, now, 100).len(), 5);
    }

    #[test]
    fn a_failed_renewal_is_retried_until_ttl_and_timeout_have_passed() {
        let (now, mut schedule) = schedule_with_one_claim();
        let at = now + ms(1_000);
        take(&mut schedule, at);
        assert_eq!(schedule.on_renewal_failed(at, request(1)), Vec::<&str>::new());
        assert_eq!(schedule.next_due(), Some(at + ms(250)));
        take(&mut schedule, at + ms(250));
        assert_eq!(schedule.on_renewal_failed(now + TIMEOUT, request(1)), ["ann"]);
        assert!(schedule.entries.is_empty() && schedule.next_due().is_none());
    }

    #[test]
    fn a_renewal_response_for_a_removed_claim_is_ignored() {
        let (now, mut schedule) = schedule_with_one_claim();
        take(&mut schedule, now + ms(1_000));
        schedule.remove(request(1));
        schedule.on_renewed(now, request(1));
        assert_eq!(schedule.on_renewal_failed(now, request(1)), Vec::<&str>::new());
        assert_eq!(schedule.next_due(), None);
    }
}
