//! Read transactions, which see the last durable commit.

use std::ops::Bound::{Excluded, Included, Unbounded};

use leasehold_api::BACKUP_ENTRIES_MAX;
use leasehold_fence::Mark;
use leasehold_types::{PAGE_BYTES_MAX, StoreRefusal, VALUE_BYTES_MAX};
use redb::{
    Database, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable,
    ReadableTableMetadata,
};

use super::tables::{
    FLOORS, MARKS, MarkRow, NAMES, NUMBERS, PIECES, VALUES, ValueKey, ValueRow, number,
    read_metadata, read_number, read_prefix_floor, read_record, rows_of,
};
use crate::engine::{Counters, Lookup, Sizes};
use crate::fault::StorageFault;
use crate::rules::allowance::counted_bytes;
use crate::rules::{
    BackupEntry, Decision, Effect, Entry, Metadata, Page, Query, check_cluster, decide,
};

/// The size at which a part of a backup ends.
const PART_BYTES: usize = 1 << 20;
/// The overhead of a backup entry, excluding its names and its value.
const ROW_BYTES: usize = 32;

/// A read transaction. It sees only durable data, because the writer makes a commit visible only
/// after its fsync.
pub(crate) struct Snapshot {
    numbers: ReadOnlyTable<&'static str, u64>,
    names: ReadOnlyTable<&'static str, &'static str>,
    pub(crate) marks: ReadOnlyTable<&'static str, MarkRow>,
    pub(crate) values: ReadOnlyTable<ValueKey, ValueRow>,
    txn: ReadTransaction,
}

impl Snapshot {
    pub(crate) fn take(database: &Database) -> Result<Self, StorageFault> {
        let txn = database.begin_read()?;
        let (numbers, names) = (txn.open_table(NUMBERS)?, txn.open_table(NAMES)?);
        Ok(Self {
            numbers,
            names,
            marks: txn.open_table(MARKS)?,
            values: txn.open_table(VALUES)?,
            txn,
        })
    }

    pub(super) fn metadata(&self) -> Result<Metadata, StorageFault> {
        read_metadata(&self.numbers, &self.names, &self.marks)
    }

    /// See [`Engine::next_unused_mark`](crate::engine::Engine::next_unused_mark).
    pub(super) fn next_unused_mark(
        &self,
        after: &str,
        floor: u64,
    ) -> Result<Option<String>, StorageFault> {
        for row in self.marks.range((Excluded(after), Unbounded))? {
            let (resource, mark) = row?;
            if mark.value().0 < floor
                && rows_of(&self.values, resource.value())?.next().transpose()?.is_none()
            {
                return Ok(Some(resource.value().to_owned()));
            }
        }
        Ok(None)
    }

    /// See [`Engine::sizes`](crate::engine::Engine::sizes).
    pub(super) fn sizes(&self, after: &(String, String), end: &str) -> Result<Sizes, StorageFault> {
        let (mut sizes, range) =
            (Sizes::default(), (Excluded((&*after.0, &*after.1)), Excluded((end, ""))));
        for (row, number) in self.values.range(range)?.zip(1..=Sizes::KEYS_MAX) {
            let (place, value) = row?;
            let ((resource, key), (_, _, in_pieces, tail)) = (place.value(), value.value());
            let bytes = counted_bytes(resource, key, in_pieces + tail.len() as u64);
            match sizes.resources.last_mut() {
                Some((last, sum)) if last == resource => *sum += bytes,
                _ => sizes.resources.push((resource.to_owned(), bytes)),
            }
            sizes.next = (number == Sizes::KEYS_MAX).then(|| (resource.to_owned(), key.to_owned()));
        }
        Ok(sizes)
    }

    /// See [`Engine::pruned_prefixes`](crate::engine::Engine::pruned_prefixes).
    pub(super) fn pruned_prefixes(&self, floor: u64) -> Result<Vec<String>, StorageFault> {
        let mut prefixes = Vec::new();
        for row in self.txn.open_table(FLOORS)?.range(..)? {
            let (prefix, found) = row?;
            prefixes.extend((found.value() <= floor).then(|| prefix.value().to_owned()));
        }
        Ok(prefixes)
    }

