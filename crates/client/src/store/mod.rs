//! The client of the fenced store.

mod batch;
pub(crate) mod client;
mod database;
pub(crate) mod fenced;
mod queues;
pub(crate) mod types;
mod unnumbered;
