//! Converts between proto3 JSON and protobuf.
//!
//! Small conversions are charged to the client's CPU budget. Large conversions run on another
//! thread, one at a time and round-robin between clients, because each would delay all renewals by
//! milliseconds.

mod print;
mod schema;
mod strict;
#[cfg(test)]
mod tests;
mod transcode;

use bytes::Bytes;
use leasehold_api::Problem;
use leasehold_limits::FairSemaphore;
use leasehold_limits::table::JSON_WAITING;
use leasehold_types::{BadField, Fault};
use tonic::Status;

use crate::accept::call::CallInfo;
pub(super) use schema::Schema;

/// The largest message that is converted on the thread that serves clients. A batch of 64
/// claims fits.
const SMALL_BYTES_MAX: usize = 32 << 10;
/// Converting this many bytes is as much work as one item of [`CallInfo::add_work`].
const BYTES_PER_ITEM: usize = 128;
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
        schema: &'static Schema,
        json: Bytes,
    ) -> Result<Bytes, Problem> {
        // Windows tools write a byte order mark, which a parser may ignore (RFC 8259, section 8.1).
        let json = json.slice_ref(json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&json));
        Ok(self.run(call, json.len(), move || parse(schema, &json)).await??)
    }

    /// Converts a response to JSON. After an error the outcome is unknown, because the request may
    /// have been applied.
    pub(super) async fn print(
        &self,
        call: &CallInfo,
        schema: &'static Schema,
        message: Bytes,
    ) -> Result<Bytes, Status> {
        let _held = call.hold(message.len())?;
        let bytes = message.len();
        let convert = move || print::print(schema, &message).map_err(|error| error.to_string());
        let printed = self.run(call, bytes, convert).await.map_err(|fault| fault.to_string());
        printed.flatten().map(Bytes::from).map_err(|why| {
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

fn parse(schema: &Schema, json: &[u8]) -> Result<Bytes, BadField> {
    let message = strict::check(json).and_then(|()| transcode::transcode(schema, json));
    message.map(Bytes::from).map_err(|error| {
        let lines =
            json.split_inclusive(|byte| *byte == b'\n').take(error.line().saturating_sub(1));
        let end = (lines.map(<[u8]>::len).sum::<usize>() + error.column().max(1)).min(json.len());
        let quote = String::from_utf8_lossy(&json[end.saturating_sub(QUOTED_BYTES)..end]);
        let allowed = format!(
            "a JSON object in UTF-8 with some of the fields {}, durations in seconds such as \
             '90s', and bytes in base64",
            schema.describe()
        );
        BadField::new("body", format!("`{quote}` ({:.200})", error.to_string()), allowed)
    })
}
