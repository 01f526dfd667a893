//! Opens connections: resolves a host name, and dials its addresses.

pub(crate) mod connector;
pub(crate) mod names;
mod tcp;
