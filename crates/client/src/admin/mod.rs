//! The calls for operators, as methods of [`Admin`](handle::Admin).
//!
//! Each operation can be interrupted and repeated: it completes what is left. A change of members
//! succeeds only when a leader has confirmed it as committed ([`membership`]).

pub(crate) mod change;
mod cluster;
pub(crate) mod diagnosis;
pub(crate) mod handle;
pub(crate) mod health;
pub(crate) mod init;
pub(crate) mod inspector;
pub(crate) mod membership;
pub(crate) mod node;
mod node_infos;
mod progress;
mod readdress;
pub(crate) mod store;
mod unreachable;
