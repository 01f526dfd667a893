//! The leases that a session released itself.
//!
//! The end events of these leases are not pushed, because the release response has the same
//! information. Otherwise, every fifth message to a client that acquires and releases a lease would
//! be redundant. If the response is lost, the client retries the release.

use std::collections::VecDeque;

use hashbrown::HashSet;
use leasehold_types::{EndReason, Event, EventKind, FencingToken};

/// Maximum number of stored tokens. A token is removed when the end event of its lease arrives. For
/// some leases no such event arrives, for example because the lease had already ended. So at the
/// limit, the oldest token is dropped.
const TOKENS_MAX: usize = 4_096;

/// The tokens of leases that this session released, until their end events arrive.
#[derive(Debug, Default)]
pub(super) struct ReleasedTokens {
    tokens: HashSet<FencingToken>,
    /// Oldest first. May have tokens that were already removed from `tokens`.
    order: VecDeque<FencingToken>,
}

impl ReleasedTokens {
    /// The memory used by the stored tokens, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.tokens.allocation_size() + self.order.capacity() * size_of::<FencingToken>()
    }

    /// Remembers that this session is releasing a lease.
    pub(super) fn insert(&mut self, token: FencingToken) {
        if !self.tokens.insert(token) {
            return;
        }
        self.order.push_back(token);
        if self.order.len() > TOKENS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.tokens.remove(&oldest);
        }
    }

    /// Forgets a lease whose release has failed.
    pub(super) fn remove(&mut self, token: FencingToken) {
        self.tokens.remove(&token);
    }

    /// Whether the event is the end of a lease that this session released. True only once for each
    /// lease.
    pub(super) fn take(&mut self, event: &Event) -> bool {
        let EventKind::Ended { token: Some(token), why } = &event.kind else { return false };
        matches!(why, EndReason::Released) && self.tokens.remove(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use leasehold_types::{Holder, LeaseTime, RequestId, ResourceName, Revision};

    fn token(number: u64) -> FencingToken {
        FencingToken::new(number).expect("a token")
    }

    fn ended(number: u64, why: EndReason) -> Event {
        Event {
            revision: Revision(number),
            at: LeaseTime(0),
            resource: ResourceName::new("r").expect("a name"),
            holder: Holder::new("h").expect("a holder"),
            request: RequestId::from_bytes([0; 16]),
            kind: EventKind::Ended { token: Some(token(number)), why },
            principal: Default::default(),
            lease_kind: Default::default(),
            note: Default::default(),
            slot: None,
            details: Default::default(),
        }
    }

    #[test]
    fn only_the_release_event_of_the_same_lease_is_suppressed_and_only_once() {
        let mut released_tokens = ReleasedTokens::default();
        released_tokens.insert(token(1));
        assert!(!released_tokens.take(&ended(1, EndReason::Expired)));
        assert!(!released_tokens.take(&ended(2, EndReason::Released)));
        assert!(released_tokens.take(&ended(1, EndReason::Released)));
        assert!(!released_tokens.take(&ended(1, EndReason::Released)));
    }

    #[test]
    fn tokens_without_an_end_event_do_not_accumulate() {
        let mut released_tokens = ReleasedTokens::default();
        (1..=20_000).for_each(|number| released_tokens.insert(token(number)));
        assert_eq!(
            (released_tokens.tokens.len(), released_tokens.order.len()),
            (TOKENS_MAX, TOKENS_MAX)
        );
        assert!(released_tokens.take(&ended(20_000, EndReason::Released)));
        assert!(!released_tokens.take(&ended(1, EndReason::Released)));
    }
}
