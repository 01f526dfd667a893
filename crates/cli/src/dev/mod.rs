//! Runs a whole cluster as child processes, for `dev`, `demo` and `bench`.
//!
//! [`layout`] writes the files of the cluster, [`ports`] reserves its ports, [`child`] runs one
//! process, and [`cluster`] runs all of them. [`certs`] generates TLS certificates.

pub(crate) mod certs;
pub(crate) mod child;
pub(crate) mod cluster;
pub(crate) mod demo;
mod layout;
mod ports;
