//! An accepted connection. It is closed if its client is silent at the start, if its client
//! does not read, or if the port gives its slot to another one.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::accept::frames::Http2Frames;
use crate::accept::slot::{ConnectionSlot, SILENCE_MAX};
use crate::stream::ByteStream;

/// Length of the HTTP/2 preface, which every client sends first (RFC 9113, section 3.4). After it,
/// pings show whether the client is alive.
const PREFACE_BYTES: usize = 24;

/// After reading this many bytes, the connection checks whether its client is starting calls. Until
/// this check, it lets other tasks run after each read.
const PROBE_BYTES: usize = 16 << 10;
/// From a client that is not starting calls, this many bytes are read without yielding.
const FREE_BYTES: usize = 128 << 10;
/// From a client that is starting calls, this many bytes are read before yielding.
const READ_BYTES_WITH_CALLS: usize = 4 << 10;

/// The byte stream of an accepted connection, which may still be in its TLS handshake.
///
/// The task that serves the connection also performs the handshake, with its first read. So a slow
/// handshake delays nobody else, and has the same deadline as the HTTP/2 preface.
pub(crate) enum Socket {
    Handshake(BoxFuture<'static, io::Result<Box<dyn ByteStream>>>),
    Open(Box<dyn ByteStream>),
    Refused,
}

impl Socket {
    /// Completes the handshake, then calls `poll` with the open stream.
    fn poll_with<T>(
        &mut self,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut Box<dyn ByteStream>>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Self::Handshake(handshake) = self {
            let opened = ready!(handshake.as_mut().poll(context));
            *self = Self::Refused;
            *self = Self::Open(opened?);
        }
        match self {
            Self::Open(stream) => poll(Pin::new(stream), context),
            _ => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
        }
    }
}

pub(crate) struct Connection {
    socket: Socket,
    slot: Arc<ConnectionSlot>,
    probation: Option<Probation>,
    budget: ReadBudget,
    /// `None` on a port for members, which reads no message of a stranger.
    input: Option<Input>,
    /// The timeout for a client that reads nothing.
    stalled: Option<Pin<Box<Sleep>>>,
}

/// What a client has sent.
#[derive(Debug)]
struct Input {
    frames: Http2Frames,
    bytes: usize,
    /// The memory of all its DATA frames.
    data_bytes: usize,
    /// The most memory that unread frames have taken. It stays counted, because HTTP/2 does not
    /// shrink its buffer. Frames for a call that has ended count as unread, too.
    buffered_max: usize,
}

impl Input {
    fn count(&mut self, data: &[u8], slot: &ConnectionSlot) {
        self.bytes += data.len();
        self.data_bytes += self.frames.data_bytes_in(data);
        let buffered = self.data_bytes.saturating_sub(slot.consumed.load(Ordering::Relaxed));
        slot.add_overhead(buffered.saturating_sub(self.buffered_max));
        self.buffered_max = self.buffered_max.max(buffered);
    }
}

/// Decides when a connection must stop reading for a moment and let other tasks run.
///
/// The HTTP/2 library reads all available input before it starts any call. A kilobyte may contain
/// 50 new calls, and each costs as much time as a kilobyte of data within a call. So a connection
/// that starts calls reads only a little at a time, and one that does not reads freely.
#[derive(Debug, Default)]
struct ReadBudget {
    /// Bytes that may still be read without yielding.
    free: usize,
    /// Bytes read since the last check whether the client is starting calls.
    probed: usize,
    calls_seen: usize,
    has_calls: bool,
}

impl ReadBudget {
    /// Counts a read. Returns whether the connection must yield now.
    fn on_read(&mut self, bytes: usize, calls_begun: usize) -> bool {
        if let Some(left) = self.free.checked_sub(bytes) {
            self.free = left;
            return false;
        }
        self.free = 0;
        self.probed += bytes;
        let began_some = calls_begun > self.calls_seen + 1;
        self.has_calls |= began_some;
        if self.probed >= PROBE_BYTES {
            let free = if self.has_calls { 0 } else { FREE_BYTES };
            *self = Self { free, probed: 0, calls_seen: calls_begun, has_calls: began_some };
        }
        true
    }
}

/// The conditions that a new client must meet before the timer ends: send the HTTP/2 preface and,
/// on a port for members, make a call that is accepted.
#[derive(Debug)]
struct Probation {
    preface_missing: usize,
    needs_accepted_call: bool,
    timer: Pin<Box<Sleep>>,
}

impl Connection {
    pub(crate) fn new(
        socket: Socket,
        slot: Arc<ConnectionSlot>,
        needs_accepted_call: bool,
    ) -> Self {
        let timer = Box::pin(sleep(SILENCE_MAX));
        let probation =
            Some(Probation { preface_missing: PREFACE_BYTES, needs_accepted_call, timer });
        let frames = Http2Frames::after(PREFACE_BYTES);
        let input = (!needs_accepted_call).then_some(Input {
            frames,
            bytes: 0,
            data_bytes: 0,
            buffered_max: 0,
        });
        Self { socket, slot, probation, input, budget: ReadBudget::default(), stalled: None }
    }

    fn check_slot(&self, context: &Context<'_>) -> io::Result<()> {
        match self.slot.poll_closed(context) {
            true => Err(io::ErrorKind::ConnectionAborted.into()),
            false => Ok(()),
        }
    }

