//! Per-client quotas: a share of `resources_max`, and `bytes_per_client_max`.
//!
//! A resource's keys and values belong to the client that wrote its first key, as a file belongs to
//! the user who created it. Nothing is counted while there is no limit. So when a limit is set for
//! a store with data, each resource belongs to the client that writes to it next.

use std::collections::HashMap;

use leasehold_limits::Limit;
use leasehold_limits::table::{
    STORE_BYTES_PER_CLIENT, STORE_RESOURCES, STORE_RESOURCES_PER_CLIENT,
};
use leasehold_types::{Caller, StoreRefusal, share_of};
use redb::{ReadableTable, Table, WriteTransaction};

use super::tables::{MARKS, OWNERS, OwnerRow, Tables, rows_of};
use crate::engine::group::Group;
use crate::fault::StorageFault;
use crate::rules::mutations::{ValueStat, ValueStats};

/// How many of the high-water marks each caller has created.
#[derive(Debug)]
pub(super) struct Creators {
    pub(super) resources_max: usize,
    per_client_max: usize,
    marks: HashMap<u64, u64>,
}

impl Creators {
    pub(super) fn open(
        txn: &WriteTransaction,
        resources_max: usize,
        per_client_max: usize,
    ) -> Result<Self, StorageFault> {
        let mut creators = Self { resources_max, per_client_max, marks: HashMap::new() };
        for row in txn.open_table(MARKS)?.iter()? {
            creators.count(row?.1.value().3);
        }
        Ok(creators)
    }

    /// Checks that `caller` may create another resource. `resources` is the store's current count.
    pub(super) fn check(&self, caller: Caller, resources: u64) -> Result<(), StoreRefusal> {
        let share = share_of(self.resources_max as u64, resources) as usize;
        let limit = match (1..share).contains(&self.per_client_max) {
            true => STORE_RESOURCES_PER_CLIENT.with(self.per_client_max),
            false => STORE_RESOURCES.share().with(share),
        };
        if caller == Caller::NODE || self.marks.get(&caller.number()) < Some(&(limit.value as u64))
        {
            return Ok(());
        }
        Err(StoreRefusal::TooManyResources { reached: limit.reached() })
    }

    pub(super) fn count(&mut self, creator: u64) {
        *self.marks.entry(creator).or_default() += 1;
    }

    /// Releases the creator's quota for a deleted high-water mark.
    pub(super) fn forget(&mut self, creator: u64) {
        if let Some(marks @ 2..) = self.marks.remove(&creator) {
            self.marks.insert(creator, marks - 1);
        }
    }
}

/// The stored bytes per client.
#[derive(Debug)]
pub(super) struct Usage {
    limit: Limit,
    bytes: HashMap<Caller, u64>,
}

impl Usage {
    /// Loads the owner of each resource. If there is no limit, deletes the ownership records
    /// instead.
    pub(super) fn open(
        txn: &WriteTransaction,
        limit: Option<usize>,
    ) -> Result<Option<Self>, StorageFault> {
        let Some(limit) = limit else { return Ok(txn.delete_table(OWNERS).map(|_| None)?) };
        let mut usage = Self { limit: STORE_BYTES_PER_CLIENT.with(limit), bytes: HashMap::new() };
        for row in txn.open_table(OWNERS)?.iter()? {
            let (owner, bytes) = row?.1.value();
            *usage.bytes.entry(Caller::from_number(owner)).or_default() += bytes;
        }
        Ok(Some(usage))
    }

    /// Counts a write, before it is applied. A refused write is not counted.
    pub(super) fn count(
        &mut self,
        owners: &mut Table<'_, &'static str, OwnerRow>,
        group: &Group<Tables<'_>>,
        writer: Caller,
        resource: &str,
        stats: &ValueStats<'_>,
    ) -> Result<Result<(), StoreRefusal>, StorageFault> {
        let (mut before, mut after) = (0, 0);
        for (key, stat) in stats {
            before += size(key, group.stat(resource, key)?);
            after += size(key, *stat);
        }
        if before == after {
            return Ok(Ok(()));
        }
        let (owner, owned, counted) = match owners.get(resource)?.map(|row| row.value()) {
            Some((owner, owned)) => (Caller::from_number(owner), owned, owned),
            None => (writer, stored_bytes(group, resource)?, 0),
        };
        let owned = (owned + after).saturating_sub(before);
        let others = self.bytes.get(&owner).map_or(0, |all| all.saturating_sub(counted));
        if after > before && others + owned > self.limit.value as u64 {
            let (resource, reached) = (resource.to_owned(), self.limit.reached());
            return Ok(Err(StoreRefusal::TooManyBytes { resource, reached }));
        }
        match owned {
            0 => owners.remove(resource)?,
            _ => owners.insert(resource, (owner.number(), owned))?,
        };
        match others + owned {
            0 => self.bytes.remove(&owner),
            all => self.bytes.insert(owner, all),
        };
        Ok(Ok(()))
    }
}

fn size(key: &str, stat: Option<ValueStat>) -> u64 {
    stat.map_or(0, |stat| key.len() as u64 + stat.bytes)
}

/// The stored size of a resource without an owner. This transaction cannot have added keys to it,
/// because that would have set an owner.
fn stored_bytes(group: &Group<Tables<'_>>, resource: &str) -> Result<u64, StorageFault> {
    rows_of(&group.base.values, resource)?.try_fold(0, |bytes, row| {
        let row = row?;
        let (_, key) = row.0.value();
        Ok(bytes + size(key, group.stat(resource, key)?))
    })
}
