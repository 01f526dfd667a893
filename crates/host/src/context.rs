//! The context of a request, in both daemons and on every transport.

use std::fmt::Display;
use std::net::IpAddr;

use leasehold_access::rpcs::{Needs, Rpc};
use leasehold_access::{Principal, Right, Rules, Scope};
use leasehold_limits::{Quota, QuotaPermit};
use leasehold_net::Reloaded;
use leasehold_types::{AccessRefusal, Caller, Fault, RESOURCE_NAME_BYTES_MAX, Source};

use crate::accept::call::CallInfo;

/// Who calls, from where, and what the client may do. All requests of a stream share one context.
#[derive(Clone, Debug)]
pub struct Context {
    /// The client and its connection.
    pub call: CallInfo,
    /// The id of the cluster that the client expects, if a header of the call names one.
    pub expected_cluster: Option<String>,
    pub(crate) rules: Option<Reloaded<Rules>>,
}

impl Context {
    /// The caller and its connection, for fair queues.
    pub fn source(&self) -> Source {
        self.call.source
    }

    /// The client that limits count for.
    pub fn caller(&self) -> Caller {
        self.call.source.caller
    }

    /// The client as people know it: its principal and its address.
    pub fn client(&self) -> (&Principal, Option<IpAddr>) {
        (&self.call.principal, self.call.address)
    }

    /// Checks the right that a call needs, and writes a refusal to the audit. `name` is the
    /// resource or the prefix in the request, or empty.
    pub fn authorize(&self, rpc: &Rpc, name: &str) -> Result<(), AccessRefusal> {
        match rpc.needs {
            Needs::Resource(right) => self.require(right, Scope::Resource(name)),
            Needs::Prefix(right) => self.require(right, Scope::Prefix(name)),
            Needs::OfClaim(right) => self.require(right, Scope::Somewhere),
            Needs::Server(right) => self.require(right, Scope::Server),
            Needs::AnyRight => self.require(Right::Inspect, Scope::Anything),
            Needs::Nothing(_) => self.authenticate(),
        }
    }

    /// Fails if the bearer token that opened the call was revoked since, and writes that to the
    /// audit. Its name may belong to another token now.
    pub fn authenticate(&self) -> Result<(), AccessRefusal> {
        let Some(rules) = self.rules.as_ref().filter(|_| self.call.bearer.is_some()) else {
            return Ok(());
        };
        self.check_bearer(&rules.get()).map_err(|refusal| self.audit_refusal(refusal))
    }

    fn check_bearer(&self, rules: &Rules) -> Result<(), AccessRefusal> {
        let CallInfo { principal, bearer, .. } = &self.call;
        if bearer.is_some_and(|bearer| rules.owner_of(&bearer) != Some(principal)) {
            let why = "the server's access file does not have it any more".to_owned();
            return Err(AccessRefusal::NotAuthenticated { why });
        }
        Ok(())
    }

    /// Checks a right, and writes a refusal to the audit.
    pub fn require(&self, right: Right, scope: Scope<'_>) -> Result<(), AccessRefusal> {
        self.check(right, scope).map_err(|refusal| self.audit_refusal(refusal))
    }

    /// Whether the client has a right that decides how much an answer shows.
    pub fn may(&self, right: Right, resource: &str) -> bool {
        self.check(right, Scope::Resource(resource)).is_ok()
    }

    /// The resources of the rules that give the client this right. `None` without an access file.
    pub fn resources_with(&self, right: Right) -> Option<Vec<String>> {
        Some(self.rules.as_ref()?.get().resources_of(&self.call.principal, right))
    }

    fn check(&self, right: Right, scope: Scope<'_>) -> Result<(), AccessRefusal> {
        let Some(rules) = self.rules.as_ref().map(Reloaded::get) else { return Ok(()) };
        self.check_bearer(&rules)?;
        let principal = &self.call.principal;
        if rules.deciding(principal, right, scope).is_some() {
            return Ok(());
        }
        // The name was not checked yet, and can be as long as a message.
        let resource = scope.name().chars().take(RESOURCE_NAME_BYTES_MAX).collect();
        let (principal, right) = (principal.to_string(), right.to_string());
        Err(AccessRefusal::NotAllowed { principal, right, resource })
    }

    /// Writes a line for the audit: a request was refused. If there are many such lines, they are
    /// counted. Returns `reason`.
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
    /// Those of [`Quota::take`].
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
