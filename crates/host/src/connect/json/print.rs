//! Writes a protobuf response as JSON, without building a message in between.
//!
//! The input comes from prost, which omits default values, and writes each field in one piece.

use std::error::Error;
use std::io::Write;

use base64::prelude::BASE64_STANDARD;
use base64::write::EncoderWriter;
use bytes::Buf;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::prost_types::{Duration, Timestamp};
use serde_json::to_writer;

use super::schema::{Kind, Schema};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

/// A value on the wire. The default is that of an absent field.
#[derive(Clone, Copy, Default)]
struct Value<'a> {
    number: u64,
    bytes: &'a [u8],
}

pub(super) fn print(schema: &Schema, message: &[u8]) -> Result<Vec<u8>> {
    let mut json = Vec::with_capacity(3 * message.len());
    write_message(&mut json, schema, message)?;
    json.push(b'\n');
    // Frees spare capacity, because the memory limits count only the length.
    json.shrink_to_fit();
    Ok(json)
}

fn write_message(json: &mut Vec<u8>, schema: &Schema, mut wire: &[u8]) -> Result {
    json.push(b'{');
    while !wire.is_empty() {
        let key @ (number, wire_type) = decode_key(&mut wire)?;
        let field = schema.fields.iter().find(|field| field.number == number);
        let field = field.ok_or("it has an unknown field")?;
        json.push(b'"');
        json.extend_from_slice(field.json_name.as_bytes());
        json.extend_from_slice(b"\":");
        match field.is_repeated {
            true => write_repeated(json, &field.kind, key, &mut wire)?,
            false => write_value(json, &field.kind, read_value(wire_type, &mut wire)?)?,
        }
        json.push(b',');
    }
    close(json, b'}');
    Ok(())
}

/// Writes the next value, and the values after it that have the same `key`.
fn write_repeated(
    json: &mut Vec<u8>,
    kind: &Kind,
    key @ (_, wire_type): (u32, WireType),
    wire: &mut &[u8],
) -> Result {
    let [opening, closing] = if matches!(kind, Kind::Entry(_)) { *b"{}" } else { *b"[]" };
    json.push(opening);
    loop {
        let value = read_value(wire_type, wire)?;
        if wire_type == kind.wire_type() {
            write_value(json, kind, value)?;
            json.push(b',');
        } else {
            let mut packed = value.bytes;
            while !packed.is_empty() {
                write_value(json, kind, read_value(kind.wire_type(), &mut packed)?)?;
                json.push(b',');
            }
        }
        let mut rest = *wire;
        if rest.is_empty() || decode_key(&mut rest)? != key {
            close(json, closing);
            return Ok(());
        }
        *wire = rest;
    }
}

/// Ends an object or a list, and removes the comma after its last item.
fn close(json: &mut Vec<u8>, bracket: u8) {
    json.pop_if(|last| *last == b',');
    json.push(bracket);
}

fn read_value<'a>(wire_type: WireType, wire: &mut &'a [u8]) -> Result<Value<'a>> {
    Ok(match wire_type {
        WireType::Varint => Value { number: decode_varint(wire)?, bytes: &[] },
        WireType::SixtyFourBit => Value { number: wire.try_get_u64_le()?, bytes: &[] },
        WireType::LengthDelimited => {
            let length = usize::try_from(decode_varint(wire)?)?;
            Value { number: 0, bytes: wire.split_off(..length).ok_or("it is truncated")? }
        }
        other => return Err(format!("it has the wire type {other:?}").into()),
    })
}

fn write_value(json: &mut Vec<u8>, kind: &Kind, Value { number, bytes }: Value<'_>) -> Result {
    match kind {
        Kind::Bool => to_writer(json, &(number != 0))?,
        Kind::Int32 => to_writer(json, &(number as i32))?,
        Kind::Uint32 => to_writer(json, &number)?,
        Kind::Uint64 | Kind::Fixed64 => {
            json.push(b'"');
            to_writer(&mut *json, &number)?;
            json.push(b'"');
        }
        Kind::String => to_writer(json, str::from_utf8(bytes)?)?,
        Kind::Bytes => {
            json.push(b'"');
            let mut encoder = EncoderWriter::new(json, &BASE64_STANDARD);
            encoder.write_all(bytes)?;
            encoder.finish()?.push(b'"');
        }
        Kind::Duration => write!(json, "\"{}\"", Duration::decode(bytes)?)?,
        Kind::Timestamp => write!(json, "\"{}\"", Timestamp::decode(bytes)?)?,
        Kind::Enum(values) => match values.iter().find(|value| value.0 == number as i32) {
            Some((_, name)) => to_writer(json, name)?,
            None => to_writer(json, &(number as i32))?,
        },
        Kind::Message(schema) => write_message(json, schema, bytes)?,
        Kind::Entry(kinds) => write_entry(json, kinds, bytes)?,
    }
    Ok(())
}

/// Writes an entry of a map. Its key is a string or a 64-bit number, so it is quoted.
fn write_entry(json: &mut Vec<u8>, kinds: &[Kind; 2], mut wire: &[u8]) -> Result {
    let (mut key, mut value) = Default::default();
    while !wire.is_empty() {
        match decode_key(&mut wire)? {
            (1, wire_type) => key = read_value(wire_type, &mut wire)?,
            (_, wire_type) => value = read_value(wire_type, &mut wire)?,
        }
    }
    write_value(json, &kinds[0], key)?;
    json.push(b':');
    write_value(json, &kinds[1], value)
}
