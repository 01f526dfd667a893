//! Runs queries in the user's PostgreSQL, for the commands that take `--database`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout};

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::psql;
use crate::common::Common;
use crate::exit::{Failure, OTHER};
use crate::output::ms;

/// Refuses a database of another cluster, or whose schema lacks `function`. Returns its description.
pub(super) fn check_database(
    session: &mut Session,
    cluster_id: &str,
    function: &str,
) -> Result<String, Failure> {
    #[derive(Deserialize)]
    struct Schema {
        database: String,
        has_function: bool,
        owner: Option<String>,
        is_owner: Option<bool>,
    }
    #[derive(Deserialize)]
    struct Binding {
        bound_to: Option<String>,
        has_row: bool,
    }
    let Schema { database, has_function, owner, is_owner } = session.query(&format!(
        "select database, pg_get_userbyid(nspowner) as owner, \
                pg_has_role(nspowner, 'usage') as is_owner, \
                exists (select from pg_proc where pronamespace = n.oid and proname = '{function}') \
                  as has_function \
           from current_database() as database left join pg_namespace as n on nspname = 'leasehold'"
    ))?;
    let place = format!("the database {database:?}");
    if !has_function {
        return Err(Failure::other(format!(
            "{place} does not have the function leasehold.{function}; check the URL, and run \
             `leasehold data install-sql URL`"
        )));
    }
    if let (Some(owner), Some(false)) = (owner, is_owner) {
        return Err(Failure::other(format!(
            "only the owner of the schema \"leasehold\" may change it in {place}; log in as {owner:?}"
        )));
    }
    match session
        .query("select max(cluster_id) as bound_to, count(*) > 0 as has_row from leasehold.store")?
    {
        Binding { has_row: false, .. } => Err(Failure::other(format!(
            "the table leasehold.store in {place} is empty; run `leasehold data install-sql URL`"
        ))),
        Binding { bound_to: Some(other), .. } if other != cluster_id => Err(Failure::new(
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
pub(super) fn literal(text: &str) -> String {
    let digits = text.bytes().flat_map(|byte| [byte >> 4, byte & 15]);
    let hex: String = digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect();
    format!("convert_from(decode('{hex}', 'hex'), 'UTF8')")
}

/// A running psql, which answers each query with one line. It exits when the session is dropped.
pub(super) struct Session {
    psql: Child,
    answers: BufReader<ChildStdout>,
    lock_timeout_ms: u64,
    /// What the user must know if psql fails now.
    pub(super) outcome: &'static str,
}

impl Session {
    pub(super) fn start(common: &Common, url: &str) -> Result<Self, Failure> {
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
    pub(super) fn query<Row: DeserializeOwned>(&mut self, query: &str) -> Result<Row, Failure> {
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
        let input = self.psql.stdin.as_mut().expect("it is a pipe");
        let mut line = String::new();
        if input.write_all(script.as_bytes()).is_err() || self.answers.read_line(&mut line)? == 0 {
            // psql has exited, and has printed the cause.
            self.psql.wait()?;
            return Err(self.failure());
        }
        serde_json::from_str(&line).map_err(|error| {
            Failure::other(format!("cannot read the output of psql ({error}): {line:?}"))
        })
    }

    pub(super) fn finish(mut self) -> Result<(), Failure> {
        if self.psql.wait()?.success() { Ok(()) } else { Err(self.failure()) }
    }

    fn failure(&self) -> Failure {
        Failure::other(format!("psql has failed, and {}", self.outcome))
    }
}
