//! Access for `tests/fuzz/` to the store's rules, on any redb backend, without threads or a
//! network. Not part of the public API.
#![allow(missing_docs, reason = "used only by tests/fuzz")]

use leasehold_fence::{Floor, Mark};
use leasehold_types::{CheckedStoreGet, CheckedStoreList, CheckedWrite, StoreRefusal};

use crate::engine::Engine as _;
use crate::engine::redb::commit_marker::LastCommit;
use crate::engine::redb::contents::broken_invariants;
use crate::engine::redb::open::open_backend;
use crate::engine::redb::setup::Options;
use crate::engine::redb::snapshot::Snapshot;
use crate::engine::redb::storage::Storage;
use crate::rules::Request;
use crate::{Counters, Entry, Page, StorageFault, WriteResult};

#[derive(Clone, Debug)]
pub enum StoreRequest {
    Write(CheckedWrite),
    /// Raises the mark, as a read with a token does before it reads.
    Raise(CheckedStoreGet),
}

#[derive(Debug)]
pub struct Store(Storage);

impl Store {
    pub fn open(
        backend: impl redb::StorageBackend,
        floor: Floor,
        resources_max: u64,
    ) -> Result<Self, String> {
        let options = Options {
            floor,
            cluster_id: None,
            resources_max,
            bytes_per_client_max: None,
            verify: true,
        };
        open_backend(backend, &options, LastCommit::None)
            .map(Self)
            .map_err(|error| error.to_string())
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
        Ok(self.snapshot()?.record(resource)?.mark)
    }

    pub fn get(&self, resource: &str, key: &str) -> Result<Option<Entry>, StorageFault> {
        self.snapshot()?.get(resource, key)
    }

    pub fn list(&self, ask: &CheckedStoreList) -> Result<Page, StorageFault> {
        self.snapshot()?.list(ask)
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
        Snapshot::take(self.0.database())
    }
}

/// `None` for a read without a token, because it does not involve the writer.
fn request(ask: StoreRequest) -> Option<Request> {
    match ask {
        StoreRequest::Write(write) => Some(Request::Write(write)),
        StoreRequest::Raise(CheckedStoreGet { resource, key: _, token, cluster_id }) => {
            Some(Request::Raise { resource: resource.to_string(), token: token?, cluster_id })
        }
    }
}
