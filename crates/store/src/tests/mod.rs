//! Tests of the store without its network: rules, restarts, power cuts and flipped bits.

mod backend;
mod backup;
mod engines;
mod flips;
mod full_disk;
mod long_values;
mod model;
mod opening;
mod power_cuts;
mod prune;
mod quotas;
mod random;
mod restore;
mod rules;
mod store;
mod usage;
mod wal;

use std::path::Path;

use leasehold_fence::{Floor, Mark};
use leasehold_types::{
    Caller, CheckedMutation, CheckedWrite, ClusterId, FencingToken, MutationKind, ResourceName,
    Source, StoreRefusal,
};

use crate::config::Config;
use crate::engine::redb::commit_marker::LastCommit;
use crate::engine::redb::open::Options;
use crate::engine::redb::open::open_backend;
use crate::engine::redb::open_error::OpenError;
use crate::engine::redb::snapshot::Snapshot;
use crate::engine::redb::storage::Storage;
use crate::execution::Execution;
use crate::reference::{Contents, Model, below_floor, contents, mark, stale_token};
use crate::rules::{Confirmation, Entry, Query};
use crate::rules::{Outcome, Prune, Request, RequestResult, Reset, WriteResult};
use crate::store::Store;
use backend::Backend;

fn options() -> Options {
    Options {
        floor: Floor::NONE,
        cluster_id: None,
        resources_max: 1_000,
        resources_per_client_max: 0,
        verify: true,
    }
}

fn open(backend: &Backend, options: &Options) -> Result<Storage, OpenError> {
    open_backend(backend.clone(), options, LastCommit::None).and_then(bound)
}

fn open_directory(dir: &Path, options: &Options) -> Result<Storage, OpenError> {
    crate::engine::redb::open::open_directory(dir, options).and_then(bound)
}

/// Binds a new store to the cluster "home".
fn bound(mut storage: Storage) -> Result<Storage, OpenError> {
    if contents(&storage).cluster_id.is_none() {
        let adopted = storage.apply([&adopt("home", 1)]);
        adopted.map_err(|source| OpenError::Storage { path: "(a test)".into(), source })?;
    }
    Ok(storage)
}

/// A new store in memory.
fn new_store() -> (Backend, Storage) {
    let backend = Backend::default();
    let storage = open(&backend, &options()).expect("opens");
    (backend, storage)
}

fn start(storage: Storage, queue_max: usize) -> Store {
    let config = Config { queue_max, ..Config::default() };
    Store::start(storage, &config, Execution::Threads).expect("starts")
}

/// A copy of the store, as it would be after a kill and a restart.
fn killed(backend: &Backend, options: &Options) -> Storage {
    open(&Backend::from_image(backend.live()), options).expect("opens after a kill")
}

/// Restarts the store cleanly, and checks that a kill would have left the same data.
fn restarted(backend: &Backend, storage: Storage) -> Storage {
    let after_kill = contents(&killed(backend, &options()));
    storage.close().expect("closes");
    let storage = open(backend, &options()).expect("opens again");
    assert_eq!(contents(&storage), after_kill);
    storage
}

fn apply(storage: &mut Storage, request: Request) -> Outcome {
    let outcomes = storage.apply([&request]).expect("the disk is healthy");
    outcomes.into_iter().next().expect("one request, one outcome")
}

fn token(value: u64) -> FencingToken {
    FencingToken::new(value).expect("tests use tokens above 0")
}

pub(crate) fn write<const N: usize>(
    resource: &str,
    presented: u64,
    sequence: u64,
    mutations: [CheckedMutation; N],
) -> Request {
    let write = CheckedWrite {
        unchanged_since: None,
        resource: ResourceName::new(resource).expect("tests use good names"),
        token: token(presented),
        sequence,
        mutations: mutations.into(),
        cluster_id: None,
    };
    Request::Write(write, Confirmation::Unneeded, Default::default())
}

