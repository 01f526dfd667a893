//! Finds the server to use among the hosts in `postgres.url`, and checks that it meets the store's
//! requirements.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{try_join, try_join3};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use leasehold_types::{BadField, with_causes};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::NoTls;
use tokio_postgres::{AsyncMessage, Client, Config, Error, Socket};
use tracing::{debug, warn};

use super::connection::{Connection, READ_ONLY, Session, begin, number};
use super::error::{ConnectError, TransactionError};
use super::identity::Identity;
use super::servers::{configure, uses_tcp};
use super::standbys::check_visible;
use super::statements::Statements;
use super::tls::Tls;
use crate::engine::PostgresConfig;

/// Time limit for finding a server, with all attempts. A connection takes about 14 round trips and
/// a DNS lookup.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The shortest time between two attempts to connect to one server. A new attempt does not end the
/// earlier ones.
const ROUND: Duration = Duration::from_secs(3);
/// How long to wait for a newer primary after the first primary has responded. A quarter of the
/// primary's connection time is added.
const OTHER_SERVERS_TIMEOUT: Duration = Duration::from_millis(300);
/// After this time without a response, the store checks whether another server has taken over.
const FAILOVER_CHECK_AFTER: Duration = Duration::from_secs(5);
/// Limits on the probes that detect a pooler. With high latency, the time limit skips most probes.
const PROBES_MAX: usize = 20;
const PROBING_TIME_MAX: Duration = Duration::from_millis(200);
/// PostgreSQL 15 is the oldest tested version.
const VERSION_MIN: i32 = 150_000;

/// Opens connections to the configured database.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    servers: Arc<[Config]>,
    tls: Option<Tls>,
    allow_unreplicated: bool,
    pub(super) identity: Arc<Identity>,
    /// For each server, whether it has passed [`supports_prepared_statements`].
    is_checked: Arc<[AtomicBool]>,
}

impl Connector {
    pub(super) fn new(configured: &PostgresConfig) -> Result<Self, BadField> {
        let (servers, tls) = configure(configured)?;
        if tls.is_none() && servers.iter().any(uses_tcp) {
            warn!("connections to the database are not encrypted; for TLS, set `postgres.ca`");
        }
        let is_checked = servers.iter().map(|_| false.into()).collect();
        let identity = Arc::new(Identity::new(servers.len()));
        let (servers, allow_unreplicated) = (servers.into(), configured.allow_unreplicated);
        Ok(Self { servers, tls, allow_unreplicated, identity, is_checked })
    }

    /// Returns `idle` if it can still be used. Otherwise connects to the server that accepts
    /// writes. If there is none, falls back to a standby unless `for_writes` is set.
    ///
    /// An old primary can wake up after a failover, and accept connections again. Each failover
    /// begins a new timeline with a larger number, so the store uses the primary with the highest
    /// timeline.
    pub(super) async fn connect(
        &self,
        idle: Option<Connection>,
        for_writes: bool,
    ) -> Result<Connection, ConnectError> {
        match idle.filter(|idle| self.is_current(idle)) {
            Some(idle) => Ok(idle),
            None => self.connect_from(u64::from(for_writes)).await.map(Arc::new),
        }
    }

