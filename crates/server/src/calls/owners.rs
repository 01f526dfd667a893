//! The field `principal` of List and History, which selects claims by their owner.

use leasehold_access::{Pattern, Permission, Scope};
use leasehold_api::Problem;
use leasehold_host::Context;
use leasehold_raft::Node;
use leasehold_types::{BadField, Fault, ResourceName};

/// The owners whose claims a request asks for.
#[derive(Clone)]
pub(crate) struct Owners(Pattern);

impl Owners {
    /// `None` for an empty field. The client must be allowed to see the principals in `scope`.
    pub(crate) fn parse(
        context: &Context,
        scope: Scope<'_>,
        principal: &str,
    ) -> Result<Option<Self>, Problem> {
        if principal.is_empty() {
            return Ok(None);
        }
        context.require(Permission::Force, scope)?;
        let pattern = Pattern::new(principal)?;
        if pattern.is_group() {
            let allowed = "a principal, because a claim does not record the groups of its owner";
            return Err(BadField::new("principal", "a group", allowed).into());
        }
        Ok(Some(Self(pattern)))
    }

    /// `name` is empty for an anonymous owner. Unlike in a rule, `*` includes that one.
    pub(crate) fn include(&self, name: &str) -> bool {
        self.0.as_str() == "*" || self.0.matches_name(name)
    }

    /// The first `limit` resources under `prefix` on which these owners have a claim.
    pub(crate) async fn resources(
        &self,
        node: &Node,
        prefix: &str,
        limit: usize,
    ) -> Result<Vec<ResourceName>, Fault> {
        let (mut names, mut start) = (Vec::new(), None);
        loop {
            let (owners, prefix) = (self.clone(), prefix.to_owned());
            let page = node.query(move |state| {
                state.list_claims(&prefix, |it| owners.include(it.as_str()), start.as_ref(), limit)
            });
            let (claims, next) = page.await?;
            names.extend(claims.into_iter().map(|(view, _)| view.resource));
            names.dedup();
            if next.is_none() || names.len() >= limit {
                names.truncate(limit);
                return Ok(names);
            }
            start = next;
        }
    }
}
