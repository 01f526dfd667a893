//! Watches all events of a cluster from the first revision on, through any node that answers.
//!
//! With all events in the history, the checks are stronger. Every grant and every end in an answer
//! must also be an event. On each resource, grants and ends must alternate. The watcher also tests
//! watches in every test, because it resumes after each broken stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use leasehold_api::pb::lease::v1::WatchRequest;
use tonic::{Code, Status};

use super::super::wire::{channel, reason};
use super::{History, LeaseClient};

/// How long the watcher waits at the end for the events of answered requests. A running node
/// delivers them at once. The limit matters only if no node runs.
const LAST_LOOK: Duration = Duration::from_secs(3);

/// The handle of the watching thread. When dropped, it waits for missing events and ends the
/// thread.
pub struct Watcher {
    history: Arc<History>,
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Watcher {
    pub fn start(addresses: Vec<String>, history: &Arc<History>) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a thread of its own");
        let (seen, over) = (Arc::clone(history), Arc::clone(&is_over));
        let thread = std::thread::spawn(move || {
            // The connections need this thread's runtime, because the test's runtime is blocked
            // during a drop.
            let _inside = runtime.enter();
            let nodes = addresses.iter().map(|node| LeaseClient::new(channel(node), &seen));
            let nodes = nodes.collect();
            runtime.block_on(watch_everything(nodes, &seen, &over));
        });
        Self { history: Arc::clone(history), is_over, thread: Some(thread) }
    }
}

impl Watcher {
    /// Waits until every grant and end in an answer was also seen as an event.
    pub fn catch_up(&self, at_most: Duration) {
        let deadline = Instant::now() + at_most;
        while self.history.has_unseen_effects() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.catch_up(LAST_LOOK);
        self.is_over.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
            && !std::thread::panicking()
        {
            panic!("the watcher of this cluster panicked");
        }
    }
}

impl History {
    fn has_unseen_effects(&self) -> bool {
        self.state.lock().effects.are_unseen()
    }
}

async fn watch_everything(nodes: Vec<LeaseClient>, history: &History, is_over: &AtomicBool) {
    let mut after = Some(0);
    for mut node in nodes.into_iter().cycle() {
        if is_over.load(Ordering::Relaxed) {
            return;
        }
        if let Err(status) = watch(&mut node, &mut after, history, is_over).await
            && status.code() == Code::OutOfRange
        {
            // If the node is behind, the watcher retries with the same revision. If the node no
            // longer retains the revision, the watcher continues with new events.
            let is_dropped = reason(&status) == "REVISION_NOT_RETAINED";
            after = if is_dropped { None } else { after };
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Watches through one node. Returns if the stream breaks, or if the node is silent while events
/// are missing.
async fn watch(
    node: &mut LeaseClient,
    after: &mut Option<u64>,
    history: &History,
    is_over: &AtomicBool,
) -> Result<(), Status> {
    const TIMEOUT: Duration = Duration::from_millis(200);
    let request = WatchRequest { prefix: String::new(), after_revision: *after, exact: false };
    let opened = tokio::time::timeout(5 * TIMEOUT, node.watch(request)).await;
    let Ok(stream) = opened else { return Ok(()) };
    let mut stream = stream?;
    while !is_over.load(Ordering::Relaxed) {
        match tokio::time::timeout(TIMEOUT, stream.message()).await {
            Ok(Ok(Some(message))) => *after = Some(message.revision),
            Ok(Ok(None)) => return Ok(()),
            Ok(Err(status)) => return Err(status),
            Err(_) if history.has_unseen_effects() => return Ok(()),
            Err(_) => {}
        }
    }
    Ok(())
}
