//! Converts error fields to and from key-value metadata.

use alloc::borrow::Cow;
use alloc::string::{String, ToString};

use crate::limit_reached::LimitReached;
use crate::members::Address;
use crate::names::{Holder, ResourceName};
use crate::numbers::FencingToken;
use crate::refusal::{EndReason, HeldBy};
use crate::table::{Metadata, MetadataField, MetadataLookup};

/// Encodes each of these types as a single metadata entry, using `Display`.
macro_rules! text_fields {
    ($($type:ty => $read:expr),* $(,)?) => {
        $(impl MetadataField for $type {
            fn write(&self, name: &'static str, metadata: &mut Metadata) {
                metadata.push((name, self.to_string()));
            }

            fn read(name: &str, find: &MetadataLookup<'_>) -> Option<Self> {
                let read: fn(String) -> Option<Self> = $read;
                find(name).and_then(read)
            }
        })*
    };
}

text_fields! {
    String => Some,
    Cow<'static, str> => |text| Some(text.into()),
    u64 => |text| text.parse().ok(),
    bool => |text| text.parse().ok(),
    FencingToken => |text| text.parse().ok().and_then(FencingToken::new),
    ResourceName => |text| ResourceName::new(&text).ok(),
    Holder => |text| Holder::new(&text).ok(),
    Address => |text| Address::new("address", &text).ok(),
    EndReason => |text| EndReason::ALL.into_iter().find(|why| why.to_string() == text),
}

/// Encodes each of these structs as one metadata entry per field, keyed by the field's name.
macro_rules! struct_fields {
    ($($type:ident { $($field:ident),* })*) => {
        $(impl MetadataField for $type {
            fn write(&self, _: &'static str, metadata: &mut Metadata) {
                $(self.$field.write(stringify!($field), metadata);)*
            }

            fn read(_: &str, find: &MetadataLookup<'_>) -> Option<Self> {
                Some(Self { $($field: MetadataField::read(stringify!($field), find)?,)* })
            }
        })*
    };
}

struct_fields! {
    HeldBy { holder, token, held_for_ms, ends_in_ms, queue_length }
    LimitReached { name, limit, unit, per_caller }
}

/// An optional value is only a hint, so an invalid one reads as `None`.
impl<F: MetadataField> MetadataField for Option<F> {
    fn write(&self, name: &'static str, metadata: &mut Metadata) {
        self.iter().for_each(|value| value.write(name, metadata));
    }

    fn read(name: &str, find: &MetadataLookup<'_>) -> Option<Self> {
        Some(F::read(name, find))
    }
}
