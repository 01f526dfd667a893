//! The interface of a storage engine.

pub(crate) mod group;
pub(crate) mod health;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod queue;
pub(crate) mod redb;

use leasehold_types::Caller;

use crate::fault::StorageFault;
use crate::rules::{Outcome, Request};

/// A storage engine. It applies requests in groups, and each request completely or not at all. Only
/// the writer uses an engine.
pub(crate) trait Engine: Send + 'static {
    /// Runs one durable transaction with the requests that `fill` applies. Clients get the outcomes
    /// only after this function returns.
    ///
    /// # Errors
    /// After an error it is unknown whether the transaction was committed. The caller must not
    /// write anything more.
    fn transact<T>(
        &mut self,
        fill: impl FnOnce(&mut dyn Transaction) -> Result<T, StorageFault>,
    ) -> Result<T, StorageFault>;

    /// Closes the engine cleanly.
    fn close(self) -> Result<(), StorageFault>;

    /// Applies the requests of one client in order, in one transaction. Returns one outcome for
    /// each request.
    ///
    /// # Errors
    /// As [`Self::transact`].
    #[cfg(any(test, feature = "fuzz"))]
    fn apply<'a>(
        &mut self,
        requests: impl IntoIterator<Item = &'a Request>,
    ) -> Result<Vec<Outcome>, StorageFault> {
        self.transact(|group| {
            requests.into_iter().map(|request| group.apply(Caller::NODE, request)).collect()
        })
    }
}

/// An open transaction for a group of requests.
pub(crate) trait Transaction {
    /// Applies a client's request as [`crate::rules`] decides, and returns its outcome.
    fn apply(&mut self, client: Caller, request: &Request) -> Result<Outcome, StorageFault>;

    /// Bytes of values that the commit will write.
    fn bytes(&self) -> u64;
}
