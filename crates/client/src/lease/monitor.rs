//! The statistics of a client, and its log of stop notices and losses.
//!
//! The monitor also keeps the evidence that explains a loss: the last error of each node, a missing
//! leader, and the pauses of this process. All leases share that evidence, because they share one
//! stream and one task.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::{Clock, Reading};
use leasehold_types::{Address, FencingToken, ResourceName};
use parking_lot::Mutex;

use crate::error::{Loss, LostReason};
use crate::lease::rules::claims::ClaimKey;
use crate::lease::rules::validity::Moment;

/// The process counts as paused if the background task has not run for this long. While there are
/// leases, the task runs at least once per
/// [`CLOCK_POLL_INTERVAL`](super::session::held::CLOCK_POLL_INTERVAL).
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// A shorter pause is reported only if there is no error, because a busy machine has many of them.
const LONG_PAUSE_MIN: Duration = Duration::from_millis(500);
/// The number of nodes whose last error is kept. A cluster has at most 9 nodes.
const ERRORS_MAX: usize = 9;
/// The number of pauses that are kept. Older ones are missing from the sum.
const PAUSES_MAX: usize = 256;

/// A snapshot of the statistics of a client. See [`Client::stats`](crate::Client::stats).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// The number of leases that are valid now.
    pub held: u64,
    /// The number of acquires in progress.
    pub waiting: u64,
    /// The number of leases that acquires have returned so far.
    pub grants: u64,
    /// The number of those leases that were lost, or whose [`run`](crate::AcquireBuilder::run)
    /// ended with a stop notice. Releasing and abandoning are no losses.
    pub losses: u64,
    /// The number of renewals that got an error or no response in time, per lease and attempt. A
    /// failed connection attempt counts for each lease whose renewal is due.
    pub failed_renewals: u64,
    /// The total duration of the acquires that have ended, with any result.
    pub wait_time: Duration,
    /// The smallest remaining validity of the held leases. `None` if there is none.
    pub min_remaining: Option<Duration>,
    /// The number of [shards](crate::Client::shards) whose work runs, and has no stop notice.
    pub running_shards: u64,
    /// The number of this client's shards that make no progress: their work has failed and waits
    /// for its restart, or ignores its stop notice.
    pub idle_shards: u64,
    /// The number of shards that have no owner, in the groups of this client's workers. It can be
    /// 10 s old.
    pub unowned_shards: u64,
    /// The number of this client's workers that are members of their groups, and can run a shard.
    /// For a readiness probe.
    pub ready_workers: u64,
}

/// One worker's part of the [`Stats`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WorkerStats {
    pub(crate) running: u64,
    pub(crate) idle: u64,
    pub(crate) unowned: u64,
    pub(crate) ready: u64,
}

/// Identifies a lease in the statistics and in the log.
#[derive(Debug)]
pub(crate) struct LeaseLabel {
    pub(crate) key: ClaimKey,
    pub(crate) resource: ResourceName,
    pub(crate) token: FencingToken,
}

impl LeaseLabel {
    /// Logs the stop notice. Only the normal hand-over of a shard has no `reason`.
    pub(crate) fn log_notice(&self, reason: Option<&str>) {
        let Self { resource, token, .. } = self;
        match reason {
            Some(reason) => tracing::warn!(%resource, %token, "stop notice: {reason}"),
            None => tracing::info!(%resource, %token, "stop notice: the shard is handed over"),
        }
    }
}

/// Collects the statistics of one client. Its lock is held only for short computations, and no
/// other lock is taken under it.
#[derive(Debug)]
pub(crate) struct Monitor {
    pub(crate) clock: Arc<dyn Clock>,
    started: Reading,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// `held` and `min_remaining` are not set here, because they depend on the clock.
    counters: Stats,
    /// The deadline of each lease, earliest first. So a snapshot need not visit every lease.
    deadlines: BTreeMap<(Duration, ClaimKey), Moment>,
    /// The node of the latest stream.
    node: Option<Address>,
    /// Whether that node's latest welcome message has named no leader.
    is_leaderless: bool,
    /// The last error of each node, newest first.
    errors: VecDeque<(Address, Reading, String)>,
    /// When the background task last ran.
    awake_at: Reading,
    /// The end and the length of each pause, newest first.
    pauses: VecDeque<(Reading, Duration)>,
}

