//! Permissions and their scopes.

use std::fmt;

use leasehold_types::rule_covers;
use serde::{Deserialize, Serialize};

/// Something that a client may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Permission {
    /// Claim a resource.
    Hold,
    /// See who holds a resource, and watch its events.
    Inspect,
    /// Read the data that a store keeps for a resource.
    Read,
    /// Write a resource's data, and present tokens to the store.
    Write,
    /// End the lease of another client.
    Force,
    /// Back up the cluster and the store, and so read every value.
    Backup,
    /// Prune the store's marks under a prefix. A wrong floor can lock out the prefix's holders.
    Prune,
    /// Act as a store of the cluster: check tokens, and fetch the key for proofs.
    Store,
    /// Change the cluster or the store as a whole.
    Admin,
}

impl Permission {
    /// All permissions.
    pub const ALL: [Self; 9] = [
        Self::Hold,
        Self::Inspect,
        Self::Read,
        Self::Write,
        Self::Force,
        Self::Backup,
        Self::Prune,
        Self::Store,
        Self::Admin,
    ];

    /// The permission's name in the access file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Hold => "hold",
            Self::Inspect => "inspect",
            Self::Read => "read",
            Self::Write => "write",
            Self::Force => "force",
            Self::Backup => "backup",
            Self::Prune => "prune",
            Self::Store => "store",
            Self::Admin => "admin",
        }
    }

    /// Whether a rule with this permission for `resources` also gives the permission `other`.
    pub(crate) fn includes(self, other: Self, resources: &str) -> bool {
        match (self, other) {
            (Self::Admin, Self::Backup | Self::Prune | Self::Store) => resources.is_empty(),
            // A prune lists the live leases, because its floor must stay below their tokens.
            (Self::Prune, Self::Inspect) => true,
            _ => self == other,
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The resources that a request applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope<'a> {
    /// One resource.
    Resource(&'a str),
    /// All resources whose names start with this text.
    Prefix(&'a str),
    /// At least one resource.
    AnyResource,
    /// The server as a whole.
    Server,
    /// Any resource with any permission: every rule that matches the principal allows the call.
    AnyPermission,
}

impl Scope<'_> {
    /// The resource name or prefix. Empty if the scope has neither.
    pub const fn name(&self) -> &str {
        match self {
            Self::Resource(name) | Self::Prefix(name) => name,
            Self::AnyResource | Self::Server | Self::AnyPermission => "",
        }
    }

    /// Whether a rule for `resources` covers this scope.
    pub(crate) fn is_within(&self, resources: &str) -> bool {
        let is_prefix = resources.is_empty() || resources.ends_with('/');
        match self {
            Self::Resource(name) => rule_covers(resources, name),
            Self::Prefix(prefix) => is_prefix && prefix.starts_with(resources),
            Self::Server => resources.is_empty(),
            Self::AnyResource | Self::AnyPermission => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Scope::{AnyPermission, Prefix, Resource, Server};

    #[test]
    fn a_rule_matches_an_exact_name_a_prefix_or_all_resources() {
        for (scope, resources, is_within) in [
            (Resource("billing/a"), "billing/", true),
            (Resource("billing/a"), "billing", false),
            (Resource("billing"), "billing", true),
            (Resource("billing"), "billing/", false),
            (Resource("billing2"), "billing", false),
            (Resource("billing#2"), "billing", true),
            (Resource("billing"), "billing#2", false),
            (Resource("billing#a"), "billing", false),
            (Resource("billing#"), "billing", false),
            (Resource("billing2#2"), "billing", false),
            (Resource("billing#2#2"), "billing", false),
            (Resource("billing#21"), "billing#2", false),
            (Resource("x/billing/a"), "billing/", false),
            (Resource("billing/a/b"), "billing/a", false),
            (Prefix("x/billing/"), "billing/", false),
            (Resource("x"), "", true),
            (Prefix("billing/"), "billing/", true),
            (Prefix("billing/a"), "billing/", true),
            (Prefix("billing"), "billing/", false),
            (Prefix("bill"), "billing/", false),
            (Prefix("billing"), "billing", false),
            (Prefix(""), "billing/", false),
            (Prefix(""), "", true),
            (Server, "billing/", false),
            (Server, "", true),
            (AnyPermission, "billing", true),
        ] {
            assert_eq!(scope.is_within(resources), is_within, "{scope:?} in {resources:?}");
        }
    }
}
