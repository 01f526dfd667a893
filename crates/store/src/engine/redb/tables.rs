//! The tables of the database, in format 5.
//!
//! | table | key | value |
//! |---|---|---|
//! | `numbers` | a name of [`number`] | `u64` |
//! | `names` | a name of [`name`] | text |
//! | `marks` | resource | high-water mark (token, sequence), revision, creator, stored answer |
//! | `values` | resource, key | version, token, length in `pieces`, the bytes after these |
//! | `pieces` | resource, key, offset | bytes of a long value |
//! | `floors` | prefix | the smallest token for the resources with this prefix |
//!
//! `values` is sorted by resource, then by the bytes of the key, so that a list reads one range.
//! Every resource with a key also has a high-water mark, so `marks` has one row for each resource.
//!
//! redb reads and writes a row as a whole. So long values are split into immutable rows of
//! `pieces`. As a result, the cost of an append, a version check or access to a neighbouring key
//! does not depend on the value's length.

use std::ops::Bound::{Excluded, Included, Unbounded};

use leasehold_fence::{Floor, Mark};
use leasehold_types::ClusterId;
use redb::{Range, ReadableTable, Table, TableDefinition, WriteTransaction};

use crate::engine::group::{Base, Value};
use crate::fault::StorageFault;
use crate::rules::mutations::ValueStat;
use crate::rules::{Counter, Metadata, Record, RestoreProgress};

/// The version of this layout. The store refuses to open a database with a later version.
pub(crate) const FORMAT: u64 = 5;

/// A row of `values` has at most this many bytes of its value, so that it fits into one page.
const TAIL_BYTES_MAX: usize = 3 << 10;
/// The maximum size of a piece. Together with the longest resource name and key, it fills a page of
/// 64 KiB.
const PIECE_BYTES_MAX: usize = 64_000;

