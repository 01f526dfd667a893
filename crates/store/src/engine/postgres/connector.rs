//! A connection to the database, with its prepared statements.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{join3, try_join, try_join_all};
use futures_util::stream::FuturesUnordered;
use leasehold_net::LoadError;
use leasehold_types::{Fault, with_causes};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::config::Host;
use tokio_postgres::error::{Severity, SqlState};
use tokio_postgres::tls::NoTls;
use tokio_postgres::{AsyncMessage, Client, Config, Connection, Error, Socket, Statement};
use tracing::{debug, warn};

use super::rows::number;
use super::tls::Tls;
use super::transaction::TransactionError;
use super::url;
use crate::config::PostgresConfig;

/// Time limit for finding a server, with all attempts. A connection takes about 14 round trips and
/// a look-up.
const CONNECT_MAX: Duration = Duration::from_secs(30);
/// The shortest time between two attempts to connect to one server. A new attempt does not end the
/// earlier ones.
const ROUND: Duration = Duration::from_secs(3);
/// Other servers get this long to show that a primary is an old one, plus a quarter of the time
/// that the primary took.
const OTHERS_MAX: Duration = Duration::from_millis(300);
/// After this time without an answer, the store looks whether another server has taken over.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// A connection that was silent for so long is probed, every second, and is closed after four
/// probes without a reply.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// Limits on the probes for a pooler. The time limit spares a distant database most of them.
const PROBES_MAX: usize = 20;
const PROBING_MAX: Duration = Duration::from_millis(200);
/// PostgreSQL 15 is the first that the statements are tested with.
const VERSION_MIN: i32 = 150_000;

/// The settings of each transaction. None outlives it, because a pooler can give the session to
/// another application.
///
/// * The owner of the database chooses the default search path, and its functions must not run with
///   the rights of the store.
/// * The wait for the standby must not depend on the user's settings, nor be cut short.
/// * The tables have indexes for every statement, but the planner prefers to read small tables
///   whole, and would keep this plan when they have grown. JIT is off, because the estimated cost
///   of a disabled plan would trigger it.
/// * Each statement is planned once, because its best plan does not depend on its arguments.
/// * A transaction waits for a lock only if another one has just made the same resource, and must
///   not hold up all others.
/// * A frozen store must not keep its locks, because the other stores need them.
pub(super) const SETTINGS: &str = "
    set local statement_timeout = 0;
    set local search_path = pg_catalog, pg_temp;
    set local synchronous_commit = on;
    set local client_min_messages = warning;
    set local lock_timeout = '20ms';
    set local idle_in_transaction_session_timeout = '5s';
    set local jit = off;
    set local plan_cache_mode = force_generic_plan;
    set local enable_seqscan = off;
    set local enable_hashjoin = off;
    set local enable_mergejoin = off";

const POOLER: &str = "postgres.url names a connection pooler that does not keep prepared statements: connect to PostgreSQL directly, \
                      use `pool_mode = session`, or set `max_prepared_statements` in PgBouncer 1.21 or later";

/// Why the database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The CA of the server's certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] LoadError),
    /// There is no primary.
    #[error(
        "no server of postgres.url accepts writes: they are standbys, or another one has taken over"
    )]
    Standby,
    /// The primary has an older timeline than one that the store has used.
    #[error(
        "a server of postgres.url was replaced in a failover, and its successor does not answer; after a restore, restart the store"
    )]
    Replaced,
    /// The user of the store may not use the tables.
    #[error(
        "the user in postgres.url lacks rights: `leasehold data install-sql` prints the grants that it needs"
    )]
    Rights(#[source] Error),
    /// No server in the URL accepts connections.
    #[error("no server of postgres.url can be used")]
    Connect(#[source] Error),
    /// The servers in the URL do not answer.
    #[error("no server of postgres.url answers within {0:.1?}")]
    Silence(Duration),
    /// The tables are missing.
    #[error(
        "the database has no tables for the store, or those of another version: run `leasehold data install-sql URL` as their owner"
    )]
    Tables(#[source] Error),
    /// Commits would be lost with the primary.
    #[error(
        "the database does not wait for a standby, so writes would be lost with the primary: set `synchronous_standby_names` \
         there, or `postgres.single = true` here if it has no standby"
    )]
    Single,
    /// The servers have different databases.
    #[error(
        "the servers of postgres.url do not have the same database: name only a primary and its standbys, and restart the store \
         after a restore"
    )]
    OtherDatabase,
    /// Transactions of one connection run in different sessions, which lack its prepared
    /// statements.
    #[error("{POOLER}")]
    Pooler(#[source] Option<Error>),
    /// The owner of the tables could run its code as a superuser.
    #[error(
        "the user in postgres.url is a superuser or can create roles, but the role {0} owns objects of the fence, and its code would run with \
         these rights: use an ordinary user; `leasehold data install-sql` prints the grants that it needs"
    )]
    Superuser(String),
    /// The server is too old, or cannot store every name.
    #[error("the database has {0}, but the store needs {1}")]
    Unfit(String, &'static str),
}

