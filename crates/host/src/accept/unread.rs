//! The memory of the DATA frames that have arrived on a connection, and that no service has read.
//!
//! The HTTP/2 library keeps these frames, and does not report how many it keeps. So the connection
//! counts the frames that arrive, and each request body counts those that it reads.
//!
//! The library also discards the frames of a request that has ended early, and does not report that
//! either. Flow control limits the resulting error: an open request has at most one stream window
//! of unread payload.

use std::time::Duration;

use parking_lot::Mutex;

use crate::accept::frames::FrameCounts;
use crate::accept::memory::{CALLER_BYTES, Full, MemoryAccount};
use crate::accept::window::STREAM_WINDOW_BYTES;

/// The memory of a frame without its payload. It stays charged at the peak number of unread frames,
/// because the library's table of frames never shrinks.
const FRAME_BYTES: usize = 256;

/// A connection with more unread payload is a backlog: its client sends faster than the services
/// read.
const BACKLOG_BYTES: usize = 64 << 10;
/// A connection with smaller frames is not slowed down. Its reads are so short that it would miss
/// its pings.
const TINY_FRAME_BYTES: usize = 64;

/// The pause between two reads of a connection that [must slow down](UnreadFrames::must_slow_down).
/// The reads never stop, because a service may need a later frame before it can read on.
pub(super) const BACKLOG_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct UnreadFrames(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    frames: usize,
    frames_max: usize,
    /// The payload that is charged to the connection.
    payload: usize,
    /// The number of open request bodies.
    bodies: usize,
}

impl Counts {
    /// Refunds the payload that does not fit into this many stream windows.
    fn limit_to(&mut self, windows: usize, memory: &MemoryAccount) {
        let possible = windows.saturating_mul(STREAM_WINDOW_BYTES as usize);
        self.refund(self.payload.saturating_sub(possible), memory);
    }

    fn refund(&mut self, bytes: usize, memory: &MemoryAccount) {
        let bytes = bytes.min(self.payload);
        if bytes > 0 {
            self.payload -= bytes;
            memory.refund(bytes);
        }
    }
}

impl UnreadFrames {
    /// Counts frames that have arrived. `charge` must add their bytes to `memory`.
    pub(super) fn add(
        &self,
        arrived: &FrameCounts,
        memory: &MemoryAccount,
        charge: impl FnOnce(usize) -> Result<(), Full>,
    ) -> Result<(), Full> {
        let mut counts = self.0.lock();
        counts.frames += arrived.data_frames;
        let new_frames = counts.frames.saturating_sub(counts.frames_max);
        counts.frames_max += new_frames;
        charge(new_frames * FRAME_BYTES + arrived.data_bytes)?;
        counts.payload += arrived.data_bytes;
        // One more window stands for the requests that have arrived, but are not open yet.
        let windows = counts.bodies + 1;
        counts.limit_to(windows, memory);
        Ok(())
    }

    /// Counts a frame that a service has read.
    pub(super) fn remove(&self, payload: usize, memory: &MemoryAccount) {
        let mut counts = self.0.lock();
        counts.frames = counts.frames.saturating_sub(usize::from(payload > 0));
        counts.refund(payload, memory);
    }

    /// Whether the connection has a backlog while its caller uses more than half of its memory. The
    /// windows of many streams can exceed that memory, so TCP must then slow the client down.
    pub(super) fn must_slow_down(&self, memory: &MemoryAccount) -> bool {
        memory.caller_bytes() > CALLER_BYTES.value / 2 && {
            let Counts { payload, frames, .. } = *self.0.lock();
            payload > BACKLOG_BYTES && payload > frames * TINY_FRAME_BYTES
        }
    }

    pub(super) fn open_body(&self) {
        self.0.lock().bodies += 1;
    }

    pub(super) fn close_body(&self, memory: &MemoryAccount) {
        let mut counts = self.0.lock();
        counts.bodies -= 1;
        let windows = counts.bodies;
        counts.limit_to(windows, memory);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accept::memory::SharedBytes;

    const WINDOW: usize = STREAM_WINDOW_BYTES as usize;

    #[test]
    fn the_payload_of_ended_requests_does_not_add_up() {
        let memory = MemoryAccount::new(SharedBytes::default(), SharedBytes::default());
        let unread = UnreadFrames::default();
        let window = FrameCounts { data_bytes: WINDOW, ..FrameCounts::default() };
        let arrive = || unread.add(&window, &memory, |it| memory.add(it).map(drop)).expect("fits");
        unread.open_body();
        for _ in 0..100 {
            unread.open_body();
            arrive();
            unread.close_body(&memory);
            assert_eq!(memory.bytes(), WINDOW, "the open request may have this payload");
            arrive();
            arrive();
            assert_eq!(memory.bytes(), 2 * WINDOW);
        }
        unread.close_body(&memory);
        assert_eq!(memory.bytes(), 0);
    }
}
