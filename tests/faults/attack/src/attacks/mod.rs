//! The attacks, one file for each family.

pub(crate) mod files;
pub(crate) mod floods;
pub(crate) mod idle;
pub(crate) mod impostor;
pub(crate) mod logs;
pub(crate) mod memory;
pub(crate) mod peers;
pub(crate) mod quotas;
pub(crate) mod renewals;
pub(crate) mod store;
pub(crate) mod streams;
pub(crate) mod tenants;
