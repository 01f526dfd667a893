//! The reasons to refuse a message as stale.

use leasehold_types::FencingToken;

use crate::{Floor, Mark};

/// Why a read or write was refused as stale. The refused message changed nothing.
///
/// An earlier copy of the same message may have been applied. So a client that has retried a write
/// does not learn from this error whether the write took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stale {
    /// A larger token was seen: the sender has lost its lease.
    #[error(
        "token {presented} is stale: {mark} is the highest (token, sequence) seen; acquire a \
         new lease"
    )]
    Token {
        /// The token of the refused message.
        presented: FencingToken,
        /// The resource's high-water mark, which stays unchanged.
        mark: Mark,
    },
    /// A later write under the same token was seen: this message is a late duplicate.
    #[error(
        "sequence {presented} is stale: {mark} is the highest (token, sequence) seen; use a \
         larger sequence"
    )]
    Sequence {
        /// The sequence of the refused message.
        presented: u64,
        /// The resource's high-water mark, which stays unchanged.
        mark: Mark,
    },
    /// The token is below the floor. The floor was set when the storage was restored or pruned, or
    /// after its lease cluster was lost.
    #[error("token {presented} is below {floor}, the lowest accepted token; acquire a new lease")]
    BelowFloor {
        /// The token of the refused message.
        presented: FencingToken,
        /// The smallest accepted token.
        floor: Floor,
    },
}
