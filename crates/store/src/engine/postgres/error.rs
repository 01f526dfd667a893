//! Errors of the database, with advice for the operator.

use std::time::Duration;

use leasehold_net::rustls_cause;
use leasehold_types::{Fault, with_causes};
use tokio_postgres::Error;
use tokio_postgres::error::{Severity, SqlState};

use super::tls::certificate_advice;
use crate::fault::StorageFault;

const POOLER: &str = "postgres.url points to a connection pooler that does not keep prepared \
                      statements: connect to PostgreSQL directly, use `pool_mode = session`, or \
                      set `max_prepared_statements` in PgBouncer 1.21 or later";
const READ_ONLY: &str = "the database is read-only, so the store cannot accept writes; to allow \
                         them, switch `default_transaction_read_only` off there";
const GRANTS: &str = "`leasehold data install-sql` prints the grants that";
/// A restarted store forgets which database it has used, so it may not notice a restore.
const RESTORE: &str = "first run `select leasehold.raise_floor(TOKEN)` there with the token of a \
                       newly acquired lease, and then restart the store";

/// Why the store has no usable connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error(
        "no host in postgres.url accepts writes: they are standbys, or another one has taken over"
    )]
    Standby,
    /// The primary has an older timeline than one that the store has used.
    #[error(
        "a host in postgres.url was replaced in a failover, and the new primary does not respond; \
         if the database was restored instead, {RESTORE}"
    )]
    Replaced,
    #[error("the user in postgres.url lacks privileges: {GRANTS} it needs")]
    Permissions(#[source] Error),
    #[error("no host in postgres.url can be used: {}", explain_connect(.0))]
    Connect(Error),
    #[error("no host in postgres.url responded within {0:.1?}")]
    Silence(Duration),
    #[error(
        "the store's tables are missing, truncated or from another version: run `leasehold data \
         install-sql URL` as their owner"
    )]
    Tables(#[source] Option<Error>),
    #[error(
        "the database does not wait for a standby, so writes would be lost if the primary fails: \
         set `synchronous_standby_names` in PostgreSQL, or `postgres.allow_unreplicated = true` \
         in the store's config if there is no standby, or if a managed service replicates the \
         storage, as Aurora, RDS and Cloud SQL do"
    )]
    Single,
    #[error(
        "the store cannot check that a standby has its writes, because the owner of the schema \
         leasehold may not read pg_stat_replication: run `grant pg_read_all_stats to {0}`"
    )]
    HiddenStandbys(String),
    #[error("{READ_ONLY}")]
    ReadOnly,
    #[error(
        "the servers in postgres.url do not have the same database: list only a primary and its \
         standbys. After a restore or an upgrade of the database, {RESTORE}"
    )]
    OtherDatabase,
    /// A pooler runs the transactions of one connection in different sessions, which lack its
    /// prepared statements.
    #[error("{POOLER}")]
    Pooler(#[source] Option<Error>),
    #[error(
        "the user in postgres.url is a superuser or can create roles, but the role {0} owns \
         objects of the fence, and its code would run with these privileges: use an ordinary user; \
         {GRANTS} it needs"
    )]
    Superuser(String),
    /// The server is too old, or its encoding is not UTF-8.
    #[error("the database has {0}, but the store needs {1}")]
    Unsupported(String, &'static str),
}

impl From<Error> for ConnectError {
    fn from(error: Error) -> Self {
        match error.code() {
            _ if is_from_pooler(&error) => Self::Pooler(Some(error)),
            Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Self::Permissions(error),
            Some(
                &SqlState::UNDEFINED_TABLE
                | &SqlState::UNDEFINED_COLUMN
                | &SqlState::INVALID_SCHEMA_NAME
                // Aurora refuses a function that an earlier version of the schema calls.
                | &SqlState::FEATURE_NOT_SUPPORTED
                | &SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE,
            ) => Self::Tables(Some(error)),
            _ => Self::Connect(error),
        }
    }
}

