//! A token from another process, as a Python dict.

use leasehold_client as library;
use leasehold_client::types::{BadField, FencingToken};
use pyo3::prelude::*;

use crate::error::to_python;

/// The items of `Grant` in Python.
#[derive(FromPyObject, IntoPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Grant {
    fenced_as: String,
    token: u64,
    cluster_id: String,
    proof: String,
    shared: bool,
}

impl From<library::Grant> for Grant {
    fn from(grant: library::Grant) -> Self {
        Self {
            fenced_as: grant.fenced_as,
            token: grant.token.get(),
            cluster_id: grant.cluster_id,
            proof: grant.proof.map(|proof| proof.to_string()).unwrap_or_default(),
            shared: grant.is_shared,
        }
    }
}

impl TryFrom<Grant> for library::Grant {
    type Error = BadField;

    fn try_from(grant: Grant) -> Result<Self, BadField> {
        let mut checked = Self::new(grant.fenced_as, FencingToken::from_wire(grant.token)?);
        checked.cluster_id = grant.cluster_id;
        checked.proof = (!grant.proof.is_empty()).then(|| grant.proof.parse()).transpose()?;
        checked.is_shared = grant.shared;
        Ok(checked)
    }
}

#[pyfunction]
pub(crate) fn grant_from_environment() -> PyResult<Grant> {
    Ok(library::Grant::from_env().map_err(to_python)?.into())
}
