//! The file formats of the backups of a cluster and of a store.

pub(crate) mod cluster;
pub(crate) mod kind;
pub(crate) mod store;
pub(crate) mod store_error;
mod store_format_1;
