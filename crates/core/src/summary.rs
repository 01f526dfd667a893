//! The part of the state that a backup keeps.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;

use leasehold_types::{FencingToken, Holder, ResourceName};

use crate::bytes::FrozenState;
use crate::settings::Settings;

/// The state that a new cluster needs to replace a lost one. The leases are not part of it, because
/// after the backup they may have ended, and other clients may hold their resources now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The cluster's settings.
    pub settings: Settings,
    /// The token of the next grant. Every token issued so far is smaller.
    pub next_token: FencingToken,
    /// How many tokens were skipped since the last grant.
    pub skipped_tokens: u64,
    /// The remaining grace period in ms, if this cluster itself replaced a lost one.
    pub grace_period_ms: u64,
    /// Number of claims that count against `claims_max`: waiting, held or in lock-delay.
    pub claims: u64,
    /// The claims with the longest ttls, the longest first.
    pub longest: Vec<LongLease>,
}

/// A claim with a long ttl or lock-delay. Its client may keep working long after the cluster was
/// lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LongLease {
    /// The resource.
    pub resource: ResourceName,
    /// The client that holds the resource or waits for it.
    pub holder: Holder,
    /// The ttl of its lease plus its lock-delay, in ms.
    pub lasts_ms: u64,
}

impl FrozenState {
    /// Summarises the state for a backup. Reads every claim, so call it on another thread.
    /// `longest_max` limits [`Summary::longest`].
    pub fn summary(&self, longest_max: usize) -> Summary {
        let mut longest = BTreeMap::new();
        for (_, claim) in self.claims.iter() {
            let lasts_ms = claim.ttl.as_ms() + claim.longest_lock_delay_ms();
            longest.insert((Reverse(lasts_ms), claim.age), claim);
            if longest.len() > longest_max {
                longest.pop_last();
            }
        }
        let longest = longest.into_iter().map(|((Reverse(lasts_ms), _), claim)| LongLease {
            resource: claim.resource.clone(),
            holder: claim.holder.clone(),
            lasts_ms,
        });
        Summary {
            settings: self.settings.clone(),
            next_token: self.counters.next_token,
            skipped_tokens: self.counters.next_token.get() - 1 - self.counters.last_token,
            grace_period_ms: self.counters.grace_period_end.since_ms(self.counters.now),
            claims: self.claims.len() as u64,
            longest: longest.collect(),
        }
    }
}
