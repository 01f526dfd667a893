//! Remembers the `with` blocks of each caller, so that an acquire does not wait for its own block.
//!
//! A caller is a context of `contextvars` in one thread and task. The context alone is not enough,
//! because new tasks inherit it. Nor is the thread, because greenlets share it, and because a web
//! framework enters the blocks of many requests in one thread of its pool.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, ThreadId};

use leasehold_client::internal::as_work_of;
use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::lease::{Leases, SharedGuard};
use crate::process::this_process;

/// The context variable whose value is a [`Blocks`].
static VARIABLE: OnceLock<Py<PyAny>> = OnceLock::new();

/// The process, the thread, and the `id` of the asyncio task or 0.
type Owner = ((u32, u32), ThreadId, usize);

fn owner(task: usize) -> Owner {
    (this_process(), thread::current().id(), task)
}

/// The leases whose blocks one caller has entered. The library ignores those that have ended.
#[pyclass(frozen)]
struct Blocks {
    owner: Owner,
    leases: Mutex<HashMap<String, Vec<Weak<SharedGuard>>>>,
}

/// Call this at import, because a fork during PyO3's lazy initialization would deadlock the child.
pub(crate) fn init(py: Python<'_>) -> PyResult<()> {
    py.get_type::<Blocks>();
    let variable = py.import("contextvars")?.call_method1("ContextVar", ("leasehold_blocks",))?;
    VARIABLE.get_or_init(|| variable.unbind());
    Ok(())
}

fn variable(py: Python<'_>) -> &Bound<'_, PyAny> {
    VARIABLE.get().expect("the module is initialized").bind(py)
}

fn own_blocks(py: Python<'_>, task: usize) -> PyResult<Option<Bound<'_, Blocks>>> {
    let blocks = variable(py).call_method1("get", (py.None(),))?.cast_into::<Blocks>().ok();
    Ok(blocks.filter(|blocks| blocks.get().owner == owner(task)))
}

/// Records that the caller has entered the block of these leases.
#[pyfunction]
pub(crate) fn enter(py: Python<'_>, leases: Leases<'_>, task: usize) -> PyResult<()> {
    let blocks = match own_blocks(py, task)? {
        Some(blocks) => blocks,
        None => {
            let blocks = Bound::new(py, Blocks { owner: owner(task), leases: Mutex::default() })?;
            variable(py).call_method1("set", (&blocks,))?;
            blocks
        }
    };
    let mut by_resource = blocks.get().leases.lock();
    let exists = |lease: &Weak<SharedGuard>| lease.strong_count() > 0;
    for held in leases.iter().filter_map(|lease| lease.shared_guard()) {
        if by_resource.len() == by_resource.capacity() {
            by_resource.retain(|_, leases| leases.iter().any(exists));
        }
        let same = by_resource.entry(held.guard().resource().to_owned()).or_default();
        same.retain(|it| it.upgrade().is_some_and(|it| it.guard().check().is_ok()));
        same.push(Arc::downgrade(held));
    }
    Ok(())
}

/// The leases on `resources` whose blocks the caller has entered. Some may have ended.
pub(crate) fn own_leases(
    py: Python<'_>,
    task: usize,
    resources: &[String],
) -> PyResult<Vec<Arc<SharedGuard>>> {
    Ok(own_blocks(py, task)?.map_or_else(Vec::new, |blocks| {
        let by_resource = blocks.get().leases.lock();
        let leases = resources.iter().filter_map(|name| by_resource.get(name)).flatten();
        leases.filter_map(Weak::upgrade).collect()
    }))
}

/// Runs the `acquire` of `resources` as the work of the caller's blocks.
pub(crate) fn in_own_blocks<F: Future>(
    py: Python<'_>,
    task: usize,
    resources: &[String],
    acquire: F,
) -> PyResult<impl Future<Output = F::Output> + use<F>> {
    let outer = own_leases(py, task, resources)?;
    Ok(as_work_of(&Vec::from_iter(outer.iter().map(|held| held.guard())), acquire))
}
