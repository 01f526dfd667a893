//! Writes to a store, and reads everything back.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use leasehold_api::Problem;
use leasehold_fence::Mark;
use leasehold_store::{Config, Entry, Execution, Store};
use leasehold_types::{
    CheckedMutation, CheckedStoreList, CheckedWrite, ClusterId, FencingToken, MutationKind,
    ResourceName,
};
use tokio::runtime::Runtime;

use super::{COMMIT_MARKER, DATABASE, Files};
use crate::simulation::random;

/// The complete contents of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoreContents {
    pub(super) resources: BTreeMap<ResourceName, (Vec<Entry>, Mark)>,
    pub(super) revision: u64,
    pub(super) highest_token: u64,
}

impl StoreContents {
    pub(super) fn compare(&self, now: &Self) -> Result<(), String> {
        for (resource, expected) in &self.resources {
            if now.resources.get(resource) != Some(expected) {
                let describe = |(entries, mark): &(Vec<Entry>, Mark)| {
                    let entries = entries.iter().map(|entry| (entry.version, entry.token));
                    format!("{mark:?}, versions and tokens {:?}", entries.collect::<Vec<_>>())
                };
                let now = now.resources.get(resource).map(describe);
                return Err(format!("LOST: {resource} was {}, and is {now:?}", describe(expected)));
            }
        }
        match self == now {
            true => Ok(()),
            false => Err("LOST: the counters differ".to_owned()),
        }
    }
}

pub(super) fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime without drivers builds")
}

pub(super) fn open(dir: &Path) -> Result<Store, String> {
    let config = Config { data_dir: dir.to_owned(), ..Config::default() };
    Store::open(&config, Execution::Threads).map_err(|error| error.to_string())
}

/// Creates a store and binds it to a cluster.
pub(super) fn create(runtime: &Runtime, dir: &Path) -> Result<Store, String> {
    let (store, cluster_id) = (open(dir)?, ClusterId::new("home").expect("a valid id"));
    let bound = runtime.block_on(store.adopt(cluster_id, FencingToken::new(1).expect("not 0")));
    bound.map(|()| store).map_err(|why| format!("cannot bind the store: {why:?}"))
}

pub(super) fn stop(runtime: &Runtime, store: &Store) -> Result<(), String> {
    runtime.block_on(store.stop()).map_err(|fault| format!("cannot stop the store: {fault}"))
}

pub(super) fn files(dir: &Path) -> Files {
    let read = |name| fs::read(dir.join(name)).ok().map(|bytes| (name, bytes));
    [DATABASE, COMMIT_MARKER].into_iter().filter_map(read).collect()
}

/// The files of another store with the same resources. It has seen smaller tokens and made more
/// commits.
pub(super) fn foreign_files(seed: u64) -> Result<Files, String> {
    let (runtime, dir) = (runtime(), tempfile::tempdir().map_err(|error| error.to_string())?);
    let store = create(&runtime, dir.path())?;
    for _ in 0..3 {
        for mut write in write_rounds(seed ^ 1) {
            write.sequence = 0;
            // Refusals are expected, because the repeated rounds reuse old tokens.
            let _ = runtime.block_on(store.write(write));
        }
    }
    let more = ResourceName::new("more").expect("a valid name");
    for sequence in 1..=200 {
        let written = runtime.block_on(store.write(put(&more, 1, sequence, "commit")));
        written.map_err(|why| format!("{why:?}"))?;
    }
    stop(&runtime, &store)?;
    Ok(files(dir.path()))
}

pub(super) fn write_rounds(seed: u64) -> Vec<CheckedWrite> {
    let mut rng = random::stream(seed, "the store's history");
    let mut token = 1;
    let mut writes = Vec::new();
    for round in 0..40 {
        token += rng.u64(1..5);
        let resource = ResourceName::new(&format!("resource/{}", round % 7)).expect("a valid name");
        let long = "x".repeat(rng.usize(1..3_000));
        for sequence in 1..=rng.u64(1..4) {
            let mut write = put(&resource, token, sequence, &long);
            if round % 9 == 8 {
                let kind = MutationKind::Delete;
                write.mutations.push(CheckedMutation {
                    key: "0".to_owned(),
                    expected_version: None,
                    kind,
                });
            }
            writes.push(write);
        }
    }
    writes
}

pub(super) fn put(resource: &ResourceName, token: u64, sequence: u64, value: &str) -> CheckedWrite {
    let kind = MutationKind::Put(value.to_owned().into());
    let key = (sequence % 4).to_string();
    CheckedWrite {
        unchanged_since: None,
        resource: resource.clone(),
        token: FencingToken::new(token).expect("the script counts from 1"),
        sequence,
        mutations: vec![CheckedMutation { key, expected_version: None, kind }],
        cluster_id: None,
    }
}

pub(super) async fn read_all(store: &Store) -> Result<StoreContents, Problem> {
    let mut resources = BTreeMap::new();
    for n in 0..7 {
        let resource = ResourceName::new(&format!("resource/{n}")).expect("a valid name");
        let request = CheckedStoreList {
            resource: resource.clone(),
            prefix: String::new(),
            page_size: 100,
            after: None,
            token: None,
            cluster_id: None,
        };
        let read = store.list(request).await?;
        resources.insert(resource, (read.entries, read.mark));
    }
    let counters = store.counters().await?;
    Ok(StoreContents {
        resources,
        revision: counters.revision,
        highest_token: counters.highest_token,
    })
}
