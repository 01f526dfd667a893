//! Access for `tests/search/fuzz/` to the store's rules, on any redb backend, without threads or a
//! network. Not part of the public API.
#![allow(missing_docs, reason = "used only by tests/search/fuzz")]

use leasehold_fence::{Floor, Mark};
use leasehold_types::{
    CheckedStoreGet, CheckedStoreList, CheckedWrite, ClusterId, FencingToken, StoreRefusal,
};

use crate::engine::Counters;
use crate::engine::redb::commit_marker::LastCommit;
use crate::engine::redb::open::{Options, open_backend};
use crate::engine::redb::snapshot::Snapshot;
use crate::engine::redb::storage::Storage;
use crate::engine::redb::tables::read_record;
use crate::engine::redb::verify::broken_invariants;
use crate::fault::StorageFault;
use crate::rules::{Confirmation, Entry, Page, Query, Request, WriteResult};

#[derive(Clone, Debug)]
pub enum StoreRequest {
    Write(CheckedWrite),
    /// Raises the high-water mark, as a read with a token does before it reads.
    Raise(CheckedStoreGet),
}

#[derive(Debug)]
pub struct Store(Storage);

impl Store {
    /// Opens the store, and binds it to the cluster "home".
    pub fn open(
        backend: impl redb::StorageBackend,
        floor: Floor,
        resources_max: u64,
    ) -> Result<Self, String> {
        let options = Options {
            floor,
            cluster_id: None,
            resources_max: resources_max as usize,
            resources_per_client_max: 0,
            bytes_per_client_max: None,
            verify: true,
        };
        let opened = open_backend(backend, &options, LastCommit::None);
        let mut storage = opened.map_err(|error| error.to_string())?;
        let cluster_id = ClusterId::new("home").expect("a valid id");
        let adopt = Request::Adopt {
            cluster_id,
            first_token: FencingToken::new(1).expect("not 0"),
            counter_id: 1,
            is_new_cluster: true,
        };
        storage.apply([&adopt]).map(|_| Self(storage)).map_err(|fault| fault.to_string())
    }

    /// Applies the requests in one transaction.
    pub fn apply(
        &mut self,
        group: &[StoreRequest],
    ) -> Result<Vec<Result<WriteResult, StoreRefusal>>, StorageFault> {
        let requests: Vec<Request> = group.iter().cloned().filter_map(request).collect();
        self.0.apply(&requests)
    }

    pub fn mark(&self, resource: &str) -> Result<Mark, StorageFault> {
        Ok(read_record(&self.snapshot()?.marks, resource)?.mark)
    }

    pub fn get(&self, resource: &str, key: &str) -> Result<Option<Entry>, StorageFault> {
        let resource = leasehold_types::ResourceName::new(resource).expect("a valid name");
        let get = CheckedStoreGet { resource, key: key.into(), token: None, cluster_id: None };
        Ok(self.snapshot()?.page(&get.into(), Mark::NONE)?.entries.pop())
    }

    pub fn list(&self, list: &CheckedStoreList) -> Result<Page, StorageFault> {
        self.snapshot()?.page(&list.clone().into(), self.mark(list.resource.as_str())?)
    }

    pub fn counters(&self) -> Result<Counters, StorageFault> {
        self.snapshot()?.counters()
    }

    pub fn broken_invariants(&self) -> Result<Vec<String>, StorageFault> {
        broken_invariants(&self.snapshot()?)
    }

    pub fn close(self) -> Result<(), StorageFault> {
        self.0.close()
    }

    fn snapshot(&self) -> Result<Snapshot, StorageFault> {
        Snapshot::take(&self.0.database.read())
    }
}

/// `None` for a read without a token, because it does not involve the writer.
fn request(request: StoreRequest) -> Option<Request> {
    match request {
        StoreRequest::Write(write) => Some(Request::Write(write, Confirmation::Unneeded)),
        StoreRequest::Raise(get) => Query::from(get).raise(),
    }
}
