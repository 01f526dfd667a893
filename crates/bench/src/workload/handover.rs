//! `handover` and `queue`: many clients queue for the same few resources.
//!
//! Each client waits in the queue, gets the lease, releases it immediately, and joins the queue
//! again. The `wait` row shows the time from a client's request to its grant. The `handover` row
//! shows the time from when the holder sent its release until the next client knew of its grant. If
//! a client joined the queue only after the release was sent, there was no handover, and only its
//! `wait` is recorded.
//!
//! `queue` measures whether a handover takes longer in a long queue. The warm-up must be long
//! enough for all clients to join the queue. Then `wait` is about the length of the queue times the
//! duration of a handover.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::locks::Locks;
use crate::recorder::{OK, Row};
use crate::run::Run;
use crate::time::Clock;

/// Maximum time in the queue. It is so long that no client gives up.
const WAIT: Duration = Duration::from_secs(3_600);

pub(super) async fn run<L: Locks>(run: &Run, links: &[L]) -> Vec<Row> {
    // For each resource: when the last holder sent its release. `None` after the next grant.
    let releases: Vec<_> = (0..run.resources()).map(|_| Arc::new(Mutex::new(None))).collect();
    let load = run.load("wait", run.window());
    let clients = run.clients(links).zip((0..releases.len()).cycle()).map(|(client, at)| {
        let (resource, release, load) = (run.resource(at), releases[at].clone(), load.clone());
        async move {
            while let Some(due) = load.next(1).await {
                let acquired = client.acquire(&resource, WAIT).await;
                let granted = client.record(&load.recorder, "wait", due, &acquired);
                let Ok(held) = acquired else { continue };
                let previous: Option<Duration> = release.lock().take();
                if let Some(released) = previous.filter(|released| *released > due) {
                    load.recorder.record("handover", OK, released, granted - released);
                }
                let sent = client.clock.now();
                *release.lock() = Some(sent);
                let released = client.link.release(&resource, held).await;
                client.record(&load.recorder, "release", sent, &released);
            }
        }
    });
    run.drive(&load, clients).await;
    load.recorder.read()
}
