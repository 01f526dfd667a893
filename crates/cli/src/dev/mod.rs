//! Runs a whole cluster as child processes, for `dev`, `demo` and `bench`.
//!
//! [`layout`] writes the files of the cluster, [`daemon`] runs one process, and [`cluster`] runs
//! all of them. [`node`] asks a node for its status, and [`signals`] catches the signals sent to
//! this process.

pub(crate) mod certs;
pub(crate) mod cluster;
pub(crate) mod daemon;
pub(crate) mod demo;
pub(crate) mod layout;
pub(crate) mod node;