    /// Checks the token and the cluster id of a query, then reads. A token that equals the
    /// high-water mark does not need an fsync.
    pub(super) fn look_up(
        &self,
        query: &Query,
        resources_max: usize,
    ) -> Result<Result<Lookup, StoreRefusal>, StorageFault> {
        let metadata = self.metadata()?;
        let record = read_record(&self.marks, query.resource.as_str())?;
        if let Err(other) = check_cluster(metadata.cluster_id.as_ref(), query.cluster_id.as_ref()) {
            return Ok(Err(other));
        }
        if let Some(raise) = query.raise() {
            let floor = metadata.floor_for(raise.token(), || {
                read_prefix_floor(&self.txn.open_table(FLOORS)?, raise.resource())
            })?;
            match decide(resources_max, &metadata, (floor, &record), &raise, |_| Ok(None))? {
                Decision::Answer(Err(refusal)) => return Ok(Err(refusal)),
                Decision::Effect(Effect { record: Some(_), .. }) => {
                    return Ok(Ok(Lookup::RaiseFirst(raise)));
                }
                Decision::Answer(Ok(_)) | Decision::Effect(_) => {}
            }
        }
        Ok(Ok(Lookup::Page(self.page(query, record.mark)?)))
    }

    /// The page ends early if it would become too long for one message.
    pub(crate) fn page(&self, query: &Query, mark: Mark) -> Result<Page, StorageFault> {
        let resource = query.resource.as_str();
        let (from, after) = ((resource, &*query.from), (resource, &*query.after));
        let start = if after >= from { Excluded(after) } else { Included(from) };
        let (mut page, mut bytes) = (Page { mark, ..Page::default() }, 0);
        for row in self.values.range((start, Excluded((resource, &*query.end))))? {
            let row = row?;
            let ((_, key), value) = (row.0.value(), row.1.value());
            bytes += key.len() + value.2 as usize + value.3.len();
            if page.entries.len() == query.page_size || bytes > PAGE_BYTES_MAX {
                page.more = true;
                break;
            }
            page.entries.push(self.entry(resource, key, value)?);
        }
        Ok(page)
    }

    /// The part of a backup that begins after this resource and key. Empty at the end.
    pub(super) fn part(&self, after: &(String, String)) -> Result<Vec<BackupEntry>, StorageFault> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for row in self.values.range((Excluded((&*after.0, &*after.1)), Unbounded))? {
            let row = row?;
            let ((resource, key), value) = (row.0.value(), row.1.value());
            bytes += resource.len() + key.len() + value.2 as usize + value.3.len() + ROW_BYTES;
            let creator = read_record(&self.marks, resource)?.creator;
            let entry = self.entry(resource, key, value)?;
            entries.push(BackupEntry { resource: resource.to_owned(), creator, entry });
            if bytes > PART_BYTES || entries.len() == BACKUP_ENTRIES_MAX {
                break;
            }
        }
        Ok(entries)
    }

    pub(crate) fn counters(&self) -> Result<Counters, StorageFault> {
        let metadata = self.metadata()?;
        Ok(Counters {
            cluster_id: metadata.cluster_id,
            floor: metadata.floor,
            highest_prefix_floor: metadata.highest_prefix_floor,
            revision: read_number(&self.numbers, number::REVISION)?,
            resources: metadata.resources,
            keys: self.values.len()?,
            highest_token: read_number(&self.numbers, number::HIGHEST_TOKEN)?,
            mark_resets: metadata.resets,
            store_id: read_number(&self.numbers, number::STORE_ID)?,
            commits: read_number(&self.numbers, number::COMMITS)?,
            restore: metadata.restore,
            counter: metadata.counter,
        })
    }

    /// Joins a row of `values` with its pieces.
    pub(crate) fn entry(
        &self,
        of: &str,
        key: &str,
        row: (u64, u64, u64, &[u8]),
    ) -> Result<Entry, StorageFault> {
        let (version, token, in_pieces, tail) = row;
        let mut value = Vec::with_capacity(VALUE_BYTES_MAX.min(in_pieces as usize) + tail.len());
        if in_pieces > 0 {
            for piece in self.txn.open_table(PIECES)?.range((of, key, 0)..(of, key, u64::MAX))? {
                value.extend_from_slice(piece?.1.value());
            }
        }
        if value.len() as u64 != in_pieces {
            return Err(StorageFault::Damaged("the chunks of a value have a wrong length".into()));
        }
        value.extend_from_slice(tail);
        Ok(Entry { key: key.to_owned(), value: value.into(), version, token })
    }
}
