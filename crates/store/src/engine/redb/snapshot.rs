//! Read transactions, which see the last durable commit.

use std::ops::Bound;

use bytes::Bytes;
use leasehold_fence::Floor;
use leasehold_types::{CheckedStoreList, ClusterId, PAGE_BYTES_MAX};
use redb::{Database, ReadOnlyTable, ReadableDatabase, ReadableTableMetadata};

use crate::engine::redb::tables::{MARKS, MarkRow, NAMES, NUMBERS, VALUES, ValueRow, number};
use crate::engine::redb::transaction::{read_metadata, read_number, read_record};
use crate::fault::StorageFault;
use crate::rules::{Metadata, Record};

/// The resource and the key of a value.
pub(crate) type Place = (String, String);

/// The size at which a part of a backup ends.
const PART_BYTES: usize = 1 << 20;
/// What an entry of a backup takes beside its names and its value.
const ROW_BYTES: usize = 32;

/// A stored value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its key.
    pub key: String,
    /// Its bytes.
    pub value: Bytes,
    /// The revision of the write that last changed it.
    pub version: u64,
    /// The token under which it was written.
    pub token: u64,
}

/// One page of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The entries, in byte order of their keys.
    pub entries: Vec<Entry>,
    /// Whether more entries follow the last of these.
    pub more: bool,
}

/// Statistics and settings of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// The lease cluster that the store belongs to; `None` until one is known.
    pub cluster_id: Option<ClusterId>,
    /// The smallest token accepted.
    pub floor: Floor,
    /// Accepted writes since the store was created.
    pub revision: u64,
    /// Number of resources for which the store remembers a token.
    pub resources: u64,
    /// Keys stored.
    pub keys: u64,
    /// The highest token seen on any resource.
    pub highest_token: u64,
    /// How many marks were set back since the store was created.
    pub mark_resets: u64,
    /// A random id, drawn when the store was created.
    pub(crate) store_id: u64,
    /// Commits since the store was created.
    pub(crate) commits: u64,
}

/// A read transaction. It sees only durable data, because the database shows a commit to readers
/// only after its sync.
pub(crate) struct Snapshot {
    numbers: ReadOnlyTable<&'static str, u64>,
    names: ReadOnlyTable<&'static str, &'static str>,
    marks: ReadOnlyTable<&'static str, MarkRow>,
    values: ReadOnlyTable<(&'static str, &'static str), ValueRow>,
}

impl Snapshot {
    pub(crate) fn take(database: &Database) -> Result<Self, StorageFault> {
        let txn = database.begin_read()?;
        Ok(Self {
            numbers: txn.open_table(NUMBERS)?,
            names: txn.open_table(NAMES)?,
            marks: txn.open_table(MARKS)?,
            values: txn.open_table(VALUES)?,
        })
    }

    pub(crate) fn format(&self) -> Result<u64, StorageFault> {
        read_number(&self.numbers, number::FORMAT)
    }

    pub(crate) fn metadata(&self) -> Result<Metadata, StorageFault> {
        read_metadata(&self.numbers, &self.names, &self.marks)
    }

    pub(crate) fn record(&self, resource: &str) -> Result<Record, StorageFault> {
        read_record(&self.marks, resource)
    }

    pub(crate) fn get(&self, resource: &str, key: &str) -> Result<Option<Entry>, StorageFault> {
        Ok(self.values.get((resource, key))?.map(|row| entry(key, row.value())))
    }

    /// Reads one page of entries. The page ends early if it would become too long for one message.
    pub(crate) fn list(&self, ask: &CheckedStoreList) -> Result<Page, StorageFault> {
        let resource = ask.resource.as_str();
        let from = match ask.after.as_deref() {
            Some(after) if after >= ask.prefix.as_str() => Bound::Excluded((resource, after)),
            _ => Bound::Included((resource, ask.prefix.as_str())),
        };
        let mut page = Page::default();
        let mut bytes = 0;
        for row in self.values.range((from, Bound::Unbounded))? {
            let (place, value) = row?;
            let (of, key) = place.value();
            if of != resource || !key.starts_with(&ask.prefix) {
                break;
            }
            bytes += key.len() + value.value().2.len();
            if page.entries.len() == ask.page_size || bytes > PAGE_BYTES_MAX {
                page.more = true;
                break;
            }
            page.entries.push(entry(key, value.value()));
        }
        Ok(page)
    }

    /// The next entries of the whole store after this one, about a megabyte of them. Empty at the
    /// end.
    pub(crate) fn part(&self, after: Option<&Place>) -> Result<Vec<(String, Entry)>, StorageFault> {
        let after = after.map(|(resource, key)| (resource.as_str(), key.as_str()));
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let (mut part, mut bytes) = (Vec::new(), 0);
        for row in self.values.range::<(&str, &str)>((from, Bound::Unbounded))? {
            let (place, value) = row?;
            let ((resource, key), value) = (place.value(), value.value());
            bytes += resource.len() + key.len() + value.2.len() + ROW_BYTES;
            part.push((resource.to_owned(), entry(key, value)));
            if bytes > PART_BYTES {
                break;
            }
        }
        Ok(part)
    }

    pub(crate) fn counters(&self) -> Result<Counters, StorageFault> {
        let Metadata { cluster_id, first_revision: _, resources, floor, resets: mark_resets } =
            self.metadata()?;
        Ok(Counters {
            cluster_id,
            floor,
            revision: read_number(&self.numbers, number::REVISION)?,
            resources,
            keys: self.values.len()?,
            highest_token: read_number(&self.numbers, number::HIGHEST_TOKEN)?,
            mark_resets,
            store_id: read_number(&self.numbers, number::STORE_ID)?,
            commits: read_number(&self.numbers, number::COMMITS)?,
        })
    }

    pub(crate) fn marks(&self) -> &ReadOnlyTable<&'static str, MarkRow> {
        &self.marks
    }

    /// Every value, in byte order of resources and keys.
    pub(crate) fn values(&self) -> &ReadOnlyTable<(&'static str, &'static str), ValueRow> {
        &self.values
    }
}

fn entry(key: &str, (version, token, bytes): (u64, u64, &[u8])) -> Entry {
    Entry { key: key.to_owned(), value: Bytes::copy_from_slice(bytes), version, token }
}
