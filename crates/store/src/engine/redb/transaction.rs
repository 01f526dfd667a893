//! One write transaction: applies requests to a [`Group`], and writes its changes to the tables.

use leasehold_types::{Caller, MutationKind};
use redb::{ReadableTable, Table, Value as _, WriteTransaction};

use super::creators::Creators;
use super::database_file::WAL_BYTES;
use super::prune::{lower_prefix_floors, prune};
use super::reserve::Reserve;
use super::restore::restore;
use super::tables::{
    MarkRow, OwnerRow, Tables, ValueKey, ValueRow, decode_record, name, number, read_metadata,
    read_number, rows_of,
};
use super::wal::Wal;
use crate::engine::group::{Group, Value};
use crate::fault::StorageFault;
use crate::rules::mutations::ValueStat;
use crate::rules::{Decision, Metadata, Outcome, Record, Request, RequestResult, skip_revisions};

/// A commit in the write-ahead log: the number of accepted writes, the changed resources, and the
/// changed values. A value has its version and length unless it is deleted, its token, and its
/// [`Value::tail`]. The [`OwnerRow`] is unused.
type LoggedRows = (
    u64,
    Vec<(&'static str, MarkRow, Option<OwnerRow>)>,
    Vec<(ValueKey, Option<(u64, u64)>, u64, &'static [u8])>,
);

pub(crate) struct Transaction<'txn> {
    group: Group<Tables<'txn>>,
    reserve: &'txn Reserve,
    /// The smallest total size of values for which no disk space could be reserved. Requests that
    /// need as much or more are refused without another attempt.
    no_room_for: u64,
    /// Whether a prune or a restore has changed a table. These changes bypass the group's buffer.
    has_changed_tables: bool,
    /// Whether a request has deleted values or high-water marks.
    pub(super) has_deleted: bool,
    /// Whether a request was admitted although the disk is full. It must be the transaction's last
    /// request.
    pub(super) is_full: bool,
    marks_created: u64,
    creators: &'txn mut Creators,
}

impl<'txn> Transaction<'txn> {
    pub(super) fn open(
        txn: &'txn WriteTransaction,
        creators: &'txn mut Creators,
        reserve: &'txn Reserve,
    ) -> Result<Self, StorageFault> {
        let tables = Tables::open(txn)?;
        let metadata = read_metadata(&tables.numbers, &tables.names, &tables.marks)?;
        let group = Group::new(tables, metadata, creators.resources_max);
        Ok(Self {
            group,
            reserve,
            no_room_for: u64::MAX,
            has_changed_tables: false,
            has_deleted: false,
            is_full: false,
            marks_created: 0,
            creators,
        })
    }

    /// Total size of the values that the commit will write, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.group.bytes
    }

    /// The number of new high-water marks. `None` if no mark or value has changed.
    pub(super) fn marks_created(&self) -> Option<u64> {
        (!self.group.records.is_empty()).then_some(self.marks_created)
    }

    /// Applies a request, if the rules, the disk and the client's limits allow it. All three are
    /// checked first, because a refused request must leave no change in the transaction.
    pub(crate) fn apply(
        &mut self,
        caller: Caller,
        request: &Request,
    ) -> Result<Outcome<RequestResult>, StorageFault> {
        let mut effect = match self.group.decide(request)? {
            Decision::Answer(outcome) => return Ok(outcome.map(RequestResult::Write)),
            Decision::Effect(effect) => effect,
        };
        let resources = self.group.metadata.resources;
        let is_new = effect.metadata.resources > resources;
        if is_new && let Err(refusal) = self.creators.check(caller, resources) {
            return Ok(Err(refusal));
        }
        let restored_bytes =
            if let Request::Restore(_) = request { request.bytes() as u64 } else { 0 };
        let bytes = self.group.bytes + self.group.growth(&effect) + restored_bytes;
        if bytes >= self.no_room_for || !self.reserve.hold(bytes) {
            self.no_room_for = self.no_room_for.min(bytes);
            let keys = request.mutations().len();
            if is_new || !request.adds_no_data() || !self.reserve.has_room_to_delete(keys) {
                return Ok(Err(self.reserve.refusal(bytes)));
            }
            self.is_full = true;
        }
        if is_new && let Some(record) = &mut effect.record {
            record.creator = caller.number();
            self.creators.count(record.creator);
        }
        self.marks_created += u64::from(is_new);
        let mut outcome = self.group.apply(request, effect).map(RequestResult::Write);
        if std::mem::take(&mut self.group.skips_revisions) {
            let Group { base, metadata, writes, .. } = &mut self.group;
            let revision = read_number(&base.numbers, number::REVISION)?;
            let random = metadata.counter.id ^ metadata.counter.value;
            metadata.first_revision =
                skip_revisions(revision.max(metadata.first_revision) + *writes, random);
        }
        if let Request::Prune(step) = request {
            let (pruned, has_changed) = prune(&mut self.group, self.creators, step)?;
            self.has_changed_tables |= has_changed;
            self.has_deleted |= pruned.deleted > 0;
            outcome = Ok(RequestResult::Prune(pruned));
        }
        if let Request::LowerFloor(lower) = request {
            lower_prefix_floors(&mut self.group, lower)?;
        }
        if let Request::Restore(request) = request {
            let discarded = restore(&mut self.group, self.creators, &request.step)?;
            self.has_deleted |= discarded > 0;
            self.has_changed_tables = true;
            self.group.bytes += restored_bytes;
            outcome = Ok(RequestResult::Restore { discarded });
        }
        self.has_deleted |= request.mutations().iter().any(|it| it.kind == MutationKind::Delete);
        Ok(outcome)
    }

    /// Whether the transaction changes more than the marks and values of its requests.
    fn is_store_wide(&self) -> bool {
        let Group { before, metadata, .. } = &self.group;
        *metadata != Metadata { resources: metadata.resources, ..before.clone() }
            || self.has_changed_tables
    }

    /// Encodes the changes for the write-ahead log. `None` if they need a checkpoint, as all
    /// store-wide changes do.
    pub(super) fn encode(&self, wal: &mut Wal) -> Result<Option<Vec<u8>>, StorageFault> {
        let Group { records, values, writes, bytes, .. } = &self.group;
        if self.is_full || self.is_store_wide() || *bytes > WAL_BYTES as u64 {
            return Ok(None);
        }
        let answers = Vec::from_iter(records.values().map(|record| record.answer.to_bytes()));
        let mut rows = (*writes, Vec::new(), Vec::new());
        for ((resource, record), answer) in records.iter().zip(&answers) {
            let (token, sequence) = record.mark.to_parts();
            let mark = (token, sequence, record.revision, record.creator, &**answer);
            rows.1.push((&**resource, mark, None));
            wal.count_row(resource);
            for (key, Value { stat, token, tail }) in values.get(resource).into_iter().flatten() {
                let stat = stat.map(|stat| (stat.version, stat.bytes));
                rows.2.push(((&**resource, &**key), stat, *token, &**tail));
                wal.count_row((resource, key));
            }
        }
        Ok(Some(LoggedRows::as_bytes(&rows)).filter(|rows| wal.has_room(rows)))
    }

    /// Writes all changes to the tables. Returns the number of the new commit, or `None` if nothing
    /// changed.
    pub(super) fn finish(self) -> Result<Option<u64>, StorageFault> {
        write(self.group, self.has_changed_tables)
    }
}

