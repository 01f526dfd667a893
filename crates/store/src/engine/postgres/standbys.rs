//! Commits, and proves that the synchronous standbys have the commit.
//!
//! Neither a successful commit nor the value of `synchronous_standby_names` is a proof. So the
//! store compares the positions of the standbys, with the function `leasehold.wait_for_standbys`.

use tokio_postgres::{Client, SimpleQueryMessage};

use super::connection::Session;
use super::error::{ConnectError, TransactionError, explain};

/// One message, because that needs no further round trip, and a pooler runs it on one server.
const COMMIT_AND_WAIT: &str =
    "commit; set local statement_timeout = 0; select leasehold.wait_for_standbys()";

/// Commits the open transaction. The first poll sends the statement.
pub(super) async fn commit_durably(session: &Session) -> Result<(), TransactionError> {
    let failed = |error| TransactionError::unknown(explain(&error));
    if session.allow_unreplicated {
        return session.client.batch_execute("commit").await.map_err(failed);
    }
    let response = session.client.simple_query(COMMIT_AND_WAIT).await.map_err(failed)?;
    let is_true = |it: &_| matches!(it, SimpleQueryMessage::Row(row) if row.get(0) == Some("t"));
    if response.iter().any(is_true) {
        return Ok(());
    }
    let why = "the commit succeeded, but the synchronous standbys have not confirmed it; compare \
               pg_stat_replication with `synchronous_standby_names`";
    Err(TransactionError::unknown(why.into()))
}

/// Checks that `leasehold.wait_for_standbys` is installed, and can see the standbys.
pub(super) async fn check_visible(client: &Client) -> Result<(), ConnectError> {
    let query =
        "select proowner::regrole::text, pg_has_role(proowner, 'pg_read_all_stats', 'usage')
                 from pg_proc where oid = to_regprocedure('leasehold.wait_for_standbys()')
                                and has_function_privilege(oid, 'execute')";
    match client.query_typed_opt(query, &[]).await? {
        None => Err(ConnectError::Tables(None)),
        Some(owner) if owner.get(1) => Ok(()),
        Some(owner) => Err(ConnectError::HiddenStandbys(owner.get(0))),
    }
}
