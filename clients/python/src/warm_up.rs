//! Initializes PyO3's lazy statics at import.
//!
//! PyO3 caches field names and exception classes at their first use. It waits for the GIL while it
//! holds the lock of such a cache. If another thread forks at that moment, the child deadlocks.

use pyo3::prelude::*;

use crate::client::{Request, Settings};
use crate::error::python;
use crate::grant::Grant;
use crate::shards::ShardsRequest;
use crate::store::Mutation;

/// Takes each type that derives `FromPyObject`, and returns each that derives `IntoPyObject`.
#[pyfunction]
pub(crate) fn warm_up(
    py: Python<'_>,
    _samples: (Settings, Request, ShardsRequest, Mutation),
    grant: Grant,
) -> Grant {
    python::import_all(py);
    grant
}
