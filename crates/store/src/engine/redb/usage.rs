//! The limit `bytes_per_client_max`: how much data one client may own.
//!
//! A resource's keys and values belong to the client that wrote the first of them, as a file
//! belongs to the user who created it. Nothing is counted while there is no limit. So when a limit
//! is set for a store with data, each resource belongs to the client that writes to it next.

use std::collections::HashMap;

use leasehold_types::{Caller, StoreRefusal};
use redb::{ReadableTable, Table, WriteTransaction};

use crate::engine::group::{Changes, Values};
use crate::engine::redb::tables::{OWNERS, OwnerRow};
use crate::fault::StorageFault;
use crate::rules::mutations::ValueStats;

/// The bytes of each client. Owned by the storage engine for as long as the store runs.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// `None`: no limit.
    limit: Option<u64>,
    bytes: HashMap<Caller, u64>,
}

impl Usage {
    /// Reads who owns what. Without a limit, forgets it.
    pub(crate) fn open(txn: &WriteTransaction, limit: Option<u64>) -> Result<Self, StorageFault> {
        let mut usage = Self { limit, bytes: HashMap::new() };
        if limit.is_none() {
            txn.delete_table(OWNERS)?;
            return Ok(usage);
        }
        for row in txn.open_table(OWNERS)?.iter()? {
            let (owner, bytes) = row?.1.value();
            *usage.bytes.entry(Caller::from_number(owner)).or_default() += bytes;
        }
        Ok(usage)
    }
}

/// The open table of owners, in one transaction.
pub(crate) struct Owners<'txn> {
    usage: &'txn mut Usage,
    limit: u64,
    table: Table<'txn, &'static str, OwnerRow>,
}

impl<'txn> Owners<'txn> {
    /// `None` if there is no limit.
    pub(crate) fn open(
        txn: &'txn WriteTransaction,
        usage: &'txn mut Usage,
    ) -> Result<Option<Self>, StorageFault> {
        let Some(limit) = usage.limit else { return Ok(None) };
        Ok(Some(Self { usage, limit, table: txn.open_table(OWNERS)? }))
    }

    /// Counts a write, before it is applied. A refused write is not counted.
    pub(crate) fn count(
        &mut self,
        writer: Caller,
        resource: &str,
        stats: &ValueStats<'_>,
        (values, changes): (&Values<'_>, &Changes),
    ) -> Result<Result<(), StoreRefusal>, StorageFault> {
        let (mut before, mut after) = (0, 0);
        for (key, stat) in stats {
            let bytes = |value: u64| key.len() as u64 + value;
            before += changes.find(values, resource, key)?.map_or(0, |stat| bytes(stat.bytes));
            after += stat.map_or(0, |stat| bytes(stat.bytes));
        }
        if before == after {
            return Ok(Ok(()));
        }
        let known = self.table.get(resource)?.map(|row| row.value());
        let (owner, owned, counted) = match known {
            Some((owner, owned)) => (Caller::from_number(owner), owned, owned),
            None => (writer, stored(values, changes, resource)?, 0),
        };
        let owned = (owned + after).saturating_sub(before);
        let others = self.usage.bytes.get(&owner).map_or(0, |all| all.saturating_sub(counted));
        if after > before && others + owned > self.limit {
            return Ok(Err(StoreRefusal::TooManyBytes {
                resource: resource.to_owned(),
                limit: self.limit,
            }));
        }
        match owned {
            0 => drop(self.table.remove(resource)?),
            _ => drop(self.table.insert(resource, (owner.number(), owned))?),
        }
        match others + owned {
            0 => drop(self.usage.bytes.remove(&owner)),
            all => drop(self.usage.bytes.insert(owner, all)),
        }
        Ok(Ok(()))
    }
}

/// The bytes of a resource without an owner. It has no keys that this transaction has added,
/// because these would have one.
fn stored(values: &Values<'_>, changes: &Changes, resource: &str) -> Result<u64, StorageFault> {
    let mut bytes = 0;
    for row in values.range((resource, "")..)? {
        let place = row?.0;
        let (of, key) = place.value();
        if of != resource {
            break;
        }
        let stat = changes.find(values, resource, key)?;
        bytes += stat.map_or(0, |stat| key.len() as u64 + stat.bytes);
    }
    Ok(bytes)
}
