//! The environment variables that describe a lease to the command that runs under it.

use std::env::var;
use std::process::Command;

use leasehold_client::LeaseGuard;
use leasehold_types::{LeaseKind, RequestId, resource_of_slot};

/// Sets or removes all variables, because the command may also run under an outer `lock`.
pub(crate) fn export(lease: &LeaseGuard, command: &mut Command) {
    command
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

/// The lease under which this process runs.
pub(crate) struct OuterLease {
    pub(crate) resource: String,
    pub(crate) fenced_as: String,
    pub(crate) token: u64,
    pub(crate) is_shared: bool,
    pub(crate) request_id: Option<RequestId>,
}

impl OuterLease {
    /// Needs only resource and token, because scripts set these two after `leasehold acquire`.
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