    /// Connects to a server with at least this timeline. A standby has timeline 0.
    async fn connect_from(&self, least: u64) -> Result<Session, ConnectError> {
        let (began, for_writes) = (Instant::now(), least > 0);
        let newest = self.identity.timeline.load(Ordering::SeqCst);
        let (mut asked, mut open) = (FuturesUnordered::new(), vec![0; self.servers.len()]);
        let (mut best, mut failed) = (None::<Session>, None);
        for round in 1_u32.. {
            // Each unanswered attempt doubles the retry delay for that server.
            for (at, open) in open.iter_mut().enumerate() {
                if round.is_multiple_of(1 << *open) {
                    *open += 1;
                    let sent = Instant::now();
                    asked.push(async move { (at, self.connect_to(at).await, sent.elapsed()) });
                }
            }
            let mut until = began + CONNECT_TIMEOUT.min(ROUND * round);
            while let Ok(Some((at, answer, took))) = timeout_at(until, asked.next()).await {
                open[at] -= 1;
                match answer {
                    // Skips a primary that was replaced in a failover, because its data is stale.
                    Ok(new) if (1..newest).contains(&new.timeline) => {
                        failed = Some(ConnectError::Replaced)
                    }
                    Ok(new) if best.as_ref().is_none_or(|best| new.timeline > best.timeline) => {
                        if new.timeline >= least.max(1) {
                            until = Instant::now() + OTHER_SERVERS_TIMEOUT + took / 4;
                        }
                        best = Some(new);
                    }
                    Ok(_) => {}
                    // Prefers the error from a server that did respond.
                    Err(ConnectError::Connect(_)) if failed.is_some() => {}
                    Err(error) => failed = Some(error),
                }
            }
            let is_found = best.as_ref().is_some_and(|new| new.timeline >= least);
            if is_found || asked.is_empty() || began.elapsed() >= CONNECT_TIMEOUT {
                break;
            }
            warn!("a host in postgres.url has not responded for {:.1?}", began.elapsed());
        }
        let newest = self.identity.timeline.load(Ordering::SeqCst);
        let Some(new) = best.filter(|new| !for_writes || new.timeline >= newest.max(1)) else {
            let silence = (!asked.is_empty()).then(|| ConnectError::Silence(began.elapsed()));
            return Err(failed.or(silence).unwrap_or(ConnectError::Standby));
        };
        if for_writes && new.is_read_only {
            return Err(ConnectError::ReadOnly);
        }
        if for_writes && !new.waits_for_standby(&new.standbys) {
            return Err(ConnectError::Single);
        }
        self.identity.timeline.fetch_max(new.timeline, Ordering::SeqCst);
        Ok(new)
    }

    /// Whether a connection can be used again.
    pub(super) fn is_current(&self, session: &Session) -> bool {
        !session.client.is_closed()
            && !session.is_read_only
            && session.timeline >= self.identity.timeline.load(Ordering::SeqCst).max(1)
    }

    /// Opens a connection to one server.
    async fn open(&self, at: usize) -> Result<Client, ConnectError> {
        let config = &self.servers[at];
        let opened = match &self.tls {
            None => config.connect(NoTls).await.map(drive),
            Some(tls) => config.connect(tls.adapter()).await.map(drive),
        };
        opened.map_err(ConnectError::Connect)
    }

    async fn connect_to(&self, at: usize) -> Result<Session, ConnectError> {
        let client = if self.is_checked[at].load(Ordering::SeqCst) {
            self.open(at).await?
        } else {
            let (opened, other) = try_join(self.open(at), self.open(at)).await?;
            if !supports_prepared_statements(&opened, &other).await? {
                return Err(ConnectError::Pooler(None));
            }
            self.is_checked[at].store(true, Ordering::SeqCst);
            opened
        };
        begin(&client, READ_ONLY).await?;
        let server_info = client.query_typed_one(&server_info_query(), &[]).await?;
        let (version, encoding): (i32, String) = (server_info.get(0), server_info.get(1));
        if version < VERSION_MIN {
            let found = format!("version {}", version / 10_000);
            return Err(ConnectError::Unsupported(found, "PostgreSQL 15 or later"));
        }
        if encoding != "UTF8" {
            return Err(ConnectError::Unsupported(format!("the encoding {encoding}"), "UTF8"));
        }
        if let Some(owner) = server_info.get(2) {
            return Err(ConnectError::Superuser(owner));
        }
        let sql = Statements::prepare(&client).await?;
        let commit = client.batch_execute("commit");
        let (state, visible, ()) =
            try_join3(client.query_opt(&sql.state, &[]), check_visible(&client).map(Ok), commit)
                .await?;
        let state = state.ok_or(ConnectError::Tables(None))?;
        self.identity.check(&state)?;
        let (allow_unreplicated, standbys, timeline): (_, String, _) =
            (self.allow_unreplicated, state.get("standbys"), number(&state, "timeline"));
        // Without the setting, `ConnectError::Single` is the more useful error.
        if !allow_unreplicated && !standbys.is_empty() {
            visible?;
        }
        Ok(Session {
            client,
            sql,
            holds_mark: false.into(),
            allow_unreplicated,
            standbys,
            timeline,
            is_read_only: state.get("is_read_only"),
            identity: self.identity.clone(),
        })
    }