impl Monitor {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        let started = clock.read();
        Self { clock, started, state: Mutex::new(State { awake_at: started, ..State::default() }) }
    }

    pub(crate) fn stats(&self) -> Stats {
        let state = self.state.lock();
        let now = self.clock.read();
        // An expired lease stays in the index until its guard or the background task notices.
        let expired = state.deadlines.values().take_while(|it| it.has_come(&now)).count();
        Stats {
            held: (state.deadlines.len() - expired) as u64,
            min_remaining: state.deadlines.values().nth(expired).map(|it| it.remaining(&now)),
            ..state.counters
        }
    }

    /// Counts an acquire as waiting until the result is dropped.
    pub(crate) fn begin_wait(&self) -> WaitTimer<'_> {
        self.state.lock().counters.waiting += 1;
        WaitTimer { monitor: self, began: self.clock.read() }
    }

    pub(crate) fn record_grant(&self, lease: &LeaseLabel, deadline: Moment) {
        let mut state = self.state.lock();
        state.counters.grants += 1;
        state.deadlines.insert(self.index_key(lease, deadline), deadline);
    }

    /// Replaces the deadline of a lease. With `None`, the lease is no longer held.
    pub(crate) fn move_deadline(&self, lease: &LeaseLabel, old: Moment, new: Option<Moment>) {
        let mut state = self.state.lock();
        state.deadlines.remove(&self.index_key(lease, old));
        state.deadlines.extend(new.map(|new| (self.index_key(lease, new), new)));
    }

    /// Counts and logs a loss.
    pub(crate) fn record_loss(&self, LeaseLabel { resource, token, .. }: &LeaseLabel, loss: &Loss) {
        self.state.lock().counters.losses += 1;
        tracing::error!(%resource, %token, "lease lost: {loss}");
    }

    /// Replaces one worker's part of the statistics.
    pub(crate) fn update_worker(&self, old: WorkerStats, new: WorkerStats) {
        let sums = &mut self.state.lock().counters;
        sums.running_shards = sums.running_shards - old.running + new.running;
        sums.idle_shards = sums.idle_shards - old.idle + new.idle;
        sums.unowned_shards = sums.unowned_shards - old.unowned + new.unowned;
        sums.ready_workers = sums.ready_workers - old.ready + new.ready;
    }

    pub(crate) fn count_failed_renewals(&self, count: u64) {
        self.state.lock().counters.failed_renewals += count;
    }

    /// Records a welcome message on the current stream.
    pub(crate) fn record_welcome(&self, address: &Address, has_leader: bool) {
        let mut state = self.state.lock();
        (state.node, state.is_leaderless) = (Some(address.clone()), !has_leader);
    }

    /// Records an error that prevents renewals.
    pub(crate) fn record_error(&self, address: &Address, error: &dyn Display, now: Reading) {
        // A proxy can send an error text of several lines.
        let text = error.to_string().replace(['\r', '\n'], " ");
        let text =
            if text.contains(address.as_str()) { text } else { format!("{address}: {text}") };
        let errors = &mut self.state.lock().errors;
        errors.retain(|(other, ..)| other != address);
        errors.push_front((address.clone(), now, text));
        errors.truncate(ERRORS_MAX);
    }

    /// Records that the background task runs.
    pub(crate) fn record_awake(&self, now: Reading) {
        let mut state = self.state.lock();
        let length = now.holder_elapsed_since(&std::mem::replace(&mut state.awake_at, now));
        if length >= PAUSE_MIN {
            state.pauses.push_front((now, length));
            state.pauses.truncate(PAUSES_MAX);
        }
    }

    /// Describes what has prevented renewals since the request that was sent at `confirmed`.
    pub(crate) fn cause_since(&self, confirmed: &Reading, reason: LostReason) -> Option<Arc<str>> {
        let state = self.state.lock();
        let is_later = |at: &Reading| !at.holder_elapsed_since(confirmed).is_zero();
        let errors = state.errors.iter().filter(|(_, at, _)| is_later(at));
        let errors = Vec::from_iter(errors.map(|(.., text)| text.as_str()));
        let least = if errors.is_empty() { PAUSE_MIN } else { LONG_PAUSE_MIN };
        let recorded = state.pauses.iter().take_while(|(end, _)| is_later(end)).map(|(_, it)| *it);
        // After a pause, the application can run before the background task does.
        let unrecorded = self.clock.read().holder_elapsed_since(&state.awake_at);
        let pauses = recorded.chain([unrecorded]).filter(|length| *length >= least);
        let leaderless = state.node.as_ref().filter(|_| state.is_leaderless && !errors.is_empty());
        let parts = [
            pauses
                .reduce(Duration::saturating_add)
                .map(|sum| format!("this process was paused for {sum:.1?}")),
            leaderless.map(|node| format!("{node} has reported that there is no leader")),
            (!errors.is_empty())
                .then(|| format!("last renewal error: {}", errors.join("; before that: "))),
        ];
        let cause = parts.into_iter().flatten().reduce(|all, part| format!("{all}; {part}"));
        // Timeouts adapt to a slow node, so a lease can also expire before any attempt times out.
        let slow_node = state.node.as_ref().filter(|_| reason == LostReason::ValidityExpired);
        cause
            .or_else(|| Some(format!("the responses from {} were too slow", slow_node?)))
            .map(Arc::from)
    }

    fn index_key(&self, lease: &LeaseLabel, deadline: Moment) -> (Duration, ClaimKey) {
        (deadline.since(&self.started), lease.key)
    }
}

/// Measures one acquire. See [`Monitor::begin_wait`].
pub(crate) struct WaitTimer<'a> {
    monitor: &'a Monitor,
    began: Reading,
}

impl Drop for WaitTimer<'_> {
    fn drop(&mut self) {
        let waited = self.monitor.clock.read().holder_elapsed_since(&self.began);
        let counters = &mut self.monitor.state.lock().counters;
        counters.waiting -= 1;
        counters.wait_time = counters.wait_time.saturating_add(waited);
    }
}
