//! The native module of the Python package: the Rust client library, with its futures as
//! [`call::Call`]s. `leasehold_client/_native.pyi` has its Python types.
//!
//! Two rules keep it simple. Only `Call::sleep` and the methods of `Log` wait and release the GIL.
//! And Rust's threads never call Python, so renewals need no GIL, and the interpreter can exit at
//! any time.

mod block;
mod call;
mod client;
mod error;
mod grant;
mod input;
mod lease;
mod log;
mod nesting;
mod process;
mod shards;
mod sql;
mod store;
mod warm_up;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::block::{Block, Exit};
    #[pymodule_export]
    use crate::call::{Call, Inbox, finish};
    #[pymodule_export]
    use crate::client::{Client, Observer, suspend};
    #[pymodule_export]
    use crate::grant::grant_from_environment;
    #[pymodule_export]
    use crate::input::{file_setting, split_endpoints};
    #[pymodule_export]
    use crate::lease::{Lease, discard, end, wait_lost, wait_notice};
    #[pymodule_export]
    use crate::log::{Log, quote};
    #[pymodule_export]
    use crate::nesting::enter;
    #[pymodule_export]
    use crate::process::{begin_exit, count_fork, this_process};
    #[pymodule_export]
    use crate::shards::{Shard, Shards};
    #[pymodule_export]
    use crate::sql::Fence;
    #[pymodule_export]
    use crate::store::{FencedStore, Store};
    #[pymodule_export]
    use crate::warm_up::warm_up;

    #[pymodule_init]
    fn init(module: &pyo3::Bound<'_, pyo3::types::PyModule>) -> pyo3::PyResult<()> {
        crate::log::subscribe();
        crate::nesting::init(module.py())
    }
}
