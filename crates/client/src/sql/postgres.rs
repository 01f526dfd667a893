//! The SQL fence for the driver `tokio-postgres`.

use tokio_postgres::Transaction;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use crate::error::{Error, Loss};
use crate::lease::handles::guard::LeaseGuard;
use crate::recipes::acquire_all::LeaseSet;
use crate::sql::fence::{SqlFailure, SqlFence, SqlPrune};

/// Why a fenced PostgreSQL transaction failed. Needs the feature `postgres`.
///
/// `?` converts the errors of this library and of the driver into it. So it can be the error type
/// of the whole work of [`run`](crate::AcquireBuilder::run).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransactionError {
    /// An error of this library. From [`LeaseGuard::fence`], it is always [`Error::Lost`].
    #[error(transparent)]
    Leasehold(#[from] Error),
    /// The database has no fence, or an older one than this library needs.
    #[error("{}", SqlFence::NOT_INSTALLED)]
    NotInstalled(#[source] tokio_postgres::Error),
    /// The driver's error, unchanged.
    #[error(transparent)]
    Database(#[from] tokio_postgres::Error),
}

impl TransactionError {
    /// The SQLSTATE of the driver's error. After [`SqlState::T_R_SERIALIZATION_FAILURE`], repeat the
    /// transaction.
    pub fn code(&self) -> Option<&SqlState> {
        match self {
            Self::Leasehold(_) => None,
            Self::NotInstalled(error) | Self::Database(error) => error.code(),
        }
    }
}

impl From<Loss> for TransactionError {
    fn from(loss: Loss) -> Self {
        Self::Leasehold(loss.into())
    }
}

impl LeaseGuard {
    /// Fences a transaction in your own PostgreSQL database. Call it before the transaction's first
    /// read. Needs the feature `postgres`, and `leasehold data install-sql URL`. Pass the outermost
    /// transaction, because a rollback to a savepoint undoes the fence.
    ///
    /// The database refuses the token if a later holder has fenced a transaction. Otherwise the
    /// next holder's fence waits until this transaction ends. The database ends the session if the
    /// transaction is idle for a [`ttl`](Self::ttl), or keeps the next holder waiting that long.
    /// Under a shared lease, the commit fails if the transaction has written.
    ///
    /// The call takes one round trip, and prepares no named statement. About once in 1,000 new
    /// resources, it also lists the live leases for at most 2 s, so that the database can prune its
    /// marks. That needs the `inspect` permission. If the listing fails, the call logs a warning
    /// and succeeds.
    ///
    /// # Errors
    /// * [`Error::Lost`] if the lease is lost, or if the database refuses the token. After a
    ///   refusal the lease is lost, and the client stops renewing it.
    /// * [`TransactionError::NotInstalled`] if the database lacks the fence.
    /// * [`TransactionError::Database`] for every other error of the driver.
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::*;
    /// # async fn example(client: Client, mut database: tokio_postgres::Client) -> Result<(), TransactionError> {
    /// let pay = async |lease: &LeaseGuard| -> Result<(), TransactionError> {
    ///     let transaction = database.transaction().await?;
    ///     lease.fence(&transaction).await?;
    ///     transaction.execute("update accounts set balance = 0 where id = 7", &[]).await?;
    ///     Ok(transaction.commit().await?)
    /// };
    /// client.acquire("account/7").run(pay).await?;
    /// # Ok(()) }
    /// # fn can_be_spawned(client: Client, database: tokio_postgres::Client) {
    /// #     tokio::spawn(example(client, database));
    /// # }
    /// ```
    pub async fn fence(&self, transaction: &Transaction<'_>) -> Result<(), TransactionError> {
        send(SqlFence::new([self])?, transaction).await
    }
}

impl LeaseSet {
    /// Like [`LeaseGuard::fence`], for all leases in one statement. Needs the feature `postgres`.
    ///
    /// # Errors
    /// As for `LeaseGuard::fence`. After a refusal, only the refused lease is lost.
    pub async fn fence(&self, transaction: &Transaction<'_>) -> Result<(), TransactionError> {
        send(SqlFence::new(self.iter())?, transaction).await
    }
}

async fn send(fence: SqlFence, transaction: &Transaction<'_>) -> Result<(), TransactionError> {
    // With the parameter's type, the driver needs no round trip to prepare the statement.
    let argument = fence.argument(true);
    let result = transaction.query_typed_one(SqlFence::FENCE, &[(&argument, Type::TEXT)]).await;
    let row = result.map_err(|error| interpret(&fence, error))?;
    if let Some(prefixes) = row.try_get(0)?
        && let Some(SqlPrune { prefix, live }) = fence.list(prefixes).await
    {
        transaction
            .query_typed(SqlFence::PRUNE, &[(&prefix, Type::TEXT), (&live, Type::TEXT)])
            .await?;
    }
    Ok(())
}

fn interpret(fence: &SqlFence, error: tokio_postgres::Error) -> TransactionError {
    match error.as_db_error().map(|it| fence.on_error(it.code().code(), it.message())) {
        Some(SqlFailure::Lost(loss)) => loss.into(),
        Some(SqlFailure::NotInstalled) => TransactionError::NotInstalled(error),
        Some(SqlFailure::Other) | None => error.into(),
    }
}
