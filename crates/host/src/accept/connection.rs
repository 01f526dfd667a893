//! An accepted connection. It is closed if the client sends nothing after connecting, if the client
//! stops reading, or if the port evicts it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use leasehold_net::ByteStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::accept::buffers::STALL_TIMEOUT;
use crate::accept::frames::{FrameCounts, Http2Frames};
use crate::accept::slot::ConnectionSlot;
use crate::accept::unread::BACKLOG_PAUSE;
use crate::accept::work::{FREE_WORK, ROUND_WORK, frame_work};

/// The first bytes of an HTTP/2 connection (RFC 9113, section 3.4). After them, pings show whether
/// the client is alive. A client that begins with other bytes speaks HTTP/1.1.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// How many bytes one read may take beyond the end of the current frame. This is enough for 40
/// calls.
const READ_BYTES: usize = 640;
const BURST_READ_BYTES: usize = 32;
/// The read size for HTTP/1.1. It can be large, because HTTP/1.1 starts only one call at a time.
const HTTP1_READ_BYTES: usize = 16 << 10;
/// The scheduling weight of a protected connection. It multiplies the read size, and divides the
/// cost of each byte and the number of rounds to wait.
const PROTECTED_CPU_WEIGHT: usize = 8;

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

    /// Flushes or closes with `poll`. Before the end of the handshake, nothing has been written. So
    /// this does not wait for it, which would keep a client that has timed out connected for ever.
    fn poll_finish(
        &mut self,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut Box<dyn ByteStream>>, &mut Context<'_>) -> Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        match self {
            Self::Handshake(_) => Poll::Ready(Ok(())),
            _ => self.poll_with(context, poll),
        }
    }
}

pub(crate) struct Connection {
    socket: Socket,
    slot: Arc<ConnectionSlot>,
    probation: Option<Probation>,
    head: HeadTimeout,
    input: Input,
    /// The timeout for a client that reads nothing.
    stalled: Option<Pin<Box<Sleep>>>,
    /// The pause before the next read, while the connection has a backlog.
    throttle: Option<Pin<Box<Sleep>>>,
}

/// Accounts for the CPU work and memory that a client's input causes.
///
/// The HTTP/2 library reads all available input before it starts any call. So a connection reads
/// only a little at a time, and lets other tasks run after each [`ROUND_WORK`].
#[derive(Debug)]
struct Input {
    /// The part of the [`PREFACE`] that has not arrived.
    preface: &'static [u8],
    /// The frame parser. `None` for HTTP/1.1, where work is charged per call.
    frames: Option<Http2Frames>,
    /// The estimated CPU cost of the input since the connection last yielded.
    work: usize,
    /// The estimated CPU cost of the frames since the last pause. Payload bytes do not count, so
    /// that a holder can send a large renewal.
    without_pause: usize,
    last_turn: Instant,
    /// Whether unread frames are charged. False on the peer port, which reads no messages from
    /// unauthenticated clients.
    charges_frames: bool,
}

impl Input {
    /// The start of an incomplete [`PREFACE`]. It is passed on only with the bytes that decide the
    /// protocol, because hyper would refuse it as a bad HTTP/1.1 request.
    fn withheld(&self) -> &'static [u8] {
        if self.preface.is_empty() { &[] } else { &PREFACE[..PREFACE.len() - self.preface.len()] }
    }

    fn count(&mut self, data: &[u8], factor: usize, slot: &Arc<ConnectionSlot>) {
        let (expected, rest) = self.preface.split_at(self.preface.len().min(data.len()));
        self.preface = rest;
        if !data.starts_with(expected) {
            (self.preface, self.frames) = (&[], None);
        }
        let one_read = FrameCounts { frames: 1, ..FrameCounts::default() };
        let counts = self.frames.as_mut().map_or(one_read, |frames| frames.count(data));
        if self.charges_frames
            && counts.data_frames > 0
            && slot.progress.frames.add(&counts, &slot.memory, |it| slot.charge(it)).is_err()
        {
            slot.eviction.close();
        }
        let work = frame_work(&counts, slot.memory.bytes());
        self.without_pause += work;
        let work = work + data.len() / factor;
        slot.scheduler.add_work(work);
        self.work += work;
        if self.work >= ROUND_WORK {
            self.without_pause = 0;
            let since = std::mem::replace(&mut self.last_turn, Instant::now());
            let free = (self.last_turn - since).as_secs() as usize * FREE_WORK;
            let unpaid = self.work.saturating_sub(free);
            self.work = unpaid % ROUND_WORK;
            slot.end_turn(unpaid / ROUND_WORK * PROTECTED_CPU_WEIGHT / factor);
        } else if self.without_pause >= FREE_WORK && slot.scheduler.is_bursting() {
            self.without_pause = 0;
            slot.end_turn(1);
        }
    }
}

