//! Recovers the log from disk when a node starts.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_disk::{
    ADVICE, Disk, DiskId, GroupPosition, OpenError, OpenReport, OwnedRecord, Record, RecordStream,
    StreamOptions,
};
use openraft::LogIdOptionExt;

use super::memory::{IndexGap, MemoryLog};
use super::record::{BadRecord, LogRecord};
use crate::library::types::{LogId, Vote};
use crate::library::wire::MAY_BE_NEWER;

/// A recovered log, and the stream to which new records are appended.
#[derive(Debug)]
pub(crate) struct OpenLog {
    pub(crate) memory: MemoryLog,
    pub(crate) stream: RecordStream,
    pub(crate) segments: Segments,
    pub(crate) report: OpenReport,
}

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum RecoverError {
    #[error(transparent)]
    Stream(#[from] OpenError),
    /// A record has a valid checksum, but cannot be decoded.
    #[error(
        "the log cannot be read in segment {}, byte {}: {record}; {MAY_BE_NEWER}, {ADVICE}",
        .position.segment, .position.offset
    )]
    Record {
        /// The start of the record's group.
        position: GroupPosition,
        #[source]
        record: BadRecord,
    },
    #[error("the log has a gap in or before segment {}: {gap}; {ADVICE}", .position.segment)]
    Gap {
        /// Where the gap was noticed.
        position: GroupPosition,
        #[source]
        gap: IndexGap,
    },
}

pub(crate) fn recover(
    disk: Arc<dyn Disk>,
    options: StreamOptions,
) -> Result<OpenLog, RecoverError> {
    let (memory, segments, (stream, report)) =
        replay(|visit| RecordStream::replay(disk, options, visit))?;
    Ok(OpenLog { memory, stream, segments, report })
}

/// Reads the log of a stopped node without changing its disk.
pub(crate) fn read(disk: &dyn Disk, disk_id: DiskId) -> Result<MemoryLog, RecoverError> {
    Ok(replay(|visit| RecordStream::read(disk, disk_id, visit))?.0)
}

/// Replays the records. Some records appear twice, because every segment starts with a summary of
/// the older ones. There may be a gap before the first entry until the purge record that explains
/// it is read.
///
/// Each record is replayed as soon as `read` finds it, so that purged entries do not pile up.
fn replay<T>(
    read: impl FnOnce(&mut dyn FnMut(Record)) -> Result<T, OpenError>,
) -> Result<(MemoryLog, Segments, T), RecoverError> {
    let mut memory = MemoryLog::default();
    let mut segments = Segments::default();
    let mut position = GroupPosition { segment: 0, offset: 0 };
    let mut apply = |record: Record| {
        position = record.position;
        let decoded = LogRecord::decode(record.kind, record.payload)
            .map_err(|record| RecoverError::Record { position, record })?;
        segments.add(position, [&decoded]);
        replay_one(&mut memory, decoded).map_err(|gap| RecoverError::Gap { position, gap })
    };
    let mut replayed = Ok(());
    let output = read(&mut |record| {
        if replayed.is_ok() {
            replayed = apply(record);
        }
    })?;
    replayed?;
    let (expected, found) = (memory.purged().next_index(), memory.first_index());
    if expected != found {
        return Err(RecoverError::Gap { position, gap: IndexGap { expected, found } });
    }
    Ok((memory, segments, output))
}

fn replay_one(memory: &mut MemoryLog, record: LogRecord) -> Result<(), IndexGap> {
    match record {
        LogRecord::Vote(vote) => memory.vote = Some(vote),
        LogRecord::Entry(entry) if memory.is_empty() => memory.append_first(entry),
        LogRecord::Entry(entry) => memory.append(entry)?,
        LogRecord::TruncatedAfter(last) => memory.truncate_after(last),
        LogRecord::Purged(upto) => memory.purge(upto),
        LogRecord::Committed(upto) => memory.committed = memory.committed.max(upto),
    }
    Ok(())
}

/// The largest entry index in each segment. It shows which segments can be deleted after a purge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Segments {
    /// Keys are segment numbers. Values are a position in the segment, and the segment's largest
    /// entry index.
    by_number: BTreeMap<u64, (GroupPosition, u64)>,
}

impl Segments {
    pub(crate) fn add<'a>(
        &mut self,
        position: GroupPosition,
        records: impl IntoIterator<Item = &'a LogRecord>,
    ) {
        let indexes = records.into_iter().filter_map(|record| match record {
            LogRecord::Entry(entry) => Some(entry.log_id.index),
            _ => None,
        });
        if let Some(largest) = indexes.max() {
            let known = self.by_number.entry(position.segment).or_insert((position, largest));
            known.1 = known.1.max(largest);
        }
    }

    /// Records a purge up to `index`, and returns a position in the oldest segment that is still
    /// needed. `None` if no segment has an entry after `index`.
    pub(crate) fn purge(&mut self, index: u64) -> Option<GroupPosition> {
        self.by_number.retain(|_, (_, largest)| *largest > index);
        self.by_number.values().next().map(|(position, _)| *position)
    }
}

impl MemoryLog {
    pub(crate) fn summary(&self) -> Summary {
        Summary { vote: self.vote, purged: self.purged(), committed: self.committed }
    }
}

/// The newest vote, purge point and commit index. Each new segment starts with them, so that the
/// older segments can be deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogId>,
    pub(crate) committed: Option<LogId>,
}

impl Summary {
    pub(crate) fn add(&mut self, record: &LogRecord) {
        match record {
            LogRecord::Vote(vote) => self.vote = Some(*vote),
            LogRecord::Purged(upto) => self.purged = Some(*upto),
            LogRecord::Committed(upto) => self.committed = *upto,
            LogRecord::Entry(_) | LogRecord::TruncatedAfter(_) => {}
        }
    }

    pub(crate) fn records(&self) -> Vec<OwnedRecord> {
        let vote = self.vote.map(LogRecord::Vote);
        let purged = self.purged.map(LogRecord::Purged);
        let committed = self.committed.map(|upto| LogRecord::Committed(Some(upto)));
        [vote, purged, committed].into_iter().flatten().map(|record| record.encode()).collect()
    }
}
