//! The log's records on disk. Each has a kind and one message of `peer.proto`. The numbers of the
//! kinds must never change, because old logs must stay readable.

use bytes::Bytes;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_disk::OwnedRecord;
use prost::Message;

use crate::library::types::{Entry, LogId, Vote};
use crate::library::wire::{self, BadMessage};

/// One change of the log.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LogRecord {
    /// This node voted, or accepted an elected leader.
    Vote(Vote),
    Entry(Entry),
    /// All entries after this one were removed. `None`: all entries.
    TruncatedAfter(Option<LogId>),
    /// All entries up to this one were removed, because a snapshot covers them.
    Purged(LogId),
    Committed(Option<LogId>),
}

/// A record that cannot be decoded, although its checksum is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("in a record of kind {kind}, {why}")]
pub(crate) struct BadRecord {
    pub(crate) kind: u8,
    pub(crate) why: BadMessage,
}

const VOTE: u8 = 1;
pub(crate) const ENTRY: u8 = 2;
const TRUNCATED_AFTER: u8 = 3;
const PURGED: u8 = 4;
const COMMITTED: u8 = 5;

impl LogRecord {
    pub(crate) fn encode(&self) -> OwnedRecord {
        let optional = |id: &Option<LogId>| pb::Matched { log_id: id.map(wire::log_id_to_wire) };
        let (kind, payload) = match self {
            Self::Vote(vote) => (VOTE, wire::vote_to_wire(vote).encode_to_vec()),
            Self::Entry(entry) => (ENTRY, wire::entry_to_wire(entry.clone()).encode_to_vec()),
            Self::TruncatedAfter(last) => (TRUNCATED_AFTER, optional(last).encode_to_vec()),
            Self::Purged(upto) => (PURGED, wire::log_id_to_wire(*upto).encode_to_vec()),
            Self::Committed(upto) => (COMMITTED, optional(upto).encode_to_vec()),
        };
        OwnedRecord { kind, payload: payload.into() }
    }

    pub(crate) fn decode(kind: u8, bytes: Bytes) -> Result<Self, BadRecord> {
        let optional = |it: pb::Matched| wire::optional_log_id(it.log_id);
        let record = match kind {
            VOTE => wire::vote_from_wire(message(bytes).ok()).map(Self::Vote),
            ENTRY => message(bytes).and_then(wire::entry_from_wire).map(Self::Entry),
            TRUNCATED_AFTER => message(bytes).and_then(optional).map(Self::TruncatedAfter),
            PURGED => message(bytes).and_then(wire::log_id_from_wire).map(Self::Purged),
            COMMITTED => message(bytes).and_then(optional).map(Self::Committed),
            _ => Err(BadMessage { field: "the kind" }),
        };
        record.map_err(|why| BadRecord { kind, why })
    }
}

/// Decodes a message, and refuses unknown fields. Protobuf would skip them, so an entry from a
/// newer version would be read as a blank entry.
fn message<M: Message + Default>(bytes: Bytes) -> Result<M, BadMessage> {
    let len = bytes.len();
    wire::present(M::decode(bytes).ok().filter(|read| read.encoded_len() == len), "the message")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use leasehold_types::NodeId;
    use openraft::entry::EntryPayload;

    use super::*;
    use crate::library::types::{LogData, MemberRecord, Membership};
    use crate::log::memory::log_id;

    fn normal(data: LogData) -> LogRecord {
        LogRecord::Entry(Entry { log_id: log_id(3, 9), payload: EntryPayload::Normal(data) })
    }

    fn examples() -> Vec<LogRecord> {
        let members = [1, 2].map(|id| (NodeId(id.into()), MemberRecord::example(id)));
        let voters = vec![[1, 2].map(NodeId).into(), [1].map(NodeId).into()];
        let members =
            Membership::new(voters, BTreeMap::from(members)).expect("every voter is a member");
        vec![
            LogRecord::Vote(Vote::new(7, NodeId(2))),
            LogRecord::Vote(Vote::new_committed(8, NodeId(1))),
            LogRecord::Entry(Entry { log_id: log_id(3, 8), payload: EntryPayload::Blank }),
            normal(LogData::new(Bytes::from_static(b"batch"))),
            LogRecord::Entry(Entry {
                log_id: log_id(0, 0),
                payload: EntryPayload::Membership(members),
            }),
            LogRecord::TruncatedAfter(None),
            LogRecord::TruncatedAfter(Some(log_id(3, 7))),
            LogRecord::Purged(log_id(2, 5)),
            LogRecord::Committed(Some(log_id(3, 6))),
        ]
    }

    #[test]
    fn every_record_reads_back_as_it_was_written() {
        for record in examples() {
            let OwnedRecord { kind, payload } = record.encode();
            assert_eq!(LogRecord::decode(kind, payload), Ok(record));
        }
    }

    #[test]
    fn a_record_with_an_unknown_field_or_kind_is_refused() {
        for record in examples() {
            let OwnedRecord { kind, payload } = record.encode();
            let with_field_15 = [payload.as_ref(), &[15 << 3, 1]].concat();
            assert!(LogRecord::decode(kind, with_field_15.into()).is_err(), "{record:?}");
            assert!(LogRecord::decode(kind + COMMITTED, payload).is_err(), "{record:?}");
        }
    }

    #[test]
    fn an_index_that_could_overflow_is_refused() {
        let last = log_id(3, u64::MAX);
        let entry = Entry { log_id: last, payload: EntryPayload::Blank };
        for record in [
            LogRecord::Entry(entry),
            LogRecord::TruncatedAfter(Some(last)),
            LogRecord::Purged(last),
            LogRecord::Committed(Some(last)),
        ] {
            let OwnedRecord { kind, payload } = record.encode();
            assert_eq!(
                LogRecord::decode(kind, payload),
                Err(BadRecord { kind, why: BadMessage { field: "log id" } })
            );
        }
    }

    #[test]
    fn the_on_disk_format_is_stable() {
        let golden = |record: LogRecord| {
            let OwnedRecord { kind, payload } = record.encode();
            (kind, payload.to_vec())
        };
        let vote = golden(LogRecord::Vote(Vote::new_committed(0x0102, NodeId(3))));
        assert_eq!(vote, (1, vec![8, 0x82, 2, 16, 3, 24, 1]));
        let batch = golden(normal(LogData::new(Bytes::from_static(b"z"))));
        assert_eq!(batch, (2, vec![10, 4, 8, 3, 16, 9, 18, 1, b'z']));
        assert_eq!(golden(LogRecord::TruncatedAfter(None)), (3, vec![]));
        assert_eq!(golden(LogRecord::Purged(log_id(1, 2))).0, 4);
        assert_eq!(golden(LogRecord::Committed(None)), (5, vec![]));
    }
}
