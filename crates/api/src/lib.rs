//! Generated gRPC code, and the conversions between its messages and checked types.
//!
//! `TryFrom` checks every field of a request once and reports the first invalid field. All later
//! code works with checked types.
//!
//! A [`Problem`] says why a request failed: a refusal (a definite rejection), a fault (no definite
//! response) or a bad field. [`Problem::code`] is its gRPC status. [`Failure`] is its wire format,
//! in a status or inside a stream, and converts back into the same `Problem`.
//!
//! Out of scope: services, channels, retries.

mod claim;
mod codec;
#[cfg(feature = "admin")]
mod diagnostics;
mod failure;
mod item_counts;
mod lease;
mod problem;
mod store;
mod time;

pub use claim::{
    answer_from_claim, answer_from_lease, claim_from_answer, claim_id, event_to_wire, id_to_wire,
    kind_from_response, kind_from_wire, kind_to_wire, lease_from_answer, proof_to_wire,
    waiting_from_answer,
};
pub use codec::{MessageCodec, PlainCodec, SealedCodec, seal, unseal};
pub use failure::{ERROR_DOMAIN, Failure, could_not_connect, status_text};
pub use lease::{
    BATCH_ITEMS_MAX, COMMIT_DELAY_MAX, CheckedCancel, CheckedList, CheckedRelease, CheckedSetNote,
    CheckedWatch, PREFIX_BYTES_MAX, RENEW_ITEMS_MAX, acquire_from_wire, check_batch_size,
    checked_prefix, claim_page_token, claimable_name, max_commit_delay_from_wire, renew_from_wire,
    routine_commit_delay,
};
pub use problem::Problem;
pub use store::{BACKUP_ENTRIES_MAX, check_write_batch_size};
pub use time::{
    duration_from_ms, duration_from_response, duration_from_std, ms_from_duration,
    std_from_duration, timestamp_from_ms,
};

/// The header in which a follower tells its client the node id of the leader.
pub const LEADER_ID_HEADER: &str = "leasehold-leader-id";

/// Why a node refuses a peer's call that a proxy has moved to another connection. `status`
/// recognises this text in the result of a link test.
pub const PEER_BEHIND_PROXY: &str = "an HTTP/2 proxy, such as a service mesh, has moved the call to \
    another connection; the proxy must forward the peer port as plain TCP";

/// The generated code, one module for each proto package. `leasehold.peer.v1` is only for calls
/// between nodes; the others are public.
#[allow(
    missing_docs,
    unreachable_pub,
    clippy::allow_attributes_without_reason,
    reason = "generated; documented in the proto files"
)]
pub mod pb {
    #[cfg(feature = "admin")]
    pub mod admin {
        pub mod v1 {
            include!("generated/leasehold.admin.v1.rs");
        }
    }
    pub mod lease {
        pub mod v1 {
            include!("generated/leasehold.lease.v1.rs");
        }
    }
    pub mod store {
        pub mod v1 {
            include!("generated/leasehold.store.v1.rs");
        }
    }
    #[cfg(any(test, feature = "server"))]
    pub mod peer {
        pub mod v1 {
            include!("generated/leasehold.peer.v1.rs");
        }
    }
}

/// The descriptors of the public packages, for gRPC reflection.
#[cfg(feature = "server")]
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");
