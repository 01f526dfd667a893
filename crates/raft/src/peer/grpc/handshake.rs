//! Mutual challenge-response authentication, with one round trip for each connection.
//!
//! The caller sends a random nonce and nothing else. The listener returns a challenge, and a proof
//! that covers its id, its address and the nonce. Each later call has a proof for this challenge,
//! valid only on this connection. This prevents replay attacks.
//!
//! The key is the cluster's secret. A listener that belongs to no cluster yet uses its disk id,
//! which an operator has given to the caller. The listener later receives the secret through log
//! replication.

use bytes::Bytes;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_types::{Address, NodeId};
use ring::hmac::{self, HMAC_SHA256, Key};

use crate::config::Member;
use crate::identity::ClusterIdentity;
use crate::peer::transport::PeerFault;
use crate::secret::ClusterSecret;

const PROOF_BYTES: usize = 32;

/// 16 unpredictable bytes. A simulator need not control them, because no decision depends on their
/// value.
pub(super) fn nonce() -> Bytes {
    ClusterSecret::generate::<crate::TokioRuntime>().to_bytes()
}

/// The bytes that a proof covers.
struct Statement(Vec<u8>);

impl Statement {
    fn new(parts: &[&[u8]]) -> Self {
        let mut bytes = Vec::with_capacity(64);
        for part in parts {
            bytes.extend((part.len() as u64).to_le_bytes());
            bytes.extend_from_slice(part);
        }
        Self(bytes)
    }

    fn greeting(greeting: &pb::Greeting, hello: &pb::Hello) -> Self {
        let (id, address) = (greeting.node_id.to_le_bytes(), greeting.peer_address.as_bytes());
        Self::new(&[b"greeting", &id, &greeting.challenge, address, &hello.nonce])
    }

    fn call(to: &Member, challenge: &[u8]) -> Self {
        Self::new(&[b"call", &to.node_id().0.to_le_bytes(), challenge])
    }

    fn prove(&self, key: [u8; 16]) -> Vec<u8> {
        hmac::sign(&Key::new(HMAC_SHA256, &key), &self.0).as_ref().to_vec()
    }

    fn is_proven(&self, key: [u8; 16], proof: &[u8]) -> bool {
        hmac::verify(&Key::new(HMAC_SHA256, &key), &self.0, proof).is_ok()
    }
}

/// The keys for the connections to one listener, on either side.
#[derive(Debug)]
pub(super) struct Handshake {
    pub(super) listener: Member,
    /// The cluster of the local node.
    pub(super) cluster: ClusterIdentity,
}

/// The caller's handshake state after it has authenticated the listener.
pub(super) struct Challenge {
    pub(super) bytes: Bytes,
    statement: Statement,
    /// The listener's disk id, if the listener authenticated with it.
    disk_key: Option<[u8; 16]>,
}

impl Handshake {
    fn listener_key(&self) -> [u8; 16] {
        self.cluster.secret().unwrap_or(self.listener.disk_id.0)
    }

    /// Step 1: the listener proves its identity.
    pub(super) fn greet(&self, hello: &pb::Hello, challenge: Bytes) -> pb::Greeting {
        let peer_address = self.listener.peer_address.to_string();
        let node_id = self.listener.node_id().0;
        let greeting = pb::Greeting { node_id, peer_address, challenge, proof: Bytes::new() };
        let proof = Statement::greeting(&greeting, hello).prove(self.listener_key()).into();
        pb::Greeting { proof, ..greeting }
    }

    /// Step 2: the caller verifies the listener.
    pub(super) fn verify(
        &self,
        hello: &pb::Hello,
        greeting: &pb::Greeting,
    ) -> Result<Challenge, PeerFault> {
        let Member { disk_id, name, peer_address, .. } = &self.listener;
        let fits = |key| Statement::greeting(greeting, hello).is_proven(key, &greeting.proof);
        let disk_key = (*disk_id != disk_id.without_key() && fits(disk_id.0)).then_some(disk_id.0);
        let is_proven = disk_key.is_some() || self.cluster.secret().is_some_and(fits);
        let (true, Ok(address)) = (is_proven, Address::new("address", &greeting.peer_address))
        else {
            let why = format!(
                "the program at {peer_address} cannot prove that it is {name} of this cluster; if \
                 {name} lost its disk, replace it"
            );
            return Err(PeerFault::Rejected { why });
        };
        // Check the address too, because an attacker at a member's old address could relay the
        // handshake.
        if greeting.node_id != disk_id.node_id().0 || address != *peer_address {
            return Err(PeerFault::Misdirected { node_id: NodeId(greeting.node_id), address });
        }
        let bytes = greeting.challenge.clone();
        Ok(Challenge { statement: Statement::call(&self.listener, &bytes), bytes, disk_key })
    }

    /// Step 3: the caller proves its identity. A listener without a cluster gets a proof for each
    /// key (disk id and cluster secret), because it may join the cluster at any moment.
    pub(super) fn prove(&self, challenge: &Challenge) -> Vec<u8> {
        let keys = self.cluster.secret().into_iter().chain(challenge.disk_key);
        keys.flat_map(|key| challenge.statement.prove(key)).collect()
    }

    /// Step 4: the listener verifies the caller.
    pub(super) fn accepts(&self, challenge: &[u8], proofs: &[u8]) -> bool {
        let (statement, key) = (Statement::call(&self.listener, challenge), self.listener_key());
        proofs.chunks(PROOF_BYTES).take(2).any(|proof| statement.is_proven(key, proof))
    }
}
