//! TLS: the certificate files of clients and servers, and the client's settings.

pub(crate) mod certificates;
pub(crate) mod config;
pub(crate) mod dates;
pub(crate) mod flaw;
pub(crate) mod pem;
pub(crate) mod renewal;