/// The deadline for a new client to send its first HTTP bytes. On the peer port, the client must
/// also make an accepted call by then.
#[derive(Debug)]
struct Probation {
    needs_accepted_call: bool,
    timer: Pin<Box<Sleep>>,
}

/// The time limit for the head of an HTTP/1.1 request, from its first byte. hyper's own timeout
/// would also close idle connections, and so break a request that a client is just sending.
#[derive(Debug, Default)]
struct HeadTimeout {
    has_begun: bool,
    timer: Option<Pin<Box<Sleep>>>,
}

impl HeadTimeout {
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let start = || Box::pin(sleep(STALL_TIMEOUT));
        if self.has_begun && self.timer.get_or_insert_with(start).as_mut().poll(context).is_ready()
        {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

impl Connection {
    pub(crate) fn new(
        socket: Socket,
        slot: Arc<ConnectionSlot>,
        needs_accepted_call: bool,
    ) -> Self {
        let timer = Box::pin(sleep(STALL_TIMEOUT));
        let probation = Some(Probation { needs_accepted_call, timer });
        let input = Input {
            preface: PREFACE,
            frames: Some(Http2Frames::after(PREFACE.len())),
            work: 0,
            without_pause: 0,
            last_turn: Instant::now(),
            charges_frames: !needs_accepted_call,
        };
        Self {
            socket,
            slot,
            probation,
            head: HeadTimeout::default(),
            input,
            stalled: None,
            throttle: None,
        }
    }

    fn check_slot(&self, context: &Context<'_>) -> io::Result<()> {
        match self.slot.eviction.poll_closed(context) {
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
            let is_late = !self.input.preface.is_empty() || !self.slot.eviction.has_calls();
            if self.slot.eviction.is_protected() {
                self.probation = None;
            } else if is_late {
                return Err(io::ErrorKind::TimedOut.into());
            } else {
                // The client gets more time, because a member's first call may be a long one, such
                // as a snapshot.
                probation.timer.as_mut().reset(Instant::now() + STALL_TIMEOUT);
            }
        }
        Ok(())
    }

    fn on_read(&mut self, bytes: usize) {
        self.probation.take_if(|it| self.input.preface.is_empty() && !it.needs_accepted_call);
        self.head.has_begun |=
            bytes > 0 && self.input.frames.is_none() && !self.slot.eviction.has_calls();
    }

    /// Fails if the client has read nothing for too long.
    fn on_write(
        &mut self,
        written: Poll<io::Result<usize>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        self.head = HeadTimeout::default();
        if written.is_ready() {
            self.stalled = None;
            return written;
        }
        let timer = self.stalled.get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT)));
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
        if self.slot.scheduler.is_paused() {
            // `ConnectionSlot::end_turn` wakes this task.
            return Poll::Pending;
        }
        let Self { socket, input, slot, throttle, .. } = &mut *self;
        if slot.progress.frames.must_slow_down(&slot.memory) {
            ready!(
                throttle
                    .get_or_insert_with(|| Box::pin(sleep(BACKLOG_PAUSE)))
                    .as_mut()
                    .poll(context)
            );
        }
        *throttle = None;
        let factor = if slot.eviction.is_protected() { PROTECTED_CPU_WEIGHT } else { 1 };
        let ahead =
            if slot.scheduler.is_bursting() { BURST_READ_BYTES } else { factor * READ_BYTES };
        let room = input.frames.as_ref().map_or(HTTP1_READ_BYTES, |frames| frames.missing + ahead);
        let withheld = input.withheld();
        let room = buffer.initialize_unfilled_to(buffer.remaining().min(withheld.len() + room));
        let (start, room) = room.split_at_mut(withheld.len());
        start.copy_from_slice(withheld);
        let mut part = ReadBuf::new(room);
        let read = socket.poll_with(context, |it, cx| it.poll_read(cx, &mut part));
        match read {
            Poll::Ready(_) => {
                input.count(part.filled(), factor, slot);
                let bytes = part.filled().len();
                self.on_read(bytes);
                if bytes > 0 {
                    if !self.input.preface.is_empty() {
                        return self.poll_read(context, buffer);
                    }
                    buffer.advance(withheld.len() + bytes);
                }
            }
            Poll::Pending => {
                input.without_pause = 0;
                self.check_probation(context)?;
                if !self.slot.eviction.has_calls() {
                    self.head.check(context)?;
                }
            }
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
        // Checks for eviction here too, because HTTP/1.1 polls only for flushes while a call is
        // pending and the next request is buffered.
        if self.input.frames.is_none() {
            self.check_slot(context)?;
        }
        self.socket.poll_finish(context, |it, cx| it.poll_flush(cx))
    }

