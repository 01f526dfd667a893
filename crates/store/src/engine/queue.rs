//! The bounded queues in front of an engine's writer. Callers are served round-robin, and so are
//! the connections of each caller: see [`FairQueue`].
//!
//! Unary calls and streamed writes have separate queues. If its queue is full, a call is refused
//! immediately, but a streamed write waits. If a write were refused and the next one accepted, a
//! retry of the first would fail with a stale sequence. Each stream may queue one write even if the
//! queue is full, so that a flood of other writes cannot block it.
//!
//! Large and small requests have separate queues too. One transaction takes only a few large
//! requests, but up to a thousand small ones. So large requests hardly delay small ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use leasehold_api::Problem;
use leasehold_limits::table::{STORE_BACKLOG_BYTES, STORE_QUEUE, STORE_QUEUE_BYTES};
use leasehold_limits::{FairQueue, Limit};
use leasehold_types::{Fault, Source};
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, mpsc, oneshot};

use super::health::Health;
use crate::fault::StorageFault;
use crate::rules::{Outcome, Page, Query, Request, RequestResult};

/// Requests above this size go to the queues for large requests.
const SMALL_BYTES_MAX: usize = 16 << 10;
/// Limit on the requests in one transaction.
pub(super) const GROUP_REQUESTS_MAX: usize = 1_024;
/// A transaction that has reached this size takes only small requests, because all its clients
/// wait for the commit.
const GROUP_BYTES_LARGE: u64 = 1 << 20;
/// A transaction that has reached this size takes no more requests, because even a small one can
/// rewrite long values.
pub(super) const GROUP_BYTES_MAX: u64 = 4 << 20;
/// A caller that has queued fewer bytes than this is exempt from `backlog_bytes_max`.
const BACKLOG_BYTES_MIN: usize = 1 << 20;

/// A queued request.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) source: Source,
    pub(super) request: Request,
    /// How many times the writer has found the resource locked.
    pub(super) tries: u32,
    /// For a read with a token: the query that follows `request`, and the sender for its page.
    pub(super) read: Option<(Arc<Query>, oneshot::Sender<Page>)>,
    is_large: bool,
    stream: Option<InFlightGuard>,
    reply: oneshot::Sender<Result<RequestResult, Problem>>,
}

impl Job {
    fn new(source: Source, request: Request) -> (Self, PendingOutcome) {
        let (reply, outcome) = oneshot::channel();
        let is_large = request.bytes() > SMALL_BYTES_MAX;
        (
            Self { source, request, tries: 0, read: None, is_large, stream: None, reply },
            PendingOutcome(outcome),
        )
    }

    /// Sends the outcome. The write stays applied even if the client has disconnected.
    pub(super) fn answer(self, outcome: Outcome<RequestResult>) {
        let _hung_up = self.reply.send(outcome.map_err(Problem::from));
    }

    /// Also fails all later writes of the same stream, because they would make a retry of this one
    /// stale.
    pub(super) fn fail(self, fault: Fault) {
        if let Some(InFlightGuard { stream, .. }) = &self.stream {
            stream.is_broken.store(true, Ordering::Relaxed);
        }
        let _hung_up = self.reply.send(Err(fault.into()));
    }
}

/// The pending outcome of a queued request.
#[derive(Debug)]
pub(crate) struct PendingOutcome(oneshot::Receiver<Result<RequestResult, Problem>>);

impl PendingOutcome {
    /// An outcome that is already known.
    pub(crate) fn ready(outcome: Result<RequestResult, Problem>) -> Self {
        let (reply, pending) = oneshot::channel();
        reply.send(outcome).expect("the receiver is alive");
        Self(pending)
    }

    pub(crate) async fn outcome(self) -> Result<RequestResult, Problem> {
        let why = "the writer stopped before it responded";
        self.0.await.unwrap_or_else(|_| Err(Fault::OutcomeUnknown { why: why.into() }.into()))
    }
}

