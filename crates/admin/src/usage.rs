//! Adds up the stored bytes of a store's prefixes.

use std::collections::BTreeMap;

use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_client::StoreClient;
use leasehold_client::internal::next_page;

use crate::error::Error;
use crate::handle::Admin;
use crate::store::call_any_store;

pub use pb::PrefixUsage;

/// The stored bytes under a prefix.
#[derive(Clone, Debug)]
pub struct Usage {
    /// The prefixes within it, in order.
    pub prefixes: Vec<PrefixUsage>,
    /// The bytes of all its resources.
    pub bytes: u64,
}

impl Admin {
    /// Scans the keys under a prefix. Needs the `inspect` permission for it.
    pub async fn usage(&self, store: &StoreClient, prefix: &str) -> Result<Usage, Error> {
        let mut request = pb::UsageRequest { prefix: prefix.to_owned(), page_token: String::new() };
        let (mut prefixes, mut bytes, mut progress) = (BTreeMap::new(), 0, self.progress());
        loop {
            let call = |mut to: StoreAdminServiceClient<_>, it| async move { to.usage(it).await };
            let page = call_any_store(store, request.clone(), call).await?;
            bytes += page.bytes;
            for mut usage in page.prefixes {
                usage.bytes += prefixes.get(&usage.prefix).map_or(0, |it: &PrefixUsage| it.bytes);
                prefixes.insert(usage.prefix.clone(), usage);
            }
            if !next_page(&mut request.page_token, page.next_page_token)? {
                return Ok(Usage { prefixes: prefixes.into_values().collect(), bytes });
            }
            progress.report(format!("{} MiB counted", bytes >> 20));
        }
    }
}
