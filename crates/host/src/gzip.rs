//! Decompresses requests that are compressed with gzip, for gRPC and for HTTP/JSON.
//!
//! One kilobyte can expand to a megabyte, and a megabyte of empty blocks takes seconds to decode.
//! tonic would decompress without yielding, and a port counts only the bytes on the wire. So this
//! module decompresses in small steps, and charges the call for the memory and the work.

use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use flate2::write::GzDecoder;
use futures_util::stream::try_unfold;
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::header::{HeaderName, HeaderValue};
use leasehold_limits::Limit;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataValue;

use crate::accept::buffers::{ENDED, MemoryUser as _};
use crate::accept::call::Call;
use crate::envelope::{Messages, envelope};

pub(crate) const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
/// The flag of a compressed message.
pub(crate) const COMPRESSED: u8 = 1;
/// The compressed bytes that are read per step. They expand to at most 260 KiB.
const STEP_BYTES: usize = 256;
/// The memory of a decoder, without its output.
const DECODER_BYTES: usize = 80 << 10;
/// This much CPU time counts as one unit of work, like one received or decompressed byte.
const NANOSECONDS_PER_WORK: usize = 16;

/// Whether the value of an encoding header asks for gzip. Fails for any other compression.
pub(crate) fn is_gzip(encoding: Option<&HeaderValue>) -> Result<bool, Status> {
    let got = encoding.map_or("", |it| it.to_str().unwrap_or("?"));
    match got.to_ascii_lowercase().as_str() {
        "" | "identity" => Ok(false),
        "gzip" | "x-gzip" => Ok(true),
        _ => {
            let why =
                format!("the request is compressed with {got:.20}; use gzip, or no compression");
            let mut status = Status::unimplemented(why);
            let accepted = MetadataValue::from_static("gzip,identity");
            status.metadata_mut().insert("grpc-accept-encoding", accepted);
            Err(status)
        }
    }
}

/// Why a message was not decompressed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InflateError {
    #[error("invalid gzip data: {0}")]
    Damaged(io::Error),
    /// The call has reached a limit.
    #[error(transparent)]
    Refused(#[from] Status),
}

/// Decompresses the request of one call.
#[derive(Clone)]
pub(crate) struct Inflater {
    call: Arc<Call>,
    max: Limit,
    /// The size of the largest message so far, with its envelope. The service keeps a buffer of
    /// this size.
    largest: usize,
}

impl Inflater {
    /// `max` is the size limit of a decompressed message.
    pub(crate) fn new(call: &Arc<Call>, max: Limit) -> Self {
        Self { call: call.clone(), max, largest: 0 }
    }

    /// Wraps a body of envelopes so that its messages are decompressed. `encoding` is the value of
    /// the header that names their compression.
    pub(crate) fn wrap(self, body: Body, encoding: Option<&HeaderValue>) -> Result<Body, Status> {
        if !is_gzip(encoding)? {
            return Ok(body);
        }
        let frames = try_unfold((self, Messages::new(body)), |(it, messages)| it.next(messages));
        Ok(Body::new(StreamBody::new(frames)))
    }

    /// Decompresses the only message of a call. It counts as memory of the request until the body
    /// is dropped.
    pub(crate) async fn inflate_whole(self, message: &[u8]) -> Result<Bytes, InflateError> {
        let mut inflated = self.inflate(message).await?;
        inflated.shrink_to_fit();
        self.call.hold_request(message.len().max(inflated.len())).map_err(Status::from)?;
        Ok(inflated.into())
    }

    async fn next(
        mut self,
        mut messages: Messages,
    ) -> Result<Option<(Frame<Bytes>, (Self, Messages))>, Status> {
        let data = match messages.next().await? {
            Some((COMPRESSED, message)) => match self.inflate(&message).await {
                Ok(message) => envelope(0, &message),
                Err(InflateError::Refused(status)) => return Err(status),
                Err(damaged) => return Err(Status::internal(damaged.to_string())),
            },
            Some((flags, message)) => envelope(flags, &message),
            None => return Ok(None),
        };
        self.call.add_overhead(data.len().saturating_sub(self.largest))?;
        self.largest = self.largest.max(data.len());
        Ok(Some((Frame::data(data), (self, messages))))
    }

    async fn inflate(&self, message: &[u8]) -> Result<Vec<u8>, InflateError> {
        let mut began = Instant::now();
        let mut decoder = GzDecoder::new(Vec::new());
        for step in message.chunks(STEP_BYTES) {
            while self.call.slot.scheduler.is_bursting() {
                self.pause(DECODER_BYTES + decoder.get_ref().capacity()).await?;
                began = Instant::now();
            }
            let before = decoder.get_ref().len();
            decoder
                .write_all(step)
                .and_then(|()| decoder.flush())
                .map_err(InflateError::Damaged)?;
            let took = std::mem::replace(&mut began, Instant::now()).elapsed().as_nanos() as usize;
            let bytes = decoder.get_ref().len();
            self.call.slot.scheduler.add_work(bytes - before + took / NANOSECONDS_PER_WORK);
            if bytes > self.max.value {
                let reached = self.max.reached();
                let why = format!(
                    "the decompressed message has {bytes} bytes or more: {reached}; send smaller \
                     messages"
                );
                return Err(Status::out_of_range(why).into());
            }
        }
        decoder.finish().map_err(InflateError::Damaged)
    }