/// Replays a commit from the write-ahead log.
pub(super) fn replay(txn: &WriteTransaction, rows: &[u8]) -> Result<(), StorageFault> {
    let tables = Tables::open(txn)?;
    let metadata = read_metadata(&tables.numbers, &tables.names, &tables.marks)?;
    let mut group = Group::new(tables, metadata, usize::MAX);
    let (writes, marks, values) = LoggedRows::from_bytes(rows);
    group.writes = writes;
    for (resource, mark, _) in marks {
        group.records.insert(resource.to_owned(), decode_record(resource, mark)?);
    }
    for ((resource, key), stat, token, tail) in values {
        let stat = stat.map(|(version, bytes)| ValueStat { version, bytes });
        let value = Value { stat, token, tail: tail.to_vec() };
        group.values.entry(resource.to_owned()).or_default().insert(key.to_owned(), value);
    }
    write(group, false).map(drop)
}

fn write(group: Group<Tables<'_>>, has_changed_tables: bool) -> Result<Option<u64>, StorageFault> {
    let Group { mut base, before, metadata, records, values: changes, resets, writes, .. } = group;
    for (resource, token) in &resets {
        lower_tokens(&mut base.values, resource, *token)?;
    }
    for (resource, keys) in changes {
        for (key, value) in keys {
            base.write_value((&resource, &key), value)?;
        }
    }
    let Tables { mut numbers, mut names, mut marks, .. } = base;
    if metadata != before || has_changed_tables {
        numbers.insert(number::FIRST_REVISION, metadata.first_revision)?;
        numbers.insert(number::HIGHEST_PREFIX_FLOOR, metadata.highest_prefix_floor.get())?;
        numbers.insert(number::FLOOR, metadata.floor.get())?;
        numbers.insert(number::MARK_RESETS, metadata.resets)?;
        numbers.insert(number::RESTORE_ID, metadata.restore.id)?;
        numbers.insert(number::RESTORE_SEQUENCE, metadata.restore.sequence)?;
        numbers.insert(number::COUNTER_ID, metadata.counter.id)?;
        numbers.insert(number::COUNTER_COUNT, metadata.counter.count)?;
        numbers.insert(number::COUNTER_VALUE, metadata.counter.value)?;
        match metadata.cluster_id {
            Some(id) => names.insert(name::CLUSTER_ID, id.as_str())?,
            None => names.remove(name::CLUSTER_ID)?,
        };
    } else if records.is_empty() {
        return Ok(None);
    }
    let mut highest = read_number(&numbers, number::HIGHEST_TOKEN)?;
    for (resource, Record { mark, revision, answer, creator }) in records {
        let (token, sequence) = mark.to_parts();
        marks.insert(&*resource, (token, sequence, revision, creator, &*answer.to_bytes()))?;
        highest = highest.max(token);
    }
    if !resets.is_empty() {
        // Recomputes the highest token from all high-water marks. That is slow in a large store,
        // but resets are rare. If the forged token stayed the highest, every later restore would
        // fail, because its floor must be above that token.
        highest = marks.iter()?.try_fold(0, |it, row| row.map(|row| row.1.value().0.max(it)))?;
    }
    let revision = read_number(&numbers, number::REVISION)?.max(metadata.first_revision) + writes;
    let commits = read_number(&numbers, number::COMMITS)?.checked_add(1);
    let commits = commits.ok_or(StorageFault::Exhausted(number::COMMITS))?;
    numbers.insert(number::COMMITS, commits)?;
    numbers.insert(number::REVISION, revision)?;
    numbers.insert(number::HIGHEST_TOKEN, highest)?;
    Ok(Some(commits))
}

/// Keeps the values that were written under a forged token, but changes their token to `token`.
fn lower_tokens(
    values: &mut Table<'_, ValueKey, ValueRow>,
    resource: &str,
    token: u64,
) -> Result<(), StorageFault> {
    let mut forged = Vec::new();
    for row in rows_of(values, resource)? {
        let (key, value) = row?;
        if value.value().1 > token {
            forged.push(key.value().1.to_owned());
        }
    }
    for key in &forged {
        let row = values
            .get((resource, &**key))?
            .map(|row| (row.value().0, row.value().2, row.value().3.to_vec()));
        if let Some((version, in_pieces, tail)) = row {
            values.insert((resource, &**key), (version, token, in_pieces, &*tail))?;
        }
    }
    Ok(())
}
