//! The environment variables that describe a lease to the command that runs under it.

use std::env::var;
use std::process::Command;

use leasehold_client::LeaseGuard;
use leasehold_types::{LeaseKind, RequestId, resource_of_slot};

/// The variable that lists the lease of each enclosing `lock`, as `SESSION:REQUEST_ID:RESOURCE`.
/// Tabs separate the items, because resource names cannot contain tabs.
const ENCLOSING: &str = "LEASEHOLD_ENCLOSING";

/// Sets or removes every lease variable, so that none is inherited from an outer `lock`.
pub(crate) fn export(lease: &LeaseGuard, command: &mut Command) {
    let outer = var(ENCLOSING).map_or_else(|_| String::new(), |outer| outer + "\t");
    let (request, resource) = (lease.request_id(), lease.resource());
    command
        .env(ENCLOSING, format!("{outer}{}:{request}:{resource}", own_session()))
        .env("LEASEHOLD_RESOURCE", lease.resource())
        .env("LEASEHOLD_TOKEN", lease.token().to_string())
        .env("LEASEHOLD_KIND", lease.kind().name())
        .env("LEASEHOLD_FENCED_AS", lease.fenced_as())
        .env("LEASEHOLD_REQUEST_ID", lease.request_id().to_string())
        .env("LEASEHOLD_CLUSTER_ID", lease.cluster_id())
        .env("LEASEHOLD_PROOF", lease.proof().map_or_else(String::new, |it| it.to_string()))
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
    let parse = |item: &str| {
        let (session, rest) = item.split_once(':')?;
        let (request, _) = rest.split_once(':').filter(|(_, name)| *name == resource)?;
        Some(EnclosingLease {
            request: request.parse().ok()?,
            outlasts_us: session == own_session(),
        })
    };
    var(ENCLOSING).unwrap_or_default().split('\t').filter_map(parse).collect()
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
    pub(crate) token: u64,
    pub(crate) is_shared: bool,
    pub(crate) request_id: Option<RequestId>,
}

impl OuterLease {
    /// Reads the lease from the environment. Only LEASEHOLD_RESOURCE and LEASEHOLD_TOKEN are
    /// required, because scripts set these two after `leasehold acquire`.
    pub(crate) fn from_environment() -> Option<Self> {
        let resource = var("LEASEHOLD_RESOURCE").ok()?;
        let token = var("LEASEHOLD_TOKEN").ok()?.parse().ok()?;
        // If a script has set another resource, the other variables belong to an outer `lock`.
        let is_own = |name: &String| resource_of_slot(name).unwrap_or(name) == resource;
        let fenced_as = var("LEASEHOLD_FENCED_AS").ok().filter(is_own);
        let own = |name| fenced_as.as_ref().and(var(name).ok());
        Some(Self {
            token,
            is_shared: own("LEASEHOLD_KIND").is_some_and(|kind| kind == LeaseKind::Shared.name()),
            request_id: own("LEASEHOLD_REQUEST_ID").and_then(|id| id.parse().ok()),
            fenced_as: fenced_as.unwrap_or_else(|| resource.clone()),
            resource,
        })
    }
}
