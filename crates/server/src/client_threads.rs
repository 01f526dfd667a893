//! A separate tokio runtime for the tasks that serve clients.
//!
//! A client's request passes through a dozen tasks. If the node had only one thread, heartbeats
//! would wait behind the messages of all clients. With separate threads, a flood of client messages
//! delays only the answers to clients: the leader stays the leader, and commits go on.

use std::io;

use tokio::runtime::{Builder, EnterGuard, Runtime};

/// After this many tasks, a thread takes one from tokio's global queue. The tasks that carry the
/// cluster's answers are in that queue, because another thread wakes them. With tokio's default of
/// about 61, they would wait for seconds during a flood of client messages.
const TASKS_PER_ANSWER: u32 = 2;
/// After this many tasks, a thread polls the sockets. Tokio's default of 61 is too large, because a
/// task can take a millisecond during a flood of client messages.
const TASKS_PER_LOOK: u32 = 16;

/// The runtime for client tasks. Dropping it does not wait for these tasks.
#[derive(Debug)]
pub(crate) struct ClientThreads(Option<Runtime>);

impl ClientThreads {
    pub(crate) fn start(threads: usize) -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(threads).thread_name("leasehold-clients").enable_all();
        builder.global_queue_interval(TASKS_PER_ANSWER).event_interval(TASKS_PER_LOOK);
        Ok(Self(Some(builder.build()?)))
    }

    /// Starts no threads: client tasks run on the runtime of the caller. A simulator uses this,
    /// because it has only one thread.
    pub(crate) const fn none() -> Self {
        Self(None)
    }

    /// While the returned guard exists, `tokio::spawn` starts tasks on these threads.
    pub(crate) fn enter(&self) -> Option<EnterGuard<'_>> {
        self.0.as_ref().map(Runtime::enter)
    }
}

impl Drop for ClientThreads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // A plain drop of the runtime would block this task until its threads have ended.
            runtime.shutdown_background();
        }
    }
}
