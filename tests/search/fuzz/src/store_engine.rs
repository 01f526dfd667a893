//! Compares the store's rules and tables, on a backend in memory, with a naive model. Every
//! response is the same, and so are the contents after every group commit. No invariant is broken.
//! The steps include restarts and new floors.

mod backend;

use arbitrary::Arbitrary;
use leasehold_api::pb::store::v1 as pb;
use leasehold_store::fuzz::{Store, StoreRequest};
use leasehold_types::{
    CheckedMutation, CheckedStoreGet, CheckedWrite, ClusterId, FencingToken, MutationKind,
    ResourceName,
};
use prost::Message;

use crate::input::{pieces, value};
use backend::Memory;

const STEPS_MAX: usize = 24;
const GROUP_MAX: usize = 6;
const KEYS: [&str; 3] = ["a", "b", "b/c"];

/// One step of a run.
enum Step {
    Group(Vec<StoreRequest>),
    Restart { floor: u64 },
}

/// The first byte selects the kind of input: recorded writes, or generated steps.
pub fn check(bytes: &[u8]) {
    match bytes.split_first() {
        Some((0, body)) => run(recorded(body)),
        Some((_, body)) => {
            if let Some(ops) = value::<Vec<Op>>(body) {
                run(ops.iter().map(step));
            }
        }
        None => {}
    }
}

fn recorded(body: &[u8]) -> impl Iterator<Item = Step> {
    pieces(body).filter_map(|piece| {
        let raw = pb::WriteRequest::decode(piece).ok()?;
        Some(Step::Group(vec![StoreRequest::Write(CheckedWrite::try_from(raw).ok()?)]))
    })
}

fn run(steps: impl Iterator<Item = Step>) {
    let memory = Memory::default();
    let mut store = Store::new(memory.clone());
    for step in steps.take(STEPS_MAX) {
        match step {
            Step::Group(asks) => store.apply(&asks),
            Step::Restart { floor } => store = store.restart(memory.clone(), floor),
        }
    }
}

#[derive(Arbitrary, Debug)]
enum Op {
    Group(Vec<Write>),
    Restart,
    RestartWithFloor(u8),
}

#[derive(Arbitrary, Debug)]
struct Write {
    resource: u8,
    token: u8,
    sequence: u8,
    cluster: Option<bool>,
    /// `None` is a read that raises the mark.
    changes: Option<Vec<Change>>,
}

#[derive(Arbitrary, Debug)]
struct Change {
    key: u8,
    expected_version: Option<u8>,
    kind: u8,
    len: u8,
}

fn step(op: &Op) -> Step {
    match op {
        Op::Group(writes) => Step::Group(writes.iter().take(GROUP_MAX).map(to_request).collect()),
        Op::Restart => Step::Restart { floor: 0 },
        Op::RestartWithFloor(floor) => Step::Restart { floor: u64::from(floor % 8) },
    }
}

fn to_request(write: &Write) -> StoreRequest {
    let Write { resource, token, sequence, cluster, changes } = write;
    let resources = ["r", "r/1", "s", "t", "u", "v"];
    let resource = ResourceName::new(resources[usize::from(resource % 6)]).expect("a name");
    let token = FencingToken::new(u64::from(token % 8) + 1).expect("above 0");
    let cluster_id =
        cluster.and_then(|home| ClusterId::new(if home { "home" } else { "away" }).ok());
    match changes {
        None => {
            let key = KEYS[0].to_owned();
            StoreRequest::Raise(CheckedStoreGet { resource, key, token: Some(token), cluster_id })
        }
        Some(changes) => StoreRequest::Write(CheckedWrite {
            unchanged_since: None,
            resource,
            token,
            sequence: u64::from(sequence % 5),
            mutations: changes.iter().take(4).map(mutation).collect(),
            cluster_id,
        }),
    }
}

fn mutation(change: &Change) -> CheckedMutation {
    let Change { key, expected_version, kind, len } = change;
    let value = || vec![b'v'; usize::from(len % 4)].into();
    CheckedMutation {
        key: KEYS[usize::from(key % 3)].to_owned(),
        expected_version: expected_version.map(|version| u64::from(version % 6)),
        kind: match kind % 3 {
            0 => MutationKind::Put(value()),
            1 => MutationKind::Append(value()),
            _ => MutationKind::Delete,
        },
    }
}
