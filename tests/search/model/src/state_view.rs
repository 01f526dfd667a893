//! Decodes the parts of a state machine snapshot that the model needs.
//!
//! A snapshot is the whole state: a restored state behaves exactly like the original (I5). So a key
//! that covers the whole snapshot cannot miss anything. These parts are left out on purpose:
//!
//! * settings, resource, holder, caller, connection and ttls, because they are constant in a run;
//! * revisions, because only their order matters, and the claims are stored in that order;
//! * when a wait began, because all waits are equally long and the snapshot has their deadlines;
//! * when a lease was granted, because this is only informational;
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
pub(crate) struct ClaimView {
    /// The request's number: see [`crate::state::number`].
    pub(crate) request: u8,
    pub(crate) deadline: u64,
    pub(crate) phase: ClaimPhase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimPhase {
    Waiting { until: u64 },
    Held { token: u64 },
}

impl ClaimView {
    /// The latest lease time at which this claim can expire or time out.
    pub(crate) fn last_ms(&self) -> u64 {
        match self.phase {
            ClaimPhase::Waiting { until } => until.max(self.deadline),
            ClaimPhase::Held { .. } => self.deadline,
        }
    }

    pub(crate) fn token(&self) -> Option<u64> {
        match self.phase {
            ClaimPhase::Held { token } => Some(token),
            ClaimPhase::Waiting { .. } => None,
        }
    }
}

/// A remembered request id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EndedRequest {
    pub(crate) request: u8,
    pub(crate) why: u8,
    pub(crate) at: u64,
}

/// The decoded parts of a snapshot that the model needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StateView {
    pub(crate) now: u64,
    pub(crate) next_token: u64,
    /// The live claims, in the order in which they joined the queue or were granted.
    pub(crate) claims: Vec<ClaimView>,
    /// The remembered request ids, in the order in which they ended.
    pub(crate) ended: Vec<EndedRequest>,
    /// The positions of the token counter and of the remembered ids in the snapshot. Two mutants
    /// rewrite them.
    pub(crate) next_token_bytes: Range<usize>,
    pub(crate) ended_bytes: Range<usize>,
}

impl StateView {
    /// The claim that holds the only resource.
    pub(crate) fn lease(&self) -> Option<&ClaimView> {
        self.claims.iter().find(|claim| claim.token().is_some())
    }

    pub(crate) fn claim(&self, request: u8) -> Option<&ClaimView> {
        self.claims.iter().find(|claim| claim.request == request)
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = &ClaimView> {
        self.claims.iter().filter(|claim| claim.token().is_none())
    }

    pub(crate) fn read(snapshot: &[u8]) -> Self {
        let mut reader = SnapshotReader { bytes: snapshot, at: 0 };
        assert_eq!(reader.take(2), [4, 1], "a snapshot in data version 1");
        for _setting in 0..12 {
            reader.number();
        }
        let now = reader.number();
        assert_eq!(reader.byte(), 0, "the model never reaches the per-entry expiry limit");
        let _revision = reader.number();
        let start = reader.at;
        let next_token = reader.number();
        let next_token_bytes = start..reader.at;
        let _grace_period = reader.number();
        let claims = (0..reader.number()).map(|_| reader.claim()).collect();
        let start = reader.at;
        let ended = (0..reader.number()).map(|_| reader.ended()).collect();
        let ended_bytes = start..reader.at;
        assert_eq!(reader.number(), 0, "the model revokes no lease");
        assert_eq!(reader.at, snapshot.len(), "a snapshot ends with the revoked tokens");
        Self { now, next_token, claims, ended, next_token_bytes, ended_bytes }
    }
}

struct SnapshotReader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> SnapshotReader<'a> {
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

    /// Reads a request id, whose first byte is the request number.
    fn request(&mut self) -> u8 {
        self.take(16)[0]
    }

    /// Skips the caller and the tag of its connection.
    fn source(&mut self) {
        self.number();
        self.take(4);
    }

    fn claim(&mut self) -> ClaimView {
        self.text();
        self.text();
        let request = self.request();
        self.source();
        let [_age, _ttl_asked, _ttl, deadline] = std::array::from_fn(|_| self.number());
        let phase = match self.byte() {
            1 => {
                let [since, wait, _last_contact] = std::array::from_fn(|_| self.number());
                assert_eq!(self.byte(), 0, "the model marks no claim as disconnected");
                ClaimPhase::Waiting { until: since + wait }
            }
            2 => {
                let [token, _since] = std::array::from_fn(|_| self.number());
                ClaimPhase::Held { token }
            }
            other => panic!("phase {other} does not occur in the model"),
        };
        assert_eq!(self.byte(), 0, "the model's claims are exclusive, without note and lock-delay");
        ClaimView { request, deadline, phase }
    }

    fn ended(&mut self) -> EndedRequest {
        let fact = EndedRequest { request: self.request(), why: self.byte(), at: self.number() };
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