impl OpenError {
    fn of_statement(error: Error) -> Self {
        match error.code() {
            _ if is_from_pooler(&error) => Self::Pooler(Some(error)),
            Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Self::Rights(error),
            Some(
                &SqlState::UNDEFINED_TABLE
                | &SqlState::UNDEFINED_COLUMN
                | &SqlState::INVALID_SCHEMA_NAME,
            ) => Self::Tables(error),
            _ => Self::Connect(error),
        }
    }
}

/// Whether the session has other prepared statements than this connection has made, or the pooler
/// allows no transactions.
fn is_from_pooler(error: &Error) -> bool {
    error.as_db_error().is_some_and(|error| match *error.code() {
        SqlState::DUPLICATE_PSTATEMENT | SqlState::INVALID_SQL_STATEMENT_NAME => true,
        SqlState::PROTOCOL_VIOLATION => error.message().contains("pooling mode"),
        _ => false,
    })
}

/// The error of a statement with its causes, and what to do about it.
pub(super) fn explain(error: &Error) -> String {
    let advice = match error.code() {
        _ if is_from_pooler(error) => POOLER,
        Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            "`leasehold data install-sql` prints the grants that the store needs"
        }
        Some(&SqlState::LOCK_NOT_AVAILABLE) => {
            "try again, or end the transaction that holds the lock (see pg_stat_activity)"
        }
        _ => return with_causes(error),
    };
    format!("{}; {advice}", with_causes(error))
}

impl From<OpenError> for Fault {
    fn from(error: OpenError) -> Self {
        Self::Database { why: with_causes(&error) }
    }
}

/// Makes connections to the configured database.
#[derive(Clone, Debug)]
pub(crate) struct Connector {
    config: Config,
    tls: Option<Tls>,
    single: bool,
    /// The id that the first connection has found. Later ones must match.
    database_id: Arc<OnceLock<u64>>,
    /// The newest timeline of any connection.
    timeline: Arc<AtomicU64>,
    /// For each server, whether it has passed [`keeps_statements`].
    is_checked: Arc<[AtomicBool]>,
}

impl Connector {
    pub(crate) fn new(configured: &PostgresConfig) -> Result<Self, OpenError> {
        let config = Config::clone(&configured.url);
        let tls = configured.ca.as_deref().map(Tls::load).transpose()?;
        if tls.is_none() && url::uses_tcp(&config) {
            warn!("connections to the database are not encrypted; for TLS, set `postgres.ca`");
        }
        let hosts = 0..config.get_hosts().len().max(1);
        Ok(Self {
            is_checked: hosts.map(|_| AtomicBool::new(false)).collect(),
            config,
            tls,
            single: configured.single,
            database_id: Arc::default(),
            timeline: Arc::default(),
        })
    }

    /// Connects to the server that accepts writes, and checks that it is fit for the store. If
    /// there is none, `for_writes` says whether a standby will do.
    ///
    /// An old primary can wake up after a failover, and accept connections again. Each failover
    /// begins a new timeline with a larger number, so the store uses the primary with the largest
    /// one.
    pub(super) async fn connect(&self, for_writes: bool) -> Result<Link, OpenError> {
        self.connect_from(u64::from(for_writes)).await
    }

