//! Model-based tests of one node's election rules, with the default timing. They check each rule to
//! the tick. `tests/all/elections.rs` checks what the rules achieve together in a cluster.

mod candidacy;
mod priority;
mod quorum_gate;
mod triggers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leasehold_types::NodeId;

use crate::library::types::{Leadership, LogId, MemberRecord, Membership, StoredMembership};

// The documented defaults, in milliseconds like all times in these tests.
const TICK: u64 = 50;
const ELECTION_MIN: u64 = 150;
const ELECTION_MAX: u64 = 300;
const QUORUM_TIMEOUT: u64 = 1_200;

/// The node under test.
const OWN: u64 = 2;
const PEERS: [u64; 4] = [1, 3, 4, 5];

/// One set of voters, or two during joint consensus. The other nodes are learners.
type Voters = &'static [&'static [u64]];

const VOTERS: &[Voters] = &[
    &[&[1, 2, 3]],
    &[&[2]],
    &[&[1, 2]],
    &[&[1, 2, 3, 4]],
    &[&[1, 2, 3, 4, 5]],
    &[&[1, 2, 3], &[2, 4, 5]],
    &[&[1, 2, 3], &[3, 4, 5]],
];

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn log_id(term: u64, index: u64) -> Option<LogId> {
    Some(LogId::new(Leadership::new(term), index))
}

fn members(voters: Voters) -> Arc<StoredMembership> {
    let nodes = (1..=5).map(|id: u8| (NodeId(id.into()), MemberRecord::example(id)));
    let sets = voters.iter().map(|set| set.iter().copied().map(NodeId).collect()).collect();
    let members = Membership::new(sets, BTreeMap::from_iter(nodes)).expect("all voters are listed");
    Arc::new(StoredMembership::new(None, members))
}

/// Whether the node under test forms a quorum with the `chosen` peers.
fn is_quorum(voters: Voters, chosen: impl Fn(u64) -> bool) -> bool {
    let lead = |set: &[u64]| -> i32 {
        set.iter().map(|&id| if id == OWN || chosen(id) { 1 } else { -1 }).sum()
    };
    voters.iter().all(|set| lead(set) > 0)
}
