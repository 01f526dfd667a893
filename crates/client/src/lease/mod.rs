//! Leases: their acquisition, renewal and validity, and the other calls to the lease service.

pub(crate) mod handles;
pub(crate) mod monitor;
pub(crate) mod rules;
pub(crate) mod session;
