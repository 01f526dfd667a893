//! The [`Field`] trait, and macros that generate an encoder and a decoder from one list of fields.
//!
//! These lists define the format. They are not derived from the types, because the bytes must not
//! change when the fields of a type are reordered. The compiler refuses a list that lacks a field
//! or a variant. Irregular layouts implement [`Field`] by hand.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::bytes::codec::{DecodeError, Reader, Writer};

/// A type that can be written to a document and read back.
pub(crate) trait Field: Sized {
    /// Length of the shortest encoding, in bytes. The reader uses it to validate a list length
    /// before allocating memory.
    const BYTES_MIN: usize = 1;
    fn write(&self, writer: &mut Writer);
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

/// Encodes a struct as its fields, in the listed order. `check` validates a decoded value.
macro_rules! struct_layout {
    ($type:ty { $($field:ident),+ } $(, bytes_min: $min:literal)? $(, check: $check:path)?) => {
        impl Field for $type {
            $(const BYTES_MIN: usize = $min;)?

            fn write(&self, writer: &mut Writer) {
                $(writer.field(&self.$field);)+
            }

            fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                let value = Self { $($field: reader.field()?),+ };
                $($check(&value)?;)?
                Ok(value)
            }
        }
    };
}

/// Encodes an enum as a tag byte and the variant's fields. `$what` names the enum in errors. The
/// numbers are part of the format: append, never renumber. A tag with `since` is unknown in
/// documents of older versions.
macro_rules! enum_layout {
    ($type:ty, $what:literal {
        $($tag:literal $(since $version:ident)? =>
            $variant:ident $({ $($field:ident),+ })? $(($inner:ident))?,)+
    }) => {
        impl Field for $type {
            fn write(&self, writer: &mut Writer) {
                match self {
                    $(Self::$variant $({ $($field),+ })? $(($inner))? => {
                        writer.byte($tag);
                        $($(writer.field($field);)+)?
                        $(writer.field($inner);)?
                    })+
                }
            }

            fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                match reader.byte($what)? {
                    $($tag $(if reader.version >= DataVersion::$version)? => {
                        $($(let $field = reader.field()?;)+)?
                        $(let $inner = reader.field()?;)?
                        Ok(Self::$variant $({ $($field),+ })? $(($inner))?)
                    })+
                    other => Err(bad($what, other)),
                }
            }
        }
    };
}

pub(crate) use {enum_layout, struct_layout};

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

impl<F: Field> Field for Vec<F> {
    fn write(&self, writer: &mut Writer) {
        writer.fields(self);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.list("list", F::BYTES_MIN, F::read)
    }
}

impl<F: Field> Field for Box<F> {
    fn write(&self, writer: &mut Writer) {
        F::write(self, writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.field().map(Self::new)
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn write(&self, writer: &mut Writer) {
        writer.field(&self.0);
        writer.field(&self.1);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok((reader.field()?, reader.field()?))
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
}
