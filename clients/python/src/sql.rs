//! The fence of a PostgreSQL transaction. `leasehold_client/_fence.py` runs its statements.

use leasehold_client::internal::{SqlFailure, SqlFence};
use pyo3::prelude::*;

use crate::call::Call;
use crate::error::{Failure, python, to_python};
use crate::lease::Leases;
use crate::process::Local;

/// One call of `fence`.
#[pyclass(frozen)]
pub(crate) struct Fence(Local<SqlFence>);

#[pymethods]
impl Fence {
    #[classattr]
    const FENCE: &str = SqlFence::FENCE;
    #[classattr]
    const PRUNE: &str = SqlFence::PRUNE;
    #[classattr]
    const ABORT: &str = SqlFence::ABORT;
    #[classattr]
    const ABORT_REASON: &str = SqlFence::ABORT_REASON;

    /// Raises `LeaseLost` unless all leases are valid now.
    #[new]
    fn new(leases: Leases<'_>) -> PyResult<Self> {
        let guards = leases.iter().map(|lease| Ok(lease.valid()?.guard()));
        let fence = SqlFence::new(guards.collect::<PyResult<Vec<_>>>()?).map_err(to_python)?;
        Ok(Self(Local::new(fence)))
    }

    fn argument(&self, has_begun: bool) -> PyResult<String> {
        Ok(self.0.get()?.argument(has_begun))
    }

    /// The exception to raise in place of the driver's error, if any. A rejected lease is now lost.
    fn on_error(&self, sqlstate: Option<&str>, text: &str) -> PyResult<Option<PyErr>> {
        Ok(match self.0.get()?.on_error(sqlstate, text) {
            SqlFailure::Lost(resource, loss) => {
                let mut failure = Failure::from(loss);
                failure.metadata.insert("resource".to_owned(), resource.as_str().to_owned());
                Some(failure.into())
            }
            SqlFailure::NotInstalled => {
                Some(python::Error::new_err((SqlFence::NOT_INSTALLED, "FENCE_NOT_INSTALLED")))
            }
            SqlFailure::Other => None,
        })
    }

    /// Parses the result of `FENCE`. `None` if the text cannot be that result.
    #[staticmethod]
    fn prefixes(result: &str) -> Option<Vec<String>> {
        SqlFence::prefixes(result)
    }

    /// Lists the leases for a prune. The result is the argument of `PRUNE`, or `None`.
    fn list(&self, prefixes: Vec<String>) -> PyResult<Call> {
        let fence = self.0.get()?.clone();
        Ok(Call::spawn(async move { Ok(fence.list(prefixes).await) }))
    }
}
