//! The encoding of the types that client and server share.

use alloc::string::String;

use leasehold_types::{
    BadField, Caller, ClaimOptions, ConnectionTag, EndReason, FencingToken, HoldTime, Holder,
    LeaseKind, LeaseTime, LeaseTtl, LockDelay, Note, PrincipalName, RequestId, ResourceName,
    Revision, SlotCount, WaitLimit,
};

use crate::bytes::codec::{DecodeError, Reader, Writer, bad};
use crate::bytes::layout::{Field, enum_layout};

/// Implements [`Field`] for types that encode as one flag, number or string. Each row gives the
/// encoding, the name used in errors, and both conversions. A `checked` conversion can fail.
macro_rules! scalar_layouts {
    ($($type:ty: $encoding:ident $what:literal, $to:expr, $from:expr $(, $checked:ident)?;)+) => {$(
        impl Field for $type {
            fn write(&self, writer: &mut Writer) {
                writer.$encoding($to(self));
            }

            #[inline(always)]
            fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                let value = $from(reader.$encoding($what)?);
                $(let value = $checked($what, value)?;)?
                Ok(value)
            }
        }
    )+};
}

fn checked<T>(what: &'static str, value: Result<T, BadField>) -> Result<T, DecodeError> {
    value.map_err(|why| bad(what, why.got))
}

scalar_layouts! {
    bool: flag "flag", Self::clone, Self::from;
    u64: number "number", Self::clone, Self::from;
    Caller: number "caller", |it: &Self| it.number(), Self::from_number;
    Revision: number "revision", |it: &Self| it.0, Self;
    LeaseTime: number "lease time", |it: &Self| it.0, Self;
    LeaseTtl: number "ttl", |it: &Self| it.as_ms(), Self::from_ms, checked;
    WaitLimit: number "wait", |it: &Self| it.as_ms(), Self::from_ms, checked;
    LockDelay: number "lock_delay", |it: &Self| it.as_ms(), Self::from_ms, checked;
    HoldTime: number "hold_at_least", |it: &Self| it.as_ms(), Self::from_ms, checked;
    SlotCount: number "slots", |it: &Self| it.get().into(), Self::new, checked;
    String: text "text", Self::as_str, Self::from;
    ResourceName: text "resource", Self::as_str, Self::new, checked;
    Holder: text "holder", Self::as_str, Self::new, checked;
    PrincipalName: text "principal", Self::as_str, Self::new, checked;
    Note: text "note", Self::as_str, Self::new, checked;
}

enum_layout!(LeaseKind, "kind" {
    1 => Exclusive,
    2 => Shared,
    3 => Slot { of },
});

enum_layout!(EndReason, "end reason" {
    1 => Released,
    2 => Cancelled,
    3 => Expired,
    4 => WaitOver,
    5 => Forced,
});

impl Field for RequestId {
    const BYTES_MIN: usize = 16;

    fn write(&self, writer: &mut Writer) {
        writer.bytes(self.as_bytes());
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        checked("request id", Self::from_slice(reader.bytes("request id", 16)?))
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

impl Field for FencingToken {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.get());
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::new(reader.number("token")?).ok_or_else(|| bad("token", 0))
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

/// The first byte of encoded claim options: the number of optional sections that follow.
fn part_count(terms: &ClaimOptions) -> u8 {
    u8::from(!terms.is_default()) + u8::from(!terms.hold_at_least.is_none())
}

/// Default options are encoded as one byte.
impl Field for ClaimOptions {
    #[inline(always)]
    fn write(&self, writer: &mut Writer) {
        let (Self { kind, lock_delay, hold_at_least, note }, parts) = (self, part_count(self));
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
        match parts == part_count(&terms) {
            true => Ok(terms),
            false => Err(bad("terms", "terms that have a shorter encoding")),
        }
    }
}
