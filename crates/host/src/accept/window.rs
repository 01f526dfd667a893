//! The HTTP/2 flow-control windows of both daemons: how much a client may send before the server
//! reads it.
//!
//! Flow control must slow a fast client down before any other limit is hit. With the default
//! windows, two problems would occur first:
//!
//! - `h2` limits the overhead of unread small DATA frames. For each frame below 256 bytes, it
//!   counts the difference to 256. If the sum exceeds half of the connection's window, `h2` closes
//!   the connection and all its streams with the error `ENHANCE_YOUR_CALM`. A client cannot foresee
//!   this, because flow control counts only payload (RFC 9113, section 6.9). A stream with a window
//!   of 1 MiB can hold fifty thousand messages, but two thousand of them reach an overhead limit of
//!   512 KiB.
//! - The unread bytes of a stream also fill the connection's window. Unless the connection's window
//!   is far larger, one stream that is not read stops all others.
//!
//! So the stream window is small, and the connection window is large and computed from it. Memory
//! is limited by the stream windows, not by the connection window.
//!
//! Out of scope: windows that adapt to the network path, because the overhead limit would change
//! with them.

/// The flow-control window of a stream: the default of RFC 9113. With it, a megabyte takes 17 round
/// trips at most.
pub const STREAM_WINDOW_BYTES: u32 = 65_535;

/// The stream window on the peer port. It is larger, because a leader can send only one window of
/// entries or of a snapshot in each round trip.
pub(crate) const MEMBER_WINDOW_BYTES: u32 = 1 << 20;

/// The flow-control window of a connection. With this size, `FULL_WINDOW_STREAMS_MAX` streams can
/// fill their windows with the smallest messages without exceeding the overhead limit of `h2`.
pub const CONNECTION_WINDOW_BYTES: u32 = 2 * FULL_WINDOW_STREAMS_MAX * STREAM_OVERHEAD_BYTES;

/// How many streams of one connection may have full windows at the same time.
const FULL_WINDOW_STREAMS_MAX: u32 = 256;
/// The overhead that `h2` counts for a stream full of the smallest messages.
const STREAM_OVERHEAD_BYTES: u32 =
    STREAM_WINDOW_BYTES / MESSAGE_BYTES_MIN * (SMALL_FRAME_BYTES - MESSAGE_BYTES_MIN);
/// The smallest useful message, which renews one token on a session: 5 bytes of gRPC header, 2 for
/// the attempt number, 5 for the command.
const MESSAGE_BYTES_MIN: u32 = 12;
/// `h2` counts overhead for frames below this size (its `DEFAULT_DATA_FRAME_OVERHEAD_THRESHOLD`).
const SMALL_FRAME_BYTES: u32 = 256;

/// The largest window that HTTP/2 allows (RFC 9113, section 6.9.1).
const _: () = assert!(CONNECTION_WINDOW_BYTES < 1 << 31, "larger than a window may be");
