//! Runs one step of a restore, in a transaction of its own.

use futures_util::future::try_join3;
use leasehold_types::ClusterId;
use tokio_postgres::Error;

use super::connection::{DEFAULT_ACCESS, Session, begin, signed};
use super::error::{TransactionError, explain};
use super::rows::{Columns, Values, WHOLE_PAGE, encode_counter, read_metadata};
use super::transaction::commit;
use crate::rules::{
    self, BackupEntry, Decision, Metadata, Outcome, RequestResult, Restore, RestoreStep,
};

/// After an error, the connection must be closed.
pub(super) async fn restore(
    session: &Session,
    request: &Restore,
) -> Result<Outcome<RequestResult>, TransactionError> {
    let (client, sql) = (&session.client, &session.sql);
    let failed = |error: Error| TransactionError::not_applied(explain(&error));
    let settings = "set local lock_timeout = '2s'; set local leasehold.is_pruning = on";
    let locked = try_join3(
        begin(client, DEFAULT_ACCESS),
        client.batch_execute(settings),
        client.query_one(&sql.lock_store, &[]),
    );
    locked.await.map_err(failed)?;
    // Waits for the open transactions, because they may fill the empty store, or have read the old
    // floor.
    if !matches!(request.step, RestoreStep::Part(_)) {
        client
            .batch_execute("lock table leasehold.mark in exclusive mode")
            .await
            .map_err(failed)?;
    }
    let state = client.query_one(&sql.state, &[]).await.map_err(failed)?;
    session.check_writable(&state)?;
    let mut before = read_metadata(&state)?;
    if !before.restore.is_unfinished() {
        let has_rows: bool = client.query_one(&sql.has_rows, &[]).await.map_err(failed)?.get(0);
        before.resources = has_rows.into();
    }
    let outcome = match rules::restore(&before, request) {
        Decision::Answer(outcome) => outcome.map(RequestResult::Write),
        Decision::Effect(effect) => {
            let discarded =
                write(session, &request.step, &effect.metadata).await.map_err(failed)?;
            effect.outcome.map(|_| RequestResult::Restore { discarded })
        }
    };
    commit(session, &Columns::default(), &[], WHOLE_PAGE).await.map(|_| outcome)
}

/// Returns the number of deleted rows.
async fn write(session: &Session, step: &RestoreStep, metadata: &Metadata) -> Result<u64, Error> {
    let Session { client, sql, allow_unreplicated, .. } = session;
    let mut deleted = 0;
    match step {
        RestoreStep::Begin { .. } => {
            let limit = Restore::DISCARDED_MAX as i64;
            deleted = match client.execute(&sql.discard_values, &[&limit]).await? {
                0 => client.execute(&sql.discard_marks, &[&limit]).await?,
                values => values,
            };
        }
        RestoreStep::Part(entries) => {
            let mut v = Values::default();
            v.extend(entries.iter().map(|BackupEntry { resource, entry, .. }| {
                (
                    &**resource,
                    &*entry.key,
                    signed(entry.version),
                    signed(entry.token),
                    &*entry.value,
                )
            }));
            client.execute(&sql.restore, &[&v.0, &v.1, &v.2, &v.3, &v.4]).await?;
        }
        RestoreStep::Finish { .. } => {
            client.execute(&sql.raise_floor, &[&signed(metadata.floor.get())]).await?;
            client.execute(&sql.bind, &[allow_unreplicated]).await?;
            let counter = encode_counter(metadata.counter);
            client.execute(&sql.set_counter, &[&counter, &None::<&[u8]>]).await?;
        }
    }
    let cluster_id = metadata.cluster_id.as_ref().map(ClusterId::as_str);
    let (id, sequence) = (metadata.restore.id.cast_signed(), signed(metadata.restore.sequence));
    let first_revision = signed(metadata.first_revision);
    client.execute(&sql.set_restore, &[&cluster_id, &id, &sequence, &first_revision]).await?;
    Ok(deleted)
}
