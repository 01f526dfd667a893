//! Data structures that store claims, and find them by id, token, name, deadline or position in a
//! queue.

mod by_key;
mod deadlines;
mod names;
mod queue;
mod ranking;
mod slab;
mod slots;
mod tally;

pub(crate) use by_key::{Index, Key};
pub(crate) use deadlines::Deadlines;
pub(crate) use names::Names;
pub(crate) use queue::Queue;
pub(crate) use ranking::Ranking;
pub(crate) use slab::{ClaimSlab, Handle, Slab};
pub(crate) use slots::Slots;
pub(crate) use tally::Tally;
