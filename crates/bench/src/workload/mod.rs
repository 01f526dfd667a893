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
use crate::link::dial::Target;
use crate::locks::{Locks, Writes};
use crate::recorder::Row;
use crate::report::Report;
use crate::run::Run;
use crate::settings::{Settings, Transport, Workload};

/// Runs one workload. `cluster` controls the processes of `target`; only `failover` needs it.
pub fn run<'a>(
    workload: Workload,
    settings: &'a Settings,
    target: &'a Target,
    cluster: Option<&'a mut dyn failover::KillableCluster>,
) -> LocalBoxFuture<'a, Result<Report, Error>> {
    let transport = match settings.over {
        Transport::Library => "library",
        Transport::Session => "session",
        Transport::Unary => "unary",
        Transport::Http => "http",
    };
    // Boxed, because an `async fn` and its callees are recompiled in every calling crate.
    async move {
        let run = &Run::new(workload, transport, settings, target.clone())?;
        run.report(match workload {
            Workload::Hold if settings.over == Transport::Library => {
                hold::run_over_library(run, &run.library_clients().await?).await?
            }
            Workload::Hold => hold::run(run).await?,
            Workload::Expire => expire::run(run).await?,
            Workload::Watch => watch::run(run).await?,
            Workload::Store => store::run(run).await?,
            Workload::Failover => failover::run(run, cluster).await?,
            _ if settings.over == Transport::Library => {
                run_lock_workload(run, &run.library_clients().await?).await?
            }
            _ => run_lock_workload(run, &run.links().await?).await?,
        })
    }
    .boxed_local()
}

/// Runs `pair`, `handover`, `queue` or `renew` on any system that implements [`Locks`]. `links` are
/// the connections to that system, which the clients share evenly. `transport` is their name in the
/// report. [`Settings::over`] is ignored.
pub async fn run_over<L: Locks>(
    workload: Workload,
    transport: &'static str,
    settings: &Settings,
    links: &[L],
) -> Result<Report, Error> {
    let run = Run::new(workload, transport, settings, Target::default())?;
    run.report(run_lock_workload(&run, links).await?)
}

/// Runs `store` on any system that implements [`Writes`]. Client n writes to the resources in
/// `shares[n]`, each with its token. See [`run_over`].
pub async fn write_over<W: Writes>(
    transport: &'static str,
    settings: &Settings,
    links: &[W],
    shares: Vec<Vec<(String, u64)>>,
) -> Result<Report, Error> {
    let run = Run::new(Workload::Store, transport, settings, Target::default())?;
    run.report(store::write_over(&run, links, shares).await)
}

async fn run_lock_workload<L: Locks>(run: &Run, links: &[L]) -> Result<Vec<Row>, Error> {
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
