//! Signs grants, with a key that is derived from the cluster's secret and the replicated epoch.

use leasehold_access::{Grant, ProofKey};
use leasehold_raft::Node;
use leasehold_types::{
    ClaimAnswer, ClaimState, FencingToken, GrantProof, LeaseKind, RequestId, ResourceName,
};
use parking_lot::Mutex;

pub(crate) struct Prover {
    node: Node,
    /// The key that was last used, and its epoch.
    key: Mutex<Option<(u64, ProofKey)>>,
}

impl Prover {
    pub(crate) fn new(node: Node) -> Self {
        Self { node, key: Mutex::default() }
    }

    /// The bytes of the key of an epoch. `None` while this node belongs to no cluster.
    pub(crate) fn key_bytes(&self, epoch: u64) -> Option<[u8; 32]> {
        Some(ProofKey::derive(&self.node.identity().secret()?, epoch))
    }

    /// Adds the proof to a lease. The proof is omitted unless the client has presented the request
    /// id.
    pub(crate) fn prove(&self, claim: &mut ClaimAnswer) {
        if let ClaimState::Held { token } = claim.state
            && claim.request != RequestId::HIDDEN
        {
            claim.proof = self.proof(&claim.fenced_as(), token, claim.kind);
        }
    }

    /// The proof of a grant. If this node lags, its epoch can be old. A store then asks the cluster.
    pub(crate) fn proof(
        &self,
        fenced_as: &ResourceName,
        token: FencingToken,
        kind: LeaseKind,
    ) -> Option<GrantProof> {
        let (epoch, mut cached) = (self.node.proof_epoch(), self.key.lock());
        let (_, key) = match cached.as_ref().filter(|it| it.0 == epoch) {
            Some(current) => current,
            None => cached.insert((epoch, ProofKey::new(&self.key_bytes(epoch)?))),
        };
        let (resource, is_shared) = (fenced_as.as_str(), kind == LeaseKind::Shared);
        Some(key.prove(&Grant { resource, token: token.get(), is_shared }))
    }
}
