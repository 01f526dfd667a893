//! Checks the issuers of tokens, and the quotas of prefixes.

use std::collections::BTreeMap;

use bytesize::ByteSize;
use leasehold_api::pb::admin::v1::IssuerKeys;
use leasehold_api::pb::store::v1::PrefixUsage;

use super::Checks;
use super::Severity::Warning;
use crate::inspector::history::rounded;

impl Checks<'_> {
    pub(super) fn check_issuers(&mut self) {
        for server in self.responding_servers() {
            let failed = server.answer.issuers.iter().filter(|it| !it.error.is_empty());
            for IssuerKeys { name, age_ms, error } in failed {
                let effect = match age_ms {
                    Some(age_ms) => format!("uses those from {} ago", rounded(*age_ms)),
                    None => "accepts none of its tokens".to_owned(),
                };
                let problem = format!(
                    "{} cannot fetch the keys of the issuer {name}, and {effect}: {error}",
                    server.name
                );
                let remedy = "check the issuer, and its section in the access file. Holders keep \
                    their leases meanwhile";
                self.add(Warning, "ISSUER_KEYS", [&server.name, &problem, remedy]);
            }
        }
    }

    pub(super) fn check_quotas(&mut self) {
        let full = self.responding_servers().flat_map(|server| &server.answer.full_prefixes);
        for usage in BTreeMap::from_iter(full.map(|it| (&it.prefix, it))).into_values() {
            let PrefixUsage { prefix, bytes, quota_bytes, is_default_quota } = usage;
            let (bytes, quota) = (ByteSize(*bytes), ByteSize(*quota_bytes));
            let which = if *is_default_quota { "default quota" } else { "quota" };
            let problem =
                format!("{prefix:?} has {bytes} in the store, and its {which} is {quota}");
            let remedy = "delete some of its data, or set a larger [[quota]] in the store's access \
                file. `leasehold data usage` shows all prefixes";
            self.add(Warning, "NEAR_QUOTA", ["", &problem, remedy]);
        }
    }
}
