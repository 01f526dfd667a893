//! A shared secret that authenticates the members of a cluster to each other.
//!
//! 16 random bytes are generated at initialisation, and written into every log entry that lists the
//! members. A node proves that it knows them without sending them (`peer/grpc/handshake.rs`).
//!
//! Refusals, responses to clients and log lines never show the secret. Without TLS, an eavesdropper
//! can still read it from the entries and snapshots that travel between two members.

use std::fmt;

use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use rand::Rng;

/// The 16 bytes that only the members of a cluster know.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClusterSecret(pub(crate) [u8; 16]);

impl ClusterSecret {
    /// Generates a random secret for a new cluster.
    pub(crate) fn generate<RT: AsyncRuntime>() -> Self {
        let mut bytes = [0; 16];
        RT::thread_rng().fill_bytes(&mut bytes);
        Self(bytes)
    }

    /// Returns `None` unless there are exactly 16 bytes.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    pub(crate) fn to_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }
}

/// Hides the bytes, because log lines print structs that contain the secret.
impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret")
    }
}

#[cfg(test)]
mod tests {
    use openraft_rt_tokio::TokioRuntime;

    use super::*;

    #[test]
    fn generated_secrets_differ() {
        assert_ne!(
            ClusterSecret::generate::<TokioRuntime>(),
            ClusterSecret::generate::<TokioRuntime>()
        );
    }

    #[test]
    fn debug_output_hides_the_secret() {
        let secret = ClusterSecret([7; 16]);
        assert_eq!(format!("{secret:?}"), "ClusterSecret");
    }
}
