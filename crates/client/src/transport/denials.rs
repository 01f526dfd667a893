//! Decides when `NOT_AUTHENTICATED` is final.
//!
//! The nodes do not reload their tokens at the same moment, so one node can refuse a token that the
//! others accept. The first refusal therefore begins a round in which the client tries each known
//! node once. The refusal is final if they all refuse or fail.

use std::collections::BTreeSet;

use leasehold_types::{AccessRefusal, Address};

/// The refusals of the credential since a node last accepted it.
#[derive(Debug, Default)]
pub(crate) struct Denials {
    /// The latest refusal. `None` outside a round.
    refusal: Option<AccessRefusal>,
    tried: BTreeSet<Address>,
}

impl Denials {
    pub(crate) fn record_refusal(&mut self, address: &Address, refusal: AccessRefusal) {
        self.refusal = Some(refusal);
        self.record_failure(address);
    }

    /// A failure before the first refusal does not count, because that node may have recovered.
    pub(crate) fn record_failure(&mut self, address: &Address) {
        if self.is_in_round() {
            self.tried.insert(address.clone());
        }
    }

    pub(crate) const fn is_in_round(&self) -> bool {
        self.refusal.is_some()
    }

    /// Ends the round, and returns its refusal.
    pub(crate) fn end_round(&mut self) -> Option<AccessRefusal> {
        std::mem::take(self).refusal
    }

    /// The next node of the round. `None` outside a round.
    pub(crate) fn untried<'a>(
        &self,
        known: impl IntoIterator<Item = &'a Address>,
    ) -> Option<&'a Address> {
        known.into_iter().find(|it| self.is_in_round() && !self.tried.contains(*it))
    }

    /// Ends the round if all `known` nodes have refused or failed, and returns its refusal.
    pub(crate) fn take_final<'a>(
        &mut self,
        known: impl IntoIterator<Item = &'a Address>,
    ) -> Option<AccessRefusal> {
        self.untried(known).is_none().then(|| self.end_round())?
    }
}
