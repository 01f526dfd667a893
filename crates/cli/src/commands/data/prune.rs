//! `leasehold data prune`: deletes unused high-water marks, in the store or in the user's PostgreSQL.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout};
use std::time::{Duration, Instant};

use leasehold_admin::{LiveLeases, OldestLease, PruneResult};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::psql;
use crate::common::Common;
use crate::exit::{Exit, Failure, OTHER, UNAVAILABLE, with_advice};
use crate::outage::{diagnose_cluster, diagnose_store};
use crate::output::{Show, ms, say, say_if_interactive};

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
        None => diagnose_store(common, prune_store(common, prefix)).await.map_err(|failure| {
            let code = if common.store.is_empty() { failure.code } else { UNAVAILABLE };
            with_advice(failure, code, &format!(". {USE_DATABASE}"))
        }),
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
    let place = check_database(&mut session, &cluster_id)?;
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

/// Refuses a database with an old schema, or of another cluster. Returns its description.
fn check_database(session: &mut Session, cluster_id: &str) -> Result<String, Failure> {
    #[derive(Deserialize)]
    struct Schema {
        database: String,
        can_prune: bool,
        owner: Option<String>,
        is_owner: Option<bool>,
    }
    #[derive(Deserialize)]
    struct Binding {
        bound_to: Option<String>,
    }
    let Schema { database, can_prune, owner, is_owner } = session.query(
        "select database, pg_get_userbyid(nspowner) as owner, \
                pg_has_role(nspowner, 'usage') as is_owner, \
                exists (select from pg_proc where pronamespace = n.oid and proname = 'prune') \
                  as can_prune \
           from current_database() as database left join pg_namespace as n on nspname = 'leasehold'",
    )?;
    let place = format!("the database {database:?}");
    if !can_prune {
        return Err(Failure::other(format!(
            "{place} does not have the function leasehold.prune; check the URL, and run \
             `leasehold data install-sql URL`"
        )));
    }
    if let (Some(owner), Some(false)) = (owner, is_owner) {
        return Err(Failure::other(format!(
            "only the owner of the schema \"leasehold\" may prune {place}; log in as {owner:?}"
        )));
    }
    match session.query("select max(cluster_id) as bound_to from leasehold.store")? {
        Binding { bound_to: Some(other) } if other != cluster_id => Err(Failure::new(
            OTHER,
            "WRONG_CLUSTER",
            format!(
                "{place} belongs to cluster {other}, but the nodes in --endpoints belong to \
                 {cluster_id}, so nothing was changed; pass the endpoints of {other}"
            ),
        )),
        Binding { .. } => Ok(place),
    }
}

/// An SQL expression for the text. It is in hexadecimal, so that neither psql nor the server can
/// take a part of it for a command, whatever their settings and encodings.
fn literal(text: &str) -> String {
    let digits = text.bytes().flat_map(|byte| [byte >> 4, byte & 15]);
    let hex: String = digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect();
    format!("convert_from(decode('{hex}', 'hex'), 'UTF8')")
}

/// A running psql, which answers each query with one line. It exits when the session is dropped.
struct Session {
    psql: Child,
    answers: BufReader<ChildStdout>,
    lock_timeout_ms: u64,
    /// What the user must know if psql fails now.
    outcome: &'static str,
}

impl Session {
    fn start(common: &Common, url: &str) -> Result<Self, Failure> {
        let mut psql = psql::start(common, url, &["--quiet", "--tuples-only", "--no-align"])?;
        let answers = BufReader::new(psql.stdout.take().expect("it is a pipe"));
        Ok(Self {
            psql,
            answers,
            lock_timeout_ms: ms(common.timeout),
            outcome: "nothing was changed",
        })
    }

    /// Runs a query with one row, and commits it.
    fn query<Row: DeserializeOwned>(&mut self, query: &str) -> Result<Row, Failure> {
        // With `\;`, psql sends all statements in one message. They form one transaction, which
        // ends even if psql pauses. The settings are local, because a pooler can change the
        // server's session between transactions.
        let script = format!(
            "set transaction isolation level read committed \\; \
             set local search_path = pg_catalog, pg_temp \\; \
             set local client_encoding = 'UTF8' \\; \
             set local lock_timeout = {} \\; \
             select to_json(answer) from ({query}) as answer;\n",
            self.lock_timeout_ms
        );
        let (input, mut line) = (self.psql.stdin.as_mut().expect("it is a pipe"), String::new());
        if input.write_all(script.as_bytes()).is_err() || self.answers.read_line(&mut line)? == 0 {
            // psql has exited, and has printed the cause.
            self.psql.wait()?;
            return Err(self.failure());
        }
        serde_json::from_str(&line).map_err(|error| {
            Failure::other(format!("cannot read the output of psql ({error}): {line:?}"))
        })
    }

    fn finish(mut self) -> Result<(), Failure> {
        if self.psql.wait()?.success() { Ok(()) } else { Err(self.failure()) }
    }

    fn failure(&self) -> Failure {
        Failure::other(format!("psql has failed, and {}", self.outcome))
    }
}
