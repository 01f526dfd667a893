//! Chooses the floor of a prune from the live leases, in memory that does not grow with their number.

use std::collections::{BTreeMap, BinaryHeap};

use leasehold_client::internal::page_of_resources;
use leasehold_client::{Error as RequestError, ResourceStatus};
use leasehold_types::{ClaimAnswer, ClaimState, check_prune_prefix};
use serde::Serialize;

use crate::error::Error;
use crate::handle::Admin;

/// The live lease whose token is the floor of a prune.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct OldestLease {
    /// The lease's resource.
    pub resource: String,
    /// The lease's holder.
    pub holder: String,
}

/// The result of [`Admin::live_leases`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveLeases {
    /// The cluster that has granted the leases.
    pub cluster_id: String,
    /// The highest floor that refuses no live lease, except those of the `exempt` resources.
    pub floor: u64,
    /// The lease that keeps the floor below the cluster's next token.
    pub oldest_lease: Option<OldestLease>,
    /// The resources that have a lease below the floor, each with its smallest token.
    pub exempt: BTreeMap<String, u64>,
}

impl Admin {
    /// Lists the live leases under `prefix`, and returns the highest floor from which at most
    /// `exempt_max` resources must be exempt.
    pub async fn live_leases(&self, prefix: &str, exempt_max: usize) -> Result<LiveLeases, Error> {
        check_prune_prefix(prefix)?;
        let admin = self.pinned_to_cluster().await?;
        Ok(admin.list_oldest(prefix, exempt_max).await?)
    }

    /// Like [`Self::live_leases`], for a client that is pinned to its cluster.
    pub(crate) async fn list_oldest(
        &self,
        prefix: &str,
        exempt_max: usize,
    ) -> Result<LiveLeases, RequestError> {
        let (client, mut page_token) = (self.client()?, String::new());
        let mut page = page_of_resources(&client, prefix, "", &mut page_token).await?;
        let mut oldest = Oldest::new(page.next_fencing_token, exempt_max);
        loop {
            oldest.extend(page.resources.into_iter().filter_map(oldest_lease));
            if page_token.is_empty() {
                break;
            }
            page = page_of_resources(&client, prefix, "", &mut page_token).await?;
        }
        let Oldest { floor, limited_by: oldest_lease, exempt, .. } = oldest;
        let exempt = exempt.into_iter().map(|(token, lease)| (lease.resource, token)).collect();
        Ok(LiveLeases { cluster_id: self.config.cluster_id.clone(), floor, oldest_lease, exempt })
    }
}

/// The first lease of a resource is its oldest, and has its smallest token.
fn oldest_lease(status: ResourceStatus) -> Option<(u64, OldestLease)> {
    let ClaimAnswer { state: ClaimState::Held { token }, resource, holder, .. } = status.lease?
    else {
        return None;
    };
    Some((token.get(), OldestLease { resource: resource.to_string(), holder: holder.to_string() }))
}

/// A bounded heap of the leases with the smallest tokens. Each lease that does not fit lowers the
/// floor to its token.
struct Oldest<L> {
    floor: u64,
    limited_by: Option<L>,
    exempt: BinaryHeap<(u64, L)>,
    exempt_max: usize,
}

impl<L: Ord> Oldest<L> {
    /// `next_token` must come from the first page, because a listing can miss a lease that was
    /// granted after that page.
    fn new(next_token: u64, exempt_max: usize) -> Self {
        Self { floor: next_token, limited_by: None, exempt: BinaryHeap::new(), exempt_max }
    }

    fn extend(&mut self, leases: impl IntoIterator<Item = (u64, L)>) {
        for (token, lease) in leases {
            if token < self.floor {
                self.exempt.push((token, lease));
            }
            if self.exempt.len() > self.exempt_max
                && let Some((token, lease)) = self.exempt.pop()
            {
                (self.floor, self.limited_by) = (token, Some(lease));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Oldest;

    #[test]
    fn the_prune_floor_is_the_oldest_live_token_but_at_most_the_next_token() {
        let floor = |leases: &[(u64, &'static str)]| {
            let mut oldest = Oldest::new(10, 0);
            oldest.extend(leases.iter().copied());
            (oldest.floor, oldest.limited_by)
        };
        assert_eq!(floor(&[(7, "a"), (5, "b"), (11, "c")]), (5, Some("b")));
        assert_eq!(floor(&[(11, "c")]), (10, None));
    }

    proptest! {
        #[test]
        fn exactly_the_leases_below_the_highest_possible_floor_are_exempt(
            tokens in proptest::sample::subsequence(Vec::from_iter(1..40_u64), 0..30).prop_shuffle(),
            exempt_max in 0..20_usize,
        ) {
            let mut oldest = Oldest::new(30, exempt_max);
            oldest.extend(tokens.iter().map(|token| (*token, ())));
            let mut sorted = Vec::from_iter(tokens.into_iter().filter(|token| *token < 30));
            sorted.sort_unstable();
            prop_assert_eq!(oldest.floor, sorted.get(exempt_max).copied().unwrap_or(30));
            sorted.truncate(exempt_max);
            let exempt = oldest.exempt.into_sorted_vec().into_iter().map(|(token, ())| token);
            prop_assert_eq!(Vec::from_iter(exempt), sorted);
        }
    }
}
