//! One transaction of the database, in which a group of requests is applied.

use leasehold_fence::{Floor, Mark};
use leasehold_types::{Caller, ClusterId};
use redb::{ReadableTable, ReadableTableMetadata, Table, WriteTransaction};

use crate::engine::Transaction;
use crate::engine::group::{Changes, Values};
use crate::engine::redb::reserve::Reserve;
use crate::engine::redb::tables::{MARKS, MarkRow, NAMES, NUMBERS, VALUES, name, number};
use crate::engine::redb::usage::{Owners, Usage};
use crate::fault::StorageFault;
use crate::rules::answer::StoredAnswer;
use crate::rules::{Decision, Effect, Metadata, Outcome, Record, Request, Rules, decide};

pub(crate) struct Group<'txn> {
    rules: Rules,
    space: &'txn Reserve,
    /// The smallest size for which the disk had no room, in bytes of values. Requests that need as
    /// much or more are refused without another attempt.
    no_room_for: Option<u64>,
    numbers: Table<'txn, &'static str, u64>,
    names: Table<'txn, &'static str, &'static str>,
    marks: Table<'txn, &'static str, MarkRow>,
    values: Values<'txn>,
    changes: Changes,
    owners: Option<Owners<'txn>>,
    metadata: Metadata,
    writes: u64,
    highest_token: u64,
    changed: bool,
}

impl<'txn> Group<'txn> {
    pub(crate) fn open(
        txn: &'txn WriteTransaction,
        rules: Rules,
        space: &'txn Reserve,
        usage: &'txn mut Usage,
    ) -> Result<Self, StorageFault> {
        let (numbers, names) = (txn.open_table(NUMBERS)?, txn.open_table(NAMES)?);
        let (marks, values) = (txn.open_table(MARKS)?, txn.open_table(VALUES)?);
        Ok(Self {
            rules,
            space,
            no_room_for: None,
            changes: Changes::default(),
            owners: Owners::open(txn, usage)?,
            metadata: read_metadata(&numbers, &names, &marks)?,
            writes: read_number(&numbers, number::REVISION)?,
            highest_token: read_number(&numbers, number::HIGHEST_TOKEN)?,
            changed: false,
            numbers,
            names,
            marks,
            values,
        })
    }

    /// Writes the collected values and counters to the tables. Returns the number of the new
    /// commit, or `None` if nothing changed.
    pub(crate) fn finish(mut self) -> Result<Option<u64>, StorageFault> {
        if !self.changed {
            return Ok(None);
        }
        self.changes.move_to(&mut self.values)?;
        let commits = read_number(&self.numbers, number::COMMITS)?
            .checked_add(1)
            .ok_or(StorageFault::Exhausted { counter: number::COMMITS })?;
        self.numbers.insert(number::COMMITS, commits)?;
        self.numbers.insert(number::REVISION, self.writes)?;
        self.numbers.insert(number::HIGHEST_TOKEN, self.highest_token)?;
        Ok(Some(commits))
    }

    fn change(
        &mut self,
        client: Caller,
        resource: &str,
        change: Effect<'_>,
    ) -> Result<Outcome, StorageFault> {
        let Effect { outcome, record, values, cluster_id, floor, reset_to } = change;
        let bytes = match &values {
            Some((_, stats)) => self.changes.bytes_with(resource, stats),
            None => self.changes.bytes(),
        };
        if !self.has_space(bytes) {
            return Ok(Err(self.space.refusal(bytes)));
        }
        if let (Some(owners), Some((_, stats))) = (&mut self.owners, &values) {
            let data = (&self.values, &self.changes);
            if let Err(refusal) = owners.count(client, resource, stats, data)? {
                return Ok(Err(refusal));
            }
        }
        if let Some(id) = cluster_id {
            self.names.insert(name::CLUSTER_ID, id.as_str())?;
            self.metadata.cluster_id = Some(id.clone());
            self.changed = true;
        }
        if floor != self.metadata.floor {
            self.numbers.insert(number::FLOOR, floor.get())?;
            self.metadata.floor = floor;
            self.changed = true;
        }
        if let Some(Record { mark, revision, answer }) = record {
            if let Some((write, _)) = values {
                self.changes.apply(&self.values, write, revision)?;
                self.writes += 1;
            }
            let (token, sequence) = mark.to_parts();
            let row = (token, sequence, revision, &answer.to_bytes()[..]);
            let is_new = self.marks.insert(resource, row)?.is_none();
            self.metadata.resources += u64::from(is_new);
            self.highest_token = self.highest_token.max(token);
            self.changed = true;
        }
        if let Some(token) = reset_to {
            self.lower_tokens(resource, token.get())?;
            self.metadata.resets += 1;
            self.numbers.insert(number::MARK_RESETS, self.metadata.resets)?;
            // Reads all marks, which takes long in a large store. But this is rare, and the old
            // value would refuse each later restore.
            self.highest_token = 0;
            for row in self.marks.iter()? {
                self.highest_token = self.highest_token.max(row?.1.value().0);
            }
        }
        Ok(outcome)
    }