    /// Awaits an operation on a connection. There is no timeout, because a commit may wait
    /// indefinitely for a standby. Fails if another server has taken over.
    pub(super) async fn watch<T>(
        &self,
        session: &Session,
        work: impl Future<Output = Result<T, TransactionError>>,
    ) -> Result<T, TransactionError> {
        let (mut work, began) = (pin!(work), Instant::now());
        loop {
            tokio::select! {
                done = &mut work => return done,
                is_replaced = self.is_replaced(session, began) => if is_replaced {
                    let why = "another server has taken over the database";
                    return Err(TransactionError::unknown(why.into()));
                },
            }
        }
    }

    /// After a while, checks whether another server has taken over.
    async fn is_replaced(&self, session: &Session, began: Instant) -> bool {
        sleep(FAILOVER_CHECK_AFTER).await;
        warn!(
            waited = ?began.elapsed(),
            "the database does not respond; if commits wait for a standby, start one (see \
             pg_stat_replication)"
        );
        let newest = self.connect_from(session.timeline + 1).await;
        newest.is_ok_and(|newest| newest.timeline > session.timeline)
    }
}

/// Queries the server's version and its encoding. If the user is privileged, also checks whether
/// another role owns any of the fencing objects.
fn server_info_query() -> String {
    let ownership = leasehold_fence::POSTGRESQL.split("-- <ownership query>").nth(1);
    let ownership = ownership.expect("the file has this line before and after the query");
    format!(
        "select current_setting('server_version_num')::int, current_setting('server_encoding'),
           case when exists (select from pg_roles where (rolsuper or rolcreaterole)
                               and pg_has_role(session_user, oid, 'member'))
           then (select min(rolname::text) from ({ownership}) o where rolname <> session_user) end"
    )
}

/// Detects a pooler that shares sessions between two connections, but does not manage prepared
/// statements. The store's statements would stay in these sessions, where they collide with those
/// of other applications.
///
/// A busy pooler can escape detection. In that case `explain` points to the pooler when a statement
/// fails.
async fn supports_prepared_statements(client: &Client, other: &Client) -> Result<bool, Error> {
    let (first, until) = (session_of(client).await?, Instant::now() + PROBING_TIME_MAX);
    for _ in 0..PROBES_MAX {
        if session_of(client).await? != first || session_of(other).await? == first {
            // A pooler that manages statements renames them. The driver's names are s0, s1 and so
            // on.
            let is_renamed = "select exists (select from pg_prepared_statements
                              where statement = current_query() and name !~ '^s[0-9]+$')";
            begin(client, READ_ONLY).await?;
            // The driver closes the statement at the end of this line, before the commit. So the
            // close reaches the same server session.
            let is_renamed = client.query_one(is_renamed, &[]).await?.get(0);
            return client.batch_execute("commit").await.map(|()| is_renamed);
        }
        if Instant::now() > until {
            break;
        }
    }
    Ok(true)
}

/// The id of the server process that runs the next transaction.
async fn session_of(client: &Client) -> Result<i32, Error> {
    Ok(client.query_typed_one("select pg_catalog.pg_backend_pid()", &[]).await?.get(0))
}

/// Starts a task that drives a connection, and logs its warnings.
fn drive<T: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    (client, mut connection): (Client, tokio_postgres::Connection<Socket, T>),
) -> Client {
    tokio::spawn(async move {
        while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
            let notice = match message {
                Ok(AsyncMessage::Notice(notice)) => notice,
                Ok(_) => continue,
                Err(error) => {
                    return debug!(why = with_causes(&error), "a connection to the database broke");
                }
            };
            // Ignores the harmless warning about a rollback outside a transaction.
            if *notice.code() != SqlState::NO_ACTIVE_SQL_TRANSACTION {
                warn!(%notice, "warning from the database");
            }
        }
    });
    client
}
