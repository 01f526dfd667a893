//! Writes a JSON request as protobuf, without building a message in between.
//!
//! It accepts each form that the proto3 JSON mapping allows: both names of a field, `null` for an
//! absent field, numbers as strings, enums as numbers, and either base64 alphabet.

use std::fmt;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{DecodeError, Engine, alphabet};
use prost::Message;
use prost::encoding::{encode_key, encode_varint, encoded_len_varint};
use prost_reflect::prost_types::Duration;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Unexpected, Visitor};

use super::schema::{Field, Kind, Schema};

/// The range of `google.protobuf.Duration`: 10,000 years.
const DURATION_SECONDS_MAX: u64 = 315_576_000_000;

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);

/// `json` must not contain a field twice.
pub(super) fn transcode(schema: &Schema, json: &[u8]) -> serde_json::Result<Vec<u8>> {
    let mut wire = Vec::with_capacity(json.len());
    let message = MessageVisitor { schema, wire: &mut wire };
    serde_json::Deserializer::from_slice(json).deserialize_map(message)?;
    Ok(wire)
}

/// Appends the bytes that `write` appends, with their length before them.
fn write_delimited<E>(
    wire: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
) -> Result<(), E> {
    let start = wire.len();
    write(wire)?;
    let length = (wire.len() - start) as u64;
    encode_varint(length, wire);
    wire[start..].rotate_right(encoded_len_varint(length));
    Ok(())
}

struct MessageVisitor<'a> {
    schema: &'a Schema,
    wire: &'a mut Vec<u8>,
}

impl<'de> Visitor<'de> for MessageVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut oneofs = Vec::new();
        while let Some(field) = fields.next_key_seed(NameVisitor(self.schema))? {
            let field =
                field.map_err(|it| Error::custom(format!("unrecognized field name '{it}'")))?;
            let is_set = fields.next_value_seed(FieldVisitor { field, wire: self.wire })?;
            if let Some(oneof) = field.oneof.as_ref().filter(|_| is_set) {
                if oneofs.contains(&oneof) {
                    let why = format!("multiple fields provided for oneof '{oneof}'");
                    return Err(Error::custom(why));
                }
                oneofs.push(oneof);
            }
        }
        Ok(())
    }
}

/// Finds a field by its name. Yields the name if the message has no such field.
struct NameVisitor<'a>(&'a Schema);

impl<'de, 'a> DeserializeSeed<'de> for NameVisitor<'a> {
    type Value = Result<&'a Field, String>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        json.deserialize_str(self)
    }
}

impl<'a> Visitor<'_> for NameVisitor<'a> {
    type Value = Result<&'a Field, String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        let field = self.0.fields.iter().find(|it| it.json_name == name || it.name == name);
        Ok(field.ok_or_else(|| name.to_owned()))
    }
}

/// Writes a field, unless it is `null`. Yields whether the field is set.
struct FieldVisitor<'a> {
    field: &'a Field,
    wire: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for FieldVisitor<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
        json.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for FieldVisitor<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_none<E>(self) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_some<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
        if self.field.is_repeated {
            return json.deserialize_any(self);
        }
        ValueVisitor { field: self.field, wire: self.wire }.deserialize(json)?;
        Ok(true)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<bool, A::Error> {
        let Self { field, wire } = self;
        while items.next_element_seed(ValueVisitor { field, wire })?.is_some() {}
        Ok(true)
    }
}

/// Writes one value of a field, with its key.
struct ValueVisitor<'a> {
    field: &'a Field,
    wire: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for ValueVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        encode_key(self.field.number, self.field.kind.wire_type(), self.wire);
        match &self.field.kind {
            Kind::Message(schema) => write_delimited(self.wire, |wire| {
                json.deserialize_map(MessageVisitor { schema, wire })
            }),
            Kind::String | Kind::Bytes | Kind::Duration => json.deserialize_str(self),
            _ => json.deserialize_any(self),
        }
    }
}

