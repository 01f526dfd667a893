//! Changes the rows for a step of a restore, inside the writer's transaction.

use redb::{ReadableTable, ReadableTableMetadata};

use super::creators::Creators;
use super::tables::{Tables, number, read_number};
use crate::engine::group::{Group, Value};
use crate::fault::StorageFault;
use crate::rules::answer::StoredAnswer;
use crate::rules::mutations::ValueStat;
use crate::rules::{BackupEntry, Entry, Restore, RestoreStep};

/// Completes a step that the rules have accepted. Returns the number of deleted rows.
pub(super) fn restore(
    Group { base: tables, metadata, .. }: &mut Group<Tables<'_>>,
    creators: &mut Creators,
    step: &RestoreStep,
) -> Result<u64, StorageFault> {
    let mut deleted = 0;
    match step {
        RestoreStep::Begin { .. } => deleted = discard(tables, creators)?,
        RestoreStep::Part(entries) => store(tables, creators, entries)?,
        RestoreStep::Finish { .. } => {
            tables.numbers.insert(number::REVISION, metadata.first_revision)?;
        }
    }
    metadata.resources = tables.marks.len()?;
    Ok(deleted as u64)
}

/// Deletes some rows, and returns their number. The high-water marks come last, because each value
/// needs one.
fn discard(tables: &mut Tables<'_>, creators: &mut Creators) -> Result<usize, StorageFault> {
    for deleted in 0..Restore::DISCARDED_MAX {
        let first = tables.values.first()?.map(|(place, _)| {
            let (resource, key) = place.value();
            (resource.to_owned(), key.to_owned())
        });
        if let Some((resource, key)) = first {
            tables.write_value((&resource, &key), Value::default())?;
        } else if let Some((_, mark)) = tables.marks.pop_first()? {
            creators.forget(mark.value().3);
        } else {
            tables.numbers.insert(number::HIGHEST_TOKEN, 0)?;
            return Ok(deleted);
        }
    }
    Ok(Restore::DISCARDED_MAX)
}

/// Stores the values, and sets each resource's high-water mark from its newest value.
fn store(
    tables: &mut Tables<'_>,
    creators: &mut Creators,
    entries: &[BackupEntry],
) -> Result<(), StorageFault> {
    let answer = StoredAnswer::Nothing.to_bytes();
    let mut highest = read_number(&tables.numbers, number::HIGHEST_TOKEN)?;
    for BackupEntry { resource, creator, entry } in entries {
        let Entry { key, value, version, token } = entry;
        let known = tables.marks.get(&**resource)?.map(|row| {
            let (token, _, revision, creator, _) = row.value();
            (token, revision, creator)
        });
        let (mark, revision, creator) = known.unwrap_or_else(|| {
            creators.count(*creator);
            (0, 0, *creator)
        });
        let row = (mark.max(*token), 0, revision.max(*version), creator, &*answer);
        tables.marks.insert(&**resource, row)?;
        let stat = Some(ValueStat { version: *version, bytes: value.len() as u64 });
        tables.write_value((resource, key), Value { stat, token: *token, tail: value.to_vec() })?;
        highest = highest.max(*token);
    }
    tables.numbers.insert(number::HIGHEST_TOKEN, highest)?;
    Ok(())
}
