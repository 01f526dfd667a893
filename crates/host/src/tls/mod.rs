//! The server's side of TLS.

pub(crate) mod dates;
pub(crate) mod handshake;
pub(crate) mod server;