/// State shared by the writes of one stream.
#[derive(Debug, Default)]
pub(crate) struct StreamState {
    /// How many small and how many large writes are unanswered.
    unanswered: [AtomicUsize; 2],
    /// Whether the unanswered writes are in the queue for large ones. They all share one queue,
    /// because they must keep their order.
    is_large: AtomicBool,
    /// Notified when one of the writes is answered.
    answered: Notify,
    /// Whether a write has failed.
    is_broken: AtomicBool,
}

/// The fault for the writes of a stream after one of them has failed.
pub(crate) fn broken_stream() -> Fault {
    let why = String::from("an earlier write of this stream failed; open a new stream");
    Fault::DatabaseUnavailable { why }
}

/// Counts as an unanswered write of its stream until it is dropped.
#[derive(Debug)]
struct InFlightGuard {
    stream: Arc<StreamState>,
    size: usize,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.stream.unanswered[self.size].fetch_sub(1, Ordering::Relaxed);
        self.stream.answered.notify_one();
    }
}

#[derive(Debug)]
struct State {
    /// The queues for small unary calls, small streamed writes, large unary calls and large
    /// streamed writes.
    queues: [FairQueue<Job>; 4],
    /// The indexes of the queues, from the least to the most recently served.
    order: [usize; 4],
    is_closed: bool,
}

/// Creates the queues, for `jobs_max` requests each.
pub(super) fn channel(jobs_max: usize, health: &Health) -> (Sender, Receiver) {
    let queues = [(); 4].map(|()| FairQueue::new(STORE_QUEUE.with(jobs_max), STORE_QUEUE_BYTES));
    let state = State { queues, order: [0, 1, 2, 3], is_closed: false };
    let (state, pushed) = (Arc::new(Mutex::new(state)), Arc::new(Condvar::new()));
    let (wake, woken) = mpsc::channel(1);
    let sender = Sender {
        state: state.clone(),
        wake,
        pushed: pushed.clone(),
        health: health.clone(),
        jobs_max,
    };
    (sender, Receiver { state, woken, pushed, health: health.clone() })
}

/// The sending end of the queues. Dropping it stops the writer.
#[derive(Debug)]
pub(super) struct Sender {
    state: Arc<Mutex<State>>,
    wake: mpsc::Sender<()>,
    /// Like `wake`, for a thread that waits with a timeout.
    pushed: Arc<Condvar>,
    health: Health,
    jobs_max: usize,
}

impl Sender {
    /// The limit of one queue, and the length of the longest one.
    pub(super) fn usage(&self) -> (Limit, usize) {
        let longest = self.state.lock().queues.iter().map(FairQueue::len).max();
        (STORE_QUEUE.with(self.jobs_max), longest.unwrap_or(0))
    }

    /// Queues a call. If the queue is full, either this call is refused, or the newest calls of a
    /// connection with more queued bytes are evicted. Both fail with `QUEUE_FULL`.
    pub(super) fn call(&self, source: Source, request: Request) -> Result<PendingOutcome, Fault> {
        self.call_and_read(source, request, None)
    }

    /// Like [`Self::call`], with [`Job::read`].
    pub(super) fn call_and_read(
        &self,
        source: Source,
        request: Request,
        read: Option<(Arc<Query>, oneshot::Sender<Page>)>,
    ) -> Result<PendingOutcome, Fault> {
        let (bytes, mut displaced) = (request.bytes(), Vec::new());
        let (mut job, pending) = Job::new(source, request);
        job.read = read;
        let pushed =
            self.lock_open()?.queue(job.is_large, false).push(source, bytes, job, &mut displaced);
        self.wake_writer();
        displaced.into_iter().chain(pushed.err()).for_each(|(job, full)| job.fail(full));
        Ok(pending)
    }

