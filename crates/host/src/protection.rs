//! Who may use a server, and which grants are real: the files `access` and `grant_keys`.

use std::path::Path;

use leasehold_access::rpcs::{self, Needs, Rpc};
use leasehold_access::{BadRules, Grant, GrantKeys, Right, Rules, Scope};
use leasehold_api::pb::store::v1::WriteRequest;
use leasehold_net::{LoadError, Reloaded, Requester};
use leasehold_types::{
    AccessRefusal, BadField, ClaimAnswer, ClusterId, FencingToken, GrantProof, LeaseKind,
    RESOURCE_NAME_BYTES_MAX, RequestId, Standing,
};
use tonic::Request;

use crate::repeats::ACT;

/// Who may use a lease node or a store, and the keys that prove grants. Cheap to clone. The default
/// lets everybody do everything, and proves nothing.
#[derive(Clone, Debug, Default)]
pub struct Protection {
    /// The rules of the access file.
    pub access: Access,
    grants: Grants,
    /// Whether other machines can connect without TLS.
    pub accepts_plain_text: bool,
}

impl Protection {
    /// Reads the access file and the keys, if there are any.
    ///
    /// # Errors
    /// [`LoadError`].
    pub fn load(
        access: Option<&Path>,
        grant_keys: Option<&Path>,
        accepts_plain_text: bool,
    ) -> Result<Self, LoadError> {
        let (access, grants) = (Access::load(access)?, Grants::load(grant_keys)?);
        Ok(Self { access, grants, accepts_plain_text })
    }

    /// As [`Self::load`], for a simulator, which has no files.
    pub fn new(rules: Option<Reloaded<Rules>>, keys: Option<Reloaded<GrantKeys>>) -> Self {
        Self { access: Access(rules), grants: Grants(keys), accepts_plain_text: false }
    }

    /// Adds the proof to a lease that a node grants. A client that has not presented the request id
    /// gets none.
    pub fn prove(&self, cluster_id: Option<&ClusterId>, claim: &mut ClaimAnswer) {
        if let (Standing::Held { token }, Some(cluster_id)) = (claim.standing, cluster_id)
            && claim.request != RequestId::HIDDEN
        {
            claim.proof = self.grants.prove(cluster_id, claim, token);
        }
    }

    /// Checks a write to a store, before it reaches the mark of its resource.
    ///
    /// # Errors
    /// [`AccessRefusal`].
    pub fn check_write(&self, client: &Client, write: &WriteRequest) -> Result<(), AccessRefusal> {
        let WriteRequest { resource, cluster_id, token, .. } = write;
        client.may(&rpcs::STORE_WRITE, resource)?;
        let grant = Grant { cluster_id, resource, token: *token, is_shared: false };
        self.grants.check(client, &[grant], &write.proof)
    }

    /// Checks a read from a store. One with a token raises the mark, so it needs the right to
    /// write.
    ///
    /// # Errors
    /// [`AccessRefusal`].
    pub fn check_read(
        &self,
        client: &Client,
        rpc: &Rpc,
        (cluster_id, resource): (&str, &str),
        (token, proof): (Option<u64>, &[u8]),
    ) -> Result<(), AccessRefusal> {
        client.may(rpc, resource)?;
        let Some(token) = token else { return Ok(()) };
        client.has(Right::Write, Scope::Resource(resource))?;
        let grant = |is_shared| Grant { cluster_id, resource, token, is_shared };
        self.grants.check(client, &[grant(false), grant(true)], proof)
    }
}

/// Checks the files `access` and `grant_keys` of a daemon's config.
///
/// # Errors
/// [`BadField`].
pub fn check_files(access: Option<&Path>, grant_keys: Option<&Path>) -> Result<(), BadField> {
    let bad = |field, error: &LoadError| {
        BadField::new(field, leasehold_types::with_causes(error), "the path of a valid file")
    };
    Access::load(access).map_err(|error| bad("access", &error))?;
    Grants::load(grant_keys).map_err(|error| bad("grant_keys", &error))?;
    Ok(())
}

/// The rules of the access file. Without a file, everybody may do everything.
#[derive(Clone, Debug, Default)]
pub struct Access(Option<Reloaded<Rules>>);

impl Access {
    /// Reads the access file. Later versions of it take effect by themselves, if they are valid.
    ///
    /// # Errors
    /// [`LoadError`].
    pub fn load(file: Option<&Path>) -> Result<Self, LoadError> {
        let load = |file: &Path| {
            Reloaded::load(vec![file.to_owned()], |contents: &[Vec<u8>]| {
                let rules = Rules::read(&contents[0])?;
                tracing::info!(target: "audit", digest = rules.digest(), "these access rules are valid now");
                Ok::<_, BadRules>(rules)
            })
        };
        file.map(load).transpose().map(Self)
    }

    /// The rules, for the port that must know the bearer tokens.
    pub fn rules(&self) -> Option<Reloaded<Rules>> {
        self.0.clone()
    }

    /// A hash of the access file. Empty without a file.
    pub fn digest(&self) -> String {
        self.0.as_ref().map_or_else(String::new, |rules| rules.get().digest().to_owned())
    }

    /// The client of this request, to check what it may do.
    pub fn client_of<T>(&self, request: &Request<T>) -> Client {
        Client { access: self.clone(), requester: Requester::of(request) }
    }
}

