//! Polls every node to find the leader. No fault affects these requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold_api::pb::lease::v1::StatusResponse;
use leasehold_testkit::{Leader, channel, status};
use parking_lot::Mutex;
use tonic::transport::Channel;

const POLL_INTERVAL: Duration = Duration::from_millis(150);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(400);

/// The current leader and some statistics. Clones share one task, which polls the nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observer {
    seen: Arc<Mutex<Observations>>,
}

#[derive(Debug, Default)]
struct Observations {
    leader: Option<Leader>,
    /// Every leader so far.
    leaderships: BTreeSet<Leader>,
    snapshot_index: u64,
    /// How many times all nodes have been polled.
    rounds: u64,
}

impl Observer {
    /// Starts to poll. The task ends with the runtime.
    pub(crate) fn start(addresses: &[String]) -> Self {
        let observer = Self::default();
        let channels = addresses.iter().map(channel).collect();
        tokio::spawn(observer.clone().poll(channels));
        observer
    }

    /// The index of the leader, if a majority followed it at the last poll.
    pub(crate) fn leader(&self) -> Option<usize> {
        self.seen.lock().leader.map(|leader| leader.node)
    }

    /// The number of leaderships seen. All but the first are leader changes.
    pub(crate) fn leaderships(&self) -> u64 {
        self.seen.lock().leaderships.len() as u64
    }

    /// The largest log index in a snapshot that any node has reported.
    pub(crate) fn snapshot_index(&self) -> u64 {
        self.seen.lock().snapshot_index
    }

    /// Waits until a poll that begins after this call finds a leader. Returns false after
    /// `timeout`.
    pub(crate) async fn wait_for_leader(&self, timeout: Duration) -> bool {
        let fresh = self.seen.lock().rounds + 2;
        let led = async {
            while self.seen.lock().rounds < fresh || self.leader().is_none() {
                tokio::time::sleep(POLL_INTERVAL / 3).await;
            }
        };
        tokio::time::timeout(timeout, led).await.is_ok()
    }

    async fn poll(self, channels: Vec<Channel>) {
        loop {
            let asked = channels.iter().map(|channel| status(channel.clone(), REQUEST_TIMEOUT));
            self.note(&join_all(asked).await);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn note(&self, statuses: &[Option<StatusResponse>]) {
        let leader = Leader::among(statuses);
        let mut seen = self.seen.lock();
        seen.rounds += 1;
        seen.leader = leader;
        seen.leaderships.extend(leader);
        let snapshots = statuses.iter().flatten().map(|status| status.snapshot_index);
        seen.snapshot_index = snapshots.max().unwrap_or_default().max(seen.snapshot_index);
    }
}
