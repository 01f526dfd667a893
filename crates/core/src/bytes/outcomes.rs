//! The encoding of outcomes that the leader returns for forwarded commands. They are never stored.

use alloc::borrow::ToOwned;
use alloc::vec::Vec;

use leasehold_types::{ClaimAnswer, LeaseKind, Refusal, Standing};

use crate::bytes::codec::{DecodeError, Document, Reader, Writer, bad};
use crate::bytes::fields::{Field, read_slot, write_slot};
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
    let outcomes = reader.fields("outcomes")?;
    reader.finish().map(|()| outcomes)
}

impl Field for Outcome {
    const BYTES_MIN: usize = 3;

    fn write(&self, writer: &mut Writer) {
        let Self { revision, at, answer } = self;
        writer.field(revision);
        writer.field(at);
        writer.field(answer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { revision: reader.field()?, at: reader.field()?, answer: reader.field()? })
    }
}

/// The numbers are part of the format: append, never renumber.
impl Field for Answer {
    fn write(&self, writer: &mut Writer) {
        match self {
            Self::Claim(claim) => {
                writer.byte(1);
                writer.field(claim);
            }
            Self::Renewed(items) => {
                writer.byte(2);
                writer.fields(items);
            }
            Self::Released { was_held } => writer.bytes(&[3, u8::from(*was_held)]),
            Self::Cancelled { ended } => {
                writer.byte(4);
                writer.field(ended);
            }
            Self::Pulsed => writer.byte(5),
            Self::Refused(refusal) => {
                writer.byte(6);
                writer.field(refusal);
            }
            Self::Configured { done } => writer.bytes(&[7, u8::from(*done)]),
            Self::ReleasedPart { up_to } => {
                writer.byte(8);
                writer.field(up_to);
            }
            Self::Forbidden(resource) => {
                writer.byte(9);
                writer.field(resource);
            }
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.byte("answer")? {
            1 => Self::Claim(reader.field()?),
            2 => Self::Renewed(reader.fields("renewed items")?),
            3 => Self::Released { was_held: reader.flag("was_held")? },
            4 => Self::Cancelled { ended: reader.field()? },
            5 => Self::Pulsed,
            6 => Self::Refused(reader.field()?),
            7 => Self::Configured { done: reader.flag("configured")? },
            8 => Self::ReleasedPart { up_to: reader.field()? },
            9 => Self::Forbidden(reader.field()?),
            other => return Err(bad("answer", other)),
        })
    }
}

impl Field for Result<ClaimAnswer, Refusal> {
    fn write(&self, writer: &mut Writer) {
        writer.flag(self.is_ok());
        match self {
            Ok(claim) => writer.field(claim),
            Err(refusal) => writer.field(refusal),
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.flag("renewed item")? {
            true => Ok(reader.field()?),
            false => Err(reader.field()?),
        })
    }
}

impl Field for ClaimAnswer {
    fn write(&self, writer: &mut Writer) {
        let Self { resource, holder, request, ttl, kind, slot, standing, valid_for_ms, .. } = self;
        writer.field(resource);
        writer.field(holder);
        writer.field(request);
        writer.field(ttl);
        match standing {
            Standing::Waiting { place } => {
                writer.byte(1);
                writer.number(*place);
            }
            Standing::Held { token } => {
                writer.byte(2 + u8::from(self.is_foreign));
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
        let (ttl, tag) = (reader.field()?, reader.byte("standing")?);
        let standing = match tag {
            1 => Standing::Waiting { place: reader.number("place")? },
            2 | 3 => Standing::Held { token: reader.field()? },
            other => return Err(bad("standing", other)),
        };
        let (valid_for_ms, kind) = (reader.number("valid_for")?, reader.field::<LeaseKind>()?);
        let slot = if kind.is_slot() { read_slot(reader)? } else { None };
        let (proof, is_foreign) = (None, tag == 3);
        Ok(Self {
            resource,
            holder,
            request,
            ttl,
            kind,
            slot,
            standing,
            valid_for_ms,
            proof,
            is_foreign,
        })
    }
}

/// A refusal is encoded as in messages to clients: its reason, then each fact (a field as text)
/// with its name.
impl Field for Refusal {
    fn write(&self, writer: &mut Writer) {
        writer.text(self.reason());
        writer.list(self.facts().into_iter(), |writer, (name, fact)| {
            writer.text(name);
            writer.text(&fact);
        });
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let reason = reader.text("reason")?;
        let facts = reader
            .list("facts", 2, |reader| Ok((reader.text("fact's name")?, reader.text("fact")?)))?;
        let find = |name: &str| {
            facts.iter().find(|(known, _)| *known == name).map(|(_, fact)| (*fact).to_owned())
        };
        // Each refusal has one encoding, so an extra fact is invalid, and so is `07` for the number
        // 7.
        Self::from_facts(reason, &find)
            .filter(|refusal| {
                refusal
                    .facts()
                    .iter()
                    .map(|(name, fact)| (*name, &**fact))
                    .eq(facts.iter().copied())
            })
            .ok_or_else(|| bad("refusal", reason))
    }
}