    /// Like [`connect`](Self::connect), and waits for a server with at least this timeline. A
    /// standby has timeline 0.
    async fn connect_from(&self, least: u64) -> Result<Link, OpenError> {
        let (began, for_writes) = (Instant::now(), least > 0);
        let newest = self.timeline.load(Ordering::SeqCst);
        let (mut asked, mut open) = (FuturesUnordered::new(), vec![0; self.is_checked.len()]);
        let (mut best, mut failed) = (None::<Link>, None);
        for round in 1_u32.. {
            // Each unanswered attempt doubles the time until the next one to its server.
            for (at, open) in open.iter_mut().enumerate() {
                if round.is_multiple_of(1 << *open) {
                    *open += 1;
                    let sent = Instant::now();
                    asked.push(async move { (at, self.connect_to(at).await, sent.elapsed()) });
                }
            }
            let mut until = began + CONNECT_MAX.min(ROUND * round);
            while let Ok(Some((at, answer, took))) = timeout_at(until, asked.next()).await {
                open[at] -= 1;
                match answer {
                    // A replaced primary has old data.
                    Ok(link) if (1..newest).contains(&link.timeline) => {
                        failed = Some(OpenError::Replaced)
                    }
                    Ok(link) if best.as_ref().is_none_or(|best| link.timeline > best.timeline) => {
                        if link.timeline >= least.max(1) {
                            until = Instant::now() + OTHERS_MAX + took / 4;
                        }
                        best = Some(link);
                    }
                    Ok(_) => {}
                    // The reason of a server that has answered is more useful.
                    Err(OpenError::Connect(_)) if failed.is_some() => {}
                    Err(error) => failed = Some(error),
                }
            }
            let is_found = best.as_ref().is_some_and(|link| link.timeline >= least);
            if is_found || asked.is_empty() || began.elapsed() >= CONNECT_MAX {
                break;
            }
            warn!("a server of postgres.url has not answered for {:.1?}", began.elapsed());
        }
        let newest = self.timeline.load(Ordering::SeqCst);
        let Some(link) = best.filter(|link| !for_writes || link.timeline >= newest.max(1)) else {
            let silence = (!asked.is_empty()).then(|| OpenError::Silence(began.elapsed()));
            return Err(failed.or(silence).unwrap_or(OpenError::Standby));
        };
        if for_writes && !link.waits_for_standby(&link.standbys) {
            return Err(OpenError::Single);
        }
        self.timeline.fetch_max(link.timeline, Ordering::SeqCst);
        Ok(link)
    }

    /// Whether a connection can be used again.
    pub(super) fn is_current(&self, link: &Link) -> bool {
        !link.client.is_closed() && link.timeline >= self.timeline.load(Ordering::SeqCst).max(1)
    }

    /// Opens a connection to one server. Also returns the counter of its warnings.
    async fn open(&self, at: usize) -> Result<(Client, Arc<AtomicU64>), OpenError> {
        let (config, warnings) = (of_host(&self.config, at), Arc::new(AtomicU64::new(0)));
        let client = match &self.tls {
            None => {
                let (client, connection) =
                    config.connect(NoTls).await.map_err(OpenError::Connect)?;
                tokio::spawn(drive(connection, warnings.clone()));
                client
            }
            Some(tls) => {
                let connected = config.connect(tls.clone()).await;
                let (client, connection) = connected.map_err(OpenError::Connect)?;
                tokio::spawn(drive(connection, warnings.clone()));
                client
            }
        };
        Ok((client, warnings))
    }