    /// Queues a streamed write, and waits while the queue is full. A stream switches between the
    /// small-write and large-write queues only when it has no writes in flight. So a large write
    /// waits until the earlier small ones are answered. Small writes join the large-write queue
    /// while a large one is unanswered.
    pub(super) async fn stream(
        &self,
        source: Source,
        request: Request,
        stream: &Arc<StreamState>,
    ) -> Result<PendingOutcome, Fault> {
        let bytes = request.bytes();
        let (mut job, pending) = Job::new(source, request);
        let size = usize::from(job.is_large);
        loop {
            {
                let mut state = self.lock_open()?;
                let [small, large] =
                    stream.unanswered.each_ref().map(|n| n.load(Ordering::Relaxed));
                let is_first = small + large == 0;
                if is_first {
                    let backlog = state.queues.iter().map(|queue| queue.bytes(source.caller));
                    let (all, own) = backlog.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
                    if all >= STORE_BACKLOG_BYTES.value && own >= BACKLOG_BYTES_MIN {
                        stream.is_broken.store(true, Ordering::Relaxed);
                        return Err(STORE_BACKLOG_BYTES.exceeded());
                    }
                    stream.is_large.store(job.is_large, Ordering::Relaxed);
                }
                let is_large = stream.is_large.load(Ordering::Relaxed);
                let queue = state.queue(is_large, true);
                let may_join = large > 0 || is_large == job.is_large;
                if is_first || may_join && queue.has_room(source, bytes) {
                    stream.unanswered[size].fetch_add(1, Ordering::Relaxed);
                    job.is_large = is_large;
                    job.stream = Some(InFlightGuard { stream: stream.clone(), size });
                    queue.push_unbounded(source, bytes, job);
                    break;
                }
            }
            stream.answered.notified().await;
        }
        self.wake_writer();
        Ok(pending)
    }

    /// Refuses new requests, and waits until the writer has served the queued ones and has ended.
    pub(super) async fn close(&self) {
        self.state.lock().is_closed = true;
        self.wake_writer();
        self.wake.closed().await;
    }

    fn lock_open(&self) -> Result<parking_lot::MutexGuard<'_, State>, Fault> {
        let state = self.state.lock();
        if state.is_closed { Err(self.health.stopped()) } else { Ok(state) }
    }

    fn wake_writer(&self) {
        // This fails if the writer was already woken or has ended. Both are fine.
        let _ = self.wake.try_send(());
        self.pushed.notify_one();
    }
}

/// The receiving end of the queues. The writer drops it when it ends.
#[derive(Debug)]
pub(super) struct Receiver {
    state: Arc<Mutex<State>>,
    woken: mpsc::Receiver<()>,
    pushed: Arc<Condvar>,
    pub(super) health: Health,
}

impl Receiver {
    /// Waits for a queued request. Returns false when the queues are closed and empty.
    pub(super) async fn wait(&mut self) -> bool {
        while self.state.lock().is_idle() && self.woken.recv().await.is_some() {}
        !self.state.lock().is_empty()
    }

    pub(super) fn blocking_wait(&mut self) -> bool {
        while self.state.lock().is_idle() && self.woken.blocking_recv().is_some() {}
        !self.state.lock().is_empty()
    }

    /// Blocks until a request is queued, or the queues are closed. Returns true if `time`
    /// passes first.
    pub(super) fn stays_idle(&self, time: Duration) -> bool {
        let is_idle = |state: &mut State| state.is_idle();
        self.pushed.wait_while_for(&mut self.state.lock(), is_idle, time).timed_out()
    }

    /// Takes the next job for a transaction that has this many requests and bytes so far.
    pub(super) fn next(&self, requests: usize, bytes: u64) -> Option<Job> {
        if requests >= GROUP_REQUESTS_MAX || bytes >= GROUP_BYTES_MAX {
            return None;
        }
        loop {
            let job = self.state.lock().pop(bytes >= GROUP_BYTES_LARGE)?;
            if !job.stream.as_ref().is_some_and(|it| it.stream.is_broken.load(Ordering::Relaxed)) {
                return Some(job);
            }
            job.fail(broken_stream());
        }
    }

    /// Requeues a job at the front of its connection's queue.
    pub(super) fn requeue_front(&self, job: Job) {
        let mut state = self.state.lock();
        let queue = state.queue(job.is_large, job.stream.is_some());
        queue.requeue_front(job.source, job.request.bytes(), job);
    }
}

/// Fails all queued requests, so that no client waits forever after the storage has failed.
impl Drop for Receiver {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.health.fail(&StorageFault::Panicked);
        }
        let mut state = self.state.lock();
        state.is_closed = true;
        while let Some(job) = state.pop(false) {
            job.fail(self.health.stopped());
        }
    }
}