/// A write without a sequence that puts this many keys.
fn write_keys(resource: &str, presented: u64, keys: usize, value_bytes: usize) -> Request {
    let (mut request, value) = (write(resource, presented, 0, []), "x".repeat(value_bytes));
    if let Request::Write(write, ..) = &mut request {
        write.mutations = (0..keys).map(|key| put(&key.to_string(), &value)).collect();
    }
    request
}

fn raise(resource: &str, presented: u64) -> Request {
    let (resource, confirmation) = (resource.into(), Confirmation::Unneeded);
    Request::Raise { resource, token: token(presented), cluster_id: None, confirmation }
}

fn adopt(id: &str, first_token: u64) -> Request {
    Request::Adopt {
        cluster_id: ClusterId::new(id).expect("a good id"),
        first_token: token(first_token),
        counter_id: first_token,
        is_new_cluster: true,
    }
}

fn prune(prefix: &str, floor: u64) -> Request {
    let (cluster_id, after) = (ClusterId::new("home").expect("a good id"), String::new());
    let step = Prune { prefix: prefix.into(), floor: token(floor), cluster_id, after };
    Request::Prune(step)
}

fn reset(resource: &str, (from, sequence): (u64, u64), to: u64, resets: u64) -> Request {
    let from = Mark::from_parts(from, sequence).expect("a mark");
    Request::Reset(Reset { resource: resource.into(), from, to: token(to), resets })
}

fn lower_floor(from: u64, to: u64, resets: u64) -> Request {
    let cluster_id = ClusterId::new("home").expect("a good id");
    let from = leasehold_fence::Floor::new(from);
    Request::LowerFloor(crate::rules::LowerFloor { cluster_id, from, to: token(to), resets })
}

fn from_cluster(id: &str, mut request: Request) -> Request {
    match &mut request {
        Request::Write(CheckedWrite { cluster_id, .. }, ..) | Request::Raise { cluster_id, .. } => {
            *cluster_id = ClusterId::new(id).ok();
        }
        Request::Adopt { cluster_id, .. } | Request::Prune(Prune { cluster_id, .. }) => {
            *cluster_id = ClusterId::new(id).expect("a good id")
        }
        Request::Reset(_) | Request::LowerFloor(_) | Request::Restore(_) | Request::Counter(_) => {}
    }
    request
}

pub(crate) fn put(key: &str, value: &str) -> CheckedMutation {
    let kind = MutationKind::Put(value.to_owned().into());
    CheckedMutation { key: key.to_owned(), expected_version: None, kind }
}

fn append(key: &str, value: &str) -> CheckedMutation {
    let kind = MutationKind::Append(value.to_owned().into());
    CheckedMutation { key: key.to_owned(), expected_version: None, kind }
}

fn delete(key: &str) -> CheckedMutation {
    CheckedMutation { key: key.to_owned(), expected_version: None, kind: MutationKind::Delete }
}

fn at_version(version: u64, mutation: CheckedMutation) -> CheckedMutation {
    CheckedMutation { expected_version: Some(version), ..mutation }
}

fn written(token: u64, sequence: u64, revision: u64) -> Outcome {
    Ok(WriteResult { mark: mark(token, sequence), revision })
}

fn query(resource: &str, key: &str, presented: Option<u64>) -> Query {
    let resource = ResourceName::new(resource).expect("tests use good names");
    let (key, token) = (key.to_owned(), presented.map(token));
    leasehold_types::CheckedStoreGet { resource, key, token, cluster_id: None }.into()
}

fn entry_of(database: &redb::Database, resource: &str, key: &str) -> Option<Entry> {
    let snapshot = Snapshot::take(database).expect("reads");
    snapshot.page(&query(resource, key, None), Mark::NONE).expect("reads").entries.pop()
}

fn value_of(storage: &Storage, resource: &str, key: &str) -> Option<String> {
    let entry = entry_of(&storage.database.read(), resource, key)?;
    Some(String::from_utf8(entry.value.to_vec()).expect("tests write text"))
}
