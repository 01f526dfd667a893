//! What a client knows about its own claims on each resource. With it, a claim can tell whether a
//! refusal means another client, and whether it waits for a lease of the same client.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_types::ResourceName;

/// What one claim means for the other claims of its client on the same resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The application waits for the claim.
    Pending,
    /// The claim is a valid lease.
    Valid,
    /// The lease is lost, but keeps its claim, because a store has refused its token.
    Lost,
    /// The Release or Cancel is not confirmed.
    Ending,
}

/// The claims of one client on one resource. Times count from the start of the client.
#[derive(Debug, Default)]
pub(crate) struct OwnClaims {
    counts: [usize; 4],
    /// How many times a claim has left [`Presence::Ending`].
    pub(crate) ends: u64,
    /// When the newest lease was granted. `None` after a waiter has warned about that lease.
    pub(crate) granted_at: Option<Duration>,
    /// Until then, a lock-delay may be that of a lost lease or of an unused grant.
    pub(crate) delayed_until: Duration,
}

impl OwnClaims {
    pub(crate) const fn has(&self, presence: Presence) -> bool {
        self.counts[presence as usize] > 0
    }

    /// Records a change of one claim. `None` stands for a claim that does not exist.
    pub(crate) fn update(&mut self, old: Option<Presence>, new: Option<Presence>) {
        if old != new {
            old.into_iter().for_each(|it| self.counts[it as usize] -= 1);
            new.into_iter().for_each(|it| self.counts[it as usize] += 1);
            self.ends += u64::from(old == Some(Presence::Ending));
        }
    }

    fn is_needed(&self, at: Duration) -> bool {
        self.counts != [0; 4] || at < self.delayed_until
    }
}

/// The [`OwnClaims`] of each resource that has a claim, or may be in a lock-delay.
#[derive(Debug, Default)]
pub(crate) struct Resources {
    by_name: BTreeMap<ResourceName, OwnClaims>,
    /// The number of resources after the last sweep.
    swept_len: usize,
}

impl Resources {
    pub(crate) fn get(&mut self, name: &ResourceName) -> &mut OwnClaims {
        self.by_name.entry(name.clone()).or_default()
    }

    /// Call this after a claim is over. Lock-delays that have passed are swept whenever the number
    /// of resources has doubled.
    pub(crate) fn forget_if_unused(&mut self, name: &ResourceName, at: Duration) {
        if !self.get(name).is_needed(at) {
            self.by_name.remove(name);
        } else if self.by_name.len() > 2 * self.swept_len {
            self.by_name.retain(|_, own| own.is_needed(at));
            self.swept_len = self.by_name.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_delays_that_have_passed_are_forgotten() {
        let mut resources = Resources::default();
        for second in 0..1_000 {
            let (name, at) = (ResourceName::new(&format!("r{second}")).unwrap(), second);
            resources.get(&name).delayed_until = Duration::from_secs(at + 10);
            resources.forget_if_unused(&name, Duration::from_secs(at));
            assert!(resources.by_name.contains_key(&name) && resources.by_name.len() <= 21);
        }
    }
}
