//! [`Grant`]: a fencing token that can be passed to another process.

use std::ffi::OsString;

use leasehold_types::{
    BadField, FencingToken, GrantProof, LeaseKind, resource_of_slot, trim_input,
};

use crate::config::{env_var, required_env_var};

/// A fencing token with the metadata that a store needs to verify it. With
/// [`StoreClient::fenced_by`](crate::StoreClient::fenced_by), a process can write under another
/// process's lease. A grant cannot renew, check or end that lease.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Grant {
    /// The name under which storage compares tokens: the resource, or `jobs/pool#3` for a slot.
    pub fenced_as: String,
    /// The fencing token.
    pub token: FencingToken,
    /// The cluster that issued the token. If empty, the store client's configured id is used.
    pub cluster_id: String,
    /// The proof of the grant. Without it, the store asks the cluster, and accepts only a live
    /// lease of the caller's principal.
    pub proof: Option<GrantProof>,
    /// Whether the lease is shared, and so allows only reads.
    pub is_shared: bool,
}

impl Grant {
    /// Creates the grant of an exclusive lease or a slot, without a cluster id or a proof. Set the
    /// other fields afterwards.
    pub fn new(fenced_as: impl Into<String>, token: FencingToken) -> Self {
        let fenced_as = fenced_as.into();
        Self { fenced_as, token, cluster_id: String::new(), proof: None, is_shared: false }
    }

    /// Reads the grant that `leasehold lock` passes to its child process. Requires only
    /// `LEASEHOLD_RESOURCE` and `LEASEHOLD_TOKEN`, because scripts set these two after `leasehold
    /// acquire`.
    ///
    /// # Errors
    /// [`BadField`] if either variable is unset, or the name, the token or `LEASEHOLD_PROOF` is
    /// malformed.
    pub fn from_env() -> Result<Self, BadField> {
        let remedy = "a value; run this program under `leasehold lock`";
        let resource = name_var("LEASEHOLD_RESOURCE")?;
        let resource = resource.ok_or(BadField::new("LEASEHOLD_RESOURCE", "nothing", remedy))?;
        let text = required_env_var("LEASEHOLD_TOKEN", remedy)?;
        // The value is not shown, because it may be a bearer token.
        let bad = || BadField::new("LEASEHOLD_TOKEN", "***", "a fencing token: a number from 1");
        // If `LEASEHOLD_FENCED_AS` is for another resource, it comes from an outer `leasehold
        // lock`.
        let is_own = |name: &String| resource_of_slot(name).unwrap_or(name) == resource;
        let fenced_as = name_var("LEASEHOLD_FENCED_AS")?.filter(is_own);
        let kind = fenced_as.as_ref().and(env_var("LEASEHOLD_KIND"));
        Ok(Self {
            token: token_from_text(&text).ok_or_else(bad)?,
            fenced_as: fenced_as.unwrap_or(resource),
            cluster_id: env_var("LEASEHOLD_CLUSTER_ID").unwrap_or_default(),
            proof: env_var("LEASEHOLD_PROOF").map(|hex| hex.parse()).transpose()?,
            is_shared: kind.is_some_and(|kind| kind == LeaseKind::Shared.name()),
        })
    }

    /// The grants of all `leasehold lock` processes that enclose this one, the innermost first.
    pub(crate) fn inherited() -> Vec<Self> {
        let Ok(innermost) = Self::from_env() else { return Vec::new() };
        // The items are `SESSION:REQUEST_ID:TOKEN:KIND:PROOF:FENCED_AS`.
        let parse = |item: &str| {
            let [_, _, token, kind, proof, fenced_as] = Vec::from_iter(item.splitn(6, ':'))[..]
            else {
                return None;
            };
            Some(Self {
                fenced_as: fenced_as.to_owned(),
                token: FencingToken::new(token.parse().ok()?)?,
                cluster_id: innermost.cluster_id.clone(),
                proof: proof.parse().ok(),
                is_shared: kind == LeaseKind::Shared.name(),
            })
        };
        let enclosing = std::env::var("LEASEHOLD_ENCLOSING").unwrap_or_default();
        std::iter::once(innermost.clone()).chain(enclosing.rsplit('\t').filter_map(parse)).collect()
    }
}

/// A fencing token as a person or a script writes it: decimal digits, without a sign.
pub fn token_from_text(text: &str) -> Option<FencingToken> {
    let digits =
        Some(trim_input(text)).filter(|it| it.bytes().all(|byte| byte.is_ascii_digit()))?;
    FencingToken::new(digits.parse().ok()?)
}

/// A variable with the name of a resource, byte for byte. `None` if it is empty.
fn name_var(name: &'static str) -> Result<Option<String>, BadField> {
    let value = std::env::var_os(name).filter(|it| !it.is_empty()).map(OsString::into_string);
    value.transpose().map_err(|bytes| BadField::new(name, format!("{bytes:?}"), "UTF-8"))
}
