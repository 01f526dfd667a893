//! Converts lease time to the wall-clock time for display.
//!
//! Lease time pauses without a leader, so no single offset converts it. The calendar has a list of
//! offsets, each for a range of lease time. The offsets are derived from batch arrival times.
//!
//! A batch can arrive late, as in a replay, but never early. So if a later batch has a smaller
//! offset, that offset replaces the earlier ones.

use std::collections::VecDeque;

use leasehold_types::LeaseTime;

/// Offsets that differ by less than this share a range.
pub(super) const JITTER_MS: i64 = 100;
/// A range stays open for new batches this long. After that, only large errors in its offset are
/// corrected, because otherwise a leader with a fast clock would shift all past timestamps.
const OPEN_MS: u64 = 60_000;
/// Maximum number of ranges, enough for 45 days. Above it, the oldest range is dropped.
const RANGES_MAX: usize = 1 << 16;

/// A range of lease time with one offset. It starts where the previous range ends.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Range {
    /// The last lease time of the range.
    #[prost(uint64, tag = 1)]
    until: u64,
    /// The wall-clock time minus the lease time, in milliseconds.
    #[prost(int64, tag = 2)]
    pub(super) offset_ms: i64,
    /// When the range's first batch arrived. Not persisted.
    #[prost(uint64, tag = 3)]
    pub(super) opened_ms: u64,
}

/// The ranges, oldest first.
#[derive(Debug, Default)]
pub(super) struct Calendar(pub(super) VecDeque<Range>);

impl Calendar {
    /// Records that the batch with this timestamp has arrived now.
    pub(super) fn note(&mut self, LeaseTime(until): LeaseTime, now_ms: u64) {
        let mut new = Range { until, offset_ms: now_ms as i64 - until as i64, opened_ms: now_ms };
        while let Some(last) = self.0.back() {
            let drift_ms = 1_000 + until.saturating_sub(last.until) as i64 / 50;
            if now_ms < last.opened_ms + OPEN_MS && new.offset_ms < last.offset_ms + JITTER_MS {
                new.offset_ms = new.offset_ms.min(last.offset_ms);
                new.opened_ms = last.opened_ms;
            } else if last.offset_ms <= new.offset_ms + drift_ms {
                break;
            }
            self.0.pop_back();
        }
        self.0.push_back(new);
        if self.0.len() > RANGES_MAX {
            self.0.pop_front();
        }
    }

    /// The wall-clock time at this lease time. `None` before the first batch.
    pub(super) fn time_of(&self, LeaseTime(at): LeaseTime) -> Option<u64> {
        let range = self.0.get(self.0.partition_point(|range| range.until < at)).or(self.0.back());
        range.map(|range| at.saturating_add_signed(range.offset_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_800_000_000_000;

    /// Builds a calendar with one batch per second of lease time. `arrival` maps a batch's
    /// timestamp to its arrival time, counted from noon.
    fn calendar(seconds: u64, arrival: impl Fn(u64) -> u64) -> impl Fn(u64) -> u64 {
        let mut calendar = Calendar::default();
        (0..=seconds * 1_000)
            .step_by(1_000)
            .for_each(|at| calendar.note(LeaseTime(at), NOON + arrival(at)));
        move |at| calendar.time_of(LeaseTime(at)).unwrap() - NOON
    }

    #[test]
    fn a_leaderless_period_shifts_only_later_event_timestamps() {
        let time_of = calendar(300, |at| if at <= 100_000 { at } else { at + 3_600_000 });
        assert_eq!([5_000, 100_000, 101_000].map(time_of), [5_000, 100_000, 3_701_000]);
    }

    #[test]
    fn replayed_batches_get_their_original_timestamps() {
        let time_of = calendar(3_600, |at| 3_600_000 + at / 10_000);
        assert_eq!([0, 1_000_000].map(time_of), [360, 1_000_360]);
    }

    #[test]
    fn a_live_batch_corrects_replayed_timestamps_even_after_a_long_idle_period() {
        let mut calendar = Calendar::default();
        calendar.note(LeaseTime(1_000), NOON + 3_600_000);
        calendar.note(LeaseTime(7_200_000), NOON + 7_200_000);
        assert_eq!(calendar.time_of(LeaseTime(1_000)), Some(NOON + 1_000));
    }

    #[test]
    fn a_fast_leader_clock_does_not_shift_past_timestamps() {
        let time_of = calendar(86_400, |at| 1_000_000 + at - at / 100);
        assert!(time_of(0).abs_diff(1_000_000) < 1_000, "{}", time_of(0));
    }
}
