//! How requests reach a server: connections, the choice of the node, timeouts and retries.

pub(crate) mod backoff;
pub(crate) mod channels;
pub(crate) mod denials;
pub(crate) mod endpoints;
pub(crate) mod identity;
pub(crate) mod pages;
pub(crate) mod retry;
pub(crate) mod timeouts;
pub(crate) mod write_stream;