pub(crate) type MarkRow = (u64, u64, u64, u64, &'static [u8]);
pub(crate) type ValueKey = (&'static str, &'static str);
pub(crate) type ValueRow = (u64, u64, u64, &'static [u8]);
pub(crate) type PieceKey = (&'static str, &'static str, u64);
pub(crate) type OwnerRow = (u64, u64);

pub(crate) const NUMBERS: TableDefinition<&str, u64> = TableDefinition::new("numbers");
pub(crate) const NAMES: TableDefinition<&str, &str> = TableDefinition::new("names");
pub(crate) const MARKS: TableDefinition<&str, MarkRow> = TableDefinition::new("marks");
pub(crate) const VALUES: TableDefinition<ValueKey, ValueRow> = TableDefinition::new("values");
pub(crate) const PIECES: TableDefinition<PieceKey, &[u8]> = TableDefinition::new("pieces");
pub(crate) const FLOORS: TableDefinition<&str, u64> = TableDefinition::new("floors");
/// Version 0.1.0 counted quotas in this table and in the write-ahead log. The store drops them.
pub(crate) const OWNERS: TableDefinition<&str, OwnerRow> = TableDefinition::new("owners");

/// Keys of the `numbers` table. A missing key counts as 0.
pub(crate) mod number {
    pub(crate) const FORMAT: &str = "format";
    /// A random id. The commit marker has it too, so that the store notices a replaced database.
    pub(crate) const STORE_ID: &str = "store_id";
    /// Commits since the store was created. The commit marker has this number too, so that the
    /// store notices an old copy of the database.
    pub(crate) const COMMITS: &str = "commits";
    /// The salt of the write-ahead log.
    pub(crate) const WAL_SALT: &str = "wal_salt";
    /// Accepted writes since the store was created.
    pub(crate) const REVISION: &str = "revision";
    /// The revision of a resource without a row in `marks`.
    pub(crate) const FIRST_REVISION: &str = "first_revision";
    /// The highest token seen on any resource.
    pub(crate) const HIGHEST_TOKEN: &str = "highest_token";
    /// No token below this is accepted.
    pub(crate) const FLOOR: &str = "floor";
    /// How many high-water marks were reset.
    pub(crate) const MARK_RESETS: &str = "mark_resets";
    /// The highest value in `floors`.
    pub(crate) const HIGHEST_PREFIX_FLOOR: &str = "highest_prefix_floor";
    /// The id of the newest restore.
    pub(crate) const RESTORE_ID: &str = "restore_id";
    /// The sequence of that restore's last step, while it is unfinished.
    pub(crate) const RESTORE_SEQUENCE: &str = "restore_sequence";
    /// The id of the counter that the cluster keeps too. 0 stands for [`STORE_ID`].
    pub(crate) const COUNTER_ID: &str = "counter_id";
    pub(crate) const COUNTER_COUNT: &str = "counter_count";
    pub(crate) const COUNTER_VALUE: &str = "counter_value";
}

/// Keys of the `names` table.
pub(crate) mod name {
    /// The lease cluster that the store belongs to. Absent while the store is unbound.
    pub(crate) const CLUSTER_ID: &str = "cluster_id";
}

/// The tables of a write transaction.
pub(super) struct Tables<'txn> {
    pub(super) numbers: Table<'txn, &'static str, u64>,
    pub(super) names: Table<'txn, &'static str, &'static str>,
    pub(super) marks: Table<'txn, &'static str, MarkRow>,
    pub(super) values: Table<'txn, ValueKey, ValueRow>,
    pub(super) txn: &'txn WriteTransaction,
}

impl<'txn> Tables<'txn> {
    /// Creates the tables that are missing.
    pub(super) fn open(txn: &'txn WriteTransaction) -> Result<Self, StorageFault> {
        let (numbers, names) = (txn.open_table(NUMBERS)?, txn.open_table(NAMES)?);
        Ok(Self {
            numbers,
            names,
            marks: txn.open_table(MARKS)?,
            values: txn.open_table(VALUES)?,
            txn,
        })
    }

    /// Puts, extends or deletes a value.
    pub(super) fn write_value(
        &mut self,
        (of, key): (&str, &str),
        mut value: Value,
    ) -> Result<(), StorageFault> {
        let mut kept = 0;
        if value.is_append()
            && let Some(row) = self.values.get((of, key))?
        {
            (kept, value.tail) = (row.value().2, [row.value().3, &value.tail].concat());
        }
        let is_long = value.tail.len() > TAIL_BYTES_MAX;
        let (long, tail) = value.tail.split_at(if is_long { value.tail.len() } else { 0 });
        let length = kept + long.len() as u64;
        let old = match value.stat {
            Some(stat) => {
                self.values.insert((of, key), (stat.version, value.token, length, tail))?
            }
            None => self.values.remove((of, key))?,
        };
        if is_long || old.is_some_and(|row| row.value().2 > kept) {
            let mut pieces = self.txn.open_table(PIECES)?;
            pieces.retain_in((of, key, kept)..(of, key, u64::MAX), |_, _| false)?;
            for (at, piece) in (kept..).step_by(PIECE_BYTES_MAX).zip(long.chunks(PIECE_BYTES_MAX)) {
                pieces.insert((of, key, at), piece)?;
            }
        }
        Ok(())
    }

    /// Stores the format and these numbers.
    pub(super) fn set(&mut self, numbers: &[(&str, u64)]) -> Result<(), StorageFault> {
        for (name, value) in numbers.iter().chain(&[(number::FORMAT, FORMAT)]) {
            self.numbers.insert(name, value)?;
        }
        Ok(())
    }
}

impl Base for Tables<'_> {
    const REWRITTEN_BYTES_MAX: u64 = TAIL_BYTES_MAX as u64;

    fn record(&self, resource: &str) -> Result<Record, StorageFault> {
        read_record(&self.marks, resource)
    }

    fn stat(&self, resource: &str, key: &str) -> Result<Option<ValueStat>, StorageFault> {
        Ok(self.values.get((resource, key))?.map(|row| {
            let (version, _, in_pieces, tail) = row.value();
            ValueStat { version, bytes: in_pieces + tail.len() as u64 }
        }))
    }

    fn prefix_floor(&self, resource: &str) -> Result<Floor, StorageFault> {
        read_prefix_floor(&self.txn.open_table(FLOORS)?, resource)
    }
}

