//! Grant proofs: HMACs that show that the cluster issued a token for a name. With a proof, a store
//! usually need not ask the cluster about the token.

use leasehold_types::{BadField, GrantProof};
use ring::hmac::{self, HMAC_SHA256};
use subtle::ConstantTimeEq;

/// The fields of a grant that a proof signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant<'a> {
    /// The name that stores fence: a resource name, or a slot name such as `pool#3`.
    pub resource: &'a str,
    /// The token of the lease.
    pub token: u64,
    /// Whether the lease is shared. A shared lease allows only reads.
    pub is_shared: bool,
}

/// The key for the proofs of one cluster, in one epoch.
#[derive(Debug)]
pub struct ProofKey(hmac::Key);

impl ProofKey {
    /// The bytes of the key of this epoch. They reveal neither the cluster's secret, nor the key of
    /// another epoch.
    pub fn derive(cluster_secret: &[u8], epoch: u64) -> [u8; 32] {
        // The secret is the message here. So no peer's handshake, in which it is the key, can
        // give the same bytes.
        let label = hmac::Key::new(HMAC_SHA256, b"leasehold proof key");
        let tag = hmac::sign(&label, &[cluster_secret, &epoch.to_be_bytes()].concat());
        *tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes")
    }

    /// The key with these bytes.
    pub fn new(bytes: &[u8; 32]) -> Self {
        Self(hmac::Key::new(HMAC_SHA256, bytes))
    }

    /// Reads a key that a node has sent.
    ///
    /// # Errors
    /// [`BadField`] unless there are 32 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, BadField> {
        let bad = |_| BadField::new("proof_key", format!("{} bytes", bytes.len()), "32 bytes");
        bytes.try_into().map(Self::new).map_err(bad)
    }

    /// Signs a grant. The encoding is unambiguous, because only its last field has no fixed size.
    pub fn prove(&self, grant: &Grant<'_>) -> GrantProof {
        let mut context = hmac::Context::with_key(&self.0);
        context.update(&grant.token.to_be_bytes());
        // A slot is fenced under its own name, so it counts as exclusive.
        context.update(&[grant.is_shared.into()]);
        context.update(grant.resource.as_bytes());
        let tag = context.sign();
        GrantProof::from_bytes(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }

    /// Whether `presented` is the proof of this grant.
    pub fn confirm(&self, grant: &Grant<'_>, presented: &GrantProof) -> bool {
        // Compares in constant time, so that an attacker cannot guess a proof byte by byte.
        self.prove(grant).as_bytes().ct_eq(presented.as_bytes()).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRANT: Grant<'_> = Grant { resource: "jobs/nightly", token: 7, is_shared: false };

    fn key(secret: u8, epoch: u64) -> ProofKey {
        ProofKey::new(&ProofKey::derive(&[secret; 16], epoch))
    }

    #[test]
    fn a_proof_is_valid_for_exactly_one_grant() {
        let key = key(1, 0);
        let proof = key.prove(&GRANT);
        assert!(key.confirm(&GRANT, &proof));
        // Nodes and stores of different versions must agree on these bytes.
        assert_eq!(proof.to_string(), "5de7abc291ab2e078bca7306c4effa24dad99789");
        for other in [
            Grant { token: u64::MAX, ..GRANT },
            Grant { token: 6, ..GRANT },
            Grant { is_shared: true, ..GRANT },
            Grant { resource: "jobs/nightl", ..GRANT },
        ] {
            assert!(!key.confirm(&other, &proof), "{other:?}");
        }
        for at in 0..GrantProof::BYTES {
            let mut bytes = *proof.as_bytes();
            bytes[at] ^= 1;
            assert!(!key.confirm(&GRANT, &GrantProof::from_bytes(bytes)), "byte {at}");
        }
    }

    #[test]
    fn a_proof_is_invalid_in_another_cluster_or_epoch() {
        let proof = key(1, 0).prove(&GRANT);
        assert!(!key(2, 0).confirm(&GRANT, &proof));
        assert!(!key(1, 1).confirm(&GRANT, &proof));
    }
}
