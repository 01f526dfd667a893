//! This node's history: one record for each ended lease, and the leaders that the node has known.
//!
//! The history is not replicated, and is used only for diagnostics. Each node derives it from the
//! events that it applies. Records have lease times, which the [`calendar`] converts for a
//! response.
//!
//! All other times are measured on `CLOCK_BOOTTIME`, anchored to the wall clock at startup. If the
//! wall clock has been stepped since then, a response adds that step. So correcting the clock also
//! corrects past timestamps.

mod calendar;
mod file;
mod query;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::admin::v1::{self as pb, ClaimState};
use leasehold_host::{INCIDENT, Monitor};
use leasehold_limits::{FairLog, LogRecord};
use leasehold_raft::{AppliedBatch, Change, Member};
use leasehold_types::{
    EndReason, Event, EventKind, FencingToken, LeaseKind, LeaseTime, RequestId, Revision,
};
use parking_lot::{Mutex, MutexGuard};

use calendar::Calendar;

/// The capacity of each auxiliary list: leaders, gaps, late renewals and so on.
const AUXILIARY_ITEMS_MAX: usize = 1_000;
/// Shorter pauses and latencies cannot explain a lost lease, so they are not recorded.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const LATENCY_MIN: Duration = Duration::from_millis(250);
/// The time in which a follower usually notices that its leader is gone.
const LEADER_LOSS_DETECTION_MS: u64 = 2_000;
/// In addition to `history_records_max` released and abandoned leases, the history keeps
/// `history_records_max / LOST_LEASES_DIVISOR` expired, revoked and force-released leases.
const LOST_LEASES_DIVISOR: usize = 20;

/// A lease that has ended.
#[derive(Clone, Debug)]
struct Record {
    names: Names,
    token: FencingToken,
    kind: LeaseKind,
    slot: Option<u32>,
    state: ClaimState,
    granted: LeaseTime,
    renewed: LeaseTime,
    ended: LeaseTime,
    ttl_ms: u32,
    lock_delay_ms: u32,
    late_renewal_ms: u32,
    is_revoked: bool,
}

/// The resource, the holder and the principal, in one allocation. They are copied, because the
/// originals would pin their heap pages and cause fragmentation.
#[derive(Clone, Debug)]
struct Names {
    all: Box<str>,
    /// Where the holder and the principal begin.
    starts: [u32; 2],
}

impl Names {
    fn new(resource: &str, holder: &str, principal: &str) -> Self {
        let starts = [resource.len(), resource.len() + holder.len()].map(|at| at as u32);
        Self { all: [resource, holder, principal].concat().into(), starts }
    }

    fn resource(&self) -> &str {
        &self.all[..self.starts[0] as usize]
    }

    fn holder(&self) -> &str {
        &self.all[self.starts[0] as usize..self.starts[1] as usize]
    }

    fn principal(&self) -> &str {
        &self.all[self.starts[1] as usize..]
    }
}

/// How a lease has ended. `None` for other events.
pub(crate) fn end_of_lease(event: &Event) -> Option<(FencingToken, ClaimState)> {
    let EventKind::Ended { token: Some(token), why } = event.kind else { return None };
    let state = match why {
        EndReason::Forced => ClaimState::Forced,
        _ if event.details.was_abandoned => ClaimState::Abandoned,
        EndReason::Released | EndReason::Cancelled => ClaimState::Released,
        EndReason::Expired | EndReason::WaitOver => ClaimState::Expired,
    };
    Some((token, state))
}

impl LogRecord for Record {
    fn principal(&self) -> &str {
        self.names.principal()
    }

    fn resource(&self) -> &str {
        self.names.resource()
    }

    fn time_ms(&self) -> u64 {
        self.ended.0
    }
}

