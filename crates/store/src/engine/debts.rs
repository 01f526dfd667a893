//! The limit `extra_work_max`: callers pay with waiting time for work beyond the size of their
//! requests, for example for a thousand keys on different pages.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use leasehold_limits::table::STORE_EXTRA_WORK;
use leasehold_types::{Caller, Source};

use super::queue::Job;

/// What a commit may write for itself, and for each request.
pub(super) const FREE_COMMIT_BYTES: u64 = 128 << 10;
const FREE_REQUEST_BYTES: u64 = 16 << 10;
/// A smaller debt delays nothing.
const CREDIT: Duration = Duration::from_millis(100);
/// A commit that takes longer for each byte is slow for other reasons, for which no caller pays.
const BYTE_TIME_MAX: Duration = Duration::from_nanos(20);
/// A caller that had the writer to itself for this long pays nothing, because it delays nobody.
const ALONE_AFTER: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Debts {
    paid_at: BTreeMap<Caller, Instant>,
    last_source: Option<Source>,
    shared_until: Option<Instant>,
}

impl Debts {
    /// Divides the duration of a commit among its jobs, by their extra bytes.
    pub(super) fn charge(&mut self, jobs: &[Job], extra: &[u64], took: Duration, now: Instant) {
        self.paid_at.retain(|_, paid_at| *paid_at > now);
        let all = (FREE_COMMIT_BYTES + extra.iter().sum::<u64>()) as f64;
        let took = took.min(BYTE_TIME_MAX.mul_f64(all));
        for (Job { source, request, .. }, extra) in jobs.iter().zip(extra) {
            let extra = extra.saturating_sub(FREE_REQUEST_BYTES);
            // A cheap write on another connection can be that of another client with this address.
            let is_other =
                |last: Source| last.caller != source.caller || last != *source && extra == 0;
            if self.last_source.replace(*source).is_some_and(is_other) {
                self.shared_until = Some(now + ALONE_AFTER);
            }
            if extra > 0 && !request.is_simple() && self.shared_until > Some(now) {
                let from = *self.paid_at.entry(source.caller).or_insert(now);
                // All callers with a debt share the limit.
                let factor = self.paid_at.len() * 100 / STORE_EXTRA_WORK.value;
                let debt = took.mul_f64(factor as f64 * extra as f64 / all);
                self.paid_at.insert(source.caller, from + debt);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.paid_at.is_empty()
    }

    /// Simple requests never wait, because honest clients can share the address of a debtor.
    pub(super) fn allows(&self, job: &Job, now: Instant) -> bool {
        job.request.is_simple() || self.paid_at.get(&job.source.caller) <= Some(&(now + CREDIT))
    }
}
