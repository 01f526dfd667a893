//! The client of the fenced store.

pub(crate) mod client;
pub(crate) mod fenced;
