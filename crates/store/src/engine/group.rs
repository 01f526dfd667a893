//! A buffer for the values that a transaction changes.
//!
//! The database copies a whole value on every write. Without this buffer, a thousand appends of one
//! byte to a value of half a megabyte would copy half a gigabyte. With it they copy the value once.

use std::collections::BTreeMap;

use leasehold_types::{CheckedMutation, CheckedWrite, MutationKind};
use redb::{ReadableTable, Table};

use crate::engine::redb::tables::ValueRow;
use crate::fault::StorageFault;
use crate::rules::mutations::{ValueStat, ValueStats};

pub(crate) type Values<'txn> = Table<'txn, (&'static str, &'static str), ValueRow>;

/// A value that is not yet in the table.
#[derive(Debug)]
struct Value {
    version: u64,
    token: u64,
    bytes: Vec<u8>,
}

/// A write-back cache in front of the table of values. It stays small, because the size of each
/// write and of each transaction is limited.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The changed values, by resource and key. `None` is a deleted key.
    values: BTreeMap<String, BTreeMap<String, Option<Value>>>,
    bytes: u64,
}

impl Changes {
    /// Bytes of values that the transaction writes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// An upper limit for [`Self::bytes`] after one more write. `stats` has the new lengths of the
    /// values that this write changes.
    pub(crate) fn bytes_with(&self, resource: &str, stats: &ValueStats<'_>) -> u64 {
        let growth = stats.iter().map(|(key, stat)| {
            let kept = self.get(resource, key).map_or(0, length);
            stat.map_or(0, |stat| stat.bytes).saturating_sub(kept)
        });
        self.bytes() + growth.sum::<u64>()
    }

    /// The version and length of a value, as this transaction sees it.
    pub(crate) fn find(
        &self,
        table: &Values<'_>,
        resource: &str,
        key: &str,
    ) -> Result<Option<ValueStat>, StorageFault> {
        if let Some(value) = self.get(resource, key) {
            let stat = |value: &Value| ValueStat {
                version: value.version,
                bytes: value.bytes.len() as u64,
            };
            return Ok(value.as_ref().map(stat));
        }
        Ok(table.get((resource, key))?.map(|row| {
            let (version, _, bytes) = row.value();
            ValueStat { version, bytes: bytes.len() as u64 }
        }))
    }

    /// Applies the mutations of a write. They must have passed [`crate::rules::mutations`].
    pub(crate) fn apply(
        &mut self,
        table: &Values<'_>,
        write: &CheckedWrite,
        version: u64,
    ) -> Result<(), StorageFault> {
        let (resource, token) = (write.resource.as_str(), write.token.get());
        for CheckedMutation { key, kind, expected_version: _ } in &write.mutations {
            let keys = self.values.entry(resource.to_owned()).or_default();
            let known = keys.remove(key);
            self.bytes -= known.as_ref().map_or(0, length);
            let bytes = match kind {
                MutationKind::Delete => None,
                MutationKind::Put(value) => Some(value.to_vec()),
                MutationKind::Append(value) => {
                    let mut whole = match known {
                        Some(value) => value.map_or_else(Vec::new, |value| value.bytes),
                        None => stored(table, resource, key)?,
                    };
                    whole.extend_from_slice(value);
                    Some(whole)
                }
            };
            let value = bytes.map(|bytes| Value { version, token, bytes });
            self.bytes += length(&value);
            keys.insert(key.clone(), value);
        }
        Ok(())
    }

    /// Lowers the tokens of a resource's changed values to this one.
    pub(crate) fn lower_tokens(&mut self, resource: &str, token: u64) {
        let keys = self.values.get_mut(resource).into_iter().flat_map(BTreeMap::values_mut);
        keys.flatten().for_each(|value| value.token = value.token.min(token));
    }

    /// Writes all changes to the table.
    pub(crate) fn move_to(self, table: &mut Values<'_>) -> Result<(), StorageFault> {
        for (resource, keys) in self.values {
            for (key, value) in keys {
                let place = (resource.as_str(), key.as_str());
                match value {
                    Some(Value { version, token, bytes }) => {
                        table.insert(place, (version, token, &bytes[..]))?;
                    }
                    None => drop(table.remove(place)?),
                }
            }
        }
        Ok(())
    }

    fn get(&self, resource: &str, key: &str) -> Option<&Option<Value>> {
        self.values.get(resource)?.get(key)
    }
}

fn length(value: &Option<Value>) -> u64 {
    value.as_ref().map_or(0, |value| value.bytes.len() as u64)
}

fn stored(table: &Values<'_>, resource: &str, key: &str) -> Result<Vec<u8>, StorageFault> {
    Ok(table.get((resource, key))?.map_or_else(Vec::new, |row| row.value().2.to_vec()))
}
