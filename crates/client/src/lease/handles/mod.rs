//! The application's handles: the client, its builders, guards and watches.

pub(crate) mod acquire;
pub(crate) mod client;
pub(crate) mod guard;
pub(crate) mod nesting;
pub(crate) mod registry;
pub(crate) mod unary;
pub(crate) mod watch;
