//! The log in memory: all entries that are on disk or are being written.

use std::collections::VecDeque;
use std::ops::{Bound, RangeBounds};

use openraft::LogIdOptionExt;
use openraft::entry::{EntryPayload, RaftEntry};

use crate::library::types::{Entry, LogId, Vote};

/// The log. There is no gap between its entries, nor between the purged part and the first entry.
#[derive(Debug, Default)]
pub(crate) struct MemoryLog {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    purged: Option<LogId>,
    entries: VecDeque<Entry>,
    bytes: u64,
}

/// The error for an entry that would leave a gap in the log indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("found entry {found} instead of entry {expected}")]
pub(crate) struct IndexGap {
    pub(crate) expected: u64,
    pub(crate) found: u64,
}

impl MemoryLog {
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.purged
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.entries.back().map(|entry| entry.log_id).or(self.purged)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Approximate size of the entries.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The index up to which entries must be purged, so that at most `bytes` remain.
    pub(crate) fn purge_index_for(&self, bytes: u64) -> Option<u64> {
        let mut sum = 0;
        let is_beyond = |entry: &&Entry| {
            sum += entry_bytes(entry);
            sum > bytes
        };
        self.entries.iter().rfind(is_beyond).map(RaftEntry::index)
    }

    /// Index of the first entry. If there is no entry, the index that the next one will get.
    pub(crate) fn first_index(&self) -> u64 {
        self.entries.front().map_or_else(|| self.purged.next_index(), RaftEntry::index)
    }

    /// Appends an entry. Its index must follow the last one, unless the log never had an entry.
    pub(crate) fn append(&mut self, entry: Entry) -> Result<(), IndexGap> {
        if let Some(last) = self.last()
            && entry.log_id.index != last.index + 1
        {
            return Err(IndexGap { expected: last.index + 1, found: entry.log_id.index });
        }
        self.push(entry);
        Ok(())
    }

    /// Appends an entry with any index to an empty log. Recovery needs this, because the purge
    /// record that explains a gap before the entry may come later in the stream.
    pub(crate) fn append_first(&mut self, entry: Entry) {
        debug_assert!(self.entries.is_empty());
        self.push(entry);
    }

    fn push(&mut self, entry: Entry) {
        self.bytes += entry_bytes(&entry);
        self.entries.push_back(entry);
    }

    pub(crate) fn truncate_after(&mut self, last: Option<LogId>) {
        let keep_below = last.next_index();
        while self.entries.back().is_some_and(|entry| entry.log_id.index >= keep_below) {
            self.bytes -= self.entries.pop_back().map_or(0, |entry| entry_bytes(&entry));
        }
    }

    /// Removes everything up to and including `upto`, which may lie beyond the end.
    pub(crate) fn purge(&mut self, upto: LogId) {
        while self.entries.front().is_some_and(|entry| entry.log_id.index <= upto.index) {
            self.bytes -= self.entries.pop_front().map_or(0, |entry| entry_bytes(&entry));
        }
        self.entries.shrink_to(2 * self.entries.len());
        self.purged = self.purged.max(Some(upto));
    }

    /// The entries of `range` that are in the log.
    pub(crate) fn range(&self, range: impl RangeBounds<u64>) -> impl Iterator<Item = &Entry> {
        let first = self.first_index();
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let place = |index: u64| {
            usize::try_from(index.saturating_sub(first))
                .unwrap_or(usize::MAX)
                .min(self.entries.len())
        };
        let (start, end) = (place(start), place(end));
        self.entries.range(start..end.max(start))
    }

    /// The first entries of `start..end`: as many as fit in `bytes_max`, but at least one. Returns
    /// no entry if the one at `start` was purged, because the caller expects that entry first.
    pub(crate) fn read_limited(&self, start: u64, end: u64, bytes_max: u64) -> Vec<Entry> {
        if start < self.first_index() {
            return Vec::new();
        }
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let first = bytes == 0;
            bytes += entry_bytes(entry);
            first || bytes <= bytes_max
        };
        self.range(start..end).take_while(fits).cloned().collect()
    }
}

