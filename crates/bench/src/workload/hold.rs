//! `hold`: the clients hold many leases, and renew them every third of the ttl, as normal holders
//! do.
//!
//! The `acquire` row shows the latency of acquiring the leases. The `renew` row counts each renewed
//! lease once. Its latency starts when the renewal was due, and leaves out the commit delay. The
//! `lease` row shows how many leases are still held at the end and how many are `lost`. The
//! `renew_before` row counts the renewals during the acquire phase.

use std::sync::Arc;

use leasehold_api::routine_commit_delay;

use super::renew::{LOST, acquire_all, release_all};
use crate::error::Error;
use crate::recorder::{Recorder, Row};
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