impl ValueVisitor<'_> {
    /// Writes `number`, which the request has spelled as `got`.
    fn write_integer<E: Error>(self, number: i128, got: Unexpected<'_>) -> Result<(), E> {
        let checked = match self.field.kind {
            Kind::Uint32 => u32::try_from(number).map(u64::from),
            Kind::Uint64 | Kind::Fixed64 => u64::try_from(number),
            Kind::Enum(_) => i32::try_from(number).map(|number| number as u64),
            _ => return Err(E::invalid_type(got, &self)),
        };
        let number = checked.map_err(E::custom)?;
        match self.field.kind {
            Kind::Fixed64 => self.wire.extend_from_slice(&number.to_le_bytes()),
            _ => encode_varint(number, self.wire),
        }
        Ok(())
    }
}

impl Visitor<'_> for ValueVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.field.kind {
            Kind::Bool => "a boolean",
            Kind::Uint32 => "a 32-bit unsigned integer or decimal string",
            Kind::Uint64 | Kind::Fixed64 => "a 64-bit unsigned integer or decimal string",
            Kind::String => "a string",
            Kind::Bytes => "a base64-encoded string",
            Kind::Duration => "a duration string",
            Kind::Enum(_) => "a string or integer",
            Kind::Message(_) => "a map",
            Kind::Int32 | Kind::Timestamp | Kind::Entry(_) => "a type that requests can have",
        })
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        if !matches!(self.field.kind, Kind::Bool) {
            return Err(E::invalid_type(Unexpected::Bool(value), &self));
        }
        self.wire.push(value.into());
        Ok(())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<(), E> {
        self.write_integer(number.into(), Unexpected::Unsigned(number))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<(), E> {
        self.write_integer(number.into(), Unexpected::Signed(number))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        let max = match self.field.kind {
            Kind::Uint32 => u32::MAX.into(),
            Kind::Uint64 | Kind::Fixed64 => u64::MAX as f64,
            _ => return Err(E::invalid_type(Unexpected::Float(number), &self)),
        };
        if number.fract() != 0.0 {
            return Err(E::custom("expected integer value"));
        }
        if !(0.0..=max).contains(&number) {
            return Err(E::custom("float value out of range"));
        }
        self.visit_u64(number as u64)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        match &self.field.kind {
            Kind::Uint32 => self.visit_u32(text.parse().map_err(E::custom)?),
            Kind::Uint64 | Kind::Fixed64 => self.visit_u64(text.parse().map_err(E::custom)?),
            Kind::Enum(values) => match values.iter().find(|(_, name)| name == text) {
                Some((number, _)) => self.visit_i32(*number),
                None => Err(E::custom(format!("unrecognized enum value '{text}'"))),
            },
            Kind::String => {
                encode_varint(text.len() as u64, self.wire);
                self.wire.extend_from_slice(text.as_bytes());
                Ok(())
            }
            Kind::Bytes => write_delimited(self.wire, |wire| decode_base64(text, wire))
                .map_err(|error| E::custom(format!("invalid base64: {error}"))),
            Kind::Duration => {
                let duration: Duration = text.parse().map_err(E::custom)?;
                if duration.seconds.unsigned_abs() > DURATION_SECONDS_MAX {
                    return Err(E::custom("duration out of range"));
                }
                duration.encode_length_delimited(self.wire).map_err(E::custom)
            }
            _ => Err(E::invalid_type(Unexpected::Str(text), &self)),
        }
    }
}

fn decode_base64(text: &str, wire: &mut Vec<u8>) -> Result<(), DecodeError> {
    let start = wire.len();
    match STANDARD.decode_vec(text, wire) {
        Err(DecodeError::InvalidByte(_, b'-' | b'_')) => {
            wire.truncate(start);
            URL_SAFE.decode_vec(text, wire)
        }
        result => result,
    }
}
