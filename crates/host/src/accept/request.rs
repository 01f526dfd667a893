//! The request body of a call. An unfinished message has a deadline, and counts towards the
//! connection's memory limit.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::Frame;
use leasehold_api::Problem;
use leasehold_limits::Limit;
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::Status;
use tonic::codegen::StdError;

use crate::accept::buffers::{ENDED, MemoryUser as _, STALL_TIMEOUT};
use crate::accept::call::Call;
use crate::accept::frames::Messages;
use crate::accept::memory::Full;
use crate::accept::work::{DECODED_BYTES_PER_WORK, FREE_DECODE_BYTES};

/// The lowest rate at which a message may arrive. Without this limit, a client could keep a call
/// open with one byte every four seconds.
const BYTES_PER_SECOND_MIN: usize = 16 << 10;

#[derive(Debug)]
pub(crate) struct RequestBody<B> {
    call: Arc<Call>,
    body: B,
    message_bytes_max: Limit,
    framing: Messages,
    /// Whether the body is one message without a gRPC prefix. It is buffered until it is complete.
    is_one_message: bool,
    idle_timeout: IdleTimeout,
    /// A deferred error. It is returned after the complete messages that arrived in the same frame.
    error: Option<Status>,
    received: usize,
    /// Number of bytes received since the last complete message was passed to the service.
    undecoded: usize,
    /// The size of the decoder's buffer, which never shrinks. It is charged as stream overhead.
    buffer_bytes: usize,
    /// The tail of a unary request, held back until the body ends. Otherwise the service would hold
    /// the decoded message while it waits, and a decoded message can be 40 times as large. `None`
    /// once data passes straight through.
    withheld: Option<Vec<u8>>,
}

impl<B> RequestBody<B> {
    pub(crate) fn new(call: Arc<Call>, body: B, message_bytes_max: Limit) -> Self {
        call.slot.progress.frames.open_body();
        let (framing, idle_timeout) = (Messages::after(0), IdleTimeout::new());
        Self {
            call,
            body,
            message_bytes_max,
            framing,
            is_one_message: false,
            idle_timeout,
            error: None,
            received: 0,
            undecoded: 0,
            buffer_bytes: 0,
            withheld: Some(Vec::new()),
        }
    }

    /// Stops holding data back. Needed by services that read a stream before they respond, such as
    /// snapshot transfer.
    pub(crate) fn stop_withholding(&mut self) {
        self.withheld = None;
    }

    /// Treats the body as a single message, for protocols without gRPC's length prefix.
    pub(crate) fn read_as_one_message(&mut self) {
        self.is_one_message = true;
    }

    /// Whether the client must send more now. It may be silent between two messages of a stream,
    /// but only after the service has begun to respond.
    fn is_data_expected(&self) -> bool {
        !self.framing.is_between_messages() || !self.call.is_answered()
    }

    fn charge_decoding(&mut self) {
        let bytes = std::mem::take(&mut self.undecoded);
        if bytes > FREE_DECODE_BYTES {
            self.call.slot.scheduler.add_work(bytes / DECODED_BYTES_PER_WORK);
        }
    }

    /// `announced` is the number of further bytes that the header `Content-Length` promises.
    fn on_data(&mut self, data: &[u8], announced: usize) -> Result<(), Status> {
        self.call.slot.progress.frames.remove(data.len(), &self.call.slot.memory);
        self.received += data.len();
        self.idle_timeout.extend_for_bytes(data.len());
        self.undecoded += data.len();
        if self.withheld.is_none() && self.framing.missing <= data.len() {
            self.charge_decoding();
        }
        let unfinished = match self.is_one_message {
            true => self.received.saturating_add(announced),
            false => self.framing.follow(data),
        };
        if unfinished > self.message_bytes_max.value {
            let reached = self.message_bytes_max.reached();
            let why =
                format!("the message has {unfinished} bytes: {reached}; send smaller messages");
            return Err(Status::out_of_range(why));
        }
        let bytes = unfinished.max(data.len());
        if !self.call.is_answered() {
            self.call.hold_request(bytes)?;
        } else if bytes > self.buffer_bytes {
            self.call.add_overhead(bytes - self.buffer_bytes)?;
            self.buffer_bytes = bytes;
        }
        Ok(())
    }
}

type Next = Option<Result<Frame<Bytes>, Status>>;

impl<B> http_body::Body for RequestBody<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Next> {
        let this = &mut *self;
        if this.undecoded > FREE_DECODE_BYTES && this.call.slot.scheduler.is_bursting() {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        while this.withheld.is_some() && !this.call.is_answered() {
            let Some(frame) = ready!(this.poll_counted(context)).transpose()? else { break };
            let has_message = this.received > this.framing.partial_frame_bytes();
            let (true, Some(data), Some(withheld)) =
                (has_message, frame.data_ref(), &mut this.withheld)
            else {
                return Poll::Ready(Some(Ok(frame)));
            };
            if this.received > 2 * this.message_bytes_max.value {
                return Poll::Ready(Some(Err(Status::out_of_range(
                    "a unary call has only one message",
                ))));
            }
            this.call.hold_request(this.received)?;
            withheld.extend_from_slice(data);
        }
        match this.withheld.take().filter(|data| !data.is_empty()) {
            Some(data) => {
                this.charge_decoding();
                Poll::Ready(Some(Ok(Frame::data(data.into()))))
            }
            None => this.poll_counted(context),
        }
    }
}

