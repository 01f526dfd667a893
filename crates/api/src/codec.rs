//! The gRPC codecs. Clients use plain protobuf. Between nodes, each message also has a CRC-32C
//! checksum.
//!
//! HTTP/2 and gRPC have no checksum, and the checksum of TCP has only 16 bits. A flipped bit in a
//! batch could therefore reach a follower. Two nodes would then apply different commands under the
//! same log index, and no later check would find this. So the receiver verifies the checksum before
//! it decodes the message. If the checksum is wrong, the call fails and is retried.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

const CHECKSUM_BYTES: usize = 4;
/// The initial size of a call's send and receive buffers. Most messages are about 100 bytes, and
/// tonic's default of 8 KiB causes cache misses on every call.
const FIRST_BUFFER_BYTES: usize = 512;
/// A stream sends its ready messages together, up to this size. This is tonic's default.
const CHUNK_BYTES: usize = 32 << 10;
/// Maximum memory that a decoded message may waste on unknown or duplicate fields, in bytes.
const PADDING_MAX: usize = 1 << 10;

/// Encodes a message and appends its checksum.
pub fn seal(message: &impl Message) -> Vec<u8> {
    let mut bytes = message.encode_to_vec();
    let checksum = crc32c::crc32c(&bytes);
    bytes.extend(checksum.to_le_bytes());
    bytes
}

/// Decodes the result of [`seal`]. `None` if the bytes were damaged.
pub fn unseal<M: Message + Default>(mut sealed: Bytes) -> Option<M> {
    let length = sealed.len().checked_sub(CHECKSUM_BYTES)?;
    let message = sealed.split_to(length);
    (crc32c::crc32c(&message) == sealed.get_u32_le()).then(|| M::decode(message).ok()).flatten()
}

/// Decodes a message, and frees the memory of unknown and duplicate fields, because the memory
/// limits do not count it. Otherwise a field that was sent twice would keep the buffer of its
/// longer value, and a `bytes` field would keep the whole encoded message in memory.
fn decode_compact<M: Message + Default>(bytes: Bytes) -> Result<M, DecodeError> {
    let length = bytes.len();
    let message = M::decode(bytes)?;
    if length > PADDING_MAX && length > message.encoded_len() + PADDING_MAX {
        return M::decode(Bytes::from(message.encode_to_vec()));
    }
    Ok(message)
}

/// The codec for calls of clients. The generated code uses it.
pub type PlainCodec<E, D> = MessageCodec<E, D, false>;
/// The codec for calls between nodes. The generated code uses it.
pub type SealedCodec<E, D> = MessageCodec<E, D, true>;

/// Encodes `E` and decodes `D`, with a checksum if `IS_SEALED`.
#[derive(Debug)]
pub struct MessageCodec<E, D, const IS_SEALED: bool>(PhantomData<(E, D)>);

impl<E, D, const IS_SEALED: bool> Default for MessageCodec<E, D, IS_SEALED> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<E, D, const IS_SEALED: bool> Codec for MessageCodec<E, D, IS_SEALED>
where
    E: Message + Send + 'static,
    D: Message + Default + Send + 'static,
{
    type Encode = E;
    type Decode = D;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<E: Message, D, const IS_SEALED: bool> Encoder for MessageCodec<E, D, IS_SEALED> {
    type Item = E;
    type Error = Status;

    fn encode(&mut self, message: E, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // Encodes into a `Vec` first, because `EncodeBuf` calls `memcpy` for each byte of a number.
        buffer.put_slice(&if IS_SEALED { seal(&message) } else { message.encode_to_vec() });
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(FIRST_BUFFER_BYTES, CHUNK_BYTES)
    }
}

impl<E, D: Message + Default + 'static, const IS_SEALED: bool> Decoder
    for MessageCodec<E, D, IS_SEALED>
{
    type Item = D;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        if !IS_SEALED {
            crate::item_counts::check_encoded::<D>(&bytes).map_err(crate::Problem::from)?;
            return decode_compact(bytes)
                .map(Some)
                .map_err(|error| Status::internal(error.to_string()));
        }
        let why = "a message between nodes is damaged: its checksum is wrong";
        unseal(bytes).map(Some).ok_or_else(|| Status::data_loss(why))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(FIRST_BUFFER_BYTES, CHUNK_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::peer::v1::{AppendRequest, Entry, LogId, entry::Payload};

    fn message() -> AppendRequest {
        let batch = Payload::Batch(Bytes::from_static(b"acquire jobs/nightly"));
        let entry = Entry { log_id: Some(LogId { term: 3, index: 9 }), payload: Some(batch) };
        AppendRequest { entries: vec![entry], ..AppendRequest::default() }
    }

    #[test]
    fn decoding_a_duplicated_field_frees_the_memory_of_the_overwritten_value() {
        use crate::pb::lease::v1::ListRequest;
        let list = |prefix| ListRequest { prefix, ..ListRequest::default() }.encode_to_vec();
        let twice = Bytes::from([list("a".repeat(100_000)), list("b".to_owned())].concat());
        assert!(ListRequest::decode(twice.clone()).unwrap().prefix.capacity() >= 100_000);
        let ListRequest { prefix, .. } = decode_compact(twice).unwrap();
        assert!(prefix == "b" && prefix.capacity() < 100);
    }

    #[test]
    fn a_checksummed_message_round_trips() {
        assert_eq!(unseal::<AppendRequest>(seal(&message()).into()), Some(message()));
        let empty = AppendRequest::default();
        assert_eq!(unseal::<AppendRequest>(seal(&empty).into()), Some(empty));
    }

    #[test]
    fn every_bit_flip_in_a_checksummed_message_is_detected() {
        let sealed = seal(&message());
        for bit in 0..sealed.len() * 8 {
            let mut flipped = sealed.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(unseal::<AppendRequest>(flipped.into()), None, "bit {bit}");
        }
    }

    #[test]
    fn a_truncated_message_is_detected() {
        let sealed = seal(&message());
        for length in 0..sealed.len() {
            let short = Bytes::copy_from_slice(&sealed[..length]);
            assert_eq!(unseal::<AppendRequest>(short), None, "{length} bytes");
        }
    }
}
