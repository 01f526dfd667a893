//! Access control and grant proofs, configured by the files `access` and `grant_keys`.

use std::path::Path;

use leasehold_access::rpcs::{self, Rpc};
use leasehold_access::{BadRules, Grant, GrantKeys, Permission, Rules, Scope};
use leasehold_api::pb::store::v1::WriteRequest;
use leasehold_net::{CLUSTER_ID_HEADER, LoadError, Reloadable};
use leasehold_types::{
    AccessRefusal, BadField, CLUSTER_ID_BYTES_MAX, ClaimAnswer, ClaimState, ClusterId,
    FencingToken, GrantProof, LeaseKind, RequestId, ResourceName,
};
use tonic::Request;

use crate::accept::call::CallInfo;
use crate::context::Context;

/// The access rules and grant keys of a node or store. Cheap to clone. The default allows
/// everything and uses no proofs.
#[derive(Clone, Debug, Default)]
pub struct Protection {
    /// The rules of the access file. Without them, all requests are allowed.
    pub rules: Option<Reloadable<Rules>>,
    /// Without keys, proofs are neither issued nor checked.
    pub grant_keys: Option<Reloadable<GrantKeys>>,
    /// Whether other machines can connect without TLS.
    pub accepts_plain_text: bool,
}

impl Protection {
    /// Reads the access file and the keys, if there are any. Valid changes to the files are
    /// reloaded automatically.
    pub fn load(
        access: Option<&Path>,
        grant_keys: Option<&Path>,
        accepts_plain_text: bool,
    ) -> Result<Self, LoadError> {
        let rules = access.map(load_rules).transpose()?;
        Ok(Self { rules, grant_keys: grant_keys.map(load_keys).transpose()?, accepts_plain_text })
    }

    /// The context of a gRPC request.
    pub fn context<T>(&self, request: &Request<T>) -> Context {
        let header = request.metadata().get(CLUSTER_ID_HEADER);
        // Truncates the header, because a stream keeps it in memory. The extra byte ensures that an
        // overlong id matches no cluster.
        let header = header.map(|it| &it.as_bytes()[..it.len().min(CLUSTER_ID_BYTES_MAX + 1)]);
        let expected_cluster = header.map(|it| String::from_utf8_lossy(it).into_owned());
        Context { expected_cluster, call: CallInfo::of(request), rules: self.rules.clone() }
    }

    /// A hash of the access file. Empty without a file.
    pub fn access_digest(&self) -> String {
        self.rules.as_ref().map_or_else(String::new, |rules| rules.get().digest().to_owned())
    }

    /// Adds the proof to a lease that a node grants. The proof is omitted unless the client has
    /// presented the request id.
    pub fn prove(&self, cluster_id: Option<&ClusterId>, claim: &mut ClaimAnswer) {
        if let ClaimState::Held { token } = claim.state
            && claim.request != RequestId::HIDDEN
        {
            claim.proof = self.proof(cluster_id, || claim.fenced_as(), token, claim.kind);
        }
    }

    /// The proof of a grant. `None` without keys.
    pub fn proof(
        &self,
        cluster_id: Option<&ClusterId>,
        fenced_as: impl FnOnce() -> ResourceName,
        token: FencingToken,
        kind: LeaseKind,
    ) -> Option<GrantProof> {
        Some(self.grant_keys.as_ref()?.get().prove(&Grant {
            cluster_id: cluster_id?.as_str(),
            resource: fenced_as().as_str(),
            token: token.get(),
            is_shared: kind == LeaseKind::Shared,
        }))
    }

    /// Checks the permission and the proof of a write to a store, before the write can raise the
    /// high-water mark.
    pub fn check_write(
        &self,
        context: &Context,
        write: &WriteRequest,
    ) -> Result<(), AccessRefusal> {
        let WriteRequest { resource, cluster_id, token, .. } = write;
        context.authorize(&rpcs::STORE_WRITE, resource)?;
        let grant = Grant { cluster_id, resource, token: *token, is_shared: false };
        self.check_proof(context, &[grant], &write.proof)
    }

    /// Checks the permission and the proof of a read from a store. A read with a token raises the
    /// high-water mark, so it needs the permission to write.
    pub fn check_read(
        &self,
        context: &Context,
        rpc: &Rpc,
        (cluster_id, resource): (&str, &str),
        (token, proof): (Option<u64>, &[u8]),
    ) -> Result<(), AccessRefusal> {
        context.authorize(rpc, resource)?;
        let Some(token) = token else { return Ok(()) };
        context.require(Permission::Write, Scope::Resource(resource))?;
        let grant = |is_shared| Grant { cluster_id, resource, token, is_shared };
        self.check_proof(context, &[grant(false), grant(true)], proof)
    }

    /// Checks that a client presents the proof of one of these grants, which differ only in the
    /// kind of the lease.
    fn check_proof(
        &self,
        context: &Context,
        grants: &[Grant<'_>],
        proof: &[u8],
    ) -> Result<(), AccessRefusal> {
        let Some(keys) = self.grant_keys.as_ref().map(Reloadable::get) else { return Ok(()) };
        let proof = GrantProof::from_optional(proof).ok().flatten();
        match proof.is_some_and(|proof| grants.iter().any(|grant| keys.confirm(grant, &proof))) {
            true => Ok(()),
            false => Err(context.audit_refusal(AccessRefusal::BadProof { token: grants[0].token })),
        }
    }
}

/// Checks the files `access` and `grant_keys` of a daemon's config.
pub fn check_files(access: Option<&Path>, grant_keys: Option<&Path>) -> Result<(), BadField> {
    let bad = |field, error: &LoadError| {
        BadField::new(field, leasehold_types::with_causes(error), "the path of a valid file")
    };
    access.map(load_rules).transpose().map_err(|error| bad("access", &error))?;
    grant_keys.map(load_keys).transpose().map_err(|error| bad("grant_keys", &error))?;
    Ok(())
}

fn load_rules(file: &Path) -> Result<Reloadable<Rules>, LoadError> {
    Reloadable::load(vec![file.to_owned()], |contents: &[Vec<u8>]| {
        let rules = Rules::read(&contents[0])?;
        let digest = rules.digest();
        tracing::info!(target: "audit", digest, "loaded the access rules");
        Ok::<_, BadRules>(rules)
    })
}

fn load_keys(file: &Path) -> Result<Reloadable<GrantKeys>, LoadError> {
    Reloadable::load(vec![file.to_owned()], |contents: &[Vec<u8>]| GrantKeys::read(&contents[0]))
}
