//! Finds the boundaries of HTTP/2 frames and gRPC messages in a byte stream.

/// The position in a sequence of frames. Each has a header of `N` bytes, which gives the length of
/// its payload.
#[derive(Debug)]
pub(crate) struct Framing<const N: usize> {
    header: [u8; N],
    header_length: usize,
    /// Number of payload bytes of the current frame that have not arrived yet.
    pub(crate) missing: usize,
    length: usize,
}

impl<const N: usize> Framing<N> {
    /// The first frame begins after `skipped` bytes.
    pub(crate) fn after(skipped: usize) -> Self {
        Self { header: [0; N], header_length: 0, missing: skipped, length: skipped }
    }

    /// Reads further data, and calls `length_in` for each header. Returns the length of the frame
    /// that is still unfinished, or 0 between two frames.
    fn advance(&mut self, mut data: &[u8], mut length_in: impl FnMut([u8; N]) -> usize) -> usize {
        loop {
            let part = self.missing.min(data.len());
            self.missing -= part;
            data = &data[part..];
            if data.is_empty() {
                return if self.missing > 0 { self.length } else { self.header_length };
            }
            let part = (N - self.header_length).min(data.len());
            self.header[self.header_length..][..part].copy_from_slice(&data[..part]);
            self.header_length += part;
            data = &data[part..];
            if self.header_length == N {
                self.length = length_in(self.header);
                self.missing = self.length;
                self.header_length = 0;
            }
        }
    }

    /// Number of bytes received so far for the unfinished frame.
    pub(crate) fn partial_frame_bytes(&self) -> usize {
        match self.missing {
            0 => self.header_length,
            missing => N + self.length - missing,
        }
    }
}

/// gRPC messages. The header is a flag of one byte, and the length in four bytes.
pub(crate) type Messages = Framing<5>;

impl Messages {
    /// Returns the length of the message that is still unfinished, or 0 between two messages.
    pub(crate) fn follow(&mut self, data: &[u8]) -> usize {
        self.advance(data, |[_, length @ ..]| u32::from_be_bytes(length) as usize)
    }

    pub(crate) fn is_between_messages(&self) -> bool {
        self.partial_frame_bytes() == 0
    }
}

/// HTTP/2 frames. The header begins with the length in three bytes, and the type (RFC 9113, 4.1).
pub(crate) type Http2Frames = Framing<9>;

/// Totals for the HTTP/2 frames that start in one chunk of input.
#[derive(Debug, Default)]
pub(crate) struct FrameCounts {
    pub(crate) frames: usize,
    pub(crate) calls: usize,
    /// The total length of header frames. With HPACK, one byte can encode a whole header.
    pub(crate) header_bytes: usize,
    /// Number of frames that make `h2` iterate over all open streams: SETTINGS and GOAWAY.
    pub(crate) for_all_streams: usize,
    /// The number of DATA frames with a payload. The HTTP/2 library itself limits empty ones.
    pub(crate) data_frames: usize,
    /// The payload of the DATA frames.
    pub(crate) data_bytes: usize,
}

impl Http2Frames {
    pub(crate) fn count(&mut self, data: &[u8]) -> FrameCounts {
        const DATA: u8 = 0;
        const HEADERS: u8 = 1;
        const SETTINGS: u8 = 4;
        const GOAWAY: u8 = 7;
        const CONTINUATION: u8 = 9;
        /// `h2` refuses a longer frame.
        const PAYLOAD_MAX: usize = 16 << 10;
        let mut counts = FrameCounts::default();
        self.advance(data, |[a, b, c, kind, ..]| {
            let length = u32::from_be_bytes([0, a, b, c]) as usize;
            counts.frames += 1;
            match kind {
                DATA => {
                    counts.data_frames += usize::from(length > 0);
                    counts.data_bytes += length.min(PAYLOAD_MAX);
                }
                HEADERS | CONTINUATION => {
                    counts.calls += 1;
                    counts.header_bytes += length.min(PAYLOAD_MAX);
                }
                SETTINGS | GOAWAY => counts.for_all_streams += 1,
                _ => {}
            }
            length
        });
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_frame_bytes_are_counted_regardless_of_chunk_boundaries() {
        let frame =
            |kind, length| [vec![0, 0, length, kind], vec![0; 5 + length as usize]].concat();
        let all = [vec![9; 24], frame(1, 50), frame(0, 1), frame(0, 0), frame(0, 200)].concat();
        for size in 1..all.len() {
            let mut frames = Http2Frames::after(24);
            let counts = all.chunks(size).map(|part| frames.count(part));
            let sum =
                counts.fold((0, 0), |sum, it| (sum.0 + it.data_frames, sum.1 + it.data_bytes));
            assert_eq!(sum, (2, 201));
        }
    }
}