    async fn connect_to(&self, at: usize) -> Result<Link, OpenError> {
        let (client, warnings) = if self.is_checked[at].load(Ordering::SeqCst) {
            self.open(at).await?
        } else {
            let (opened, (other, _)) = try_join(self.open(at), self.open(at)).await?;
            if !keeps_statements(&opened.0, &other).await.map_err(OpenError::of_statement)? {
                return Err(OpenError::Pooler(None));
            }
            self.is_checked[at].store(true, Ordering::SeqCst);
            opened
        };
        begin(&client, "read only").await.map_err(OpenError::of_statement)?;
        let facts = "select current_setting('server_version_num')::int, current_setting('server_encoding'), case
                       when pg_is_in_recovery() then 0
                       else ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint
                     end,
                     (select system_identifier from pg_control_system())
                       # (select oid::bigint from pg_database where datname = current_database()),
                     case when exists (select from pg_roles where (rolsuper or rolcreaterole) and pg_has_role(session_user, oid, 'member'))
                     then (
                       with recursive part (catalog, id) as (
                         select tableoid, oid from pg_namespace where nspname = 'leasehold' union
                         select classid, objid from part join pg_depend on (refclassid, refobjid) = (catalog, id)
                          where deptype <> 'n' or catalog = 'pg_namespace'::regclass
                       ), used as (
                         select catalog, id from part union
                         select refclassid, refobjid from part join pg_depend on (classid, objid) = (catalog, id)
                       )
                       select min(rolname::text) from used join pg_shdepend on (classid, objid, deptype) = (catalog, id, 'o')
                         join pg_database d on d.oid = dbid and datname = current_database() join pg_roles r on r.oid = refobjid
                        where not rolsuper and rolname <> session_user
                     ) end";
        let facts = client.query_typed_one(facts, &[]).await.map_err(OpenError::of_statement)?;
        let (version, encoding): (i32, String) = (facts.get(0), facts.get(1));
        if version < VERSION_MIN {
            let found = format!("version {}", version / 10_000);
            return Err(OpenError::Unfit(found, "PostgreSQL 15 or later"));
        }
        if encoding != "UTF8" {
            return Err(OpenError::Unfit(format!("the encoding {encoding}"), "UTF8"));
        }
        if let Some(owner) = facts.get(4) {
            return Err(OpenError::Superuser(owner));
        }
        let sql = Statements::prepare(&client).await.map_err(OpenError::of_statement)?;
        let state =
            try_join(client.query_one(&sql.state, &[]), client.batch_execute("commit")).await;
        let (state, ()) = state.map_err(OpenError::of_statement)?;
        // A dump copies the stored id. The numbers of the server and of the database tell the copy
        // from its original.
        let found = number(&state, "database_id") ^ facts.get::<_, i64>(3).unsigned_abs();
        if *self.database_id.get_or_init(|| found) != found {
            return Err(OpenError::OtherDatabase);
        }
        let timeline = facts.get::<_, i64>(2).unsigned_abs();
        let (single, standbys) = (self.single, state.get("standbys"));
        Ok(Link {
            client,
            warnings,
            holds_mark: AtomicBool::new(false),
            sql,
            single,
            standbys,
            timeline,
        })
    }

    /// Waits for what is done over a connection. A commit can wait for a standby for ever. But if
    /// another server has taken over, nothing will come, and the result is an error.
    pub(super) async fn watch<T>(
        &self,
        link: &Link,
        work: impl Future<Output = Result<T, TransactionError>>,
    ) -> Result<T, TransactionError> {
        let (mut work, began) = (pin!(work), Instant::now());
        loop {
            tokio::select! {
                done = &mut work => return done,
                is_replaced = self.is_replaced(link, began) => if is_replaced {
                    let why = "another server has taken over the database";
                    return Err(TransactionError::unknown(why.into()));
                },
            }
        }
    }

    /// After a while, looks whether another server has taken over.
    async fn is_replaced(&self, link: &Link, began: Instant) -> bool {
        sleep(ANSWER_MAX).await;
        warn!(
            waited = ?began.elapsed(),
            "the database does not answer; if commits wait for a standby, start one (see pg_stat_replication)"
        );
        self.connect_from(link.timeline + 1)
            .await
            .is_ok_and(|newest| newest.timeline > link.timeline)
    }

    /// Identifies the database. 0 before the first connection.
    pub(crate) fn database_id(&self) -> u64 {
        self.database_id.get().copied().unwrap_or(0)
    }
}

/// An open connection.
pub(super) struct Link {
    pub(super) client: Client,
    /// How many warnings the server has sent. They come before the answer that they are about.
    pub(super) warnings: Arc<AtomicU64>,
    /// Whether `wait_for_mark` has begun the next transaction.
    pub(super) holds_mark: AtomicBool,
    pub(super) sql: Statements,
    single: bool,
    standbys: String,
    /// The timeline of the primary. 0: the server is a standby.
    timeline: u64,
}

/// Begins a transaction with the [`SETTINGS`]. `access` is "read only" or "read write".
pub(super) async fn begin(client: &Client, access: &str) -> Result<(), Error> {
    let begin = format!("begin isolation level read committed {access}; {SETTINGS}");
    client.batch_execute(&begin).await
}

