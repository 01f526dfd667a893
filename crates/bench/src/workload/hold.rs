//! `hold`: the clients hold many leases, and renew them every third of the ttl, as normal holders
//! do.
//!
//! The `acquire` row shows the latency of acquiring the leases. The `renew` row counts each renewed
//! lease once. Its latency starts when the renewal was due, and leaves out the commit delay. The
//! `lease` row shows how many leases are still held at the end and how many are `lost`. The
//! `renew_before` row counts the renewals during the acquire phase. The library renews by itself,
//! so it has no rows for renewals.

use std::sync::Arc;

use leasehold_api::routine_commit_delay;

use super::renew::{Holder, LOST, acquire_all, release_all};
use crate::error::Error;
use crate::recorder::{OK, Recorder, Row};
use crate::run::{Run, in_parallel};
use crate::time::Clock;

pub(super) async fn run(run: &Run) -> Result<Vec<Row>, Error> {
    let taking = Arc::default();
    let shown = run.show(": acquiring the leases", &taking);
    let holders = acquire_all(run, &run.links().await?, &taking).await?;
    drop(shown);
    let window = run.window();
    let (end, every, clients) = (window.end, run.settings.ttl / 3, holders.len() as u32);
    let delay = routine_commit_delay(run.settings.ttl);
    let keeping = Arc::new(Recorder::within(window));
    let shown = run.show(": renewing the leases", &keeping);
    let renewing = holders.into_iter().zip(0..).map(|(holder, at)| {
        let recorder = Arc::clone(&keeping);
        async move {
            // Spread the renewals evenly, as if the clients had started at different times.
            let mut due = holder.client.clock.now() + every * at / clients;
            while due < end {
                holder.client.clock.until(due).await;
                holder.renew_within(delay, "renew", due, &recorder).await;
                due += every;
            }
            holder.client.clock.until(end).await;
            holder
        }
    });
    let holders = in_parallel(renewing).await;
    drop(shown);
    // Renew once more, to notice leases that were lost since their last renewal.
    let (last, now) = (Recorder::default(), run.clock.now());
    for holder in &holders {
        holder.renew("lease", now, &last).await;
    }
    for Row { outcome, count, .. } in last.read() {
        keeping.count("lease", if outcome == LOST { "lost" } else { outcome }, count);
    }
    release_all(holders).await;
    Ok(taking.read().into_iter().chain(keeping.read()).collect())
}

pub(super) async fn run_over_library(
    run: &Run,
    links: &[leasehold_client::Client],
) -> Result<Vec<Row>, Error> {
    let recorder = Arc::<Recorder>::default();
    let shown = run.show(": acquiring the leases", &recorder);
    let (start, every, clients) = (run.clock.now(), run.settings.ttl / 3, run.settings.clients);
    let acquiring = run.clients(links).enumerate().map(|(at, client)| {
        let (share, recorder) = (run.resources_of_client(at), Arc::clone(&recorder));
        async move {
            // The clients start at different times, so that their renewals are spread evenly.
            client.clock.until(start + every * at as u32 / clients as u32).await;
            let mut holder = Holder { client, resources: Vec::new(), held: Vec::new() };
            for resource in share {
                holder.acquire(resource, &recorder).await;
            }
            holder
        }
    });
    let holders = in_parallel(acquiring).await;
    drop(shown);
    let shown = run.show(": holding the leases", &recorder);
    run.clock.until(run.window().end).await;
    drop(shown);
    for lease in holders.iter().flat_map(|holder| &holder.held) {
        recorder.count("lease", if lease.state().may_act() { OK } else { "lost" }, 1);
    }
    release_all(holders).await;
    Ok(recorder.read())
}