/// Approximate size of an entry in bytes.
pub(crate) fn entry_bytes(entry: &Entry) -> u64 {
    const FRAME: u64 = 64;
    let payload = match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(data) => data.bytes.len() as u64,
        EntryPayload::Membership(members) => members.nodes().count() as u64 * 128,
    };
    FRAME + payload
}

#[cfg(test)]
pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(crate::library::types::Leadership::new(term), index)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::library::types::LogData;

    fn entry(index: u64) -> Entry {
        let data = LogData::new(Bytes::from(vec![0; 36]));
        Entry { log_id: log_id(1, index), payload: EntryPayload::Normal(data) }
    }

    fn log_of(indexes: std::ops::Range<u64>) -> MemoryLog {
        let mut log = MemoryLog::default();
        for index in indexes {
            log.append(entry(index)).expect("consecutive");
        }
        log
    }

    fn indexes(log: &MemoryLog, range: impl RangeBounds<u64>) -> Vec<u64> {
        log.range(range).map(RaftEntry::index).collect()
    }

    #[test]
    fn an_index_gap_is_refused() {
        let mut log = log_of(0..3);
        assert_eq!(log.append(entry(4)), Err(IndexGap { expected: 3, found: 4 }));
        assert_eq!(log.append(entry(2)), Err(IndexGap { expected: 3, found: 2 }));
    }

    #[test]
    fn a_range_is_clamped_to_the_log() {
        let mut log = log_of(0..10);
        log.purge(log_id(1, 3));
        assert_eq!(indexes(&log, ..), vec![4, 5, 6, 7, 8, 9]);
        assert_eq!(indexes(&log, 0..6), vec![4, 5]);
        assert_eq!(indexes(&log, 8..=20), vec![8, 9]);
        assert_eq!(indexes(&log, 20..30), Vec::<u64>::new());
        assert_eq!(indexes(&log, 0..2), Vec::<u64>::new());
    }

    #[test]
    fn truncation_and_purge_update_the_first_and_last_index() {
        let mut log = log_of(0..10);
        log.truncate_after(Some(log_id(1, 6)));
        assert_eq!((log.last(), log.first_index()), (Some(log_id(1, 6)), 0));
        log.purge(log_id(1, 6));
        assert_eq!((log.last(), log.first_index()), (Some(log_id(1, 6)), 7));
        log.purge(log_id(1, 20));
        assert_eq!((log.last(), log.first_index()), (Some(log_id(1, 20)), 21));
        log.append(entry(21)).expect("follows what was purged");
        log.truncate_after(None);
        assert_eq!((log.last(), log.bytes()), (Some(log_id(1, 20)), 0));
    }

    #[test]
    fn a_read_from_a_purged_index_returns_nothing() {
        let mut log = log_of(0..10);
        log.purge(log_id(1, 3));
        assert_eq!(log.read_limited(2, 10, 10_000), Vec::new());
        assert_eq!(log.read_limited(4, 10, 10_000).len(), 6);
    }

    #[test]
    fn read_limited_respects_the_byte_limit_but_returns_at_least_one_entry() {
        let log = log_of(0..10);
        assert_eq!(log.read_limited(2, 10, 250).len(), 2);
        assert_eq!(log.read_limited(2, 10, 1).len(), 1);
        assert_eq!(log.read_limited(2, 10, 10_000).len(), 8);
    }

    #[test]
    fn a_purge_by_size_keeps_the_newest_entries_that_fit() {
        let mut log = MemoryLog::default();
        (1..=5).for_each(|index| log.append(entry(index)).expect("it follows"));
        assert_eq!(
            [0, 200, 299, 500].map(|bytes| log.purge_index_for(bytes)),
            [Some(5), Some(3), Some(3), None]
        );
    }
}