#[derive(Debug, Default)]
struct State {
    calendar: Calendar,
    /// Two rings per resource group: one for released leases, and one for all others.
    rings: Vec<FairLog<Record>>,
    /// The revision and lease time up to which the history is complete, except for the ranges in
    /// `missing`.
    reached: (Revision, LeaseTime),
    /// The lease time of the cluster's first batch, if the history begins with that batch. Zero
    /// after a restart.
    first: Option<LeaseTime>,
    /// The ranges of lease time whose events this node has missed, for example because it installed
    /// a snapshot.
    missing: VecDeque<(LeaseTime, LeaseTime)>,
    /// Periods in which this node was paused, down, or still without a leader after a restart. An
    /// ongoing period ends at `u64::MAX`.
    downtimes: VecDeque<pb::Gap>,
    /// The period of each known leader. The current leader's period ends at `u64::MAX`.
    leaders: VecDeque<pb::LeaderSpan>,
    forced: VecDeque<pb::ForcedRelease>,
    slow: VecDeque<pb::SlowSpan>,
    /// Live leases that were renewed late. Each has the lease time of its last late renewal, and
    /// how long the lease had then gone without a renewal, in ms.
    late: BTreeMap<RequestId, (LeaseTime, u64)>,
}

/// The history of one node. The hub writes it, and request handlers read it in small chunks.
#[derive(Debug)]
pub(crate) struct History {
    monitor: Arc<Monitor>,
    /// The wall-clock time at the start, minus `CLOCK_BOOTTIME` at the start.
    epoch_ms: i64,
    started_ms: u64,
    state: Mutex<State>,
}

impl History {
    pub(crate) fn new(monitor: Arc<Monitor>, records_max: usize) -> Self {
        let (started_ms, groups) =
            (monitor.clock.wall_clock_ms(), monitor.prefixes.labels().count());
        let epoch_ms = started_ms as i64 - monitor.clock.read().boot.as_millis() as i64;
        let sizes = [records_max, records_max.div_ceil(LOST_LEASES_DIVISOR)]
            .map(|all| all.div_ceil(groups));
        let rings = sizes.repeat(groups).into_iter().map(FairLog::new).collect();
        let downtimes = [pb::Gap { from_ms: 0, to_ms: u64::MAX, leases_missing: false }].into();
        let state = Mutex::new(State { rings, downtimes, ..State::default() });
        Self { monitor, epoch_ms, started_ms, state }
    }

    fn now_ms(&self) -> u64 {
        (self.monitor.clock.read().boot.as_millis() as u64).saturating_add_signed(self.epoch_ms)
    }

    /// Records a change. If `lost_until` is set, the hub has missed changes up to that revision.
    pub(crate) fn on_change(&self, change: &Change, lost_until: Option<Revision>) {
        match change {
            Change::SnapshotInstalled { revision, at, .. } => self.on_gap(*revision, *at),
            Change::Batch(batch) => {
                lost_until.inspect(|revision| self.on_gap(*revision, batch.at));
                self.on_batch(batch);
            }
        }
    }

    /// Records a batch, unless the history saved before the restart already contains it.
    fn on_batch(&self, batch: &AppliedBatch) {
        let (now_ms, state) = (self.now_ms(), &mut *self.state.lock());
        if batch.revision <= state.reached.0 {
            return;
        }
        if state.reached.1 == LeaseTime(0) {
            state.first.get_or_insert(batch.at);
        }
        state.reached = (batch.revision, batch.at);
        state.calendar.note(batch.at, now_ms);
        for (request, silence_ms) in &batch.renewals.late {
            if state.late.len() == AUXILIARY_ITEMS_MAX {
                state.late.pop_first();
            }
            state.late.insert(*request, (batch.at, *silence_ms));
        }
        for event in &batch.events {
            let Some((token, end)) = end_of_lease(event) else { continue };
            let before = |ms: u64| LeaseTime(event.at.0.saturating_sub(ms));
            let late = if state.late.is_empty() { None } else { state.late.remove(&event.request) };
            let late = late.filter(|(at, _)| *at > before(event.details.ttl_ms.into()));
            let record = Record {
                names: Names::new(
                    event.resource.as_str(),
                    event.holder.as_str(),
                    event.principal.as_str(),
                ),
                token,
                kind: event.lease_kind,
                slot: event.slot,
                state: end,
                granted: before(event.details.lasted_ms.unwrap_or(0)),
                renewed: before(event.details.unrenewed_ms.into()),
                ended: event.at,
                ttl_ms: event.details.ttl_ms,
                lock_delay_ms: event.details.lock_delay_ms,
                late_renewal_ms: late.map_or(0, |(_, silence_ms)| silence_ms as u32),
                is_revoked: event.details.was_revoked,
            };
            if record.is_incident() {
                self.log(&record, batch.is_proposed_here);
            }
            self.add(state, record);
        }
    }

