//! The Rust library's rules for settings, for `leasehold_client/_arguments.py`.

use std::ffi::OsString;

use leasehold_client::internal;
use leasehold_client::types::BadField;
use pyo3::prelude::*;

use crate::error::to_python;

#[pyfunction]
pub(crate) fn split_endpoints(lists: Vec<String>) -> Vec<String> {
    internal::split_endpoints(&lists)
}

/// The path in the argument or the variable `name`. Raises `ValueError` if it is empty.
#[pyfunction]
pub(crate) fn file_setting(name: String, value: OsString) -> PyResult<OsString> {
    let rename = |mut bad: BadField| {
        bad.field = name.into();
        to_python(bad)
    };
    Ok(internal::file_setting("", &value).map_err(rename)?.into())
}
