//! Ghost state: records that no part of the protocol can read. They are used only to check
//! properties.
//!
//! A violation is recorded in the step that causes it, and is never removed.

use crate::state::CLAIMS_MAX;

/// A violation of a property.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Violation {
    DuplicateToken,
    TokenOrder,
    HeldTwice,
    StoreOrder,
    StoreFalseRefusal,
    AcknowledgedLost,
    UpdateLost,
    GrantedTwice,
    TokenDiffers,
    GrantedAfterEnd,
    AnsweredWithoutEffect,
    ExpiredClaimGranted,
    CoreI1,
    CoreI6,
    CoreI7,
    CoreOther,
    QueueJumped,
    MarkDecreased,
    GhostStateDiverged,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GhostState {
    violations: u32,
    /// One bit per token that was issued.
    pub(crate) issued: u64,
    /// The largest token that any client has received.
    pub(crate) max_received: u64,
    /// The history of each request, indexed by request number.
    pub(crate) requests: Vec<RequestHistory>,
    /// The largest token of a write that the store accepted.
    pub(crate) accepted: u64,
    /// The largest token that was presented to the store.
    pub(crate) presented: u64,
}

/// The history of one request id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestHistory {
    /// The largest token that any client had received when this request was first sent.
    pub(crate) max_token_at_send: u64,
    /// The granted token, or 0.
    pub(crate) token: u64,
    /// Whether the client knows that the claim has ended. The request must not be granted after
    /// that.
    pub(crate) end_acknowledged: bool,
    /// Ticks with a leader since the client's last request that moved the claim's deadline.
    pub(crate) idle: u8,
    /// Leader changes since the client last moved the claim's deadline.
    pub(crate) changes: u8,
}

impl GhostState {
    pub(crate) fn new(clients: usize) -> Self {
        let requests = vec![RequestHistory::default(); clients * usize::from(CLAIMS_MAX)];
        Self { violations: 0, issued: 0, max_received: 0, requests, accepted: 0, presented: 0 }
    }

    pub(crate) fn flag(&mut self, violation: Violation) {
        self.violations |= 1 << violation as u32;
    }

    pub(crate) fn flag_if(&mut self, is_violated: bool, violation: Violation) {
        if is_violated {
            self.flag(violation);
        }
    }

    pub(crate) fn has(&self, violation: Violation) -> bool {
        self.violations & 1 << violation as u32 != 0
    }

    pub(crate) fn violations(&self) -> u32 {
        self.violations
    }

    pub(crate) fn request_mut(&mut self, request: u8) -> &mut RequestHistory {
        &mut self.requests[usize::from(request)]
    }

    pub(crate) fn record_received_token(&mut self, token: u64) {
        self.max_received = self.max_received.max(token);
    }

    /// Records a broken invariant that the core reports by name.
    pub(crate) fn flag_core_invariant(&mut self, name: &str) {
        self.flag(match &name[..2] {
            "I1" => Violation::CoreI1,
            "I6" => Violation::CoreI6,
            "I7" => Violation::CoreI7,
            _ => Violation::CoreOther,
        });
    }
}