/// The highest floor among the prefixes of `name`.
///
/// A prefix sorts before the names that it covers. So the search finds the last row at or before
/// the name, and repeats with the common prefix of that row and the name.
pub(super) fn read_prefix_floor(
    floors: &impl ReadableTable<&'static str, u64>,
    name: &str,
) -> Result<Floor, StorageFault> {
    let (mut floor, mut end) = (0, Included(name));
    while let Some((prefix, found)) = floors.range((Unbounded, end))?.next_back().transpose()? {
        let common = prefix.value().chars().zip(name.chars()).take_while(|(a, b)| a == b);
        let common = &name[..common.map(|(it, _)| it.len_utf8()).sum()];
        end = Included(common);
        if common == prefix.value() {
            (floor, end) = (found.value().max(floor), Excluded(common));
        }
    }
    Ok(Floor::new(floor))
}

pub(super) fn read_metadata(
    numbers: &impl ReadableTable<&'static str, u64>,
    names: &impl ReadableTable<&'static str, &'static str>,
    marks: &impl ReadableTable<&'static str, MarkRow>,
) -> Result<Metadata, StorageFault> {
    let cluster_id = names.get(name::CLUSTER_ID)?.map(|id| ClusterId::new(id.value()));
    let id = match read_number(numbers, number::COUNTER_ID)? {
        0 => read_number(numbers, number::STORE_ID)?,
        id => id,
    };
    let count = read_number(numbers, number::COUNTER_COUNT)?;
    Ok(Metadata {
        counter: Counter { id, count, value: read_number(numbers, number::COUNTER_VALUE)? },
        // The files cannot go back while this process has them open.
        run: 0,
        restore: RestoreProgress {
            id: read_number(numbers, number::RESTORE_ID)?,
            sequence: read_number(numbers, number::RESTORE_SEQUENCE)?,
        },
        cluster_id: cluster_id.transpose().map_err(|bad| StorageFault::Damaged(bad.to_string()))?,
        first_revision: read_number(numbers, number::FIRST_REVISION)?,
        resources: marks.len()?,
        floor: Floor::new(read_number(numbers, number::FLOOR)?),
        highest_prefix_floor: Floor::new(read_number(numbers, number::HIGHEST_PREFIX_FLOOR)?),
        resets: read_number(numbers, number::MARK_RESETS)?,
    })
}

pub(super) fn read_number(
    numbers: &impl ReadableTable<&'static str, u64>,
    name: &str,
) -> Result<u64, StorageFault> {
    Ok(numbers.get(name)?.map_or(0, |value| value.value()))
}

pub(crate) fn read_record(
    marks: &impl ReadableTable<&'static str, MarkRow>,
    resource: &str,
) -> Result<Record, StorageFault> {
    marks.get(resource)?.map_or(Ok(Record::default()), |row| decode_record(resource, row.value()))
}

pub(super) fn decode_record(
    of: &str,
    row: (u64, u64, u64, u64, &[u8]),
) -> Result<Record, StorageFault> {
    Record::decode(row).filter(|record| record.mark != Mark::NONE).ok_or_else(|| {
        StorageFault::Damaged(format!("the row with the highest token of {of:?} cannot be decoded"))
    })
}

/// All values of one resource.
pub(super) fn rows_of<'a>(
    values: &'a impl ReadableTable<ValueKey, ValueRow>,
    resource: &str,
) -> Result<Range<'a, ValueKey, ValueRow>, StorageFault> {
    Ok(values.range((resource, "")..(&*format!("{resource}\0"), ""))?)
}
