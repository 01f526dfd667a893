//! The native parts of `with`. `leasehold_client/_block.py` explains why they are native.

use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::call::Call;
use crate::lease::{Wait, end_all};
use crate::nesting::enter;

/// A base class with `__enter__`.
#[pyclass(frozen, subclass)]
pub(crate) struct Block;

#[pymethods]
impl Block {
    #[new]
    #[pyo3(signature = (*_arguments))]
    fn new(_arguments: &Bound<'_, PyTuple>) -> Self {
        Self
    }

    fn __enter__(this: Bound<'_, Self>) -> PyResult<Bound<'_, Self>> {
        enter(this.py(), this.getattr("_natives")?.extract()?, 0)?;
        Ok(this)
    }
}

/// A base class whose constructor takes the arguments of `__exit__`, and ends the owner's leases.
#[pyclass(frozen, subclass, get_all)]
pub(crate) struct Exit {
    call: Py<Call>,
}

#[pymethods]
impl Exit {
    #[new]
    #[pyo3(signature = (owner, *error))]
    fn new(owner: &Bound<'_, PyAny>, error: &Bound<'_, PyTuple>) -> PyResult<Self> {
        let leases = owner.getattr("_natives")?.extract()?;
        let call = end_all(leases, error.get_item(0)?.is_none(), Wait::WhileValid);
        Ok(Self { call: Py::new(owner.py(), call)? })
    }
}
