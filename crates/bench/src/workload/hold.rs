//! `hold`: the clients hold many leases, and renew them every third of the ttl, as normal holders
//! do.
//!
//! The row `acquire` shows the latency of acquiring the leases. The row `renew` counts each renewed
//! lease once, and its latency starts when the renewal was due. The row `lease` shows how many
//! leases are still held at the end and how many are `lost`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::renew::{Holding, LOST, hold_shares, release_all};
use crate::Error;
use crate::figures::{Figures, Measured, OK};
use crate::load::Window;
use crate::run::Run;
use crate::time::Clock;

pub(crate) async fn run(run: &Run) -> Result<Vec<Measured>, Error> {
    let taking = Arc::new(Figures::new(None));
    let holders = {
        let _shown = run.show(": acquiring the leases", None, &taking);
        hold_shares(run, &run.links().await?, &taking).await?
    };
    let window = run.window();
    let keeping = Arc::new(Figures::new(Some(window)));
    let holders = {
        let _shown = run.show(": renewing the leases", Some(window), &keeping);
        let kept = holders.into_iter().enumerate().map(|(at, holding)| {
            // Spread the renewals evenly over time, as if the clients had started at different
            // times.
            let phase = run.settings.ttl / 3 * at as u32 / run.settings.clients as u32;
            let keeping = Arc::clone(&keeping);
            tokio::spawn(async move { keep(holding, phase, window, &keeping).await })
        });
        let kept: Result<Vec<_>, _> = join_all(kept).await.into_iter().collect();
        kept.map_err(|panic| Error::Other(panic.to_string()))?
    };
    // Renew once more, to notice leases that were lost since their last renewal.
    let (asked, now) = (Figures::new(None), run.clock.now());
    for holding in &holders {
        holding.renew("lease", now, &asked).await;
    }
    for row in asked.read() {
        let outcome = match row.outcome {
            OK => "ok",
            LOST => "lost",
            unknown => unknown,
        };
        keeping.count("lease", outcome, row.count);
    }
    release_all(holders).await;
    let mut rows: Vec<_> =
        taking.read().into_iter().filter(|row| row.measure == "acquire").collect();
    rows.extend(keeping.read());
    Ok(rows)
}

async fn keep(holding: Holding, phase: Duration, window: Window, figures: &Figures) -> Holding {
    let mut due = holding.asker.now() + phase;
    while due < window.until {
        holding.asker.clock.until(due).await;
        holding.renew("renew", due, figures).await;
        due += holding.asker.ttl / 3;
    }
    holding.asker.clock.until(window.until).await;
    holding
}
