//! Data structures that store claims, and find them by id, token, name or position in a queue.

mod by_key;
mod caller_counts;
mod names;
mod queue;
mod ranking;
mod slab;
mod slots;
mod table;
mod team_counts;

pub(crate) use by_key::{Index, Key};
pub(crate) use caller_counts::CallerCounts;
pub(crate) use names::Names;
pub(crate) use queue::Queue;
pub(crate) use ranking::Ranking;
pub(crate) use slab::{ClaimSlab, Handle, Slab};
pub(crate) use slots::Slots;
pub(crate) use table::Map;
pub(crate) use team_counts::TeamCounts;
