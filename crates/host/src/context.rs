//! The context of a request, in both daemons and on every transport.

use std::fmt::Display;
use std::net::IpAddr;

use leasehold_access::rpcs::{Needs, Rpc};
use leasehold_access::{Permission, Principal, Rules, Scope};
use leasehold_api::Problem;
use leasehold_limits::{Quota, QuotaPermit};
use leasehold_net::Reloadable;
use leasehold_types::{
    ANY_RESOURCE, AccessRefusal, Caller, Fault, RESOURCE_NAME_BYTES_MAX, Source,
};

use crate::accept::call::CallInfo;

/// A client's identity, address and permissions. All requests of a stream share one context.
#[derive(Clone, Debug)]
pub struct Context {
    /// The client and its connection.
    pub call: CallInfo,
    /// The cluster id that the client expects, if it sent the header.
    pub expected_cluster: Option<String>,
    rules: Option<Reloadable<Rules>>,
    /// Whether [`Self::rules_changed`] need not report the lapse of the client's token any more.
    knows_lapse: bool,
}

impl Context {
    pub(crate) fn new(
        call: CallInfo,
        expected_cluster: Option<String>,
        rules: Option<Reloadable<Rules>>,
    ) -> Self {
        let knows_lapse = call.credential.as_ref().is_none_or(|it| it.lapse().is_some());
        Self { call, expected_cluster, rules, knows_lapse }
    }

    /// The caller and its connection, for fair queues.
    pub fn source(&self) -> Source {
        self.call.source
    }

    /// The caller that owns the client's leases. Limits are charged to that of [`Self::source`].
    pub fn caller(&self) -> Caller {
        self.call.principal.caller().unwrap_or(self.call.source.caller)
    }

    /// The client's principal and address, for display.
    pub fn client(&self) -> (&Principal, Option<IpAddr>) {
        (&self.call.principal, self.call.address)
    }

    /// Checks the permission that a call needs, and writes a refusal to the audit log. `name` is
    /// the resource or the prefix in the request, or empty.
    pub fn authorize(&self, rpc: &Rpc, name: &str) -> Result<(), Problem> {
        match rpc.needs {
            Needs::Resource(permission) => self.require(permission, Scope::Resource(name)),
            Needs::Prefix(permission) => self.require(permission, Scope::Prefix(name)),
            Needs::OfClaim(permission) => self.require(permission, Scope::AnyResource),
            Needs::Server(permission) => self.require(permission, Scope::Server),
            Needs::AnyPermission => self.require(Permission::Inspect, Scope::AnyPermission),
            Needs::Nothing(_) => self.require_listed_bearer(),
        }
    }

    /// Fails unless the token with which the client has opened the call is still valid.
    pub fn authenticate(&self) -> Result<(), Problem> {
        self.check_lapse().map_err(|fault| self.audit_refusal(fault))?;
        self.require_listed_bearer()
    }

    /// Fails if the client's token from an issuer has expired, or cannot be verified now. Such a
    /// client may still make the calls that need no permission.
    pub fn check_lapse(&self) -> Result<(), Fault> {
        self.call.credential.as_ref().and_then(|it| it.lapse()).cloned().map_or(Ok(()), Err)
    }

    /// Fails if the bearer token that opened the call has since been revoked, and writes that to
    /// the audit log. It checks the token itself, because the principal may have a new token by
    /// now.
    fn require_listed_bearer(&self) -> Result<(), Problem> {
        let Some(rules) = self.rules.as_ref().filter(|_| self.call.bearer.is_some()) else {
            return Ok(());
        };
        self.check_bearer(&rules.get()).map_err(|refusal| self.audit_refusal(refusal).into())
    }

    fn check_bearer(&self, rules: &Rules) -> Result<(), AccessRefusal> {
        let CallInfo { principal, bearer, .. } = &self.call;
        if bearer.is_some_and(|bearer| rules.owner_of(&bearer) != Some(principal)) {
            let why = "the server's access file no longer lists it".to_owned();
            return Err(AccessRefusal::NotAuthenticated { why });
        }
        Ok(())
    }

    /// Checks a permission, and writes a refusal to the audit log.
    pub fn require(&self, permission: Permission, scope: Scope<'_>) -> Result<(), Problem> {
        self.check(permission, scope).map_err(|refusal| self.audit_refusal(refusal))
    }

    /// Whether the client has a permission. Used to filter responses, so a denial is not audited.
    pub fn may(&self, permission: Permission, resource: &str) -> bool {
        self.check(permission, Scope::Resource(resource)).is_ok()
    }

    /// Whether the client may see which principals use a resource. Checks `inspect` again, because
    /// the rules may have changed since the request was authorised.
    pub fn may_see_principals(&self, resource: &str) -> bool {
        self.may(Permission::Force, resource) && self.may(Permission::Inspect, resource)
    }

    /// The resource patterns of the rules that give the client this permission. `None` without an
    /// access file.
    pub fn resources_with(&self, permission: Permission) -> Option<Vec<String>> {
        Some(self.rules.as_ref()?.get().resources_of(&self.call.principal, permission))
    }

    fn check(&self, permission: Permission, scope: Scope<'_>) -> Result<(), Problem> {
        let Some(rules) = self.rules.as_ref().map(Reloadable::get) else { return Ok(()) };
        self.check_bearer(&rules)?;
        let principal = &self.call.principal;
        // An unverified token has no principal, so no rule can deny it for good.
        let is_unverified = self.call.credential.is_some() && *principal == Principal::ANONYMOUS;
        if is_unverified || rules.matching_rule(principal, permission, scope).is_some() {
            return Ok(self.check_lapse()?);
        }
        // Truncates the name, because it is not validated yet and can be as long as a message.
        let resource = match scope {
            Scope::AnyResource | Scope::AnyPermission => ANY_RESOURCE.to_owned(),
            _ => scope.name().chars().take(RESOURCE_NAME_BYTES_MAX).collect(),
        };
        let permission = match (permission, scope) {
            (Permission::Inspect, Scope::AnyPermission) => "use".to_owned(),
            _ => permission.to_string(),
        };
        let principal = principal.to_string();
        Err(AccessRefusal::NotAllowed { principal, permission, resource }.into())
    }

    /// Logs a refused request to the audit log, subject to rate limiting. Returns `reason`.
    pub fn audit_refusal<E: Display>(&self, reason: E) -> E {
        let (principal, address) = self.identity();
        tracing::info!(target: "audit", %principal, address, %reason, "refused a request");
        reason
    }

    /// The principal and the address of the client, for an audit line.
    pub fn identity(&self) -> (impl Display, impl tracing::Value) {
        (&self.call.principal, self.call.address.map(tracing::field::display))
    }

    /// Takes a permit for `count` items from a quota.
    ///
    /// # Errors
    /// See [`Quota::take`].
    pub fn take(&self, quota: &Quota, count: usize) -> Result<QuotaPermit, Fault> {
        quota.take(self.source().caller, self.call.is_protected(), count)
    }

    /// Waits until the access rules have changed, or the client's token has lapsed. Cancel safe.
    pub async fn rules_changed(&mut self) {
        let Some(rules) = &mut self.rules else { return std::future::pending().await };
        let Some(credential) = self.call.credential.as_ref().filter(|_| !self.knows_lapse) else {
            return rules.changed().await;
        };
        tokio::select! {
            biased;
            () = credential.lapsed() => self.knows_lapse = true,
            () = rules.changed() => {}
        }
    }
}
