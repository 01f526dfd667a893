//! `watch`: one writer acquires and releases a resource, and many watches observe it.
//!
//! The number of clients is the number of watches. They are watches of the client library, which
//! reconnect without missing an event. The `event` row shows the time from just before an acquire
//! is sent until a watch reports the grant. Each watch counts separately. A grant that a watch does
//! not report in time is `UNFINISHED`. The writer's own requests are recorded as `acquire` and
//! `release`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leasehold_api::claim_id;
use leasehold_client::WatchEventKind;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::error::Error;
use crate::locks::Locks;
use crate::recorder::{OK, Row, UNFINISHED};
use crate::run::{OwnResource, Run};
use crate::time::Clock;

/// The grants whose acquire was sent within the window.
#[derive(Default)]
struct Grants {
    /// When each acquire was sent, keyed by claim number.
    sent: Mutex<HashMap<u64, Duration>>,
    granted: AtomicU64,
    /// The total number of grant events that the watches have received.
    reported: watch::Sender<u64>,
}

pub(super) async fn run(run: &Run) -> Result<Vec<Row>, Error> {
    let links = run.links().await?;
    let libraries: Vec<_> = links.iter().map(|_| run.library_client()).collect::<Result<_, _>>()?;
    let mut watches = Vec::new();
    for library in libraries.iter().cycle().take(run.settings.clients) {
        watches.push(library.watch(&run.prefix, None).await.map_err(Error::unavailable)?);
    }
    let window = run.window();
    let (load, grants) = (run.load("acquire", window.clone()), Arc::new(Grants::default()));
    let _watching = JoinSet::from_iter(watches.into_iter().map(|mut watch| {
        let (clock, recorder, grants) = (run.clock.clone(), load.recorder.clone(), grants.clone());
        async move {
            while let Some(Ok(event)) = watch.next().await {
                let WatchEventKind::Granted { .. } = event.kind else { continue };
                let Some(sent) = grants.sent.lock().get(&event.claim_id).copied() else { continue };
                recorder.record("event", OK, sent, clock.now() - sent);
                grants.reported.send_modify(|count| *count += 1);
            }
        }
    }));
    let writer = run.clients(&links).next().map(|client| {
        let (load, grants) = (Arc::clone(&load), Arc::clone(&grants));
        let mut resource = OwnResource::new(run.resource(0));
        async move {
            while let Some(due) = load.next(1).await {
                let ask = client.requests.next(&resource.name, Duration::ZERO);
                let (claim, sent) = (claim_id(&ask.request), client.clock.now());
                if window.contains(&sent) {
                    grants.sent.lock().insert(claim, sent);
                }
                let acquired = client.link.acquire(ask).await;
                let answered = client.record(&load.recorder, "acquire", due, &acquired);
                let Ok(token) = acquired else {
                    resource.abandon();
                    continue;
                };
                grants.granted.fetch_add(u64::from(window.contains(&sent)), Ordering::Relaxed);
                let released = client.link.release(&resource.name, token).await;
                client.record(&load.recorder, "release", answered, &released);
                if released.is_err() {
                    resource.abandon();
                }
            }
        }
    });
    run.drive(&load, writer).await;
    let expected = grants.granted.load(Ordering::Relaxed) * run.settings.clients as u64;
    let mut reported = grants.reported.subscribe();
    tokio::select! {
        _ = reported.wait_for(|count| *count >= expected) => {}
        () = run.clock.until(run.clock.now() + run.settings.timeout) => {
            let missing = expected.saturating_sub(*grants.reported.borrow());
            load.recorder.count("event", UNFINISHED, missing);
        }
    }
    Ok(load.recorder.read())
}