impl<B> RequestBody<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    /// Reads the next frame, and applies the limits to it.
    fn poll_counted(&mut self, context: &mut Context<'_>) -> Poll<Next> {
        self.call.reader.register(context.waker());
        if let Some(status) = self.error.take() {
            return Poll::Ready(Some(Err(status)));
        }
        if self.call.is_ended() {
            return Poll::Ready(Some(Err(ENDED.into())));
        }
        let next = match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Ready(next) => next.map(|it| it.map_err(|why| Status::from_error(why.into()))),
            Poll::Pending => {
                if !self.is_data_expected() {
                    self.idle_timeout.renew();
                    return Poll::Pending;
                }
                ready!(self.idle_timeout.poll_expired(context));
                if !self.call.slot.eviction.is_protected() {
                    self.call.slot.eviction.close();
                }
                return Poll::Ready(Some(Err(too_slow_status())));
            }
        };
        self.idle_timeout.pause();
        if self.is_one_message && next.is_none() {
            self.call.slot.progress.has_unread_body.store(false, Ordering::Relaxed);
        }
        if let Some(Ok(frame)) = &next
            && let Some(data) = frame.data_ref()
            && let Err(status) = self.on_data(data, self.body.size_hint().lower() as usize)
        {
            let complete = data.len().saturating_sub(self.framing.partial_frame_bytes());
            if complete == 0 || self.is_one_message {
                return Poll::Ready(Some(Err(status)));
            }
            self.error = Some(status);
            return Poll::Ready(Some(Ok(Frame::data(data.slice(..complete)))));
        }
        // Drop trailers, because gRPC requests do not use them and the decoder would keep them in
        // memory.
        Poll::Ready(next.filter(|frame| !frame.as_ref().is_ok_and(Frame::is_trailers)))
    }
}

impl<B> Drop for RequestBody<B> {
    fn drop(&mut self) {
        self.call.release_request();
        self.call.slot.progress.frames.close_body(&self.call.slot.memory);
    }
}

impl From<Full> for Status {
    fn from(Full(limit): Full) -> Self {
        Problem::from(limit.exceeded()).into()
    }
}

fn too_slow_status() -> Status {
    Status::deadline_exceeded(format!(
        "the request arrived too slowly: a message may not pause for {STALL_TIMEOUT:?}, and needs \
         at least {BYTES_PER_SECOND_MIN} bytes a second"
    ))
}

/// The timeout for a client that stops sending. It runs only while the service waits for data.
#[derive(Debug)]
struct IdleTimeout {
    left: Duration,
    waits_since: Option<Instant>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl IdleTimeout {
    fn new() -> Self {
        Self { left: STALL_TIMEOUT, waits_since: None, timer: None }
    }

    fn renew(&mut self) {
        (self.left, self.waits_since) = (STALL_TIMEOUT, None);
    }

    fn pause(&mut self) {
        if let Some(since) = self.waits_since.take() {
            self.left = self.left.saturating_sub(since.elapsed());
        }
    }

    fn extend_for_bytes(&mut self, bytes: usize) {
        let earned = Duration::from_secs(1).mul_f64(bytes as f64 / BYTES_PER_SECOND_MIN as f64);
        self.left = STALL_TIMEOUT.min(self.left + earned);
    }

    fn poll_expired(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let over = *self.waits_since.get_or_insert_with(Instant::now) + self.left;
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(over)));
        if timer.deadline() != over {
            timer.as_mut().reset(over);
        }
        timer.as_mut().poll(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt;
    use tokio::sync::mpsc;

    use super::*;
    use crate::accept::call::OpenCall;
    use crate::accept::slot::tests::source;
    use crate::accept::slot::{ConnectionSlot, SlotTable};

    struct ChannelBody(mpsc::UnboundedReceiver<Bytes>);

    impl http_body::Body for ChannelBody {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            self.0.poll_recv(context).map(|data| data.map(|data| Ok(Frame::data(data))))
        }
    }

    type Request = (mpsc::UnboundedSender<Bytes>, OpenCall, RequestBody<ChannelBody>);

    fn request() -> Request {
        request_on(&SlotTable::new(2).take(source(1, 1)))
    }

    fn request_on(slot: &Arc<ConnectionSlot>) -> Request {
        let (sender, sent) = mpsc::unbounded_channel();
        let call = OpenCall::new(slot);
        let body = RequestBody::new(
            call.clone(),
            ChannelBody(sent),
            leasehold_limits::table::MESSAGE_BYTES.with(16 << 20),
        );
        (sender, call, body)
    }

