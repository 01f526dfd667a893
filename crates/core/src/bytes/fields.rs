//! The encoding of the types that client and server share.

use alloc::vec::Vec;

use leasehold_types::{
    Caller, ConnectionTag, EndReason, FencingToken, HoldTime, Holder, LeaseKind, LeaseTime,
    LeaseTtl, LockDelay, Note, PrincipalName, RequestId, ResourceName, Revision, SlotCount, Terms,
    WaitLimit,
};

use crate::bytes::codec::{DecodeError, Reader, Writer, bad};

/// A type that can be written to a document and read back.
pub(crate) trait Field: Sized {
    /// Length of the shortest encoding, in bytes. With it the reader refuses a list length that is
    /// too large for the remaining input, before it allocates memory.
    const BYTES_MIN: usize = 1;
    fn write(&self, writer: &mut Writer);
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

impl Field for ResourceName {
    const BYTES_MIN: usize = 2;

    fn write(&self, writer: &mut Writer) {
        writer.text(self.as_str());
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::new(reader.text("resource")?).map_err(|why| bad("resource", why.got))
    }
}

impl Field for Holder {
    fn write(&self, writer: &mut Writer) {
        writer.text(self.as_str());
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let length = reader.length("holder", 1)?;
        let bytes = reader.bytes("holder", length)?;
        if let Some(last) = reader.last_holder.as_ref().filter(|it| it.as_str().as_bytes() == bytes)
        {
            return Ok(last.clone());
        }
        let text = core::str::from_utf8(bytes).map_err(|_| bad("holder", "not UTF-8"))?;
        let holder = Self::new(text).map_err(|why| bad("holder", why.got))?;
        Ok(reader.last_holder.insert(holder).clone())
    }
}

impl Field for RequestId {
    const BYTES_MIN: usize = 16;

    fn write(&self, writer: &mut Writer) {
        writer.bytes(self.as_bytes());
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let bytes = reader.bytes("request id", 16)?;
        Self::from_slice(bytes).map_err(|why| bad("request id", why.got))
    }
}

impl Field for Caller {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.number());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.number("caller").map(Self::from_number)
    }
}

impl Field for ConnectionTag {
    fn write(&self, writer: &mut Writer) {
        writer.bytes(&self.0.to_le_bytes());
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let bytes = reader.bytes("connection", 4)?.try_into().expect("four bytes were read");
        Ok(Self(u32::from_le_bytes(bytes)))
    }
}

impl Field for PrincipalName {
    fn write(&self, writer: &mut Writer) {
        writer.text(self.as_str());
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::new(reader.text("principal")?).map_err(|why| bad("principal", why.got))
    }
}

impl<F: Field> Field for Option<F> {
    fn write(&self, writer: &mut Writer) {
        writer.flag(self.is_some());
        if let Some(field) = self {
            writer.field(field);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.flag("optional value")?.then(|| reader.field()).transpose()
    }
}

impl Field for FencingToken {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.get());
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::new(reader.number("token")?).ok_or_else(|| bad("token", 0))
    }
}

impl Field for Revision {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.0);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.number("revision").map(Self)
    }
}

impl Field for LeaseTime {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.0);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.number("lease time").map(Self)
    }
}

impl Field for LeaseTtl {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.as_ms());
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::from_ms(reader.number("ttl")?).map_err(|why| bad("ttl", why.got))
    }
}

impl Field for WaitLimit {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.as_ms());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::from_ms(reader.number("wait")?).map_err(|why| bad("wait", why.got))
    }
}

impl Field for LockDelay {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.as_ms());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::from_ms(reader.number("lock_delay")?).map_err(|why| bad("lock_delay", why.got))
    }
}

impl Field for HoldTime {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.as_ms());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::from_ms(reader.number("hold_at_least")?).map_err(|why| bad("hold_at_least", why.got))
    }
}

impl Field for Note {
    fn write(&self, writer: &mut Writer) {
        writer.text(self.as_str());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::new(reader.text("note")?).map_err(|why| bad("note", why.got))
    }
}

/// The numbers are part of the format: append, never renumber.
impl Field for LeaseKind {
    fn write(&self, writer: &mut Writer) {
        match self {
            Self::Exclusive => writer.byte(1),
            Self::Shared => writer.byte(2),
            Self::Slot { of } => {
                writer.byte(3);
                writer.number(of.get().into());
            }
        }
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.byte("kind")? {
            1 => Self::Exclusive,
            2 => Self::Shared,
            3 => {
                let of = SlotCount::new(reader.number("slots")?);
                Self::Slot { of: of.map_err(|why| bad("slots", why.got))? }
            }
            other => return Err(bad("kind", other)),
        })
    }
}

/// Writes the number of a slot plus one, or 0 for a claim that has none yet.
pub(crate) fn write_slot(writer: &mut Writer, slot: Option<u32>) {
    writer.number(slot.map_or(0, |slot| u64::from(slot) + 1));
}

pub(crate) fn read_slot(reader: &mut Reader<'_>) -> Result<Option<u32>, DecodeError> {
    let number = reader.number("slot")?;
    match u32::try_from(number) {
        Ok(number) if number <= SlotCount::MAX => Ok(number.checked_sub(1)),
        _ => Err(bad("slot", number)),
    }
}

/// The first byte of encoded terms says how many of their parts follow.
fn parts_of(terms: &Terms) -> u8 {
    u8::from(!terms.are_plain()) + u8::from(!terms.hold_at_least.is_none())
}

/// One byte if they are plain.
impl Field for Terms {
    #[inline(always)]
    fn write(&self, writer: &mut Writer) {
        let (Self { kind, lock_delay, hold_at_least, note }, parts) = (self, parts_of(self));
        writer.byte(parts);
        if parts > 0 {
            writer.field(kind);
            writer.field(lock_delay);
            writer.field(note);
        }
        if parts > 1 {
            writer.field(hold_at_least);
        }
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let parts = reader.byte("terms")?;
        if parts == 0 {
            return Ok(Self::default());
        }
        let (kind, lock_delay, note) = (reader.field()?, reader.field()?, reader.field()?);
        let hold_at_least = if parts > 1 { reader.field()? } else { HoldTime::NONE };
        let terms = Self { kind, lock_delay, hold_at_least, note };
        match parts == parts_of(&terms) {
            true => Ok(terms),
            false => Err(bad("terms", "terms that have a shorter encoding")),
        }
    }
}

/// The numbers are part of the format: append, never renumber.
impl Field for EndReason {
    fn write(&self, writer: &mut Writer) {
        writer.byte(match self {
            Self::Released => 1,
            Self::Cancelled => 2,
            Self::Expired => 3,
            Self::WaitOver => 4,
        });
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.byte("end reason")? {
            1 => Self::Released,
            2 => Self::Cancelled,
            3 => Self::Expired,
            4 => Self::WaitOver,
            other => return Err(bad("end reason", other)),
        })
    }
}

impl Writer {
    pub(crate) fn field(&mut self, field: &impl Field) {
        field.write(self);
    }

    pub(crate) fn fields<F: Field>(&mut self, fields: &[F]) {
        self.list(fields.iter(), |writer, field| field.write(writer));
    }
}

impl Reader<'_> {
    pub(crate) fn field<F: Field>(&mut self) -> Result<F, DecodeError> {
        F::read(self)
    }

    pub(crate) fn fields<F: Field>(&mut self, what: &'static str) -> Result<Vec<F>, DecodeError> {
        self.list(what, F::BYTES_MIN, F::read)
    }
}
