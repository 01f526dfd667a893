//! One file per workload. Each file defines an operation and what is measured.

mod expire;
pub(crate) mod failover;
mod handover;
mod hold;
mod pair;
mod renew;
mod store;
mod watch;

use futures_util::future::{FutureExt, LocalBoxFuture};

use crate::error::Error;
use crate::figures::Row;
use crate::link::dial::Target;
use crate::locks::{Locks, Writes};
use crate::report::Report;
use crate::run::Run;
use crate::settings::{Over, Settings, Workload};

/// Runs one workload. `victim` controls the processes of `target`; only `failover` needs it.
pub fn run<'a>(
    workload: Workload,
    settings: &'a Settings,
    target: &'a Target,
    victim: Option<&'a mut dyn failover::Victim>,
) -> LocalBoxFuture<'a, Result<Report, Error>> {
    let way = match settings.over {
        Over::Library => "library",
        Over::Session => "session",
        Over::Unary => "unary",
        Over::Http => "http",
    };
    // Boxed, because an `async fn` is compiled again, with all that it calls, in each crate that
    // calls it.
    async move {
        let run = &Run::new(workload, way, settings, target.clone())?;
        run.report(match workload {
            Workload::Hold => hold::run(run).await?,
            Workload::Expire => expire::run(run).await?,
            Workload::Watch => watch::run(run).await?,
            Workload::Store => store::run(run).await?,
            Workload::Failover => failover::run(run, victim).await?,
            _ if settings.over == Over::Library => {
                // The links show at once if no node answers.
                let clients = run.links().await?.into_iter().map(|_| run.library());
                on_locks(run, &clients.collect::<Result<Vec<_>, _>>()?).await?
            }
            _ => on_locks(run, &run.links().await?).await?,
        })
    }
    .boxed_local()
}

/// Runs `pair`, `handover`, `queue` or `renew` on any system that implements [`Locks`]. `links` are
/// the connections to that system, which the clients share evenly. `way` is their name in the
/// report. [`Settings::over`] is ignored.
pub async fn run_over<L: Locks>(
    workload: Workload,
    way: &'static str,
    settings: &Settings,
    links: &[L],
) -> Result<Report, Error> {
    let run = Run::new(workload, way, settings, Target::default())?;
    run.report(on_locks(&run, links).await?)
}

/// Runs `store` on any system that implements [`Writes`]. Client n writes to the resources in
/// `shares[n]`, each with its token. See [`run_over`].
pub async fn write_over<W: Writes>(
    way: &'static str,
    settings: &Settings,
    links: &[W],
    shares: Vec<Vec<(String, u64)>>,
) -> Result<Report, Error> {
    let run = Run::new(Workload::Store, way, settings, Target::default())?;
    run.report(store::write_over(&run, links, shares).await)
}

async fn on_locks<L: Locks>(run: &Run, links: &[L]) -> Result<Vec<Row>, Error> {
    match run.workload {
        Workload::Pair => Ok(pair::run(run, links).await),
        Workload::Handover | Workload::Queue => Ok(handover::run(run, links).await),
        Workload::Renew => renew::run(run, links).await,
        other => {
            let why = format!("{other} does not run on locks; use pair, handover, queue or renew");
            Err(Error::Setting { flag: "WORKLOAD", why })
        }
    }
}
