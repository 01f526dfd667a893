//! TLS: the files of both sides, and the client's settings.

pub(crate) mod config;
pub(crate) mod dates;
