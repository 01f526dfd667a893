//! Makes connections: looks up a name, and dials its addresses.

pub(crate) mod connector;
pub(crate) mod names;
mod tcp;