    /// Lets other tasks run. Meanwhile, `bytes` count as memory of the call.
    async fn pause(&self, bytes: usize) -> Result<(), Status> {
        // Refuses a second message before the response starts. Otherwise the service would hold the
        // first decoded message while this task yields, and that memory is not charged.
        if self.largest > 0 && !self.call.is_answered() {
            return Err(Status::out_of_range("a unary call has only one message"));
        }
        let _held = self.call.charge_response(bytes)?;
        tokio::task::yield_now().await;
        if self.call.is_ended() { Err(ENDED.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use futures_util::FutureExt;
    use http_body_util::{BodyExt, Full};
    use leasehold_limits::table::MESSAGE_BYTES;
    use tonic::Code;

    use super::*;
    use crate::accept::call::OpenCall;
    use crate::accept::slot::SlotTable;
    use crate::accept::slot::tests::source;

    const MAX: usize = MESSAGE_BYTES.value;

    fn gzip(message: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(message).unwrap();
        encoder.finish().unwrap()
    }

    fn zeros(bytes: usize) -> Bytes {
        envelope(COMPRESSED, &gzip(&vec![0; bytes]))
    }

    fn request(data: impl Into<Bytes>) -> (OpenCall, Body) {
        let call = OpenCall::new(&SlotTable::new(2).take(source(1, 1)));
        let (body, encoding) = (Body::new(Full::new(data.into())), "gzip".parse().ok());
        let body = Inflater::new(&call, MESSAGE_BYTES).wrap(body, encoding.as_ref()).unwrap();
        (call, body)
    }

    async fn refusal(data: impl Into<Bytes>) -> Code {
        let (_call, body) = request(data);
        body.collect().await.map(drop).unwrap_err().code()
    }

    #[tokio::test]
    async fn a_stream_may_mix_plain_and_gzip_messages_and_is_charged_for_the_largest_message() {
        let (call, body) = request([zeros(0), envelope(0, b"plain"), zeros(MAX)].concat());
        let before = call.slot.memory.bytes();
        call.set_answered();
        let expected = [&[][..], b"plain", &vec![0; MAX]].map(|message| envelope(0, message));
        assert!(body.collect().await.unwrap().to_bytes() == expected.concat());
        assert_eq!(call.slot.memory.bytes() - before, expected[2].len());
    }

    #[tokio::test]
    async fn decompression_stops_as_soon_as_a_message_exceeds_the_size_limit() {
        assert_eq!(refusal(zeros(MAX + 1)).await, Code::OutOfRange);
        let with_damaged_end = [gzip(&vec![0; 2 * MAX]), vec![7]].concat();
        assert_eq!(refusal(envelope(COMPRESSED, &with_damaged_end)).await, Code::OutOfRange);
    }

    #[tokio::test]
    async fn a_gzip_message_that_is_truncated_or_has_trailing_bytes_is_refused() {
        let whole = gzip(b"a message");
        for length in 0..whole.len() {
            assert_eq!(refusal(envelope(COMPRESSED, &whole[..length])).await, Code::Internal);
        }
        assert_eq!(refusal(envelope(COMPRESSED, &whole.repeat(2))).await, Code::Internal);
        assert_eq!(refusal(zeros(9).slice(..9)).await, Code::Internal);
    }

    #[tokio::test]
    async fn slow_decompression_yields_to_the_scheduler_and_counts_towards_the_memory_limit() {
        let (header, four_empty_blocks) = (&gzip(b"")[..10], [2, 8, 32, 128, 0]);
        let empty = envelope(COMPRESSED, &[header, &four_empty_blocks.repeat(4 * MAX)].concat());
        for data in [zeros(MAX), empty] {
            let (call, mut body) = request(data);
            assert!(body.frame().now_or_never().is_none());
            assert!(call.bytes() >= DECODER_BYTES);
            call.end();
            assert!(body.frame().await.unwrap().is_err());
            assert_eq!(call.bytes(), 0);
        }
    }

    #[tokio::test]
    async fn a_whole_body_is_charged_for_its_decompressed_size() {
        let call = OpenCall::new(&SlotTable::new(2).take(source(1, 1)));
        let (inflater, body) = (Inflater::new(&call, MESSAGE_BYTES), gzip(&vec![0; MAX]));
        let message = inflater.inflate_whole(&body).await.unwrap();
        assert_eq!((message.len(), call.bytes()), (MAX, MAX));
    }

    #[tokio::test]
    async fn a_unary_call_with_many_large_messages_is_refused() {
        assert_eq!(refusal(zeros(MAX / 4).repeat(20)).await, Code::OutOfRange);
    }
}
