//! A shared secret that authenticates the members of a cluster to each other.
//!
//! Strangers can reach the peer port, and there is no TLS yet. So 16 random bytes are generated at
//! the initialisation, and written into every log entry that lists the members. Every call between
//! nodes must present them.
//!
//! Refusals, answers to clients and log lines never show the secret. Without TLS, it can still be
//! read from the traffic between two members.

use std::fmt;

use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use rand::Rng;

/// The 16 bytes that every call between nodes presents.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClusterSecret([u8; 16]);

impl ClusterSecret {
    /// Generates a random secret for a new cluster.
    pub(crate) fn draw<RT: AsyncRuntime>() -> Self {
        let mut bytes = [0; 16];
        RT::thread_rng().fill_bytes(&mut bytes);
        Self(bytes)
    }

    /// Returns `None` unless there are exactly 16 bytes.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    pub(crate) fn is(self, presented: &[u8]) -> bool {
        same_key(&self.0, presented)
    }

    pub(crate) fn to_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }
}

/// Compares in constant time, so that response times reveal nothing.
pub(crate) fn same_key(own: &[u8; 16], presented: &[u8]) -> bool {
    let differences = own.iter().zip(presented).fold(0, |all, (own, other)| all | (own ^ other));
    presented.len() == own.len() && differences == 0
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
    fn a_secret_is_another_each_time_and_only_its_own_bytes_are_it() {
        let secret = ClusterSecret::draw::<TokioRuntime>();
        assert!(secret.is(&secret.to_bytes()));
        assert!(!secret.is(&ClusterSecret::draw::<TokioRuntime>().to_bytes()));
        assert!(!secret.is(&[]) && !secret.is(&secret.to_bytes()[..15]));
        assert!(!secret.is(&[&secret.to_bytes()[..], &[0]].concat()));
    }

    #[test]
    fn a_secret_is_shown_to_nobody() {
        let secret = ClusterSecret([7; 16]);
        assert_eq!(format!("{secret:?}"), "ClusterSecret");
    }
}
