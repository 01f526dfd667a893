//! The SQL fence for any driver, through a function that runs one statement.

use std::error::Error as StdError;

use futures_util::future::BoxFuture;
use leasehold_types::with_causes;

use crate::error::{Error, Loss};
use crate::lease::handles::guard::LeaseGuard;
use crate::recipes::acquire_all::LeaseSet;
use crate::sql::fence::{SqlFailure, SqlFence};

/// A statement that is running. It is boxed, because rustc cannot prove that the future of an async
/// closure is `Send` if the closure borrows a transaction.
type Statement<'a, E> = BoxFuture<'a, Result<String, E>>;

/// Why the fence of a PostgreSQL transaction failed. `E` is the driver's error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FenceError<E> {
    /// An error of this library. From a fence, it is always [`Error::Lost`].
    #[error(transparent)]
    Leasehold(#[from] Error),
    /// The database has no fence, or an older one than this library needs. Only errors of
    /// `tokio-postgres` are recognized as that, with the feature `postgres`.
    #[error("{}", SqlFence::NOT_INSTALLED)]
    NotInstalled(#[source] E),
    /// The function of [`LeaseGuard::fence_with`] returned this text, which is not the result of
    /// its statement.
    #[error(
        "the function passed to `fence_with` returned {0:?}, expected a JSON array: it must run \
         the statement, and return the only value of its result"
    )]
    BadResult(String),
    /// The driver's error, unchanged.
    #[error(transparent)]
    Database(E),
}

impl<E> From<Loss> for FenceError<E> {
    fn from(loss: Loss) -> Self {
        Self::Leasehold(loss.into())
    }
}

impl LeaseGuard {
    /// Fences a transaction in your own PostgreSQL database, with any driver. Call it before the
    /// transaction's first read. Needs `leasehold data install-sql URL`.
    ///
    /// `run` gets `transaction`, a statement and the text for its parameter `$1`. It must run the
    /// statement, and return the only value of the result, which is text. Pass the outermost
    /// transaction, because a rollback to a savepoint undoes the fence. If your driver shares its
    /// transactions, as SeaORM does, pass `&mut &transaction`.
    ///
    /// The database rejects the token if a later holder has fenced a transaction. Otherwise the
    /// next holder's fence waits until this transaction ends. The database ends the session if the
    /// transaction is idle for a [`ttl`](Self::ttl), or keeps the next holder waiting that long.
    /// Under a shared lease, the commit fails if the transaction has written.
    ///
    /// The call usually runs one statement. About once in 1,000 new resources, it also lists the
    /// live leases for at most 2 s, so that the database can prune its marks. That needs the
    /// `inspect` permission. If the listing fails, the call logs a warning and succeeds.
    ///
    /// # Errors
    /// Before it returns an error, the call aborts the transaction, which then cannot commit.
    /// * [`Error::Lost`] if the lease is lost, or if the database rejects the token. After a
    ///   rejection the lease is lost, and the client stops renewing it.
    /// * [`FenceError::BadResult`] if `run` returns something other than the statement's result.
    /// * [`FenceError::NotInstalled`] or [`FenceError::Database`] for every other error of `run`.
    ///
    /// # Cancel safety
    /// A future that is dropped, for example by a timeout, cannot abort the transaction, which may
    /// not be fenced. Roll it back.
    ///
    /// # Examples
    /// With sqlx:
    /// ```ignore
    /// let mut transaction = pool.begin().await?;
    /// lease
    ///     .fence_with(&mut *transaction, |connection, statement, argument| {
    ///         Box::pin(sqlx::query_scalar(statement).bind(argument).fetch_one(connection))
    ///     })
    ///     .await?;
    /// sqlx::query("update accounts set balance = 0 where id = 7").execute(&mut *transaction).await?;
    /// transaction.commit().await?;
    /// ```
    pub async fn fence_with<T, E: StdError + 'static>(
        &self,
        transaction: &mut T,
        run: impl for<'a> FnMut(&'a mut T, &'static str, String) -> Statement<'a, E>,
    ) -> Result<(), FenceError<E>> {
        fence(SqlFence::new([self]), false, transaction, run).await
    }
}

impl LeaseSet {
    /// Like [`LeaseGuard::fence_with`], for all leases in one statement.
    ///
    /// # Errors
    /// As for `LeaseGuard::fence_with`. After a rejection, only the rejected lease is lost.
    pub async fn fence_with<T, E: StdError + 'static>(
        &self,
        transaction: &mut T,
        run: impl for<'a> FnMut(&'a mut T, &'static str, String) -> Statement<'a, E>,
    ) -> Result<(), FenceError<E>> {
        fence(SqlFence::new(self.iter()), false, transaction, run).await
    }
}

/// Fences the transaction, or aborts it.
pub(crate) async fn fence<T, E: StdError + 'static>(
    checked: Result<SqlFence, Loss>,
    has_begun: bool,
    transaction: &mut T,
    mut run: impl for<'a> FnMut(&'a mut T, &'static str, String) -> Statement<'a, E>,
) -> Result<(), FenceError<E>> {
    let steps = async {
        let fence = checked?;
        let result = run(transaction, SqlFence::FENCE, fence.argument(has_begun)).await;
        let result = result.map_err(|error| interpret(&fence, error))?;
        let prefixes = SqlFence::prefixes(&result).ok_or(FenceError::BadResult(result))?;
        if let Some(argument) = fence.list(prefixes).await {
            run(transaction, SqlFence::PRUNE, argument).await.map_err(FenceError::Database)?;
        }
        Ok(fence.check()?)
    };
    let outcome = steps.await;
    if outcome.is_err() {
        // Failing is the purpose of this statement.
        let _ = run(transaction, SqlFence::ABORT, SqlFence::ABORT_REASON.to_owned()).await;
    }
    outcome
}

fn interpret<E: StdError + 'static>(fence: &SqlFence, error: E) -> FenceError<E> {
    let sqlstate = cfg_select! {
        feature = "postgres" => crate::sql::postgres::sqlstate(&error),
        _ => None,
    };
    match fence.on_error(sqlstate, &with_causes(&error)) {
        SqlFailure::Lost(_, loss) => loss.into(),
        SqlFailure::NotInstalled => FenceError::NotInstalled(error),
        SqlFailure::Other => FenceError::Database(error),
    }
}