/// Whether the error points to a pooler: the session's prepared statements are not this
/// connection's, or transactions are not allowed.
fn is_from_pooler(error: &Error) -> bool {
    error.as_db_error().is_some_and(|error| match *error.code() {
        SqlState::DUPLICATE_PSTATEMENT | SqlState::INVALID_SQL_STATEMENT_NAME => true,
        // PgBouncer uses this one code for all of its own errors, so only the text tells them
        // apart. The match affects only the advice in the error message.
        SqlState::PROTOCOL_VIOLATION => error.message().contains("pooling mode"),
        _ => false,
    })
}

/// Explains a connection failure, naming the options that may have caused it. The driver's own
/// errors differ only in their messages.
fn explain_connect(error: &Error) -> String {
    let why = with_causes(error);
    let advice = if let Some(advice) = rustls_cause(error).and_then(certificate_advice) {
        return format!("{why}; {advice}");
    } else if why.contains("TLS handshake") {
        "the server needs TLS 1.3 and an RSA, P-256, P-384 or Ed25519 key, and \
         `sslnegotiation=direct` needs PostgreSQL 17; for plain text, use `sslmode=disable`"
    } else if why.contains("channel binding") {
        "`channel_binding=require` needs a login with SCRAM, and an RSA or ECDSA certificate"
    } else {
        return why;
    };
    format!("{why}; {advice}")
}

/// The error of a statement with its causes, and what to do about it.
pub(super) fn explain(error: &Error) -> String {
    let why = with_causes(error);
    match error.code() {
        _ if is_from_pooler(error) => format!("{why}; {POOLER}"),
        Some(&SqlState::INSUFFICIENT_PRIVILEGE) => format!("{why}; {GRANTS} the store needs"),
        Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => READ_ONLY.to_owned(),
        Some(&SqlState::LOCK_NOT_AVAILABLE) => format!(
            "{why}; retry, or end the transaction that holds the lock (see pg_stat_activity)"
        ),
        _ => why,
    }
}

/// Why a whole transaction failed.
#[derive(Debug)]
pub(super) enum TransactionError {
    /// The database has refused the transaction. Nothing was applied. The cause can be a concurrent
    /// transaction or one of the requests.
    RolledBack(String),
    /// The connection cannot be used any more.
    Lost(Fault),
}

impl TransactionError {
    pub(super) fn not_applied(why: String) -> Self {
        Self::Lost(Fault::DatabaseUnavailable { why })
    }

    pub(super) fn unknown(why: String) -> Self {
        Self::Lost(Fault::OutcomeUnknown { why })
    }

    /// Classifies the error of a statement before the commit. If the connection survives, the
    /// transaction was rolled back, even if the commit had already been sent. Otherwise `lost`
    /// builds the error.
    pub(super) fn from_statement_error(error: &Error, lost: fn(String) -> Self) -> Self {
        let severity = error.as_db_error().and_then(|error| error.parsed_severity());
        let why = format!("the database failed: {}", explain(error));
        match severity == Some(Severity::Error) {
            // Gives up the connection, because its session can stay read-only after the database
            // has become writable again.
            true if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => {
                Self::not_applied(why)
            }
            true => Self::RolledBack(why),
            false => lost(why),
        }
    }
}

impl From<ConnectError> for TransactionError {
    fn from(error: ConnectError) -> Self {
        Self::not_applied(with_causes(&error))
    }
}

impl From<StorageFault> for TransactionError {
    fn from(damage: StorageFault) -> Self {
        Self::RolledBack(with_causes(&damage))
    }
}

impl From<TransactionError> for Fault {
    fn from(error: TransactionError) -> Self {
        match error {
            TransactionError::RolledBack(why) => Self::DatabaseUnavailable { why },
            TransactionError::Lost(fault) => fault,
        }
    }
}