    /// Every node logs a lost lease, because the leader can crash before it has logged the loss.
    /// Only the line with `leader` set is sure to have the correct timestamp, because other nodes
    /// may apply the Raft entry much later.
    fn log(&self, record: &Record, leader: bool) {
        let (Record { names, ttl_ms, .. }, token) = (record, record.token.get());
        let (resource, holder) = (names.resource(), names.holder());
        let principal = Some(names.principal()).filter(|it| !it.is_empty());
        let prefixes = &self.monitor.prefixes;
        let prefix = prefixes.labels().nth(prefixes.group_of(resource));
        let how = match record.state {
            ClaimState::Forced => "was released by force",
            _ if record.is_revoked => "ended after its revocation",
            _ => "expired",
        };
        tracing::info!(
            name: INCIDENT, target: "audit", %resource, %holder, principal, token, ttl_ms, prefix,
            leader, "a lease {how}"
        );
    }

    #[inline]
    fn add(&self, state: &mut State, record: Record) {
        let group = self.monitor.prefixes.group_of(record.names.resource());
        state.rings[2 * group + usize::from(record.is_incident())].push(record);
    }

    /// Records a gap: this node will never receive the missing events up to this revision.
    fn on_gap(&self, revision: Revision, at: LeaseTime) {
        let (now_ms, state) = (self.now_ms(), &mut *self.state.lock());
        if revision > state.reached.0 {
            push_bounded(&mut state.missing, (state.reached.1, at));
            state.reached = (revision, at);
            state.calendar.note(at, now_ms);
        }
    }

    /// Records a leader change, or the loss of the leader.
    pub(crate) fn on_leader(&self, leader: Option<&Member>, term: u64) {
        let (now_ms, State { leaders, downtimes, .. }) = (self.now_ms(), &mut *self.state.lock());
        // After a pause, `on_pause` assumes that the leader is unchanged. Drop that span if the
        // leader changes right afterwards, because the node was only slow to notice the change.
        let last_two = leaders.iter().rev().zip(leaders.iter().rev().skip(1)).next();
        let is_resumed = last_two.is_some_and(|(last, before)| {
            last.term == before.term
                && last.to_ms == u64::MAX
                && now_ms < last.from_ms + LEADER_LOSS_DETECTION_MS
        });
        if is_resumed {
            leaders.pop_back();
        }
        if let Some(last) = leaders.back_mut() {
            last.to_ms = last.to_ms.min(now_ms);
        }
        if let Some(name) = leader.map(|leader| leader.name.to_string()) {
            push_bounded(leaders, pb::LeaderSpan { name, term, from_ms: now_ms, to_ms: u64::MAX });
            downtimes.iter_mut().for_each(|gap| gap.to_ms = gap.to_ms.min(now_ms));
        }
    }

    /// Records a pause of this process, which has just ended. The pause counts as time without a
    /// known leader.
    pub(crate) fn on_pause(&self, lasted: Duration) {
        if lasted < PAUSE_MIN {
            return;
        }
        let (to_ms, State { leaders, downtimes, .. }) = (self.now_ms(), &mut *self.state.lock());
        let from_ms = to_ms.saturating_sub(lasted.as_millis() as u64);
        push_bounded(downtimes, pb::Gap { from_ms, to_ms, leases_missing: false });
        if let Some(span) = leaders.iter_mut().rfind(|span| span.from_ms < from_ms) {
            let rest = pb::LeaderSpan { from_ms: to_ms, ..span.clone() };
            span.to_ms = span.to_ms.min(from_ms);
            if rest.to_ms == u64::MAX {
                push_bounded(leaders, rest);
            }
        }
    }

    /// Records the current quorum latency: one fsync plus one round trip.
    pub(crate) fn on_latency(&self, latency: Duration) {
        if latency < LATENCY_MIN {
            return;
        }
        let (to_ms, latency_ms) = (self.now_ms(), latency.as_millis() as u64);
        let (from_ms, slow) = (to_ms.saturating_sub(latency_ms), &mut self.state.lock().slow);
        // Spans are kept short, so that one latency spike does not mark a whole day as slow.
        let continues = |last: &&mut pb::SlowSpan| {
            last.to_ms + 1_000 > from_ms && last.from_ms + 60_000 > to_ms
        };
        match slow.back_mut().filter(continues) {
            Some(last) => (last.to_ms, last.latency_ms) = (to_ms, last.latency_ms.max(latency_ms)),
            None => push_bounded(slow, pb::SlowSpan { from_ms, to_ms, latency_ms }),
        }
    }

