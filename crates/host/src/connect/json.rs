//! Converts between proto3 JSON and protobuf.
//!
//! A conversion takes about ten times as long as decoding protobuf. So small ones count as work of
//! their client. Large ones run on another thread, one at a time and in turns for the clients,
//! because each would delay all renewals by many milliseconds.

use bytes::Bytes;
use leasehold_api::Problem;
use leasehold_limits::FairSemaphore;
use leasehold_limits::table::{JSON_VALUES, JSON_WAITING};
use leasehold_net::CallInfo;
use leasehold_types::{BadField, Fault};
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use tonic::Status;

/// The largest message that is converted on the thread that serves clients.
const SMALL_BYTES_MAX: usize = 4 << 10;
/// Converting this many bytes is as much work as one item of [`CallInfo::add_work`].
const BYTES_PER_ITEM: usize = 64;
/// How much of a bad request its error quotes, in bytes before the mistake.
const QUOTED_BYTES: usize = 48;

pub(super) struct Converter {
    large: FairSemaphore,
}

impl Converter {
    pub(super) fn new() -> Self {
        Self { large: FairSemaphore::new(1, JSON_WAITING) }
    }

    /// Converts a request from JSON. Unknown fields are refused, because a misspelled `lockDelay`
    /// must not vanish.
    pub(super) async fn parse(
        &self,
        call: &CallInfo,
        descriptor: MessageDescriptor,
        json: Bytes,
    ) -> Result<Bytes, Problem> {
        Ok(self.run(call, json.len(), move || parse(descriptor, &json)).await??)
    }

    /// Converts an answer to JSON. After an error the outcome is unknown, because the request may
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
            let why = format!("the answer was not converted to JSON: {why}");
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
            call.wait_out_burst(bytes / BYTES_PER_ITEM, 0).await?;
            call.add_work(bytes / BYTES_PER_ITEM);
            return Ok(convert());
        }
        let permit = self.large.acquire(call.source).await?;
        // The thread keeps the permit, because it goes on if the call is dropped.
        let converted = tokio::task::spawn_blocking(move || (convert(), permit).0).await;
        converted.map_err(|_| Fault::ShuttingDown)
    }
}

fn parse(descriptor: MessageDescriptor, json: &[u8]) -> Result<Bytes, BadField> {
    if json.len() > JSON_VALUES.value && commas(json) >= JSON_VALUES.value {
        let allowed = format!("at most {} values", JSON_VALUES.value);
        return Err(BadField::new("body", format!("{} values", commas(json) + 1), allowed));
    }
    let mut reader = serde_json::Deserializer::from_slice(json);
    let message = DynamicMessage::deserialize(descriptor.clone(), &mut reader);
    let message = message.and_then(|message| reader.end().map(|()| message));
    message.map(|message| message.encode_to_vec().into()).map_err(|error| {
        let line = json.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1));
        let line = line.unwrap_or_default();
        let end = error.column().min(line.len());
        let quote = String::from_utf8_lossy(&line[end.saturating_sub(QUOTED_BYTES)..end]);
        let fields = descriptor.fields().map(|field| field.json_name().to_owned());
        let allowed = format!(
            "a JSON object with some of the fields [{}], durations in seconds such as '90s', and \
             bytes in base64",
            fields.collect::<Vec<_>>().join(", ")
        );
        BadField::new("body", format!("`{quote}` ({:.200})", error.to_string()), allowed)
    })
}

fn print(descriptor: MessageDescriptor, message: Bytes) -> Result<Bytes, String> {
    let mut json = Vec::with_capacity(3 * message.len());
    let message = DynamicMessage::decode(descriptor, message).map_err(|it| it.to_string())?;
    serde_json::to_writer(&mut json, &message).map_err(|error| error.to_string())?;
    json.push(b'\n');
    // The limits for memory count only the length.
    json.shrink_to_fit();
    Ok(json.into())
}

/// Counts the commas outside of strings.
fn commas(json: &[u8]) -> usize {
    let (mut count, mut is_in_string, mut bytes) = (0, false, json.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' => is_in_string = !is_in_string,
            b',' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}
