//! The high-water mark of a resource, and the rule that compares reads and writes with it.

use core::cmp::Ordering;
use core::fmt;

use leasehold_types::FencingToken;

use crate::Stale;

/// The highest (token, sequence) seen for one resource, or [`Mark::NONE`].
///
/// Marks are ordered by token, then by sequence. [`Mark::NONE`] is the smallest. Invariant F1: a
/// mark never decreases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mark {
    token: Option<FencingToken>,
    sequence: u64,
}

/// What to do with a write that is not stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// A new write: apply it, and store this mark and the response in the same transaction.
    Accept(Mark),
    /// A retry of the write that set the mark: return the stored response and apply nothing.
    Repeat,
}

impl Mark {
    /// No token was seen yet. Every token is above this mark.
    pub const NONE: Self = Self { token: None, sequence: 0 };

    /// The mark that a write with this token and sequence sets.
    pub const fn new(token: FencingToken, sequence: u64) -> Self {
        Self { token: Some(token), sequence }
    }

    /// The highest token seen.
    pub const fn token(self) -> Option<FencingToken> {
        self.token
    }

    /// The highest sequence seen under that token; 0 if no write with a sequence was seen.
    pub const fn sequence(self) -> u64 {
        self.sequence
    }

    /// The two integers to store. (0, 0) is [`Mark::NONE`].
    pub const fn to_parts(self) -> (u64, u64) {
        match self.token {
            Some(token) => (token.get(), self.sequence),
            None => (0, 0),
        }
    }

    /// The mark that was stored as these two integers. `None` means that the record is damaged,
    /// because no mark has a sequence without a token.
    pub const fn from_parts(token: u64, sequence: u64) -> Option<Self> {
        match FencingToken::new(token) {
            Some(token) => Some(Self::new(token, sequence)),
            None if sequence == 0 => Some(Self::NONE),
            None => None,
        }
    }

    /// Decides whether a write with this `token` and `sequence` is new, a retry or stale.
    ///
    /// Sequence 0 means that the writer never retries. Such a write is accepted unless its token is
    /// smaller than the mark's token. If the two are equal, the mark stays unchanged.
    ///
    /// # Errors
    /// [`Stale::Token`] if the token is smaller than the mark's. [`Stale::Sequence`] if the tokens
    /// are equal, but the sequence is smaller. In both cases the caller must not change any data.
    pub fn admit(self, token: FencingToken, sequence: u64) -> Result<Admission, Stale> {
        match Some(token).cmp(&self.token) {
            Ordering::Less => Err(Stale::Token { presented: token, mark: self }),
            Ordering::Greater => Ok(Admission::Accept(Self::new(token, sequence))),
            Ordering::Equal => self.admit_under_same_token(sequence),
        }
    }

    fn admit_under_same_token(self, sequence: u64) -> Result<Admission, Stale> {
        if sequence == 0 {
            return Ok(Admission::Accept(self));
        }
        match sequence.cmp(&self.sequence) {
            Ordering::Less => Err(Stale::Sequence { presented: sequence, mark: self }),
            Ordering::Equal => Ok(Admission::Repeat),
            Ordering::Greater => Ok(Admission::Accept(Self { sequence, ..self })),
        }
    }

    /// Decides whether a read with this `token` is stale, and returns the mark to store.
    ///
    /// If the holder will change the data and write it back, the caller must store the returned
    /// mark durably before it reads. Otherwise an older holder could write between this read and
    /// the new holder's write, and that write would be lost.
    ///
    /// # Errors
    /// [`Stale::Token`] if the token is smaller than the mark's. The mark stays unchanged.
    pub fn raise(self, token: FencingToken) -> Result<Self, Stale> {
        match Some(token).cmp(&self.token) {
            Ordering::Less => Err(Stale::Token { presented: token, mark: self }),
            Ordering::Equal => Ok(self),
            Ordering::Greater => Ok(Self::new(token, 0)),
        }
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (token, sequence) = self.to_parts();
        write!(f, "({token}, {sequence})")
    }
}
