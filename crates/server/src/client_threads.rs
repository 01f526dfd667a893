//! A separate tokio runtime for the tasks that serve clients.
//!
//! A client's request passes through a dozen tasks. If the node had only one thread, heartbeats
//! would wait behind the messages of all clients. With separate threads, a flood of client messages
//! delays only the responses to clients: the leader stays the leader, and commits continue.

use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

const NAME: &str = "leasehold-clients";
/// The names of the threads that serve clients. A panic on these threads ends only the task, not
/// the process, so that one bad request cannot crash every node.
pub const CLIENT_THREADS: &[&str] = &[NAME, leasehold_host::HTTP_THREAD];
/// Each thread polls tokio's global queue after this many tasks. The tasks that carry the cluster's
/// responses are in that queue, because another thread wakes them. With tokio's default, they would
/// wait for seconds during a flood of client messages.
const GLOBAL_QUEUE_INTERVAL: u32 = 2;

/// The runtime for client tasks. Dropping it ends these tasks, but does not wait for them.
#[derive(Debug)]
pub(crate) struct ClientThreads {
    pub(crate) runtime: Handle,
    _stop: Option<oneshot::Sender<()>>,
}

impl ClientThreads {
    pub(crate) fn start(threads: usize) -> io::Result<Self> {
        // The current-thread scheduler runs tasks in wake order, so many responses share one socket
        // write. The multi-thread scheduler would run the connection task after every response.
        let mut builder = match threads {
            1 => Builder::new_current_thread(),
            _ => Builder::new_multi_thread(),
        };
        builder
            .worker_threads(threads)
            .thread_name(NAME)
            .global_queue_interval(GLOBAL_QUEUE_INTERVAL);
        let runtime = builder.enable_all().build()?;
        let (handle, (stop, stopped)) = (runtime.handle().clone(), oneshot::channel());
        thread::Builder::new().name(NAME.to_owned()).spawn(move || {
            // Completes when the sender is dropped.
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        })?;
        Ok(Self { runtime: handle, _stop: Some(stop) })
    }

    /// Runs client tasks on the caller's runtime, without extra threads. A simulator uses this,
    /// because it has only one thread.
    pub(crate) fn none() -> Self {
        Self { runtime: Handle::current(), _stop: None }
    }
}
