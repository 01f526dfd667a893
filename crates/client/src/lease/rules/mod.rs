//! The rules of leases. They do no IO and read no clock, so that tests can drive them.

pub(crate) mod attempts;
pub(crate) mod claim;
pub(crate) mod claims;
pub(crate) mod message;
mod own_claims;
pub(crate) mod validity;
