//! Access for `tests/search/fuzz/` to the store's rules, on any redb backend, without threads or a
//! network. Not part of the public API.
#![allow(missing_docs, reason = "used only by tests/search/fuzz")]

use leasehold_fence::Floor;
use leasehold_types::{
    CheckedStoreGet, CheckedStoreList, CheckedWrite, ClusterId, FencingToken, ResourceName,
};

use crate::engine::redb::commit_marker::LastCommit;
use crate::engine::redb::open::{Options, open_backend};
use crate::engine::redb::snapshot::Snapshot;
use crate::engine::redb::storage::Storage;
use crate::engine::redb::verify::broken_invariants;
use crate::reference::{Model, contents, mark};
use crate::rules::{Confirmation, Query, Request};

const IN_MEMORY: &str = "the backend is in memory";
const RESOURCES_MAX: usize = 4;

#[derive(Clone, Debug)]
pub enum StoreRequest {
    Write(CheckedWrite),
    /// Raises the high-water mark, as a read with a token does before it reads.
    Raise(CheckedStoreGet),
}

/// A store beside the reference model. Each method panics if they disagree.
#[derive(Debug)]
pub struct Store {
    storage: Storage,
    model: Model,
}

impl Store {
    /// Opens a new store, and binds it to the cluster "home".
    pub fn new(backend: impl redb::StorageBackend) -> Self {
        let mut store = Self { storage: open(backend, 0), model: Model::new() };
        store.model.resources_max = Some(RESOURCES_MAX);
        store.apply_requests(&[adopt(1)]);
        store
    }

    /// Applies the requests in one transaction.
    pub fn apply(&mut self, group: &[StoreRequest]) {
        self.apply_requests(&Vec::from_iter(group.iter().cloned().filter_map(request)));
    }

    /// Opens the store again, with this `floor` in its config.
    pub fn restart(self, backend: impl redb::StorageBackend, floor: u64) -> Self {
        let Self { storage, mut model } = self;
        storage.close().expect(IN_MEMORY);
        let storage = open(backend, floor);
        // A raised floor skips a random number of revisions, which the model cannot predict.
        if floor > model.floor_of("") && model.writes > 0 {
            let skipped = contents(&storage).revision;
            assert!(skipped > model.writes);
            (model.writes, model.first_revision) = (skipped, skipped);
        }
        model.apply(&adopt(floor.max(1))).expect("the model only raises its floor");
        let store = Self { storage, model };
        store.compare();
        store
    }

    fn apply_requests(&mut self, requests: &[Request]) {
        let expected = Vec::from_iter(requests.iter().map(|it| self.model.apply(it)));
        assert_eq!(self.storage.apply(requests).expect(IN_MEMORY), expected);
        self.compare();
    }

    fn compare(&self) {
        let snapshot = Snapshot::take(&self.storage.database.read()).expect(IN_MEMORY);
        let expected = self.model.contents();
        assert_eq!(broken_invariants(&snapshot).expect(IN_MEMORY), Vec::<String>::new());
        assert_eq!(contents(&self.storage), expected);
        assert_eq!(snapshot.counters().expect(IN_MEMORY).floor.get(), self.model.floor_of(""));
        // The pages of a list have all keys with the prefix, in byte order.
        for (name, token, sequence, ..) in &expected.marks {
            let mut found = Vec::new();
            loop {
                let list = CheckedStoreList {
                    resource: ResourceName::new(name).expect("it was written"),
                    prefix: "b".to_owned(),
                    page_size: 1,
                    after: found.last().cloned(),
                    token: None,
                    cluster_id: None,
                };
                let page = snapshot.page(&list.into(), mark(*token, *sequence)).expect(IN_MEMORY);
                found.extend(page.entries.into_iter().map(|entry| entry.key));
                if !page.more {
                    break;
                }
            }
            let rows =
                expected.values.iter().filter(|row| row.0 == *name && row.1.starts_with('b'));
            assert_eq!(found, Vec::from_iter(rows.map(|row| row.1.clone())));
        }
    }
}

fn open(backend: impl redb::StorageBackend, floor: u64) -> Storage {
    let options = Options {
        floor: Floor::new(floor),
        cluster_id: None,
        resources_max: RESOURCES_MAX,
        resources_per_client_max: 0,
        verify: true,
    };
    open_backend(backend, &options, LastCommit::None).expect(IN_MEMORY)
}

fn adopt(first_token: u64) -> Request {
    Request::Adopt {
        cluster_id: ClusterId::new("home").expect("a valid id"),
        first_token: FencingToken::new(first_token).expect("not 0"),
        counter_id: 1,
        is_new_cluster: true,
    }
}

/// `None` for a read without a token, because it does not involve the writer.
fn request(request: StoreRequest) -> Option<Request> {
    match request {
        StoreRequest::Write(write) => {
            Some(Request::Write(write, Confirmation::Unneeded, Default::default()))
        }
        StoreRequest::Raise(get) => Query::from(get).raise(),
    }
}
