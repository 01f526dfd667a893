//! The interval in which a call can have taken effect.

use super::{Outcome, Record};

/// The interval from just before a call was sent until just after its response arrived. The call
/// can take effect only within it. Without a response, the interval has no end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The time just before the call was sent.
    pub invoked_ns: u64,
    /// The time just after the response arrived. `u64::MAX` if the outcome is unknown.
    pub answered_ns: u64,
}

impl Span {
    /// The span of a call. If the outcome is unknown, `answered_ns` is ignored, because the call
    /// may still take effect after the client gave up.
    pub fn new<T>(invoked_ns: u64, answered_ns: Option<u64>, outcome: &Outcome<T>) -> Self {
        let answered_ns = if outcome.is_unknown() { None } else { answered_ns };
        Self { invoked_ns, answered_ns: answered_ns.unwrap_or(u64::MAX) }
    }
}

impl Record {
    /// The span, if this line is a call.
    pub fn span(&self) -> Option<Span> {
        macro_rules! of {
            ($call:expr) => {
                Some(Span::new($call.invoked_ns, $call.answered_ns, &$call.outcome))
            };
        }
        match self {
            Self::Acquire(call) => of!(call),
            Self::Renew(call) => of!(call),
            Self::Release(call) => of!(call),
            Self::Cancel(call) => of!(call),
            Self::Get(call) => of!(call),
            Self::List(call) => of!(call),
            Self::Write(call) => of!(call),
            Self::Read(call) => of!(call),
            Self::Increment(call) => of!(call),
            Self::Event(_) | Self::Watched(_) | Self::Belief(_) | Self::Total(_) => None,
        }
    }

    /// The kind of outcome, if this line is a call.
    pub fn outcome_kind(&self) -> Option<OutcomeKind> {
        match self {
            Self::Acquire(call) => Some(OutcomeKind::of(&call.outcome)),
            Self::Renew(call) => Some(OutcomeKind::of(&call.outcome)),
            Self::Release(call) => Some(OutcomeKind::of(&call.outcome)),
            Self::Cancel(call) => Some(OutcomeKind::of(&call.outcome)),
            Self::Get(call) => Some(OutcomeKind::of(&call.outcome)),
            Self::List(call) => Some(OutcomeKind::of(&call.outcome)),
            Self::Write(call) => Some(OutcomeKind::of(&call.outcome)),
            Self::Read(call) => Some(OutcomeKind::of(&call.outcome)),
            Self::Increment(call) => Some(OutcomeKind::of(&call.outcome)),
            Self::Event(_) | Self::Watched(_) | Self::Belief(_) | Self::Total(_) => None,
        }
    }
}

/// The variant of an [`Outcome`], without its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutcomeKind {
    /// The call succeeded.
    Ok,
    /// The call was refused and had no effect.
    Refused,
    /// The outcome is unknown.
    Unknown,
}

impl OutcomeKind {
    fn of<T>(outcome: &Outcome<T>) -> Self {
        match outcome {
            Outcome::Ok(_) => Self::Ok,
            Outcome::Refused(_) => Self::Refused,
            Outcome::Unknown => Self::Unknown,
        }
    }
}