    /// Records the reason for a revocation or a forced release, because the Raft log lacks it.
    pub(crate) fn on_intervention(&self, forced: pb::ForcedRelease) {
        push_bounded(&mut self.state.lock().forced, forced);
    }

    /// Locks the history, and returns a view that converts its timestamps to Unix time.
    pub(crate) fn view(&self) -> View<'_> {
        let (steady_ms, now_ms) = (self.now_ms(), self.monitor.clock.wall_clock_ms());
        // Ignores tiny steps, which come from rounding.
        let step_ms = Some(now_ms as i64 - steady_ms as i64).filter(|step| step.abs() > 10);
        let (state, started_ms) = (self.state.lock(), self.started_ms);
        View { state, started_ms, now_ms: steady_ms, step_ms: step_ms.unwrap_or(0) }
    }
}

/// The locked history, with the current wall-clock time.
pub(crate) struct View<'a> {
    state: MutexGuard<'a, State>,
    started_ms: u64,
    now_ms: u64,
    /// How far the wall clock has been stepped since startup.
    step_ms: i64,
}

impl View<'_> {
    /// The Unix time in milliseconds at this lease time.
    pub(crate) fn time_of(&self, at: LeaseTime) -> u64 {
        let time_ms = self.state.calendar.time_of(at).unwrap_or(self.started_ms);
        time_ms.saturating_add_signed(self.step_ms)
    }

    /// Converts an internal timestamp to Unix time, capped at now.
    fn to_unix_ms(&self, time_ms: u64) -> u64 {
        time_ms.min(self.now_ms).saturating_add_signed(self.step_ms)
    }

    fn downtimes(&self) -> impl Iterator<Item = pb::Gap> {
        let convert = |gap: &pb::Gap| pb::Gap {
            from_ms: self.to_unix_ms(gap.from_ms),
            to_ms: self.to_unix_ms(gap.to_ms),
            leases_missing: false,
        };
        // Omit downtimes before the cluster's first batch, because no event was missed in them.
        let State { first, reached, downtimes, .. } = &*self.state;
        let unknown = if reached.1 == LeaseTime(0) { u64::MAX } else { 0 };
        let first_ms = first.map_or(unknown, |at| self.time_of(at) + calendar::JITTER_MS as u64);
        downtimes.iter().map(convert).filter(move |gap| gap.to_ms > first_ms)
    }

    fn slow_spans(&self) -> impl Iterator<Item = pb::SlowSpan> {
        self.state.slow.iter().map(|span| pb::SlowSpan {
            from_ms: self.to_unix_ms(span.from_ms),
            to_ms: self.to_unix_ms(span.to_ms),
            ..*span
        })
    }

    fn leaders(&self) -> impl Iterator<Item = pb::LeaderSpan> {
        self.state.leaders.iter().map(|span| {
            let (from_ms, to_ms) = (self.to_unix_ms(span.from_ms), self.to_unix_ms(span.to_ms));
            pb::LeaderSpan { from_ms, to_ms, ..span.clone() }
        })
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T) {
    queue.push_back(item);
    queue.drain(..queue.len().saturating_sub(AUXILIARY_ITEMS_MAX));
}

impl Record {
    /// Whether the lease ended against its holder's will.
    fn is_incident(&self) -> bool {
        !matches!(self.state, ClaimState::Released | ClaimState::Abandoned) || self.is_revoked
    }

    fn to_wire(&self, time_of: impl Fn(LeaseTime) -> u64) -> pb::ClaimRecord {
        let (kind, slots) = leasehold_api::kind_to_wire(self.kind);
        pb::ClaimRecord {
            resource: self.names.resource().to_owned(),
            holder: self.names.holder().to_owned(),
            principal: self.names.principal().to_owned(),
            token: self.token.get(),
            kind,
            slot: self.slot,
            slots,
            state: self.state.into(),
            since_ms: time_of(self.granted),
            renewed_ms: time_of(self.renewed),
            end_ms: time_of(self.ended),
            ttl_ms: self.ttl_ms.into(),
            lock_delay_ms: self.lock_delay_ms.into(),
            late_renewal_ms: self.late_renewal_ms.into(),
            note: String::new(),
            is_revoked: self.is_revoked,
            is_disconnected: false,
        }
    }
}
