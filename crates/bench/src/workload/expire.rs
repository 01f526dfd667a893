//! `expire`: many leases expire at the same time.
//!
//! The clients acquire the leases, renew all of them once more, and then stop renewing. The `late`
//! row shows the time from a lease's deadline until a watch reports its expiry. The deadline is the
//! time when the last renewal was sent, plus the validity in its response. An expiry that is not
//! reported in time is `UNFINISHED`.
//!
//! Another client acquires and releases resources meanwhile. Its latency is recorded as
//! `acquire_before` until the first deadline, and then as `acquire_meanwhile`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use leasehold_api::RENEW_ITEMS_MAX;
use leasehold_client::WatchEventKind;

use super::renew::{Holder, LOST, acquire_all};
use crate::error::Error;
use crate::locks::Locks;
use crate::recorder::{OK, Recorder, Row, UNFINISHED};
use crate::run::{Client, OwnResource, Run};
use crate::time::Clock;

/// Maximum number of renewals in flight: a node's per-stream limit.
const RENEWALS_IN_FLIGHT_MAX: usize = 64;

pub(super) async fn run(run: &Run) -> Result<Vec<Row>, Error> {
    let recorder = Arc::default();
    let _shown = run.show("", &recorder);
    let holders = acquire_all(run, &run.links().await?, &Arc::default()).await?;
    let library = run.library_client()?;
    let mut watch = library.watch(&run.prefix, None).await.map_err(Error::unavailable)?;
    let renewing = stream::iter(&holders).map(|holder| renew_once_more(holder, &recorder));
    let mut deadlines = renewing.buffer_unordered(RENEWALS_IN_FLIGHT_MAX).concat().await;
    let (Some(&first), Some(&last)) = (deadlines.values().min(), deadlines.values().max()) else {
        return Ok(recorder.read());
    };
    let over = Arc::new(AtomicBool::new(false));
    let (client, resource) = (holders[0].client.clone(), format!("{}beside", run.prefix));
    let beside = tokio::spawn(run_pairs(client, resource, first, over.clone(), recorder.clone()));
    let all_expire = async {
        while !deadlines.is_empty() {
            let Some(Ok(event)) = watch.next().await else { break };
            let WatchEventKind::Expired { token: Some(token), .. } = event.kind else { continue };
            if let Some(deadline) = deadlines.remove(&token.get()) {
                recorder.record("late", OK, deadline, run.clock.now().saturating_sub(deadline));
            }
        }
    };
    tokio::select! {
        () = all_expire => {}
        () = run.clock.until(last + run.settings.timeout) => {}
    }
    over.store(true, Ordering::Relaxed);
    beside.await.map_err(|panic| Error::Other(panic.to_string()))?;
    if !deadlines.is_empty() {
        recorder.count("late", UNFINISHED, deadlines.len() as u64);
    }
    Ok(recorder.read())
}

/// Renews the leases for the last time. Returns the deadlines of the renewed ones, by token.
async fn renew_once_more(holder: &Holder, recorder: &Recorder) -> HashMap<u64, Duration> {
    let mut deadlines = HashMap::new();
    for some in holder.held.chunks(RENEW_ITEMS_MAX) {
        let sent = holder.client.clock.now();
        let renewed = holder.client.link.renew(some, Duration::ZERO).await;
        let took = holder.client.clock.now() - sent;
        let outcome = match renewed {
            Ok(renewed) if renewed.lost == 0 => {
                deadlines.extend(some.iter().map(|token| (*token, sent + renewed.valid_for)));
                OK
            }
            Ok(_) => LOST,
            Err(failed) => failed.0,
        };
        recorder.record_many("renew", outcome, sent, took, some.len() as u64);
    }
    deadlines
}

/// Background load: acquires and releases in a closed loop until `over` is set.
async fn run_pairs(
    client: Client,
    resource: String,
    first_deadline: Duration,
    over: Arc<AtomicBool>,
    recorder: Arc<Recorder>,
) {
    let mut resource = OwnResource::new(resource);
    while !over.load(Ordering::Relaxed) {
        let sent = client.clock.now();
        let acquired = client.acquire(&resource.name, Duration::ZERO).await;
        let measure = if sent < first_deadline { "acquire_before" } else { "acquire_meanwhile" };
        client.record(&recorder, measure, sent, &acquired);
        let Ok(token) = acquired else {
            resource.abandon();
            continue;
        };
        if let Err(failed) = client.link.release(&resource.name, token).await {
            recorder.count("release", failed.0, 1);
            resource.abandon();
        }
    }
}
