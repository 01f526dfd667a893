//! TLS: the settings of clients and servers, and the handshake of an accepted connection.

pub(crate) mod config;
pub(crate) mod dates;
pub(crate) mod handshake;
