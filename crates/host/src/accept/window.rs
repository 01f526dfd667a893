//! The HTTP/2 flow-control windows of both daemons: how much a client may send before the server
//! reads it.
//!
//! A client can send one stream window in each round trip, so the window is large. It reserves no
//! memory. The frames that a client really sends count towards the port's limit until they are
//! read: see [`super::unread`].
//!
//! Out of scope: windows that adapt to the network path, because hyper then also shrinks the window
//! of the connection.

use leasehold_limits::table::PORT_BYTES;

/// The flow-control window of a stream. The largest value for a store arrives in two round trips,
/// even as JSON. With a larger window, a few streams of tiny writes that run ahead of the store
/// would fill the memory of their caller.
pub const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// The flow-control window of a connection. It is so large that the port's memory limit always
/// comes first, for two reasons:
///
/// - The unread bytes of a stream also fill the connection's window. One stream that is not read
///   must not stop the others.
/// - For each unread DATA frame below 256 bytes, `h2` counts the difference to 256. If the sum
///   exceeds half of this window, `h2` closes the connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 2 * PORT_BYTES.value as u32;

/// The largest window that HTTP/2 allows (RFC 9113, section 6.9.1).
const _: () = assert!(CONNECTION_WINDOW_BYTES < 1 << 31, "larger than a window may be");
