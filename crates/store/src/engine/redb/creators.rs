//! Each client's share of `resources_max`.

use std::collections::HashMap;

use leasehold_limits::table::{STORE_RESOURCES, STORE_RESOURCES_PER_CLIENT};
use leasehold_types::{Caller, StoreRefusal, share_of};
use redb::{ReadableTable, WriteTransaction};

use super::tables::MARKS;
use crate::fault::StorageFault;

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
