//! Ghost state: records that no part of the protocol can read. They are used only to check
//! properties.
//!
//! A flaw is recorded in the step that causes it, and is never removed.

use crate::world::CLAIMS_MAX;

/// A violation of a property.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    TokenTwice,
    TokenOrder,
    HeldTwice,
    StoreOrder,
    StoreFalseRefusal,
    AcknowledgedLost,
    UpdateLost,
    GrantedTwice,
    TokenDiffers,
    GrantedAfterNo,
    AnsweredWithoutEffect,
    DeadGranted,
    CoreI1,
    CoreI6,
    CoreI7,
    CoreOther,
    QueueJumped,
    MarkDecreased,
    NotesDiffer,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ghost {
    flaws: u32,
    /// One bit per token that was issued.
    pub(crate) issued: u64,
    /// The largest token that any client has received.
    pub(crate) answered: u64,
    /// Indexed by request number.
    pub(crate) fates: Vec<Fate>,
    /// The largest token of a write that the store accepted.
    pub(crate) accepted: u64,
    /// The largest token that was presented to the store.
    pub(crate) presented: u64,
}

/// The history of one request id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fate {
    /// The largest token that any client had received when this request was first sent.
    pub(crate) asked_after: u64,
    /// The granted token, or 0.
    pub(crate) token: u64,
    /// Whether the client knows that the claim has ended. The request must not be granted after
    /// that.
    pub(crate) said_no: bool,
    /// Ticks with a leader since the client's last request that moved the claim's deadline.
    pub(crate) idle: u8,
    /// Changes of leader since that request.
    pub(crate) changes: u8,
}

impl Ghost {
    pub(crate) fn new(clients: usize) -> Self {
        let fates = vec![Fate::default(); clients * usize::from(CLAIMS_MAX)];
        Self { flaws: 0, issued: 0, answered: 0, fates, accepted: 0, presented: 0 }
    }

    pub(crate) fn blame(&mut self, flaw: Flaw) {
        self.flaws |= 1 << flaw as u32;
    }

    pub(crate) fn blame_if(&mut self, is_flawed: bool, flaw: Flaw) {
        if is_flawed {
            self.blame(flaw);
        }
    }

    pub(crate) fn has(&self, flaw: Flaw) -> bool {
        self.flaws & 1 << flaw as u32 != 0
    }

    pub(crate) fn flaws(&self) -> u32 {
        self.flaws
    }

    pub(crate) fn fate(&mut self, request: u8) -> &mut Fate {
        &mut self.fates[usize::from(request)]
    }

    pub(crate) fn told(&mut self, token: u64) {
        self.answered = self.answered.max(token);
    }

    /// Records a broken invariant that the core reports by name.
    pub(crate) fn blame_core(&mut self, name: &str) {
        self.blame(match &name[..2] {
            "I1" => Flaw::CoreI1,
            "I6" => Flaw::CoreI6,
            "I7" => Flaw::CoreI7,
            _ => Flaw::CoreOther,
        });
    }
}