/// A client whose rights can be checked.
#[derive(Clone, Debug)]
pub struct Client {
    access: Access,
    requester: Requester,
}

impl Client {
    /// Checks the right that a call needs. `name` is the resource or the prefix in the request, or
    /// empty.
    ///
    /// # Errors
    /// [`AccessRefusal::NotAllowed`].
    pub fn may(&self, rpc: &Rpc, name: &str) -> Result<(), AccessRefusal> {
        match rpc.needs {
            Needs::Resource(right) => self.has(right, Scope::Resource(name)),
            Needs::Prefix(right) => self.has(right, Scope::Prefix(name)),
            Needs::Server(right) => self.has(right, Scope::Server),
            Needs::AnyRight => self.has(Right::Inspect, Scope::Anything),
            Needs::Nothing(_) => Ok(()),
        }
    }

    /// Checks one right.
    ///
    /// # Errors
    /// [`AccessRefusal::NotAllowed`].
    pub fn has(&self, right: Right, scope: Scope<'_>) -> Result<(), AccessRefusal> {
        let Some(rules) = &self.access.0 else { return Ok(()) };
        let (rules, Requester { principal, bearer, .. }) = (rules.get(), &self.requester);
        if bearer.is_some_and(|bearer| rules.owner_of(&bearer) != Some(principal)) {
            let why = "the server's access file does not have it any more".to_owned();
            let refusal = AccessRefusal::NotAuthenticated { why };
            self.refused(&refusal);
            return Err(refusal);
        }
        if rules.deciding(principal, right, scope).is_some() {
            return Ok(());
        }
        // The name was not checked yet, and can be as long as a message.
        let resource = scope.name().chars().take(RESOURCE_NAME_BYTES_MAX).collect();
        let (principal, right) = (principal.to_string(), right.to_string());
        let refusal = AccessRefusal::NotAllowed { principal, right, resource };
        self.refused(&refusal);
        Err(refusal)
    }

    /// Writes a line for the audit: an operator has done this or tried it, and why. Such lines are
    /// never left out.
    pub fn acts<T>(
        &self,
        what: &str,
        resource: &str,
        reason: &str,
        outcome: &Result<T, impl std::fmt::Display>,
    ) {
        let outcome = outcome.as_ref().map_or_else(ToString::to_string, |_| "done".to_owned());
        let Requester { principal, address, .. } = &self.requester;
        let address = address.map(tracing::field::display);
        tracing::info!(name: ACT, target: "audit", %principal, address, resource, reason, outcome, "{what}");
    }

    /// Writes a line for the audit: an operator has begun something that takes long. If there are
    /// many, they are counted.
    pub fn goes_on(&self, what: &str, reason: &str) {
        let Requester { principal, address, .. } = &self.requester;
        let address = address.map(tracing::field::display);
        tracing::info!(target: "audit", %principal, address, reason, outcome = "under way", "{what}");
    }

    /// Writes a line for the audit: a request of this client was refused. If there are many, they
    /// are counted.
    pub fn refused(&self, reason: &impl std::fmt::Display) {
        let Requester { principal, address, .. } = &self.requester;
        let address = address.map(tracing::field::display);
        tracing::info!(target: "audit", %principal, address, %reason, "refused a request");
    }

    /// Waits until the rules have changed. Cancel safe.
    pub async fn rules_changed(&mut self) {
        match &mut self.access.0 {
            Some(rules) => rules.changed().await,
            None => std::future::pending().await,
        }
    }
}

/// The keys that prove grants. Without a file, nothing is proven and nothing is checked.
#[derive(Clone, Debug, Default)]
struct Grants(Option<Reloaded<GrantKeys>>);

impl Grants {
    /// Reads the file with the keys. Later versions of it take effect by themselves, if they are
    /// valid.
    fn load(file: Option<&Path>) -> Result<Self, LoadError> {
        let load = |file: &Path| {
            let read = |contents: &[Vec<u8>]| GrantKeys::read(&contents[0]);
            Reloaded::load(vec![file.to_owned()], read)
        };
        file.map(load).transpose().map(Self)
    }

    /// Proves a grant, if there are keys.
    fn prove(
        &self,
        cluster_id: &ClusterId,
        claim: &ClaimAnswer,
        token: FencingToken,
    ) -> Option<GrantProof> {
        let keys = self.0.as_ref()?.get();
        Some(keys.prove(&Grant {
            cluster_id: cluster_id.as_str(),
            resource: claim.fenced_as().as_str(),
            token: token.get(),
            is_shared: claim.kind == LeaseKind::Shared,
        }))
    }

    /// Checks that a client presents the proof of one of these grants, which differ only in the
    /// kind of the lease. Does nothing without keys.
    fn check(
        &self,
        client: &Client,
        grants: &[Grant<'_>],
        proof: &[u8],
    ) -> Result<(), AccessRefusal> {
        let Some(keys) = &self.0 else { return Ok(()) };
        let keys = keys.get();
        let proof = GrantProof::if_given(proof).ok().flatten();
        let is_proven = |proof| grants.iter().any(|grant| keys.confirm(grant, &proof));
        match proof.is_some_and(is_proven) {
            true => Ok(()),
            false => {
                let refusal = AccessRefusal::BadProof { token: grants[0].token };
                client.refused(&refusal);
                Err(refusal)
            }
        }
    }
}
