//! The SQL fence for the driver `tokio-postgres`.

use std::error::Error as StdError;
use std::iter;

use tokio_postgres::Transaction;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::types::Type;

use crate::error::Loss;
use crate::lease::handles::guard::LeaseGuard;
use crate::recipes::acquire_all::LeaseSet;
use crate::sql::fence::SqlFence;
use crate::sql::function::{FenceError, fence};

/// Why a fenced PostgreSQL transaction failed. Needs the feature `postgres`.
///
/// `?` converts the errors of this library and of the driver into it. So it can be the error type
/// of the whole work of [`run`](crate::AcquireBuilder::run).
pub type TransactionError = FenceError<tokio_postgres::Error>;

impl TransactionError {
    /// The SQLSTATE of the driver's error. After [`SqlState::T_R_SERIALIZATION_FAILURE`], repeat the
    /// transaction.
    pub fn code(&self) -> Option<&SqlState> {
        match self {
            Self::Leasehold(_) | Self::BadResult(_) => None,
            Self::NotInstalled(error) | Self::Database(error) => error.code(),
        }
    }
}

impl From<tokio_postgres::Error> for TransactionError {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Database(error)
    }
}

impl LeaseGuard {
    /// Fences a transaction of `tokio-postgres`, as [`fence_with`](Self::fence_with) describes.
    /// Call it before the transaction's first read. Needs the feature `postgres`. The call takes
    /// one round trip, and prepares no named statement.
    ///
    /// # Errors
    /// As for `fence_with`. After an error, the transaction cannot commit.
    ///
    /// # Cancel safety
    /// A future that is dropped cannot abort the transaction, which may not be fenced. Roll it back.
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
        send(SqlFence::new([self]), transaction).await
    }
}

impl LeaseSet {
    /// Like [`LeaseGuard::fence`], for all leases in one statement. Needs the feature `postgres`.
    ///
    /// # Errors
    /// As for `LeaseGuard::fence`. After a refusal, only the refused lease is lost.
    pub async fn fence(&self, transaction: &Transaction<'_>) -> Result<(), TransactionError> {
        send(SqlFence::new(self.iter()), transaction).await
    }
}

async fn send(
    checked: Result<SqlFence, Loss>,
    mut transaction: &Transaction<'_>,
) -> Result<(), TransactionError> {
    fence(checked, true, &mut transaction, |transaction, statement, argument| {
        Box::pin(async move {
            // With the parameter's type, the driver needs no round trip to prepare the statement.
            transaction.query_typed_one(statement, &[(&argument, Type::TEXT)]).await?.try_get(0)
        })
    })
    .await
}

/// The SQLSTATE of an error of `tokio-postgres`, or of an error that one has caused.
pub(crate) fn sqlstate<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a str> {
    let mut causes = iter::successors(Some(error), |&error| error.source());
    Some(causes.find_map(<dyn StdError>::downcast_ref::<DbError>)?.code().code())
}