impl State {
    fn is_empty(&self) -> bool {
        self.queues.iter().all(FairQueue::is_empty)
    }

    fn is_idle(&self) -> bool {
        self.is_empty() && !self.is_closed
    }

    fn queue(&mut self, is_large: bool, is_of_stream: bool) -> &mut FairQueue<Job> {
        &mut self.queues[2 * usize::from(is_large) + usize::from(is_of_stream)]
    }

    fn pop(&mut self, only_small: bool) -> Option<Job> {
        let has_job = |at: usize| (at < 2 || !only_small) && !self.queues[at].is_empty();
        let turn = self.order.into_iter().position(has_job)?;
        self.order[turn..].rotate_left(1);
        self.queues[self.order[3]].take_next()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::tests::{put, write};

    fn request(is_large: bool) -> Request {
        write("r", 1, 0, [put("k", &"x".repeat(usize::from(is_large) * 2 * SMALL_BYTES_MAX))])
    }

    /// `None` if the write has to wait.
    fn try_stream(
        sender: &Sender,
        is_large: bool,
        stream: &Arc<StreamState>,
    ) -> Option<PendingOutcome> {
        let queued = sender.stream(Source::NODE, request(is_large), stream).now_or_never();
        queued.map(|queued| queued.expect("the queue is open"))
    }

    fn source(caller: u64, connection: u64) -> Source {
        Source { caller: leasehold_types::Caller::from_number(caller), connection }
    }

    #[test]
    fn the_queue_limit_for_new_streams_applies_per_caller() {
        let (sender, _receiver) = channel(100, &Health::default());
        let large = write("r", 1, 0, [put("k", &"x".repeat(1 << 20))]);
        let is_queued = |caller| {
            let queued =
                sender.stream(source(caller, 1), large.clone(), &Arc::default()).now_or_never();
            queued.expect("a first write never waits").is_ok()
        };
        assert_eq!((0..200).filter(|_| is_queued(1)).count(), 128);
        assert!(is_queued(2));
    }

    #[test]
    fn large_unary_and_streamed_writes_alternate_without_blocking_small_writes() {
        let (sender, receiver) = channel(100, &Health::default());
        let mut of_streams = 0;
        for _ in 0..10 {
            try_stream(&sender, true, &Arc::default()).expect("it is the first");
            for is_large in [true, false] {
                sender.call(Source::NODE, request(is_large)).expect("the queue is open");
            }
            let mut bytes = 0;
            while let Some(job) = receiver.next(0, bytes) {
                of_streams += usize::from(job.stream.is_some());
                bytes += u64::from(job.is_large) * GROUP_BYTES_LARGE;
            }
        }
        assert_eq!(of_streams, 5);
    }

    #[test]
    fn a_failed_write_also_fails_the_later_writes_of_only_its_stream() {
        let ((sender, receiver), stream) = (channel(100, &Health::default()), Arc::default());
        try_stream(&sender, false, &stream).expect("it is the first");
        let later = try_stream(&sender, false, &stream).expect("has room");
        try_stream(&sender, false, &Arc::default()).expect("it is the first");
        receiver.next(0, 0).expect("the first write").fail(Fault::ShuttingDown);
        receiver.next(0, 0).expect("the write of the other stream");
        assert!(receiver.next(0, 0).is_none());
        let outcome = later.outcome().now_or_never();
        assert!(matches!(outcome, Some(Err(Problem::Fault(Fault::DatabaseUnavailable { .. })))));
    }

    #[test]
    fn a_stream_returns_to_the_small_write_queue_after_its_last_large_write() {
        let ((sender, receiver), stream) = (channel(100, &Health::default()), Arc::default());
        try_stream(&sender, true, &stream).expect("it is the first");
        try_stream(&sender, false, &stream).expect("it follows the large one");
        receiver.next(0, 0).expect("the large write");
        assert!(try_stream(&sender, false, &stream).is_none());
        receiver.next(0, 0).expect("the small write");
        try_stream(&sender, false, &stream).expect("it is the first");
        receiver.next(0, GROUP_BYTES_LARGE).expect("it counts as small");
    }
}