/// Finds a pooler that shares sessions between two connections, but does not manage prepared
/// statements. The store's statements would stay in these sessions, where they collide with those
/// of other applications.
///
/// A busy pooler can pass by chance. Then [`explain`] names it when a statement fails.
async fn keeps_statements(client: &Client, other: &Client) -> Result<bool, Error> {
    let (first, until) = (session_of(client).await?, Instant::now() + PROBING_MAX);
    for _ in 0..PROBES_MAX {
        if session_of(client).await? != first || session_of(other).await? == first {
            // A pooler that manages statements gives them its own names. Those of the driver are
            // s0, s1 and so on.
            let is_renamed = "select exists (select from pg_prepared_statements
                                             where statement = current_query() and name !~ '^s[0-9]+$')";
            begin(client, "read only").await?;
            // The statement is closed at the end of this line, and so in the same session.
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

impl Link {
    /// Runs one prepared statement in a read-only transaction, in one round trip. After an error,
    /// the connection must be closed.
    pub(super) async fn read<T>(
        &self,
        query: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, TransactionError> {
        let (begun, found, ended) =
            join3(begin(&self.client, "read only"), query, self.client.batch_execute("commit"))
                .await;
        let found = begun.and(found).and_then(|found| ended.map(|()| found));
        found.map_err(|error| TransactionError::not_applied(explain(&error)))
    }

    /// Whether a commit is safe, given the server's `synchronous_standby_names`. It can change at
    /// any time.
    pub(super) fn waits_for_standby(&self, standbys: &str) -> bool {
        self.single || !standbys.trim().is_empty()
    }
}

macro_rules! statements {
    ($($(#[doc = $about:literal])* $name:ident: $sql:literal;)+) => {
        pub(super) struct Statements { $($(#[doc = $about])* pub(super) $name: Statement),+ }

        impl Statements {
            async fn prepare(client: &Client) -> Result<Self, Error> {
                let all = try_join_all([$($sql),+].map(|sql| client.prepare(sql))).await?;
                let mut all = all.into_iter();
                Ok(Self { $($name: all.next().expect("each text was prepared")),+ })
            }
        }
    };
}

statements! {
    /// Locks the marks of resources, except those that others have locked.
    lock: "select resource, token, store_sequence, revision, answer from leasehold.mark
           where resource = any($1) order by resource for update skip locked";
    /// Waits for the lock on one mark.
    lock_one: "select from leasehold.mark where resource = $1 for update";
    /// Waits for a transaction that makes the first mark of a resource.
    lock_name: "select pg_advisory_xact_lock(hashtextextended($1, 7300))";
    /// Reserves the names of new resources, and returns those that others have reserved. `fence`
    /// does the same.
    locked_names: "select n.resource from unnest($1::text[]) as n(resource)
                   where not pg_try_advisory_xact_lock(hashtextextended(n.resource, 7300))";
    /// Which of these resources have a mark.
    known: "select resource from leasehold.mark where resource = any($1)";
    /// Settings and counters of the whole store.
    state: "select database_id, cluster_id, resets, first_revision, (select last_value from leasehold.floor) as floor,
                   current_setting('synchronous_standby_names') as standbys from leasehold.store";
    /// The only statement that runs outside a transaction, and so without [`SETTINGS`].
    standbys: "select pg_catalog.current_setting('synchronous_standby_names')";
    /// The versions and lengths of values. The limit forces one index look-up for each key, even if
    /// the table is still small.
    stats: "select v.resource, v.key, v.version, octet_length(v.bytes) from unnest($1::text[], $2::text[]) as u(resource, key),
              lateral (select * from leasehold.value where resource = u.resource and key = u.key limit 1) as v";
    /// Fails if another transaction has made one of them.
    add_marks: "insert into leasehold.mark (resource, token, store_sequence, revision, answer)
                select * from unnest($1::text[], $2::int8[], $3::int8[], $4::int8[], $5::bytea[])";
    /// Changes marks ($1 to $5) and sets values ($6 to $10). `fence` counts its writes anew under
    /// another token.
    ///
    /// It changes existing rows by upserts. An update would need a join, and the planner can choose
    /// a slow one.
    write: "with marks as (
              insert into leasehold.mark as m (resource, token, store_sequence, revision, answer)
              select * from unnest($1::text[], $2::int8[], $3::int8[], $4::int8[], $5::bytea[])
              on conflict (resource) do update
              set token = excluded.token, store_sequence = excluded.store_sequence, revision = excluded.revision,
                  answer = excluded.answer, sequence = case when m.token = excluded.token then m.sequence else 0 end)
            insert into leasehold.value select * from unnest($6::text[], $7::text[], $8::int8[], $9::int8[], $10::bytea[])
            on conflict (resource, key) do update set version = excluded.version, token = excluded.token, bytes = excluded.bytes";
    append: "insert into leasehold.value as v select * from unnest($1::text[], $2::text[], $3::int8[], $4::int8[], $5::bytea[])
             on conflict (resource, key) do update
             set version = excluded.version, token = excluded.token, bytes = v.bytes || excluded.bytes";
    delete: "delete from leasehold.value v using unnest($1::text[], $2::text[]) as d(resource, key),
               lateral (select ctid from leasehold.value where resource = d.resource and key = d.key limit 1) as found
             where v.ctid = found.ctid";
    /// The keys of a resource from $2 on and after $3, up to $4, and its mark. At most $5 of them.
    /// The values after the first $6 bytes are null.
    read: "select s.cluster_id, m.token, m.store_sequence, v.key, v.version, v.token,
                  case when v.total <= $6 then v.bytes end
           from leasehold.store s left join leasehold.mark m on m.resource = $1
           left join lateral (
             select p.*, sum(octet_length(p.key) + octet_length(p.bytes)) over (order by p.key) as total
             from (select key, version, token, bytes from leasehold.value
                   where resource = $1 and key >= $2 and key > $3 and key < $4 order by key limit $5) p) v on true
           order by v.key";
    set_cluster: "update leasehold.store set cluster_id = $1 where cluster_id is not distinct from $2";
    set_resets: "update leasehold.store set resets = $1 where resets = $1::int8 - 1";
    raise_floor: "select setval('leasehold.floor', greatest($1, (select last_value from leasehold.floor)))";
    /// No value has a larger token than the mark of its resource.
    lower_tokens: "update leasehold.value set token = $2 where resource = $1 and token > $2";
    /// The transactions that lock or change marks now, and those of them that are still open.
    writers: "select coalesce(array_agg(distinct virtualtransaction), '{}') from pg_locks
              where relation = 'leasehold.mark'::regclass and pid <> pg_backend_pid()
                and database = (select oid from pg_database where datname = current_database())
                and mode not in ('AccessShareLock', 'ShareUpdateExclusiveLock')";
    still_open: "select 1 from pg_locks where virtualtransaction = any($1) limit 1";
    /// Accepted writes, marks, the highest token, and values.
    sizes: "select least(coalesce(sum(revision), 0), 9223372036854775807)::int8, count(*), coalesce(max(token), 0), (select count(*) from leasehold.value)
               from leasehold.mark";
}

/// The same with only one of its servers. If several are given, a server that accepts a connection
/// but does not answer would keep the library from trying the next one.
fn of_host(all: &Config, at: usize) -> Config {
    let mut one = Config::new();
    one.ssl_mode(all.get_ssl_mode())
        .ssl_negotiation(all.get_ssl_negotiation())
        .channel_binding(all.get_channel_binding())
        .keepalives_idle(KEEPALIVE)
        .keepalives_interval(Duration::from_secs(1))
        .keepalives_retries(4)
        .tcp_user_timeout(2 * KEEPALIVE)
        .application_name(all.get_application_name().unwrap_or("leasehold store"));
    match all.get_hosts().get(at) {
        Some(Host::Tcp(name)) => one.host(name),
        Some(Host::Unix(folder)) => one.host_path(folder),
        None => &mut one,
    };
    if let Some(address) = all.get_hostaddrs().get(at) {
        one.hostaddr(*address);
    }
    // One port can be given for all servers.
    if let Some(port) = all.get_ports().get(at).or(all.get_ports().first()) {
        one.port(*port);
    }
    if let Some(user) = all.get_user() {
        one.user(user);
    }
    if let Some(password) = all.get_password() {
        one.password(password);
    }
    if let Some(database) = all.get_dbname() {
        one.dbname(database);
    }
    if let Some(options) = all.get_options() {
        one.options(options);
    }
    one
}

/// Moves the messages of a connection until it ends.
async fn drive<T>(mut connection: Connection<Socket, T>, warnings: Arc<AtomicU64>)
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    loop {
        match poll_fn(|context| connection.poll_message(context)).await {
            Some(Ok(AsyncMessage::Notice(notice))) => {
                // A rollback can come after the transaction has ended.
                if *notice.code() == SqlState::NO_ACTIVE_SQL_TRANSACTION {
                    continue;
                }
                if notice.parsed_severity() == Some(Severity::Warning) {
                    warnings.fetch_add(1, Ordering::SeqCst);
                }
                warn!(%notice, "the database says");
            }
            Some(Ok(_)) => {}
            Some(Err(error)) => {
                let why = with_causes(&error);
                debug!(why, "a connection to the database broke");
                return;
            }
            None => return,
        }
    }
}
