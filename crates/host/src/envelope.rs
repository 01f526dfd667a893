//! The envelope of a message in gRPC and in Connect's streams: flags, and four bytes of length.

use bytes::{Bytes, BytesMut};
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::HeaderMap;
use tonic::Status;
use tonic::body::Body;

pub(crate) const ENVELOPE_BYTES: usize = 5;

pub(crate) fn envelope(flags: u8, message: &[u8]) -> Bytes {
    [&[flags][..], &(message.len() as u32).to_be_bytes(), message].concat().into()
}

/// The length of the first message with its envelope. `None` if the envelope is not complete.
fn announced_bytes(bytes: &[u8]) -> Option<usize> {
    let [_, length @ ..] = bytes.first_chunk::<ENVELOPE_BYTES>()?;
    Some(ENVELOPE_BYTES.saturating_add(u32::from_be_bytes(*length) as usize))
}

/// Reads the messages of a gRPC body.
pub(crate) struct Messages {
    body: Body,
    buffer: BytesMut,
}

impl Messages {
    pub(crate) fn new(body: Body) -> Self {
        Self { body, buffer: BytesMut::new() }
    }

    /// Returns the next message with its envelope flags. `None` after the last message of a call
    /// that has succeeded.
    pub(crate) async fn next(&mut self) -> Result<Option<(u8, Bytes)>, Status> {
        loop {
            if let Some(end) = announced_bytes(&self.buffer).filter(|it| *it <= self.buffer.len()) {
                let bytes = self.buffer.split_to(end).freeze();
                return Ok(Some((bytes[0], bytes.slice(ENVELOPE_BYTES..))));
            }
            // An idle stream must not keep the memory of its largest message.
            if self.buffer.is_empty() {
                self.buffer = BytesMut::new();
            }
            match self.body.frame().await.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => self.buffer.extend_from_slice(&data),
                Some(Err(trailers)) => trailers.trailers_ref().map_or(Ok(()), check_status)?,
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Status::internal("the body ends in the middle of a message")),
            }
        }
    }
}

/// Fails if these headers or trailers have a gRPC status other than OK.
pub(crate) fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    match headers.get("grpc-status") {
        Some(code) if code != "0" => Status::from_header_map(headers).map_or(Ok(()), Err),
        _ => Ok(()),
    }
}
