//! The timestamp of a batch must not be older than any of its commands. So a batch is timestamped
//! only after it is closed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;

use crate::support::{Cluster, Options, WAIT_TIMEOUT, acquire, ask};
use leasehold_clock::{Clock, Reading};
use leasehold_raft::{Node, Proposal};
use leasehold_types::Source;

/// A clock that proposes a command during each reading. The command arrives after the time that
/// this reading returns, and before the next one. So a timestamp that was read before its batch was
/// closed is older than one of the commands.
#[derive(Debug, Default)]
struct BusyClock {
    turns: AtomicU64,
    node: OnceLock<Probe>,
    /// The arrival time and the proposal of each command.
    arrived: Mutex<Vec<(u64, Proposal)>>,
}

struct Probe(Node);

impl std::fmt::Debug for Probe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Probe")
    }
}

const ARRIVALS: u64 = 200;
const STEP_MS: u64 = 10;

impl Clock for BusyClock {
    fn read(&self) -> Reading {
        if let Some(Probe(node)) = self.node.get()
            && self.turns.load(Ordering::Relaxed) < ARRIVALS
        {
            let turn = self.turns.fetch_add(1, Ordering::Relaxed);
            let command = acquire(&format!("r/{turn}"), 60_000);
            let proposal = node.propose(Source::NODE, command).expect("the queue has room");
            let between = turn * STEP_MS + STEP_MS / 2;
            self.arrived.lock().push((between, proposal));
            return at(turn * STEP_MS);
        }
        at(self.turns.load(Ordering::Relaxed) * STEP_MS)
    }
}

fn at(ms: u64) -> Reading {
    let now = Duration::from_millis(ms);
    Reading { monotonic: now, raw: now, boot: now }
}

#[tokio::test]
async fn a_batch_timestamp_is_never_earlier_than_the_arrival_of_its_commands() {
    let clock = Arc::new(BusyClock::default());
    let options = Options { nodes: 1, clock: clock.clone(), ..Options::default() };
    let cluster = Cluster::start(options).await;
    let node = cluster.node(1);
    ask(node, acquire("first", 60_000)).await;
    clock.node.set(Probe(node.clone())).expect("set once");
    ask(node, acquire("wakes the proposer", 60_000)).await;
    let all_arrived = async {
        for n in 0.. {
            if clock.turns.load(Ordering::Relaxed) == ARRIVALS {
                return;
            }
            ask(node, acquire(&format!("more/{n}"), 60_000)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, all_arrived)
        .await
        .expect("the clock is read again and again");
    // The clock is frozen from here on. So this last timestamp shows the difference between the
    // clock and lease time.
    let last = ask(node, acquire("last", 60_000)).await.at.0;
    let ahead = ARRIVALS * STEP_MS - last;
    let arrived = std::mem::take(&mut *clock.arrived.lock());
    assert_eq!(arrived.len() as u64, ARRIVALS);
    for (at, proposal) in arrived {
        let stamp = proposal.await.expect("committed").at.0 + ahead;
        assert!(stamp >= at, "arrived at {at}, stamped {stamp}");
    }
    cluster.shutdown().await;
}
