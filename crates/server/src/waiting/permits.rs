//! The permits of waiting calls. A claim keeps its permit between two polls. Otherwise a new waiter
//! could take it at the limit, and the older claim would expire because its polls are refused.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_host::Context;
use leasehold_limits::{Limit, Quota, QuotaPermit};
use leasehold_types::{Caller, Fault, RequestId};
use parking_lot::Mutex;
use tokio::time::Instant;

type Owner = (Caller, RequestId);

pub(crate) struct WaitingPermits {
    quota: Quota,
    kept: Mutex<Kept>,
}

/// The permits of finished polls. The quota bounds their number.
#[derive(Default)]
struct Kept {
    by_owner: BTreeMap<Owner, (Instant, QuotaPermit)>,
    by_expiry: BTreeSet<(Instant, Owner)>,
}

impl Kept {
    fn remove(&mut self, owner: Owner) -> Option<QuotaPermit> {
        let (until, permit) = self.by_owner.remove(&owner)?;
        self.by_expiry.remove(&(until, owner));
        Some(permit)
    }

    fn expire(&mut self, now: Instant) {
        while let Some(&(_, owner)) = self.by_expiry.first().filter(|(until, _)| *until <= now) {
            self.remove(owner);
        }
    }
}

impl WaitingPermits {
    pub(crate) fn new(quota: Quota) -> Self {
        Self { quota, kept: Mutex::default() }
    }

    /// Takes the permit of the claim's last poll, or else a new one.
    pub(crate) fn take(
        &self,
        now: Instant,
        context: &Context,
        request: RequestId,
    ) -> Result<QuotaPermit, Fault> {
        let mut kept = self.kept.lock();
        kept.expire(now);
        kept.remove((context.caller(), request)).map_or_else(|| context.take(&self.quota, 1), Ok)
    }

    /// Reserves the permit of a finished poll for the next poll of its claim.
    pub(crate) fn keep(&self, owner: Owner, permit: QuotaPermit, until: Instant) {
        let mut kept = self.kept.lock();
        kept.remove(owner);
        kept.by_owner.insert(owner, (until, permit));
        kept.by_expiry.insert((until, owner));
    }

    /// The limit for all callers, and how much of it is in use.
    pub(crate) fn usage(&self, now: Instant) -> (Limit, usize) {
        self.kept.lock().expire(now);
        self.quota.usage()
    }
}
