//! Opens connections: resolves a host name, and dials its addresses.

mod bearer;
pub(crate) mod channel;
pub(crate) mod connector;
pub(crate) mod names;
pub(crate) mod rejection;
mod tcp;
