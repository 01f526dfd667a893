//! `watch`: one writer acquires and releases a resource, and many watches observe it.
//!
//! The number of clients is the number of watches. They are watches of the client library, which
//! reconnect without missing an event. The row `event` shows the time from just before an acquire
//! is sent until a watch reports the grant. Each watch counts separately. A grant that a watch does
//! not report in time is `UNFINISHED`. The writer's own requests are recorded as `acquire` and
//! `release`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leasehold_api::claim_number;
use leasehold_client::{Watch, WatchEventKind};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::outcome;
use crate::figures::{Figures, MISSED, Measured, OK, UNFINISHED};
use crate::load::{Client, Window};
use crate::locks::Locks;
use crate::run::{Asker, OwnResource, Run};
use crate::time::Clock;
use crate::{Error, workload};

/// When each acquire was sent, by the number of its claim.
type Sent = Arc<Mutex<HashMap<u64, Duration>>>;

struct Writer {
    asker: Asker,
    figures: Arc<Figures>,
    resource: OwnResource,
    sent: Sent,
    /// Number of grants whose acquire was sent within `window`.
    granted: Arc<AtomicU64>,
    window: Window,
}

/// Number of grants that all watches together have reported.
#[derive(Default)]
struct Told {
    count: AtomicU64,
    more: Notify,
}

pub(crate) async fn run(run: &Run) -> Result<Vec<Measured>, Error> {
    let links = run.links().await?;
    let mut watches = Vec::new();
    let mut clients = Vec::new();
    for at in 0..run.settings.clients {
        if at < run.settings.connections {
            clients.push(run.library()?);
        }
        let client = &clients[at % clients.len()];
        watches.push(client.watch(&run.prefix, None).await.map_err(workload::unavailable)?);
    }
    let window = run.window();
    let figures = Arc::new(Figures::new(Some(window)));
    let (sent, granted) = (Sent::default(), Arc::new(AtomicU64::new(0)));
    let told = Arc::new(Told::default());
    let mut watching = JoinSet::new();
    let count = watches.len() as u64;
    for watch in watches {
        let (clock, figures) = (run.clock.clone(), Arc::clone(&figures));
        let (sent, told) = (Arc::clone(&sent), Arc::clone(&told));
        watching.spawn(async move { tell(watch, window, &clock, &sent, &figures, &told).await });
    }
    let writer = Writer {
        asker: run.asker(&links[0]),
        figures: Arc::clone(&figures),
        resource: OwnResource::new(run.resource(0)),
        sent,
        granted: Arc::clone(&granted),
        window,
    };
    run.drive("acquire", window, &figures, [writer]).await;
    let expected = granted.load(Ordering::Relaxed) * count;
    tokio::select! {
        () = told.at_least(expected) => {}
        () = run.clock.until(run.clock.now() + run.settings.timeout) => {
            let missing = expected.saturating_sub(told.count.load(Ordering::Relaxed));
            figures.count("event", UNFINISHED, missing);
        }
    }
    Ok(figures.read())
}

impl Client for Writer {
    async fn operate(&mut self, due: Duration) {
        let Self { asker, figures, resource, sent, granted, window } = self;
        let id = asker.requests.next();
        let claim = claim_number(&id);
        let begun = asker.now();
        sent.lock().insert(claim, begun);
        let acquired = asker.link.acquire(asker.ask_as(id, resource.name(), Duration::ZERO)).await;
        let answered = asker.now();
        figures.record("acquire", outcome(&acquired), due, answered.saturating_sub(due));
        let Ok(token) = acquired else { return resource.leave_to_its_ghost() };
        granted.fetch_add(u64::from(window.counts(begun)), Ordering::Relaxed);
        let released = asker.link.release(resource.name(), token).await;
        figures.record("release", outcome(&released), answered, asker.now() - answered);
        if released.is_err() {
            resource.leave_to_its_ghost();
        }
    }

    fn missed(&mut self, due: Duration, waited: Duration) {
        self.figures.record("acquire", MISSED, due, waited);
    }
}

async fn tell(
    mut watch: Watch,
    window: Window,
    clock: &impl Clock,
    sent: &Sent,
    figures: &Figures,
    told: &Told,
) {
    while let Some(Ok(event)) = watch.next().await {
        let WatchEventKind::Granted { .. } = event.kind else { continue };
        let sent = sent.lock();
        let Some(begun) = sent.get(&event.claim).copied() else { continue };
        drop(sent);
        if window.counts(begun) {
            figures.record("event", OK, begun, clock.now() - begun);
            told.count.fetch_add(1, Ordering::Relaxed);
            told.more.notify_waiters();
        }
    }
}

impl Told {
    async fn at_least(&self, count: u64) {
        loop {
            let more = self.more.notified();
            tokio::pin!(more);
            more.as_mut().enable();
            if self.count.load(Ordering::Relaxed) >= count {
                return;
            }
            more.await;
        }
    }
}
