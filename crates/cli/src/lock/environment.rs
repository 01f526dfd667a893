//! The environment variables that describe a lease to the command that runs under it.

use std::env::{VarError, var};
use std::process::Command;

use leasehold_client::LeaseGuard;
use leasehold_types::{
    FencingToken, GrantProof, LeaseKind, RequestId, ResourceName, resource_of_slot, trim_input,
};

use crate::exit::Failure;
use crate::token::parse_token;

/// The variable that lists the lease of each enclosing `lock`, as
/// `SESSION:REQUEST_ID:TOKEN:KIND:PROOF:FENCED_AS`. Tabs separate the items, because resource names
/// cannot contain tabs. The libraries read it too.
const ENCLOSING: &str = "LEASEHOLD_ENCLOSING";

/// Sets or removes every lease variable, so that none is inherited from an outer `lock`.
pub(crate) fn export(lease: &LeaseGuard, command: &mut Command) {
    let outer = var(ENCLOSING).map_or_else(|_| String::new(), |outer| outer + "\t");
    let (session, request, token) = (own_session(), lease.request_id(), lease.token());
    let proof = lease.proof().map_or_else(String::new, |it| it.to_string());
    let (kind, fenced_as) = (lease.kind().name(), lease.fenced_as());
    command
        .env(ENCLOSING, format!("{outer}{session}:{request}:{token}:{kind}:{proof}:{fenced_as}"))
        .env("LEASEHOLD_RESOURCE", lease.resource())
        .env("LEASEHOLD_TOKEN", lease.token().to_string())
        .env("LEASEHOLD_KIND", lease.kind().name())
        .env("LEASEHOLD_FENCED_AS", lease.fenced_as())
        .env("LEASEHOLD_REQUEST_ID", lease.request_id().to_string())
        .env("LEASEHOLD_CLUSTER_ID", lease.cluster_id())
        .env("LEASEHOLD_PROOF", proof)
        .env_remove("LEASEHOLD_SLOT")
        .envs(lease.slot().map(|slot| ("LEASEHOLD_SLOT", slot.to_string())));
}

/// The lease of an enclosing `lock`. It may have ended.
pub(crate) struct EnclosingLease {
    pub(crate) request: RequestId,
    /// Whether this process is in the same session as that `lock`, and so cannot outlive it.
    pub(crate) outlasts_us: bool,
}

/// The leases on `resource` of every enclosing `lock`.
pub(crate) fn enclosing_leases(resource: &str) -> Vec<EnclosingLease> {
    let own = enclosing().into_iter().filter(|(_, lease)| lease.resource == resource);
    let convert = |(session, lease): (String, OuterLease)| {
        Some(EnclosingLease { request: lease.request_id?, outlasts_us: session == own_session() })
    };
    own.filter_map(convert).collect()
}

/// The session and the lease of every enclosing `lock`, the innermost first.
fn enclosing() -> Vec<(String, OuterLease)> {
    let parse = |item: &str| {
        let fields = Vec::from_iter(item.splitn(6, ':'));
        let [session, request, token, kind, proof, fenced_as] = fields[..] else { return None };
        let lease = OuterLease {
            resource: resource_of_slot(fenced_as).unwrap_or(fenced_as).to_owned(),
            fenced_as: fenced_as.to_owned(),
            token: parse_token(token).ok()?,
            is_shared: kind == LeaseKind::Shared.name(),
            request_id: request.parse().ok(),
            proof: proof.parse().ok(),
        };
        Some((session.to_owned(), lease))
    };
    var(ENCLOSING).unwrap_or_default().rsplit('\t').filter_map(parse).collect()
}

/// The number of enclosing `lock` processes in this process's session.
pub(super) fn nesting_depth() -> usize {
    let session = own_session() + ":";
    var(ENCLOSING).unwrap_or_default().split('\t').filter(|it| it.starts_with(&session)).count()
}

fn own_session() -> String {
    nix::unistd::getsid(None).expect("a process may ask for its own session").to_string()
}

/// The lease under which this process runs.
pub(crate) struct OuterLease {
    pub(crate) resource: String,
    pub(crate) fenced_as: String,
    pub(crate) token: FencingToken,
    pub(crate) is_shared: bool,
    pub(crate) request_id: Option<RequestId>,
    /// `None` for the lease in LEASEHOLD_TOKEN, whose proof is in LEASEHOLD_PROOF.
    pub(crate) proof: Option<GrantProof>,
}

impl OuterLease {
    /// The lease in LEASEHOLD_TOKEN, and then those of all enclosing `lock`s, the innermost first.
    /// Empty without LEASEHOLD_TOKEN, so that unsetting it is enough to leave all leases behind.
    pub(crate) fn all() -> Result<Vec<Self>, Failure> {
        let Some(own) = Self::from_environment()? else { return Ok(Vec::new()) };
        Ok(std::iter::once(own).chain(enclosing().into_iter().map(|(_, lease)| lease)).collect())
    }

    /// Reads the lease from the environment. Only LEASEHOLD_RESOURCE and LEASEHOLD_TOKEN are
    /// required, because scripts set these two after `leasehold acquire`.
    ///
    /// # Errors
    /// One of the two is malformed. Ignoring it would turn a fenced read into an unfenced one.
    pub(crate) fn from_environment() -> Result<Option<Self>, Failure> {
        let (Some(resource), Some(token)) =
            (text_of("LEASEHOLD_RESOURCE")?, text_of("LEASEHOLD_TOKEN")?)
        else {
            return Ok(None);
        };
        let token =
            parse_token(&token).map_err(|why| Failure::usage(format!("LEASEHOLD_TOKEN {why}")))?;
        ResourceName::new(resource_of_slot(&resource).unwrap_or(&resource))
            .map_err(|bad| Failure::usage(format!("LEASEHOLD_RESOURCE: {bad}")))?;
        // If a script has set another resource, the other variables belong to an outer `lock`.
        let is_own = |name: &String| resource_of_slot(name).unwrap_or(name) == resource;
        let fenced_as = var("LEASEHOLD_FENCED_AS").ok().filter(is_own);
        let own =
            |name| fenced_as.as_ref().and(var(name).ok()).map(|it| trim_input(&it).to_owned());
        Ok(Some(Self {
            token,
            is_shared: own("LEASEHOLD_KIND").is_some_and(|kind| kind == LeaseKind::Shared.name()),
            request_id: own("LEASEHOLD_REQUEST_ID").and_then(|id| id.parse().ok()),
            proof: None,
            fenced_as: fenced_as.unwrap_or_else(|| resource.clone()),
            resource,
        }))
    }
}

/// The value of a variable, or `None` if it is not set.
fn text_of(name: &str) -> Result<Option<String>, Failure> {
    match var(name) {
        Ok(text) => Ok(Some(text)),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(Failure::usage(format!("{name} must be valid UTF-8"))),
    }
}
