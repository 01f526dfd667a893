//! `leasehold data prune`: deletes unused high-water marks, in the store or in the user's PostgreSQL.

use std::time::{Duration, Instant};

use leasehold_admin::{LiveLeases, OldestLease, PruneResult};
use serde::{Deserialize, Serialize};

use super::session::{Session, check_database, literal};
use super::use_store;
use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::outage::diagnose_cluster;
use crate::output::{Show, say, say_if_interactive};

const USE_DATABASE: &str =
    "To prune the marks of `leasehold.fence` in your own PostgreSQL, pass --database URL";
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// How many held resources a prune of a database can exempt from its floor. Each step sends them all.
const EXEMPT_MAX: usize = 10_000;

#[derive(Debug, clap::Args)]
pub(super) struct PruneArgs {
    /// Prefix of the resource names, without #; "" for all resources
    prefix: String,
    /// Prune the marks of `leasehold.fence` in this PostgreSQL instead of the store. Needs `psql`,
    /// and the role that owns the schema "leasehold"
    #[arg(long, value_name = "URL")]
    pub(super) database: Option<String>,
}

#[derive(Serialize)]
struct Pruned {
    #[serde(flatten)]
    result: PruneResult,
    /// The store or the database that was pruned.
    #[serde(skip)]
    place: String,
}

impl Show for Pruned {
    fn text(&self) -> String {
        let Self { result: PruneResult { prefix, floor, deleted, kept, oldest_lease }, place } =
            self;
        let held_back = oldest_lease.as_ref().map(|OldestLease { resource, holder }| {
            format!(", limited by the lease of {holder:?} on {resource}")
        });
        let held_back = held_back.unwrap_or_default();
        format!(
            "{deleted} marks deleted, {kept} kept in {place}; the floor of {prefix:?} is \
             {floor}{held_back}"
        )
    }
}

pub(super) async fn run(common: &Common, args: &PruneArgs) -> Result<Exit, Failure> {
    let PruneArgs { prefix, database } = args;
    match database {
        Some(url) => diagnose_cluster(common, prune_database(common, prefix, url)).await,
        None => use_store(common, prune_store(common, prefix), USE_DATABASE).await,
    }
}

async fn prune_store(common: &Common, prefix: &str) -> Result<Exit, Failure> {
    let report = |text: &str| say_if_interactive(&format!("leasehold: {text}"));
    let admin = common.cluster_admin()?.on_progress(report);
    let result = admin.prune(&common.store_client("")?, prefix).await?;
    let pruned = Pruned { result, place: format!("the store at {}", common.store.join(",")) };
    common.output.show(&pruned)?;
    if pruned.result.deleted + pruned.result.kept == 0 {
        say(&format!("leasehold: {} has no marks under {prefix:?}. {USE_DATABASE}", pruned.place));
    }
    Ok(Exit::Done)
}

/// The result of one call of `leasehold.prune`.
#[derive(Deserialize)]
struct Step {
    deleted: u64,
    next: Option<String>,
}

async fn prune_database(common: &Common, prefix: &str, url: &str) -> Result<Exit, Failure> {
    let LiveLeases { cluster_id, floor: floor_max, oldest_lease, exempt } =
        common.cluster_admin()?.live_leases(prefix, EXEMPT_MAX).await?;
    let held = literal(&serde_json::to_string(&exempt).map_err(Failure::from_error)?);
    let mut session = Session::start(common, url)?;
    let place = check_database(&mut session, &cluster_id, "prune")?;
    let (prefix_literal, mut after) = (literal(prefix), Some(String::new()));
    #[derive(Deserialize)]
    struct Floor {
        floor: u64,
    }
    // No higher than the marks need, so that the wrong cluster cannot lock out new leases.
    let Floor { floor } = session.query(&format!(
        "select least({floor_max}, greatest(0, \
           (select max(token::numeric) + 1 from leasehold.mark \
             where starts_with(resource, {prefix_literal})), \
           (select max(floor) from leasehold.prefix_floor \
             where starts_with(prefix, {prefix_literal}))))::bigint as floor"
    ))?;
    let (mut deleted, mut reported) = (0, Instant::now());
    session.outcome = "the prune may be incomplete; run the command again";
    while let Some(name) = after {
        let step: Step = session.query(&format!(
            "select deleted, next from leasehold.prune(prefix => {prefix_literal}, \
             floor => {floor}, held => {held}::jsonb, after => {})",
            literal(&name)
        ))?;
        (deleted, after) = (deleted + step.deleted, step.next);
        if after.is_some() && reported.elapsed() >= REPORT_EVERY {
            say_if_interactive(&format!("leasehold: {deleted} marks deleted"));
            reported = Instant::now();
        }
    }
    #[derive(Deserialize)]
    struct Count {
        kept: u64,
    }
    let Count { kept } = session.query(&format!(
        "select count(*) as kept from leasehold.mark where starts_with(resource, {prefix_literal})"
    ))?;
    session.finish()?;
    let oldest_lease = oldest_lease.filter(|_| floor == floor_max);
    let result = PruneResult { prefix: prefix.into(), floor, deleted, kept, oldest_lease };
    common.output.show(&Pruned { result, place }).map(|()| Exit::Done)
}
