//! The context of a request, in both daemons and on every transport.

use std::fmt::Display;
use std::net::IpAddr;

use leasehold_access::rpcs::{Needs, Rpc};
use leasehold_access::{Permission, Principal, Rules, Scope};
use leasehold_limits::{Quota, QuotaPermit};
use leasehold_net::Reloadable;
use leasehold_types::{AccessRefusal, Caller, Fault, RESOURCE_NAME_BYTES_MAX, Source};

use crate::accept::call::CallInfo;

/// A client's identity, address and permissions. All requests of a stream share one context.
#[derive(Clone, Debug)]
pub struct Context {
    /// The client and its connection.
    pub call: CallInfo,
    /// The cluster id that the client expects, if it sent the header.
    pub expected_cluster: Option<String>,
    pub(crate) rules: Option<Reloadable<Rules>>,
}

impl Context {
    /// The caller and its connection, for fair queues.
    pub fn source(&self) -> Source {
        self.call.source
    }

    /// The caller that limits are charged to.
    pub fn caller(&self) -> Caller {
        self.call.source.caller
    }

    /// The client's principal and address, for display.
    pub fn client(&self) -> (&Principal, Option<IpAddr>) {
        (&self.call.principal, self.call.address)
    }

    /// Checks the permission that a call needs, and writes a refusal to the audit log. `name` is
    /// the resource or the prefix in the request, or empty.
    pub fn authorize(&self, rpc: &Rpc, name: &str) -> Result<(), AccessRefusal> {
        match rpc.needs {
            Needs::Resource(permission) => self.require(permission, Scope::Resource(name)),
            Needs::Prefix(permission) => self.require(permission, Scope::Prefix(name)),
            Needs::OfClaim(permission) => self.require(permission, Scope::AnyResource),
            Needs::Server(permission) => self.require(permission, Scope::Server),
            Needs::AnyPermission => self.require(Permission::Inspect, Scope::AnyPermission),
            Needs::Nothing(_) => self.authenticate(),
        }
    }

    /// Fails if the bearer token that opened the call has since been revoked, and writes that to
    /// the audit log. It checks the token itself, because the principal may have a new token by
    /// now.
    pub fn authenticate(&self) -> Result<(), AccessRefusal> {
        let Some(rules) = self.rules.as_ref().filter(|_| self.call.bearer.is_some()) else {
            return Ok(());
        };
        self.check_bearer(&rules.get()).map_err(|refusal| self.audit_refusal(refusal))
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
    pub fn require(&self, permission: Permission, scope: Scope<'_>) -> Result<(), AccessRefusal> {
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

    fn check(&self, permission: Permission, scope: Scope<'_>) -> Result<(), AccessRefusal> {
        let Some(rules) = self.rules.as_ref().map(Reloadable::get) else { return Ok(()) };
        self.check_bearer(&rules)?;
        let principal = &self.call.principal;
        if rules.matching_rule(principal, permission, scope).is_some() {
            return Ok(());
        }
        // Truncates the name, because it is not validated yet and can be as long as a message.
        let resource = scope.name().chars().take(RESOURCE_NAME_BYTES_MAX).collect();
        let (principal, permission) = (principal.to_string(), permission.to_string());
        Err(AccessRefusal::NotAllowed { principal, permission, resource })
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
        quota.take(self.caller(), self.call.is_protected(), count)
    }

    /// Waits until the access rules have changed. Cancel safe.
    pub async fn rules_changed(&mut self) {
        match &mut self.rules {
            Some(rules) => rules.changed().await,
            None => std::future::pending().await,
        }
    }
}
