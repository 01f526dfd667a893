//! The request and the answer of a unary gRPC call, by the
//! [protocol](https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md).
//!
//! tonic treats both as streams, each with a buffer, a codec and several boxed futures. With
//! hundreds of calls under way, these do not fit into the processor's cache
//! (`tests/cost/README.md`).

use std::convert::Infallible;

use bytes::{Buf, Bytes};
use futures_util::stream;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::Response;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap, MetadataValue};

/// The header of a message in gRPC and in Connect's streams: flags, and four bytes of length.
pub(crate) const ENVELOPE_BYTES: usize = 5;

pub(crate) fn envelope_header(flags: u8, length: usize) -> [u8; ENVELOPE_BYTES] {
    let [a, b, c, d] = (length as u32).to_be_bytes();
    [flags, a, b, c, d]
}

/// Checks the headers of a request.
///
/// # Errors
/// `UNIMPLEMENTED` if they announce a compressed message.
pub fn refuse_compression(headers: &MetadataMap) -> Result<(), Status> {
    let encoding = headers.as_ref().get(const { HeaderName::from_static("grpc-encoding") });
    let Some(got) = encoding.filter(|got| *got != "identity") else { return Ok(()) };
    let got = got.to_str().unwrap_or("?");
    let why = format!("the request is compressed with {got:.20}; send it uncompressed");
    let mut status = Status::unimplemented(why);
    status.metadata_mut().insert("grpc-accept-encoding", MetadataValue::from_static("identity"));
    Err(status)
}

/// Reads a request to its end, and returns its message without the envelope.
///
/// # Errors
/// Those of the body. `OUT_OF_RANGE` if the message has more than `bytes_max` bytes. `INTERNAL`
/// unless the body is exactly one uncompressed message.
pub async fn read_message(mut body: Body, bytes_max: usize) -> Result<Bytes, Status> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame?.into_data() else { continue };
        if bytes.is_empty() && is_one_message(&data) {
            // The port passes on such a request as a vector, so this is no copy.
            bytes = data.into();
        } else {
            bytes.extend_from_slice(&data);
        }
        let end = announced_bytes(&bytes).max(bytes.len());
        if end > ENVELOPE_BYTES + bytes_max {
            let why = format!("the request has {end} bytes, but a message may have {bytes_max}");
            return Err(Status::out_of_range(why));
        }
        // The port counts the announced length, so the buffer must not double beyond it.
        bytes.reserve_exact(end - bytes.len());
    }
    if !is_one_message(&bytes) {
        let length = bytes.len();
        let why = format!("the request has {length} bytes, which are not one uncompressed message");
        return Err(Status::internal(why));
    }
    let mut message = Bytes::from(bytes);
    message.advance(ENVELOPE_BYTES);
    Ok(message)
}

/// The length of the first message with its envelope, or 0 if the header is not complete.
pub(crate) fn announced_bytes(bytes: &[u8]) -> usize {
    let Some([_, length @ ..]) = bytes.first_chunk::<ENVELOPE_BYTES>() else { return 0 };
    ENVELOPE_BYTES.saturating_add(u32::from_be_bytes(*length) as usize)
}

/// Whether this is an envelope without flags, and its whole message.
pub(crate) fn is_one_message(bytes: &[u8]) -> bool {
    bytes.first() == Some(&0) && bytes.len() == announced_bytes(bytes)
}

/// The answer to a call that has succeeded.
pub fn answer(message: &impl Message) -> Response<Body> {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(ENVELOPE_BYTES + length);
    bytes.extend(envelope_header(0, length));
    message.encode(&mut bytes).expect("a vector has room for any message");
    let status = one_header(Status::GRPC_STATUS, const { HeaderValue::from_static("0") });
    let frames = [Frame::data(Bytes::from(bytes)), Frame::trailers(status)];
    let body = StreamBody::new(stream::iter(frames.map(Ok::<_, Infallible>)));
    let mut response = Response::new(Body::new(body));
    *response.headers_mut() = one_header(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// An empty map would reserve room for six headers.
fn one_header(name: HeaderName, value: HeaderValue) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(1);
    headers.insert(name, value);
    headers
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tonic::Code;

    use super::*;

    /// Reads a body that arrives in frames of this size, with a limit of 100 bytes.
    fn read(body: &[u8], frame_bytes: usize) -> Result<Bytes, Code> {
        let frame = |data| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(data)));
        let frames: Vec<_> = body.chunks(frame_bytes).map(frame).collect();
        let read = read_message(Body::new(StreamBody::new(stream::iter(frames))), 100);
        read.now_or_never().unwrap().map_err(|status| status.code())
    }

    fn enveloped(flags: u8, length: usize) -> Vec<u8> {
        envelope_header(flags, length).into_iter().chain(0..length as u8).collect()
    }

    #[test]
    fn a_message_is_read_however_it_is_split_and_keeps_no_spare_memory() {
        for (length, frame_bytes) in (0..=100).flat_map(|it| (1..=105).map(move |at| (it, at))) {
            let body = enveloped(0, length);
            let message = read(&body, frame_bytes).unwrap();
            assert_eq!(message, body[ENVELOPE_BYTES..]);
            // The vector may double once before the header is complete.
            assert!(Vec::from(message).capacity() <= body.len().max(16), "{length} {frame_bytes}");
        }
    }

    #[test]
    fn anything_but_one_uncompressed_message_within_the_limit_is_refused() {
        let one = enveloped(0, 9);
        let cut_short = (0..one.len()).map(|length| (one[..length].to_vec(), Code::Internal));
        let others = [
            (enveloped(1, 9), Code::Internal),
            (one.repeat(2), Code::Internal),
            (one.repeat(20), Code::OutOfRange),
            (enveloped(0, 101), Code::OutOfRange),
            (envelope_header(0, u32::MAX as usize).to_vec(), Code::OutOfRange),
        ];
        for (body, code) in cut_short.chain(others) {
            for frame_bytes in [1, one.len(), 1_000] {
                assert_eq!(read(&body, frame_bytes), Err(code), "{body:?} {frame_bytes}");
            }
        }
    }
}
