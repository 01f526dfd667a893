//! The client of the fenced store.

mod batch;
pub(crate) mod client;
pub(crate) mod fenced;
pub(crate) mod types;
mod unnumbered;
