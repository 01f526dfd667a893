//! The encoding of outcomes that the leader returns for forwarded commands. They are never stored.

use alloc::borrow::ToOwned;
use alloc::vec::Vec;

use leasehold_types::{ClaimAnswer, ClaimState, LeaseKind, Refusal};

use crate::bytes::codec::{DecodeError, Document, Reader, Writer, bad};
use crate::bytes::fields::{read_slot, write_slot};
use crate::bytes::layout::{Field, enum_layout};
use crate::command::{Answer, Outcome};
use crate::version::DataVersion;

/// Encodes outcomes for the node that forwarded the commands.
pub fn encode_outcomes(version: DataVersion, outcomes: &[Outcome]) -> Vec<u8> {
    let mut writer = Writer::new(Document::Outcomes, version);
    writer.fields(outcomes);
    writer.finish()
}

/// Reads the outcomes that the leader returned.
pub fn decode_outcomes(bytes: &[u8]) -> Result<Vec<Outcome>, DecodeError> {
    let mut reader = Reader::new(Document::Outcomes, bytes)?;
    let outcomes = reader.field()?;
    reader.finish().map(|()| outcomes)
}

/// The commit delay is left out, because the node that forwards a command has delayed it.
impl Field for Outcome {
    const BYTES_MIN: usize = 4;

    fn write(&self, writer: &mut Writer) {
        let Self { revision, last_revision, at, commit_delay_us: _, answer } = self;
        writer.field(revision);
        writer.field(last_revision);
        writer.field(at);
        writer.field(answer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (revision, last_revision, at) = (reader.field()?, reader.field()?, reader.field()?);
        Ok(Self { revision, last_revision, at, commit_delay_us: 0, answer: reader.field()? })
    }
}

enum_layout!(Answer, "answer" {
    1 => Claim(claim),
    2 => Renewed(items),
    3 => Released { was_held },
    4 => Cancelled { ended },
    5 => Pulsed,
    6 => Refused(refusal),
    7 => Configured { done },
    8 => ReleasedPart { up_to },
    9 => Forbidden(resource),
    10 => Disconnected { done },
    11 => Shortened { done, remaining_ms },
    12 since V2 => Swapped { done },
    13 since V2 => Rotated { epoch },
});

enum_layout!(Result<ClaimAnswer, Refusal>, "renewed item" {
    0 => Err(refusal),
    1 => Ok(claim),
});

impl Field for ClaimAnswer {
    fn write(&self, writer: &mut Writer) {
        let Self { resource, holder, request, ttl, kind, slot, state, valid_for_ms, .. } = self;
        writer.field(resource);
        writer.field(holder);
        writer.field(request);
        writer.field(ttl);
        match state {
            ClaimState::Waiting { position } => {
                writer.byte(if self.is_disconnected { 6 } else { 1 });
                writer.number(*position);
            }
            ClaimState::Held { token } => {
                writer.byte(2 + u8::from(self.is_foreign) + 2 * u8::from(self.is_revoked));
                writer.field(token);
            }
        }
        writer.number(*valid_for_ms);
        writer.field(kind);
        if kind.is_slot() {
            write_slot(writer, *slot);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (resource, holder, request) = (reader.field()?, reader.field()?, reader.field()?);
        let (ttl, tag) = (reader.field()?, reader.byte("state")?);
        let state = match tag {
            1 | 6 => ClaimState::Waiting { position: reader.number("position")? },
            2..=5 => ClaimState::Held { token: reader.field()? },
            other => return Err(bad("state", other)),
        };
        let (valid_for_ms, kind) = (reader.number("valid_for")?, reader.field::<LeaseKind>()?);
        let slot = if kind.is_slot() { read_slot(reader)? } else { None };
        let (proof, is_foreign, is_revoked) = (None, matches!(tag, 3 | 5), matches!(tag, 4 | 5));
        Ok(Self {
            resource,
            holder,
            request,
            ttl,
            kind,
            slot,
            state,
            valid_for_ms,
            proof,
            is_foreign,
            is_revoked,
            is_disconnected: tag == 6,
        })
    }
}

/// A refusal is encoded as in messages to clients: its reason, then its fields as name-value pairs.
impl Field for Refusal {
    fn write(&self, writer: &mut Writer) {
        writer.text(self.reason());
        writer.list(self.metadata().into_iter(), |writer, (name, value)| {
            writer.text(name);
            writer.text(&value);
        });
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let reason = reader.text("reason")?;
        let metadata = reader.list("metadata", 2, |reader| {
            Ok((reader.text("metadata key")?, reader.text("value")?))
        })?;
        let find = |name: &str| {
            metadata.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
        };
        // Accept only the canonical encoding: no extra fields, and `7` rather than `07`.
        Self::from_metadata(reason, &find)
            .filter(|refusal| {
                refusal
                    .metadata()
                    .iter()
                    .map(|(name, value)| (*name, &**value))
                    .eq(metadata.iter().copied())
            })
            .ok_or_else(|| bad("refusal", reason))
    }
}