    /// Discards the rest of an unread request, for at most the header timeout. Closing immediately
    /// would reset the connection, and a client that still sends would never see its response.
    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.socket.poll_finish(context, |it, cx| it.poll_shutdown(cx)))?;
        while self.slot.progress.has_unread_body.load(Ordering::Relaxed) {
            self.head.has_begun = true;
            self.head.check(context)?;
            let mut discarded = [0; HTTP1_READ_BYTES];
            let mut discarded = ReadBuf::new(&mut discarded);
            ready!(self.as_mut().poll_read(context, &mut discarded))?;
            if discarded.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::task::unconstrained;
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

    fn skip_preface(connection: &mut Connection) {
        (connection.input.preface, connection.input.frames) = (&[], Some(Http2Frames::after(0)));
    }

    async fn read(connection: &mut Connection) -> io::Result<usize> {
        timeout(HOUR, connection.read(&mut [0; 100])).await.expect("within an hour")
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_finish_the_http2_preface_is_disconnected() {
        let (mut client, mut connection) = connection(false);
        client.write_all(&PREFACE[..23]).await.expect("sent");
        assert_eq!(read(&mut connection).await.expect_err("late").kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn first_bytes_that_arrive_in_two_parts_are_read_together() {
        for (sent, splits) in [(PREFACE, 1..24), (b"POST / HTTP/1.1", 1..2)] {
            for split in splits {
                let (mut client, mut connection) = connection(false);
                let mut received = [0; 100];
                client.write_all(&sent[..split]).await.expect("sent");
                assert!(unconstrained(connection.read(&mut received)).now_or_never().is_none());
                client.write_all(&sent[split..]).await.expect("sent");
                let bytes = connection.read(&mut received).await.expect("read");
                assert_eq!(&received[..bytes], sent);
            }
        }
    }

    #[tokio::test]
    async fn a_client_that_leaves_within_the_preface_ends_the_input() {
        let (mut client, mut connection) = connection(false);
        client.write_all(&PREFACE[..12]).await.expect("sent");
        drop(client);
        assert_eq!(read(&mut connection).await.expect("the end"), 0);
    }

    #[tokio::test]
    async fn flushing_and_closing_do_not_wait_for_an_unfinished_handshake() {
        let socket = Socket::Handshake(std::future::pending().boxed());
        let mut connection = Connection::new(socket, SlotTable::new(2).take(source(1, 1)), false);
        connection.flush().now_or_never().expect("at once").expect("flushed");
        connection.shutdown().now_or_never().expect("at once").expect("closed");
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_stays_open_for_a_client_but_not_for_an_unauthenticated_peer() {
        for needs_accepted_call in [false, true] {
            let (mut client, mut connection) = connection(needs_accepted_call);
            client.write_all(PREFACE).await.expect("sent");
            assert!(read(&mut connection).await.is_ok());
            let next = timeout(HOUR, connection.read(&mut [0; 100])).await;
            assert_eq!(next.is_ok(), needs_accepted_call, "{next:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_reads_is_disconnected() {
        let (_client, mut connection) = connection(false);
        let written = timeout(HOUR, connection.write_all(&[1; 2_000])).await;
        let error = written.expect("within an hour").expect_err("nobody reads");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    /// Sends frames of one byte, of the type DATA (0), HEADERS (1) or SETTINGS (4), and reads them.
    async fn send_and_read_frames(
        client: &mut DuplexStream,
        connection: &mut Connection,
        kind: u8,
        count: usize,
    ) {
        let mut frame = [0, 0, 1, kind, 0, 0, 0, 0, 1, 9];
        for _ in 0..count {
            client.write_all(&frame).await.expect("sent");
            connection.read_exact(&mut frame).await.expect("read");
        }
    }

    #[tokio::test]
    async fn a_connection_yields_to_the_scheduler_when_its_read_budget_is_exhausted() {
        for (kind, count) in [(1, 30), (0, 443)] {
            let (mut client, mut connection) = connection(false);
            skip_preface(&mut connection);
            send_and_read_frames(&mut client, &mut connection, kind, count - 1).await;
            assert!(!connection.slot.scheduler.is_paused());
            send_and_read_frames(&mut client, &mut connection, kind, 1).await;
            assert!(connection.slot.scheduler.is_paused());
            let other = tokio::spawn(async {});
            send_and_read_frames(&mut client, &mut connection, kind, 1).await;
            assert!(other.is_finished());
        }
    }

    #[tokio::test]
    async fn concurrent_connections_from_the_same_ip_share_a_read_budget() {
        let (slots, mut read, mut open) = (SlotTable::new(2_000), Vec::new(), Vec::new());
        for (caller, number) in (0..100).map(|number| (1, number)).chain([(2, 100)]) {
            let (mut client, stream) = duplex(1_000);
            let slot = slots.take(source(caller, number));
            let mut connection = Connection::new(Socket::Open(Box::new(stream)), slot, false);
            skip_preface(&mut connection);
            let calls = [0, 0, 1, 1, 0, 0, 0, 0, 1, 9].repeat(29);
            // No other task runs during this test.
            unconstrained(client.write_all(&calls)).now_or_never().expect("room").expect("sent");
            let mut next = || unconstrained(connection.read(&mut [0; 1_000])).now_or_never();
            read.push(std::iter::from_fn(&mut next).map(Result::unwrap).sum::<usize>() / 10);
            open.push(connection);
        }
        assert!(read[0] == 29 && read[100] == 29, "{read:?}");
        assert!(read[20..100].iter().all(|calls| (3..8).contains(calls)), "{read:?}");
    }

    #[tokio::test]
    async fn a_settings_frame_uses_more_read_budget_when_more_streams_are_open() {
        for (streams, ends_turn) in [(10, false), (5_000, true)] {
            let (mut client, mut connection) = connection(false);
            skip_preface(&mut connection);
            connection.slot.add_overhead(streams * 4_000);
            send_and_read_frames(&mut client, &mut connection, 4, 1).await;
            assert_eq!(connection.slot.scheduler.is_paused(), ends_turn);
        }
    }

    #[tokio::test]
    async fn unread_payload_and_the_peak_number_of_unread_frames_count_towards_the_memory_limit() {
        let (mut client, mut connection) = connection(false);
        skip_preface(&mut connection);
        let slot = connection.slot.clone();
        for (count, peak) in [(10, 10), (100, 100), (50, 100)] {
            send_and_read_frames(&mut client, &mut connection, 0, count).await;
            assert_eq!(slot.memory.bytes(), peak * 256 + count);
            (0..count).for_each(|_| slot.progress.frames.remove(1, &slot.memory));
        }
        assert_eq!(slot.memory.bytes(), 100 * 256);
    }

    #[tokio::test]
    async fn reading_from_an_evicted_connection_fails() {
        let (_client, mut connection) = connection(false);
        connection.slot.eviction.close();
        let end = read(&mut connection).await.expect_err("closed");
        assert_eq!(end.kind(), io::ErrorKind::ConnectionAborted);
    }
}
