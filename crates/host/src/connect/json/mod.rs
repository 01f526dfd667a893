//! Converts between proto3 JSON and protobuf.
//!
//! A conversion takes about ten times as long as decoding protobuf. So small conversions are
//! charged to the client's CPU budget. Large conversions run on another thread, one at a time and
//! round-robin between clients, because each would delay all renewals by many milliseconds.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use leasehold_api::Problem;
use leasehold_limits::FairSemaphore;
use leasehold_limits::table::{JSON_VALUES, JSON_WAITING};
use leasehold_types::{BadField, Fault};
use prost::Message;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use tonic::Status;

use crate::accept::call::CallInfo;

/// The largest message that is converted on the thread that serves clients.
const SMALL_BYTES_MAX: usize = 4 << 10;
/// Converting this many bytes is as much work as one item of [`CallInfo::add_work`].
const BYTES_PER_ITEM: usize = 64;
/// How many bytes before a parse error the error message quotes.
const QUOTED_BYTES: usize = 48;

pub(super) struct Converter {
    large: FairSemaphore,
}

impl Converter {
    pub(super) fn new() -> Self {
        Self { large: FairSemaphore::new(1, JSON_WAITING) }
    }

    /// Converts a request from JSON. Unknown fields are refused, because a misspelled `lockDelay`
    /// must not be silently ignored.
    pub(super) async fn parse(
        &self,
        call: &CallInfo,
        descriptor: MessageDescriptor,
        json: Bytes,
    ) -> Result<Bytes, Problem> {
        // Windows tools write a byte order mark, which a parser may ignore (RFC 8259, section 8.1).
        let json = json.slice_ref(json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&json));
        Ok(self.run(call, json.len(), move || parse(descriptor, &json)).await??)
    }

    /// Converts a response to JSON. After an error the outcome is unknown, because the request may
    /// have been applied.
    pub(super) async fn print(
        &self,
        call: &CallInfo,
        descriptor: MessageDescriptor,
        message: Bytes,
    ) -> Result<Bytes, Status> {
        let _held = call.hold(message.len())?;
        let printed = self.run(call, message.len(), move || print(descriptor, message)).await;
        printed.map_err(|fault| fault.to_string()).and_then(|json| json).map_err(|why| {
            let why = format!("the response was not converted to JSON: {why}");
            Problem::from(Fault::OutcomeUnknown { why }).into()
        })
    }

    async fn run<T: Send + 'static>(
        &self,
        call: &CallInfo,
        bytes: usize,
        convert: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Fault> {
        if bytes <= SMALL_BYTES_MAX {
            call.wait_for_work_budget(bytes / BYTES_PER_ITEM, 0).await?;
            call.add_work(bytes / BYTES_PER_ITEM);
            return Ok(convert());
        }
        let permit = self.large.acquire(call.source).await?;
        // The thread keeps the permit, because the conversion continues if the call is dropped.
        let converted = tokio::task::spawn_blocking(move || (convert(), permit).0).await;
        converted.map_err(|_| Fault::ShuttingDown)
    }
}

fn parse(descriptor: MessageDescriptor, json: &[u8]) -> Result<Bytes, BadField> {
    let read = || {
        let reader = || serde_json::Deserializer::from_slice(json);
        let mut first = reader();
        StrictVisitor { values: &mut 0 }.deserialize(&mut first)?;
        first.end()?;
        DynamicMessage::deserialize(descriptor.clone(), &mut reader())
    };
    read().map(|message| message.encode_to_vec().into()).map_err(|error| {
        let lines =
            json.split_inclusive(|byte| *byte == b'\n').take(error.line().saturating_sub(1));
        let end = (lines.map(<[u8]>::len).sum::<usize>() + error.column().max(1)).min(json.len());
        let quote = String::from_utf8_lossy(&json[end.saturating_sub(QUOTED_BYTES)..end]);
        let allowed = format!(
            "a JSON object in UTF-8 with some of the fields {}, durations in seconds such as \
             '90s', and bytes in base64",
            fields(&descriptor)
        );
        BadField::new("body", format!("`{quote}` ({:.200})", error.to_string()), allowed)
    })
}

/// The names of a message's fields, with those of nested messages and the values of enums.
fn fields(message: &MessageDescriptor) -> String {
    let field = |field: FieldDescriptor| match (field.json_name(), field.kind()) {
        (name, Kind::Message(inner)) if inner.package_name() == message.package_name() => {
            format!("{name} {}", fields(&inner))
        }
        (name, Kind::Enum(values)) => {
            let values: Vec<_> = values.values().skip(1).map(|it| it.name().to_owned()).collect();
            format!("{name} ({})", values.join(" or "))
        }
        (name, _) => name.to_owned(),
    };
    format!("[{}]", message.fields().map(field).collect::<Vec<_>>().join(", "))
}

fn print(descriptor: MessageDescriptor, message: Bytes) -> Result<Bytes, String> {
    let mut json = Vec::with_capacity(3 * message.len());
    let message = DynamicMessage::decode(descriptor, message).map_err(|it| it.to_string())?;
    serde_json::to_writer(&mut json, &message).map_err(|error| error.to_string())?;
    json.push(b'\n');
    // Frees spare capacity, because the memory limits count only the length.
    json.shrink_to_fit();
    Ok(json.into())
}

/// A validation pass over any JSON. It refuses harmful input that `prost-reflect` would accept: too
/// many values, duplicate fields, and numbers that lose precision.
struct StrictVisitor<'a> {
    values: &'a mut usize,
}

impl<'de> DeserializeSeed<'de> for StrictVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        *self.values += 1;
        if *self.values > JSON_VALUES.value {
            return Err(D::Error::custom(JSON_VALUES.reached()));
        }
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for StrictVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        match number.abs() < (1_u64 << f64::MANTISSA_DIGITS) as f64 {
            true => Ok(()),
            false => {
                Err(E::custom("this number would lose precision; send its digits as a string"))
            }
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(StrictVisitor { values: self.values })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut seen = BTreeSet::new();
        while let Some(mut name) = fields.next_key::<String>()? {
            // `lockDelay` and `lock_delay` are the same field.
            name.retain(|letter| letter != '_');
            name.make_ascii_lowercase();
            if !seen.insert(name) {
                return Err(A::Error::custom("this field is sent twice"));
            }
            fields.next_value_seed(StrictVisitor { values: self.values })?;
        }
        Ok(())
    }
}
