//! Reports the stored bytes of prefixes, and their quotas.

use std::collections::BTreeMap;

use leasehold_access::rpcs::{self, Rpc};
use leasehold_access::{Permission, Quota};
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::{PREFIX_BYTES_MAX, Problem, checked_prefix};
use leasehold_host::Context;
use leasehold_types::{BadField, ResourceName};

use super::{Answer, Call, Operation, Pipeline};
use crate::rules::end_of;

/// Separates the resource and the key in a page token. No name contains it.
const SEPARATOR: char = '\n';

impl Pipeline {
    /// The quotas of a resource, by the current access file.
    pub(super) fn quotas_of<'a>(&self, resource: &'a str) -> Vec<Quota<'a>> {
        self.protection.rules.as_ref().map_or_else(Vec::new, |it| it.get().quotas_of(resource))
    }

    fn usage(&self, quota: &Quota<'_>, bytes: u64) -> pb::PrefixUsage {
        let limit = self.meter.limit_of(quota);
        pb::PrefixUsage {
            prefix: quota.prefix.to_owned(),
            bytes,
            quota_bytes: limit.unwrap_or(0),
            is_default_quota: limit.is_some() && quota.bytes.is_none(),
        }
    }

    /// The prefixes that the client may see, and that use four fifths of their quota.
    pub(super) async fn full_prefixes(&self, context: &Context) -> Vec<pb::PrefixUsage> {
        let is_full =
            |it: &pb::PrefixUsage| it.quota_bytes > 0 && it.bytes >= it.quota_bytes / 5 * 4;
        let (is_admin, mut full) = (context.may(Permission::Admin, ""), Vec::new());
        for (prefix, bound) in self.meter.bounds() {
            let quota = self.quotas_of(&prefix).pop().filter(|it| it.prefix == prefix);
            let Some(usage) = quota.map(|it| self.usage(&it, bound)).filter(is_full) else {
                continue;
            };
            if is_admin || context.may(Permission::Inspect, &prefix) {
                let (meter, source) = (self.meter.clone(), context.source());
                let exact =
                    self.run_on_engine(async move { meter.bytes_of(source, &prefix).await });
                // The upper bound stands in if the database is slow or down, which is reported too.
                full.push(async move {
                    pb::PrefixUsage {
                        bytes: exact.await.and_then(Result::ok).unwrap_or(bound),
                        ..usage
                    }
                });
            }
        }
        let mut full = futures_util::future::join_all(full).await;
        full.retain(is_full);
        full.sort_by(|one, other| one.prefix.cmp(&other.prefix));
        full
    }
}

/// A validated Usage call.
pub(crate) struct Usage {
    prefix: String,
    after: (String, String),
}

impl Call for pb::UsageRequest {
    const RPC: Rpc = rpcs::STORE_USAGE;
    type Operation = Usage;
    type Response = pb::UsageResponse;

    fn authorize(&self, context: &Context) -> Result<(), Problem> {
        context.authorize(&Self::RPC, &self.prefix)
    }

    fn check(self) -> Result<Usage, BadField> {
        let prefix = checked_prefix(self.prefix, PREFIX_BYTES_MAX)?;
        let is_valid = |name: &str, key: &str| {
            name.starts_with(&prefix) && ResourceName::new(name).is_ok() && !key.contains('\0')
        };
        let after = match self.page_token.split_once(SEPARATOR) {
            None if self.page_token.is_empty() => (prefix.clone(), String::new()),
            Some((name, key)) if is_valid(name, key) => (name.to_owned(), key.to_owned()),
            _ => {
                let allowed = "`next_page_token` of the previous response";
                return Err(BadField::new("page_token", "a different value", allowed));
            }
        };
        Ok(Usage { prefix, after })
    }

    fn encode(answer: Answer<Self>, _: &Context) -> Self::Response {
        answer
    }
}

impl Operation for Usage {
    type Answer = pb::UsageResponse;

    async fn run(self, pipeline: &Pipeline, context: &Context) -> Result<Self::Answer, Problem> {
        let Self { prefix, after } = self;
        let permit = context.call.acquire_response_permit(&pipeline.reads).await?;
        context.call.keep_until_answered(permit);
        let sizes = pipeline.store.engine.sizes(context.source(), after, end_of(&prefix)).await?;
        let mut prefixes = BTreeMap::new();
        // The prefix itself appears with its quota, even if it has no data.
        let all = sizes.resources.iter().map(|(name, bytes)| (name, *bytes)).chain([(&prefix, 0)]);
        for (position, (name, bytes)) in all.enumerate() {
            let mut quotas = pipeline.quotas_of(name);
            quotas.retain(|quota| quota.prefix.starts_with(&prefix));
            for quota in &quotas {
                prefixes.entry(quota.prefix).or_insert_with(|| pipeline.usage(quota, 0)).bytes +=
                    bytes;
            }
            if let Some(at) = name[prefix.len()..].find('/').filter(|_| quotas.is_empty()) {
                let part = &name[..=prefix.len() + at];
                let unlimited =
                    || pb::PrefixUsage { prefix: part.to_owned(), ..Default::default() };
                prefixes.entry(part).or_insert_with(unlimited).bytes += bytes;
            }
            if position % 1_024 == 1_023 {
                tokio::task::yield_now().await;
            }
        }
        let next = sizes.next.as_ref().map(|(resource, key)| format!("{resource}{SEPARATOR}{key}"));
        Ok(pb::UsageResponse {
            prefixes: prefixes.into_values().collect(),
            bytes: sizes.resources.iter().map(|(_, bytes)| bytes).sum(),
            next_page_token: next.unwrap_or_default(),
        })
    }
}
