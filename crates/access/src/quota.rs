//! The sections `[[quota]]` of the access file: how many bytes a prefix may have in a store.

use bytesize::ByteSize;
use leasehold_types::BadField;
use serde::Deserialize;

use crate::namespace::{Template, check_braces};

/// A limit on the stored bytes of the resources that a prefix or a name covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota<'a> {
    /// The prefix or the name, as in the `resources` of a rule.
    pub prefix: &'a str,
    /// `None` stands for the store's default.
    pub bytes: Option<u64>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawQuota {
    pub(crate) prefix: String,
    bytes: toml::Value,
}

impl RawQuota {
    /// `in_rules` says whether a rule has this prefix or name.
    pub(crate) fn checked(&self, in_rules: bool) -> Result<(Template, u64), BadField> {
        let Self { prefix, bytes } = self;
        if !(prefix.is_empty() || prefix.ends_with('/') || in_rules) {
            let allowed = "a prefix that ends with `/`, or the name of a resource in a rule";
            return Err(BadField::new("prefix", format!("{prefix:?}"), allowed));
        }
        if !in_rules {
            check_braces("prefix", prefix)?;
        }
        let size = match bytes {
            toml::Value::String(text) => text.parse::<ByteSize>().ok().map(|it| it.as_u64()),
            other => other.as_integer().and_then(|it| it.try_into().ok()),
        };
        let allowed = "a size above 0, such as \"500MiB\" or \"10GiB\"";
        let size = size.filter(|it| *it > 0);
        let size = size.ok_or_else(|| BadField::new("bytes", bytes.to_string(), allowed))?;
        Ok((Template::of_resource("prefix", prefix)?, size))
    }
}

/// The quotas of a resource, the shortest prefix first. `teams` are the resource patterns of the
/// rules that allow writes. The longest one that covers the resource has the default quota, unless
/// `quotas` has its prefix.
pub(crate) fn quotas_of<'a, 'b>(
    resource: &'a str,
    quotas: &[(Template, u64)],
    teams: impl Iterator<Item = &'b Template>,
) -> Vec<Quota<'a>> {
    let quotas = quotas.iter().filter_map(|(template, bytes)| {
        let (prefix, label) = template.cover(resource)?;
        Some((prefix, label.len(), Some(*bytes)))
    });
    let teams = teams.filter_map(|it| Some(it.cover(resource)?.0)).filter(|it| !it.is_empty());
    let default = teams.max().map(|prefix| (prefix, usize::MAX, None));
    // For one prefix, a literal quota precedes one with a placeholder, and that the default.
    let mut all = Vec::from_iter(quotas.chain(default));
    all.sort_unstable();
    all.dedup_by_key(|it| it.0);
    all.into_iter().map(|(prefix, _, bytes)| Quota { prefix, bytes }).collect()
}
