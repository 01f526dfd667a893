//! Converts error fields to and from key-value metadata.

use alloc::borrow::Cow;
use alloc::string::{String, ToString};

use crate::limit_reached::LimitReached;
use crate::members::Address;
use crate::names::{Holder, ResourceName};
use crate::numbers::FencingToken;
use crate::refusal::{EndReason, HeldBy};
use crate::table::{Fact, Facts, FindFact};

/// Encodes each of these types as a single metadata entry, using `Display`.
macro_rules! text_facts {
    ($($type:ty => $read:expr),* $(,)?) => {
        $(impl Fact for $type {
            fn write(&self, name: &'static str, facts: &mut Facts) {
                facts.push((name, self.to_string()));
            }

            fn read(name: &str, find: &FindFact<'_>) -> Option<Self> {
                let read: fn(String) -> Option<Self> = $read;
                find(name).and_then(read)
            }
        })*
    };
}

text_facts! {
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
macro_rules! struct_facts {
    ($($type:ident { $($field:ident),* })*) => {
        $(impl Fact for $type {
            fn write(&self, _: &'static str, facts: &mut Facts) {
                $(self.$field.write(stringify!($field), facts);)*
            }

            fn read(_: &str, find: &FindFact<'_>) -> Option<Self> {
                Some(Self { $($field: Fact::read(stringify!($field), find)?,)* })
            }
        })*
    };
}

struct_facts! {
    HeldBy { holder, token, held_for_ms, ends_in_ms, queue_length }
    LimitReached { name, limit, unit, per_caller }
}

/// An optional value is only a hint, so an invalid one reads as `None`.
impl<F: Fact> Fact for Option<F> {
    fn write(&self, name: &'static str, facts: &mut Facts) {
        self.iter().for_each(|value| value.write(name, facts));
    }

    fn read(name: &str, find: &FindFact<'_>) -> Option<Self> {
        Some(F::read(name, find))
    }
}
