//! The server's side of TLS.

pub(crate) mod ending;
pub(crate) mod handshake;
pub(crate) mod server;
