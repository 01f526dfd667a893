//! The binary encoding of log entries, forwarded commands, outcomes and snapshots.

mod batch;
mod codec;
mod fields;
mod layout;
mod outcomes;
mod snapshot;

pub use batch::{Batch, decode_commands, encode_commands};
pub use codec::{DecodeError, Document};
pub use outcomes::{decode_outcomes, encode_outcomes};
pub use snapshot::FrozenState;
