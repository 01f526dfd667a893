//! The Python exceptions for the errors of the library.

use std::collections::HashMap;
use std::fmt::Display;

use leasehold_client::Error;
use leasehold_client::types::{Refusal, StoreRefusal};
use pyo3::PyErr;
use pyo3::exceptions::PyValueError;

pub(crate) mod python {
    macro_rules! exceptions {
        ($($name:ident),*) => {
            $(pyo3::import_exception!(leasehold_client._errors, $name);)*

            /// Imports the classes now instead of at their first use.
            pub(crate) fn import_all(py: pyo3::Python<'_>) {
                $(py.get_type::<$name>();)*
            }
        };
    }

    exceptions!(Error, Held, LeaseLost, Refused, StaleToken, Unavailable, VersionMismatch);
}

type Arguments = (String, &'static str, HashMap<String, String>);

/// An error of the library, with the message and the metadata for Python.
pub(crate) struct Failure {
    pub(crate) error: Box<Error>,
    pub(crate) message: String,
    pub(crate) metadata: HashMap<String, String>,
}

impl<E: Into<Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        let error = Box::new(error.into());
        Self { message: error.to_string(), metadata: error.metadata(), error }
    }
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        to_python(failure)
    }
}

pub(crate) fn to_python(failure: impl Into<Failure>) -> PyErr {
    let Failure { error, message, metadata } = failure.into();
    let create: fn(Arguments) -> PyErr = match &*error {
        Error::BadField(_) => return PyValueError::new_err(message),
        _ if error.is_held() => python::Held::new_err,
        Error::Lost(reason) if reason.store_refusal().is_some() => python::StaleToken::new_err,
        Error::Lost(_) | Error::Refused(Refusal::Ended { .. } | Refusal::NotHolder { .. }) => {
            python::LeaseLost::new_err
        }
        Error::Refused(Refusal::Unknown(_)) if error.reason() == "ENDED" => {
            python::LeaseLost::new_err
        }
        // `Refused` would promise that nothing was applied.
        Error::Refused(_) if error.may_have_applied() => python::Error::new_err,
        Error::Store(StoreRefusal::VersionMismatch { .. }) => python::VersionMismatch::new_err,
        Error::Refused(_) | Error::Store(_) | Error::Denied(_) => python::Refused::new_err,
        _ if error.is_outage() => python::Unavailable::new_err,
        _ => python::Error::new_err,
    };
    create((message, error.reason(), metadata))
}

/// The exception for a call that was in flight during a fork, in the child.
pub(crate) fn inherited() -> PyErr {
    let message = "this call began before a fork, and belongs to the parent process; repeat the \
        call in this process";
    python::Error::new_err((message, "USED_AFTER_FORK"))
}

pub(crate) fn lost(resource: &str, token: u64, why: impl Display) -> PyErr {
    let message = format!("the lease on {resource} is lost: {why}");
    let metadata = HashMap::from([("resource", resource.to_owned()), ("token", token.to_string())]);
    python::LeaseLost::new_err((message, "LEASE_LOST", metadata))
}
