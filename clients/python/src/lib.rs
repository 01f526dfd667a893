//! The native module of the Python package: the Rust client library, with its futures as
//! [`call::Call`]s. `leasehold_client/_native.pyi` has its Python types.
//!
//! Two rules keep it simple. No method waits, so none releases the GIL. And Rust's threads never
//! call Python, so renewals need no GIL, and the interpreter can exit at any time.

mod call;
mod client;
mod error;
mod process;
mod servers;
mod store;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::call::{Call, Inbox, finish};
    #[pymodule_export]
    use crate::client::{Client, Lease, Observer, suspend};
    #[pymodule_export]
    use crate::process::{count_fork, this_process};
    #[pymodule_export]
    use crate::store::Store;
}
