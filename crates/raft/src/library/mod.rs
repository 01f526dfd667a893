//! The types, messages and runtime that openraft works with.

pub(crate) mod adapter;
pub(crate) mod types;
pub(crate) mod wire;
