//! Runs a whole cluster as child processes, for `dev`, `demo` and `bench`.
//!
//! [`layout`] writes the files of the cluster, [`ports`] reserves its ports, [`child`] runs one
//! process, and [`cluster`] runs all of them. [`certs`] generates TLS certificates.
//!
//! [`control`] serves the test kits of the client libraries, with [`relay`] and [`interventions`].

pub(crate) mod certs;
pub(crate) mod child;
pub(crate) mod cluster;
pub(crate) mod control;
pub(crate) mod demo;
mod interventions;
mod layout;
mod ports;
mod relay;
