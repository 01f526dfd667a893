//! Serves a port: accepts connections, and limits their number, their memory and their work.
//!
//! [`serve::serve`] runs every port of both daemons. It keeps room for new connections, closes
//! those that make no progress, and limits the bytes held for each. So one client cannot use up a
//! port's connections or its memory.
//!
//! Each connection has a [`slot::ConnectionSlot`], with one type for each concern: [`eviction`],
//! [`memory`], [`buffers`], [`unread`] and [`work`].

mod answer;
mod authenticate;
pub(crate) mod buffers;
pub(crate) mod call;
mod connection;
mod eviction;
mod frames;
pub(crate) mod http;
mod memory;
mod request;
pub(crate) mod routes;
pub(crate) mod serve;
pub(crate) mod slot;
pub(crate) mod source;
mod unread;
pub(crate) mod window;
pub(crate) mod work;