    async fn next(body: &mut RequestBody<ChannelBody>) -> Option<Result<Frame<Bytes>, Status>> {
        poll_fn(|context| http_body::Body::poll_frame(Pin::new(&mut *body), context)).await
    }

    /// The beginning of a message of 1,000 bytes.
    const BEGINNING: &[u8] = &[0, 0, 0, 3, 232, 1, 2, 3];

    #[test]
    fn message_boundaries_are_tracked_across_any_chunking() {
        let messages: Vec<u8> =
            [0, 3, 300, 0, 70_000].iter().fold(Vec::new(), |mut all, length: &u32| {
                all.push(0);
                all.extend(length.to_be_bytes());
                all.resize(all.len() + *length as usize, 9);
                all
            });
        for size in [1, 2, 5, 7, 4_096, messages.len()] {
            let mut framing = Messages::after(0);
            let unfinished: Vec<_> =
                messages.chunks(size).map(|part| framing.follow(part)).collect();
            assert_eq!(unfinished.last(), Some(&0), "in parts of {size}");
            assert!(framing.is_between_messages());
        }
        assert_eq!(Messages::after(0).follow(BEGINNING), 1_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_partial_message_times_out_even_if_bytes_trickle_in() {
        let (sender, call, mut body) = request();
        let started = Instant::now();
        sender.send(BEGINNING.into()).expect("it reads");
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_secs(4)).await;
                if sender.send(Bytes::from_static(&[1])).is_err() {
                    return;
                }
            }
        });
        let error = loop {
            if let Err(error) = next(&mut body).await.expect("no end") {
                break error;
            }
        };
        assert_eq!(error.code(), tonic::Code::DeadlineExceeded);
        assert!(started.elapsed() < Duration::from_secs(6));
        drop(body);
        assert_eq!(call.bytes(), 0);
    }

    #[tokio::test]
    async fn decoding_a_burst_of_large_messages_yields_to_the_scheduler() {
        let slot = SlotTable::new(2).take(source(1, 1));
        let mut saved = Vec::new();
        for _ in 0..20 {
            let (sender, call, mut body) = request_on(&slot);
            sender.send([&[0, 0, 16, 0, 0][..], &[9; (1 << 20) - 1]].concat().into()).unwrap();
            assert!(next(&mut body).await.is_some());
            saved.push((sender, call, body));
        }
        let mut at_once = 0;
        for (sender, _call, mut body) in saved {
            sender.send(Bytes::from_static(&[9])).unwrap();
            drop(sender);
            at_once += usize::from(next(&mut body).now_or_never().is_some());
        }
        assert!((1..5).contains(&at_once), "{at_once}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_established_stream_may_be_idle_between_messages_but_not_within_a_message() {
        let (sender, call, mut body) = request();
        call.set_answered();
        sender.send(Bytes::from_static(&[0, 0, 0, 0, 1, 9])).expect("it reads");
        assert!(next(&mut body).await.is_some());
        let hour = Duration::from_secs(3_600);
        assert!(tokio::time::timeout(hour, next(&mut body)).await.is_err());
        sender.send(BEGINNING.into()).expect("it reads");
        assert!(next(&mut body).await.is_some_and(|frame| frame.is_ok()));
        assert_eq!(body.buffer_bytes, 1_000);
        assert!(next(&mut body).await.is_some_and(|frame| frame.is_err()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_largest_message_counts_towards_the_memory_limit_until_the_stream_closes() {
        let (sender, call, mut body) = request();
        let (slot, before) = (call.slot.clone(), call.slot.memory.bytes());
        call.set_answered();
        sender.send(BEGINNING.into()).expect("it reads");
        sender.send(vec![9; 997].into()).expect("it reads");
        for _ in 0..2 {
            assert!(next(&mut body).await.is_some_and(|frame| frame.is_ok()));
            assert_eq!(slot.memory.bytes() - before, 1_000);
        }
        assert!(tokio::time::timeout(STALL_TIMEOUT, next(&mut body)).await.is_err());
        assert_eq!(slot.memory.bytes() - before, 1_000);
        drop((body, call));
        assert_eq!(slot.memory.bytes(), before);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_message_is_buffered_until_the_body_ends_or_the_response_starts() {
        for is_stream in [false, true] {
            let (sender, call, mut body) = request();
            let message = Bytes::from_static(&[0, 0, 0, 0, 1, 9]);
            sender.send(message.clone()).expect("it reads");
            let mut read = tokio::spawn(async move { next(&mut body).await });
            assert!(tokio::time::timeout(STALL_TIMEOUT / 4, &mut read).await.is_err());
            if is_stream {
                call.set_answered()
            } else {
                drop(sender)
            }
            let frame = tokio::time::timeout(STALL_TIMEOUT / 4, read).await.expect("it is woken");
            assert_eq!(frame.unwrap().unwrap().unwrap().data_ref(), Some(&message));
        }
    }
}