    /// Fails if a new client is too slow. Called only when nothing is left to read, because
    /// otherwise this node may be the slow one.
    fn check_probation(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while let Some(probation) = &mut self.probation
            && probation.timer.as_mut().poll(context).is_ready()
        {
            let is_late = probation.preface_missing > 0 || !self.slot.has_calls();
            if self.slot.is_protected() {
                self.probation = None;
            } else if is_late {
                return Err(io::ErrorKind::TimedOut.into());
            } else {
                // The client gets more time, because a member's first call may be a long one, such
                // as a snapshot.
                probation.timer.as_mut().reset(Instant::now() + SILENCE_MAX);
            }
        }
        Ok(())
    }

    fn on_read(&mut self, bytes: usize) {
        if let Some(probation) = &mut self.probation {
            probation.preface_missing = probation.preface_missing.saturating_sub(bytes);
            if probation.preface_missing == 0 && !probation.needs_accepted_call {
                self.probation = None;
            }
        }
    }

    /// Fails if the client has read nothing for too long.
    fn on_write(
        &mut self,
        written: Poll<io::Result<usize>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.stalled = None;
            return written;
        }
        let timer = self.stalled.get_or_insert_with(|| Box::pin(sleep(SILENCE_MAX)));
        timer.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.slot.vacate();
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_slot(context)?;
        if self.slot.has_read() {
            // `ConnectionSlot::end_turn` wakes this task.
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = match self.budget.has_calls {
            true => {
                let room = buffer.remaining().min(READ_BYTES_WITH_CALLS);
                let mut part = ReadBuf::new(buffer.initialize_unfilled_to(room));
                let read = self.socket.poll_with(context, |it, cx| it.poll_read(cx, &mut part));
                let bytes = part.filled().len();
                buffer.advance(bytes);
                read
            }
            false => self.socket.poll_with(context, |it, cx| it.poll_read(cx, buffer)),
        };
        match read {
            Poll::Ready(_) => {
                let bytes = buffer.filled().len() - before;
                if let Self { input: Some(input), slot, .. } = &mut *self {
                    input.count(&buffer.filled()[before..], slot);
                }
                let calls_begun = self.slot.calls_begun();
                if self.budget.on_read(bytes, calls_begun) {
                    self.slot.end_turn(self.input.as_ref().map_or(0, |input| input.bytes));
                }
                self.on_read(bytes);
            }
            Poll::Pending => self.check_probation(context)?,
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_slot(context)?;
        let written = self.socket.poll_with(context, |it, cx| it.poll_write(cx, bytes));
        self.on_write(written, context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_slot(context)?;
        let written = self.socket.poll_with(context, |it, cx| it.poll_write_vectored(cx, slices));
        self.on_write(written, context)
    }

    fn is_write_vectored(&self) -> bool {
        match &self.socket {
            Socket::Open(stream) => stream.is_write_vectored(),
            Socket::Handshake(_) | Socket::Refused => true,
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_with(context, |it, cx| it.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_with(context, |it, cx| it.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::timeout;

    use super::*;
    use crate::accept::slot::SlotTable;
    use crate::accept::slot::tests::source;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn connection(needs_accepted_call: bool) -> (DuplexStream, Connection) {
        let slot = SlotTable::new(2).take(source(1, 1));
        let (client, stream) = duplex(1_000);
        (client, Connection::new(Socket::Open(Box::new(stream)), slot, needs_accepted_call))
    }

    async fn read(connection: &mut Connection) -> io::Result<usize> {
        timeout(HOUR, connection.read(&mut [0; 100])).await.expect("within an hour")
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_finish_its_preface_is_left() {
        let (mut client, mut connection) = connection(false);
        client.write_all(&[1; PREFACE_BYTES - 1]).await.expect("sent");
        assert_eq!(read(&mut connection).await.expect("half a preface"), PREFACE_BYTES - 1);
        assert_eq!(read(&mut connection).await.expect_err("late").kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_has_sent_its_preface_may_be_silent_and_a_stranger_among_members_may_not()
    {
        for needs_accepted_call in [false, true] {
            let (mut client, mut connection) = connection(needs_accepted_call);
            client.write_all(&[1; PREFACE_BYTES]).await.expect("sent");
            assert!(read(&mut connection).await.is_ok());
            let next = timeout(HOUR, connection.read(&mut [0; 100])).await;
            assert_eq!(next.is_ok(), needs_accepted_call, "{next:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_takes_nothing_is_left() {
        let (_client, mut connection) = connection(false);
        let written = timeout(HOUR, connection.write_all(&[1; 2_000])).await;
        let error = written.expect("within an hour").expect_err("nobody reads");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn a_client_that_begins_calls_reads_in_turns_and_one_that_does_not_reads_freely() {
        let turns = |calls_a_read: usize| {
            let mut turns = ReadBudget::default();
            (1..=100).filter(|read| turns.on_read(8 << 10, read * calls_a_read)).count()
        };
        assert_eq!(turns(130), 100);
        assert!(turns(0) < 15, "{}", turns(0));
    }

    #[tokio::test]
    async fn a_second_read_waits_for_the_tasks_that_are_ready() {
        let (mut client, mut connection) = connection(false);
        client.write_all(&[1; 10]).await.expect("sent");
        let mut buffer = [0; 5];
        assert_eq!(connection.read(&mut buffer).await.expect("there are ten"), 5);
        let other = tokio::spawn(async {});
        let mut reading = Box::pin(connection.read(&mut buffer));
        assert!((&mut reading).now_or_never().is_none(), "though there are five more");
        assert_eq!(reading.await.expect("it goes on"), 5);
        assert!(other.is_finished());
    }

    #[tokio::test]
    async fn a_connection_that_lost_its_slot_ends() {
        let (_client, mut connection) = connection(false);
        connection.slot.close();
        let end = read(&mut connection).await.expect_err("closed");
        assert_eq!(end.kind(), io::ErrorKind::ConnectionAborted);
    }
}
