//! Reads the parts of a snapshot that matter.
//!
//! A snapshot is the whole state: a restored state continues exactly like the original one (I5, and
//! the core's own tests). So a key made of *everything* in a snapshot forgets nothing by accident.
//! These parts are left out on purpose:
//!
//! * settings, resource, holder, caller, connection and ttls, because they are constant in a run;
//! * revisions, because only their order matters, and the claims are stored in that order;
//! * when a wait began, because all waits are equally long and the snapshot has their end;
//! * when a lease was granted, because this is only reported to people;
//! * whether a remembered id had a claim, because this matters only when there are too many ids;
//! * the grace period, which is always zero because no backup is restored here;
//! * whether expired claims were left to a later entry. This never happens here, because there are
//!   fewer claims than one entry can end. The core's own tests and the simulator cover it.
//!
//! The reader panics if it does not know the format of a snapshot, because a wrong key would hide
//! states.

use std::ops::Range;

/// A live claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClaimFact {
    /// The request's number: see [`crate::world::number`].
    pub(crate) request: u8,
    pub(crate) deadline: u64,
    pub(crate) phase: PhaseFact,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PhaseFact {
    Waiting { until: u64 },
    Held { token: u64 },
}

impl ClaimFact {
    /// The last lease time that matters for this claim.
    pub(crate) fn last_ms(&self) -> u64 {
        match self.phase {
            PhaseFact::Waiting { until } => until.max(self.deadline),
            PhaseFact::Held { .. } => self.deadline,
        }
    }

    pub(crate) fn token(&self) -> Option<u64> {
        match self.phase {
            PhaseFact::Held { token } => Some(token),
            PhaseFact::Waiting { .. } => None,
        }
    }
}

/// A remembered request id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EndedFact {
    pub(crate) request: u8,
    pub(crate) why: u8,
    pub(crate) at: u64,
}

/// The parts of a snapshot that matter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) now: u64,
    pub(crate) next_token: u64,
    /// In the order in which they were created.
    pub(crate) claims: Vec<ClaimFact>,
    /// In the order in which they ended.
    pub(crate) ended: Vec<EndedFact>,
    /// The positions of the token counter and of the remembered ids in the snapshot. Two mutants
    /// rewrite them.
    pub(crate) next_token_bytes: Range<usize>,
    pub(crate) ended_bytes: Range<usize>,
}

impl Facts {
    /// The claim that holds the only resource.
    pub(crate) fn lease(&self) -> Option<&ClaimFact> {
        self.claims.iter().find(|claim| claim.token().is_some())
    }

    pub(crate) fn claim(&self, request: u8) -> Option<&ClaimFact> {
        self.claims.iter().find(|claim| claim.request == request)
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = &ClaimFact> {
        self.claims.iter().filter(|claim| claim.token().is_none())
    }

    pub(crate) fn read(snapshot: &[u8]) -> Self {
        let mut reader = Reader { bytes: snapshot, at: 0 };
        assert_eq!(reader.take(2), [4, 1], "a snapshot in data version 1");
        for _setting in 0..12 {
            reader.number();
        }
        let now = reader.number();
        assert_eq!(reader.byte(), 0, "an entry ends all that is due in so small a world");
        let _revision = reader.number();
        let start = reader.at;
        let next_token = reader.number();
        let next_token_bytes = start..reader.at;
        let _grace_period = reader.number();
        let claims = (0..reader.number()).map(|_| reader.claim()).collect();
        let start = reader.at;
        let ended = (0..reader.number()).map(|_| reader.ended()).collect();
        assert_eq!(reader.at, snapshot.len(), "a snapshot ends with the remembered ids");
        let ended_bytes = start..reader.at;
        Self { now, next_token, claims, ended, next_token_bytes, ended_bytes }
    }
}

struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> &'a [u8] {
        let taken = &self.bytes[self.at..self.at + length];
        self.at += length;
        taken
    }

    fn byte(&mut self) -> u8 {
        self.take(1)[0]
    }

    /// Reads a LEB128 number.
    fn number(&mut self) -> u64 {
        let (mut number, mut shift) = (0, 0);
        loop {
            let byte = self.byte();
            number |= u64::from(byte & 0x7f) << shift;
            shift += 7;
            if byte < 0x80 {
                return number;
            }
        }
    }

    fn text(&mut self) {
        let length = usize::try_from(self.number()).expect("a short text");
        self.take(length);
    }

    /// The number of the request, which is repeated in all sixteen bytes of the id.
    fn request(&mut self) -> u8 {
        self.take(16)[0]
    }

    /// Skips the caller and the tag of its connection.
    fn source(&mut self) {
        self.number();
        self.take(4);
    }

    fn claim(&mut self) -> ClaimFact {
        self.text();
        self.text();
        let request = self.request();
        self.source();
        let [_age, _ttl_asked, _ttl, deadline] = std::array::from_fn(|_| self.number());
        let phase = match self.byte() {
            1 => {
                let [since, wait, _last_contact] = std::array::from_fn(|_| self.number());
                PhaseFact::Waiting { until: since + wait }
            }
            2 => {
                let [token, _since] = std::array::from_fn(|_| self.number());
                PhaseFact::Held { token }
            }
            other => panic!("phase {other} does not occur in the model"),
        };
        assert_eq!(self.byte(), 0, "the model's claims are exclusive, without note and lock-delay");
        ClaimFact { request, deadline, phase }
    }

    fn ended(&mut self) -> EndedFact {
        let fact = EndedFact { request: self.request(), why: self.byte(), at: self.number() };
        self.source();
        let _was_claim = self.byte();
        fact
    }
}

/// Encodes a LEB128 number, for the mutants that rewrite one.
pub(crate) fn number_bytes(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}
