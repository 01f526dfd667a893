//! The lines of a history: a call with its response, an event, or a belief (an interval in which a
//! client relied on its lease).
//!
//! `tests/support/history/README.md` describes this public format. Each type here is one kind of line.
//! Unknown fields are errors, because a misspelt field would otherwise silently disable a check.

mod calls;
mod events;
mod reads;
mod span;
mod store;
mod terms;

use std::fmt;
use std::num::NonZeroU64;

use leasehold_types::FencingToken;
use serde::{Deserialize, Serialize};

pub use calls::{Acquire, Cancel, CancelResult, ClaimState, Release, ReleaseResult, Renew};
pub use events::{Belief, Event, EventKind, WatchedRange};
pub use reads::{Get, GetResult, HeldResource, List, ListResult};
pub use span::{OutcomeKind, Span};
pub use store::{
    Entry, Increment, IncrementResult, Mutation, Read, ReadResult, Total, Write, WriteResult,
};
pub use terms::ClaimOptions;

/// A fencing token in a history. It is never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Token(NonZeroU64);

impl Token {
    /// Returns `None` for 0.
    pub const fn new(value: u64) -> Option<Self> {
        match NonZeroU64::new(value) {
            Some(value) => Some(Self(value)),
            None => None,
        }
    }

    /// Returns the token as an integer.
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

impl From<FencingToken> for Token {
    fn from(token: FencingToken) -> Self {
        Self::new(token.get()).expect("a fencing token is not 0")
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Record {
    /// A call to claim a resource.
    Acquire(Acquire),
    /// The renewal of one claim. A call that renews several claims has one line for each, with the
    /// same times.
    Renew(Renew),
    /// A call to end a lease by its token.
    Release(Release),
    /// A call to end a claim by its request id.
    Cancel(Cancel),
    /// A read of one resource.
    Get(Get),
    /// A read of one page of resources.
    List(List),
    /// An event that a watch delivered.
    Event(Event),
    /// A range of revisions in which a watch delivered every event. If an event in this range is
    /// not in the history, it did not happen.
    Watched(WatchedRange),
    /// An interval in which a client believed that it held its lease.
    Belief(Belief),
    /// A write to a fenced store.
    Write(Write),
    /// A read of one key of a fenced store.
    Read(Read),
    /// One increment of a counter under a lease, which can take several calls.
    Increment(Increment),
    /// The final value of a counter.
    Total(Total),
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome<T> {
    /// The call succeeded.
    Ok(T),
    /// The call was refused and had no effect.
    Refused(RefusalDetails),
    /// Not known. The call may take effect at any time after it was sent, or never.
    Unknown,
}

impl<T> Outcome<T> {
    /// The response, if the call succeeded.
    pub const fn ok(&self) -> Option<&T> {
        match self {
            Self::Ok(answer) => Some(answer),
            Self::Refused(_) | Self::Unknown => None,
        }
    }

    /// The refusal, if the call was refused.
    pub const fn refused(&self) -> Option<&RefusalDetails> {
        match self {
            Self::Refused(refused) => Some(refused),
            Self::Ok(_) | Self::Unknown => None,
        }
    }

    /// Whether the call was refused for this reason.
    pub fn refuses(&self, reason: &str) -> bool {
        self.refused().is_some_and(|refused| refused.reason == reason)
    }

    /// Whether the outcome is unknown.
    pub const fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown)
    }
}

/// A definite refusal: the request had no effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RefusalDetails {
    /// The reason code, such as `HELD`, `NOT_HOLDER` or `STALE_TOKEN`.
    pub reason: String,
    /// The revision of the response, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// With `HELD`, the token of the current lease, if the response has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_token: Option<Token>,
    /// The token of the store's mark, if the response has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark_token: Option<Token>,
    /// The sequence of the store's mark, if the response has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark_sequence: Option<u64>,
}

impl RefusalDetails {
    /// A refusal with a reason and nothing else.
    pub fn because(reason: &str) -> Self {
        Self { reason: reason.to_owned(), ..Self::default() }
    }

    /// Whether a store has refused `token` only because its cluster knows no such lease. The
    /// response then has a mark, but none above the token.
    pub fn is_unconfirmed(&self, token: Token) -> bool {
        let has_mark = self.mark_token.is_some() || self.mark_sequence.is_some();
        self.reason == "STALE_TOKEN" && has_mark && self.mark_token <= Some(token)
    }
}