    /// Values that were written under a forged token stay. From now on they count as written under
    /// `token`, because no value has a larger token than the mark of its resource.
    fn lower_tokens(&mut self, resource: &str, token: u64) -> Result<(), StorageFault> {
        self.changes.lower_tokens(resource, token);
        let mut forged = Vec::new();
        for row in self.values.range((resource, "")..)? {
            let (place, value) = row?;
            let (of, key) = place.value();
            if of != resource {
                break;
            }
            if value.value().1 > token {
                forged.push(key.to_owned());
            }
        }
        for key in forged {
            let place = (resource, key.as_str());
            let Some((version, bytes)) =
                self.values.get(place)?.map(|row| (row.value().0, row.value().2.to_vec()))
            else {
                continue;
            };
            self.values.insert(place, (version, token, &bytes[..]))?;
        }
        Ok(())
    }

    /// Reserves disk space for `bytes` of values. Returns false if the disk is full. The caller
    /// must do this before a request changes the transaction, because a refused request must leave
    /// no change in it.
    fn has_space(&mut self, bytes: u64) -> bool {
        if self.no_room_for.is_some_and(|refused| bytes >= refused) {
            return false;
        }
        let has_space = self.space.hold(bytes).is_ok();
        if !has_space {
            self.no_room_for = Some(bytes);
        }
        has_space
    }
}

impl Transaction for Group<'_> {
    fn apply(&mut self, client: Caller, request: &Request) -> Result<Outcome, StorageFault> {
        let resource = request.resource();
        let record = read_record(&self.marks, resource)?;
        let find = |key: &str| self.changes.find(&self.values, resource, key);
        match decide(self.rules, &self.metadata, &record, request, find)? {
            Decision::Answer(outcome) => Ok(outcome),
            Decision::Effect(change) => self.change(client, resource, change),
        }
    }

    fn bytes(&self) -> u64 {
        self.changes.bytes()
    }
}

pub(crate) fn read_metadata(
    numbers: &impl ReadableTable<&'static str, u64>,
    names: &impl ReadableTable<&'static str, &'static str>,
    marks: &impl ReadableTableMetadata,
) -> Result<Metadata, StorageFault> {
    Ok(Metadata {
        cluster_id: read_cluster_id(names)?,
        first_revision: read_number(numbers, number::FIRST_REVISION)?,
        resources: marks.len()?,
        floor: Floor::new(read_number(numbers, number::FLOOR)?),
        resets: read_number(numbers, number::MARK_RESETS)?,
    })
}

pub(crate) fn read_record(
    marks: &impl ReadableTable<&'static str, MarkRow>,
    resource: &str,
) -> Result<Record, StorageFault> {
    match marks.get(resource)? {
        Some(row) => decode_record(resource, row.value()),
        None => Ok(Record::NONE),
    }
}

pub(crate) fn decode_record(
    resource: &str,
    (token, sequence, revision, answer): (u64, u64, u64, &[u8]),
) -> Result<Record, StorageFault> {
    let mark = Mark::from_parts(token, sequence).filter(|mark| *mark != Mark::NONE);
    match (mark, StoredAnswer::from_bytes(answer)) {
        (Some(mark), Some(answer)) => Ok(Record { mark, revision, answer }),
        _ => Err(StorageFault::damaged(format!(
            "the row with the highest token of {resource:?} cannot be decoded"
        ))),
    }
}

/// A missing row counts as 0.
pub(crate) fn read_number(
    numbers: &impl ReadableTable<&'static str, u64>,
    name: &str,
) -> Result<u64, StorageFault> {
    Ok(numbers.get(name)?.map_or(0, |value| value.value()))
}

pub(crate) fn read_cluster_id(
    names: &impl ReadableTable<&'static str, &'static str>,
) -> Result<Option<ClusterId>, StorageFault> {
    let stored = names.get(name::CLUSTER_ID)?.map(|id| ClusterId::new(id.value()));
    stored.transpose().map_err(|bad| StorageFault::damaged(bad.to_string()))
}
