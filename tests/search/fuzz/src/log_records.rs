//! Records of the log. A record that was read can be written and read again. A node
//! recovers a whole log as a naive replay does, or refuses it if the replay finds a gap. The next
//! start gives the same result.

use leasehold_disk::{DiskId, RecordRef, RecordStream, StreamOptions};
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::fuzz::{self, RecoveredLog};
use leasehold_raft::pb;
use prost::Message;

use crate::input::pieces;

const OPTIONS: StreamOptions = StreamOptions {
    segment_bytes: 40_960,
    step_bytes: 8_192,
    ..StreamOptions::new(DiskId([5; 16]))
};
const RECORDS_MAX: usize = 64;

/// The first byte selects the kind of input: one record, or many records with their lengths in
/// front. Each record begins with its kind.
pub fn check(bytes: &[u8]) {
    match bytes.split_first() {
        Some((mode, body)) if mode % 2 == 0 => single_record(body),
        Some((_, body)) => whole_log(body),
        None => {}
    }
}

fn single_record(body: &[u8]) {
    let Some((kind, payload)) = body.split_first() else { return };
    let Ok(read) = fuzz::log_record(*kind, payload.to_vec().into()) else { return };
    assert_eq!(read.kind, *kind);
    let again = fuzz::log_record(read.kind, read.payload.clone());
    assert_eq!(again.as_ref(), Ok(&read), "the encoding is canonical");
}

fn whole_log(body: &[u8]) {
    let disk = FakeDisk::new(1);
    let records: Vec<(u8, &[u8])> = pieces(body)
        .filter_map(|piece| piece.split_first().map(|(kind, payload)| (*kind, payload)))
        .filter(|(kind, _)| *kind <= RecordStream::KIND_MAX)
        .take(RECORDS_MAX)
        .collect();
    let (mut stream, _, _) = RecordStream::open(disk.mount(), OPTIONS).expect("an empty disk");
    for group in records.chunks(4) {
        let group: Vec<RecordRef<'_>> =
            group.iter().map(|(kind, payload)| RecordRef { kind: *kind, payload }).collect();
        stream.append_group(&group, Vec::new, false).expect("no fault is injected");
    }
    drop(stream);
    let read: Option<Vec<ParsedRecord>> =
        records.iter().map(|(kind, payload)| ParsedRecord::new(*kind, payload)).collect();
    let expected = read.and_then(|records| replay(&records));
    let found = fuzz::recover(disk.mount(), OPTIONS);
    assert_eq!(found.as_ref().ok().map(LogSummary::of), expected, "{found:?}");
    assert_eq!(fuzz::recover(disk.mount(), OPTIONS), found, "the same at the next start");
}

/// The parts of a record that a replay needs.
enum ParsedRecord {
    Vote(pb::Vote),
    Entry((u64, u64)),
    TruncatedAfter(Option<(u64, u64)>),
    Purged((u64, u64)),
    Committed(Option<(u64, u64)>),
}

impl ParsedRecord {
    fn new(kind: u8, payload: &[u8]) -> Option<Self> {
        fuzz::log_record(kind, payload.to_vec().into()).ok()?;
        let id = |id: pb::LogId| (id.term, id.index);
        let optional = || pb::Matched::decode(payload).ok().map(|it| it.log_id.map(id));
        match kind {
            1 => pb::Vote::decode(payload).ok().map(Self::Vote),
            2 => pb::Entry::decode(payload).ok()?.log_id.map(id).map(Self::Entry),
            3 => optional().map(Self::TruncatedAfter),
            4 => pb::LogId::decode(payload).ok().map(id).map(Self::Purged),
            _ => optional().map(Self::Committed),
        }
    }
}

/// The parts of a log that are compared.
#[derive(Debug, Default, PartialEq)]
struct LogSummary {
    vote: Option<(u64, u64, bool)>,
    committed: Option<(u64, u64)>,
    purged: Option<(u64, u64)>,
    entries: Vec<(u64, u64)>,
}

impl LogSummary {
    fn of(log: &RecoveredLog) -> Self {
        let id = |id: &pb::LogId| (id.term, id.index);
        Self {
            vote: log.vote.as_ref().map(|vote| (vote.term, vote.node_id, vote.committed)),
            committed: log.committed.as_ref().map(id),
            purged: log.purged.as_ref().map(id),
            entries: log.entries.iter().filter_map(|entry| entry.log_id.as_ref().map(id)).collect(),
        }
    }
}

/// Replays the records in a naive way. Returns `None` if there is a gap.
fn replay(records: &[ParsedRecord]) -> Option<LogSummary> {
    let mut log = LogSummary::default();
    for record in records {
        match record {
            ParsedRecord::Vote(vote) => log.vote = Some((vote.term, vote.node_id, vote.committed)),
            ParsedRecord::Entry(id) => {
                let follows =
                    log.entries.last().is_none_or(|last| last.1.checked_add(1) == Some(id.1));
                if !follows {
                    return None;
                }
                log.entries.push(*id);
            }
            ParsedRecord::TruncatedAfter(last) => {
                log.entries.retain(|id| last.is_some_and(|last| id.1 <= last.1));
            }
            ParsedRecord::Purged(upto) => {
                log.entries.retain(|id| id.1 > upto.1);
                log.purged = log.purged.max(Some(*upto));
            }
            ParsedRecord::Committed(upto) => log.committed = log.committed.max(*upto),
        }
    }
    let next = log.purged.map_or(Some(0), |purged| purged.1.checked_add(1));
    let first = log.entries.first().map(|id| id.1);
    (first.is_none() || first == next).then_some(log)
}
