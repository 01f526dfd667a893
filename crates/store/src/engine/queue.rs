//! The bounded queues in front of the writer. Callers (client addresses) are served round-robin,
//! and so are the connections of each caller: see [`FairQueue`].
//!
//! Single calls and the writes of streams have separate queues. If there is no room, a call is
//! refused at once, but a write of a stream waits. If it were refused and the next write accepted,
//! the client could not retry it, because its sequence would be stale. Each stream may queue one
//! write even if the queue is full, so that a flood of other writes cannot block it.
//!
//! Large calls have a third queue. One transaction takes only a few large calls, but up to a
//! thousand small ones. So large calls hardly delay small ones.

use std::sync::Arc;
#[cfg(feature = "postgres")]
use std::sync::atomic::AtomicBool;
use std::sync::atomic::{AtomicUsize, Ordering};

use leasehold_limits::FairQueue;
use leasehold_limits::table::{STORE_QUEUE, STORE_QUEUE_BYTES};
use leasehold_types::{Fault, Source};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::rules::{Outcome, Request};

/// A call with more bytes goes to the queue for large calls.
const SMALL_BYTES_MAX: usize = 16 << 10;

#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) source: Source,
    /// The stream that the job came on.
    pub(crate) pipeline: Option<Pipeline>,
    /// How often the job was given back.
    #[cfg(feature = "postgres")]
    pub(crate) tries: u32,
    pub(crate) request: Request,
    pub(crate) reply: oneshot::Sender<Result<Outcome, Fault>>,
}

impl Job {
    /// Sends the answer. If the caller has gone, its write stays applied.
    pub(crate) fn answer(self, result: Result<Outcome, Fault>) {
        let _hung_up = self.reply.send(result);
    }
}

/// The error for a request that comes after the queue was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Closed;

/// The sending end of the queues.
#[derive(Clone, Debug)]
pub(crate) struct Queue {
    lines: Arc<Mutex<Lines>>,
    bell: mpsc::Sender<()>,
}

/// The receiving end of the queues, owned by the writer.
#[derive(Debug)]
pub(crate) struct Orders {
    lines: Arc<Mutex<Lines>>,
    bell: mpsc::Receiver<()>,
}

#[derive(Debug)]
struct Lines {
    small: FairQueue<Job>,
    large: FairQueue<Job>,
    streams: FairQueue<(Job, Place)>,
    /// Counts up with each job, to serve the three queues round robin.
    taken: usize,
    is_closed: bool,
}

/// Counts the queued writes of one stream, and wakes the stream when the writer takes one of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pipeline(Arc<Flow>);

#[derive(Debug, Default)]
struct Flow {
    /// Whether a write has failed that the client must repeat before the later ones.
    #[cfg(feature = "postgres")]
    is_broken: AtomicBool,
    queued: AtomicUsize,
    moved: Notify,
}

#[cfg(feature = "postgres")]
impl Pipeline {
    pub(crate) fn break_off(&self) {
        self.0.is_broken.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.0.is_broken.load(Ordering::Relaxed)
    }
}

/// Counts as one queued write of a stream until it is dropped. The writer drops it when it takes
/// the write.
#[derive(Debug)]
struct Place(Arc<Flow>);

impl Place {
    fn take(flow: &Arc<Flow>) -> Self {
        flow.queued.fetch_add(1, Ordering::Relaxed);
        Self(flow.clone())
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.queued.fetch_sub(1, Ordering::Relaxed);
        self.0.moved.notify_one();
    }
}

/// Creates the three queues, for `jobs_max` requests each.
pub(crate) fn queue(jobs_max: usize) -> (Queue, Orders) {
    let jobs_max = STORE_QUEUE.with(jobs_max);
    let lines = Arc::new(Mutex::new(Lines {
        small: FairQueue::new(jobs_max, STORE_QUEUE_BYTES),
        large: FairQueue::new(jobs_max, STORE_QUEUE_BYTES),
        streams: FairQueue::new(jobs_max, STORE_QUEUE_BYTES),
        taken: 0,
        is_closed: false,
    }));
    let (ring, bell) = mpsc::channel(1);
    (Queue { lines: lines.clone(), bell: ring }, Orders { lines, bell })
}

impl Queue {
    /// Queues a call. If there is no room, either this call fails with `QUEUE_FULL`, or the newest
    /// calls of a connection that has more bytes in the queue.
    pub(crate) fn call(&self, job: Job) -> Result<(), Closed> {
        let mut displaced = Vec::new();
        let mut lines = self.lines.lock();
        if lines.is_closed {
            return Err(Closed);
        }
        let bytes = job.request.bytes();
        let calls = if bytes > SMALL_BYTES_MAX { &mut lines.large } else { &mut lines.small };
        let pushed = calls.push(job.source, bytes, job, &mut displaced);
        drop(lines);
        self.ring();
        for (refused, full) in displaced.into_iter().chain(pushed.err()) {
            refused.answer(Err(full));
        }
        Ok(())
    }

    /// Queues a write of a stream. Waits while there is no room.
    pub(crate) async fn stream(&self, pipeline: &Pipeline, mut job: Job) -> Result<(), Closed> {
        while let Some(without_room) = self.push_stream(pipeline, job)? {
            job = without_room;
            pipeline.0.moved.notified().await;
        }
        self.ring();
        Ok(())
    }

    /// Returns the job if there is no room for it.
    fn push_stream(&self, pipeline: &Pipeline, job: Job) -> Result<Option<Job>, Closed> {
        let Pipeline(flow) = pipeline;
        let mut lines = self.lines.lock();
        if lines.is_closed {
            return Err(Closed);
        }
        let is_first = flow.queued.load(Ordering::Relaxed) == 0;
        if !is_first && !lines.streams.has_room(job.source, job.request.bytes()) {
            return Ok(Some(job));
        }
        lines.streams.push_unbounded(job.source, job.request.bytes(), (job, Place::take(flow)));
        Ok(None)
    }

    /// Refuses new requests. The writer stops when it has served the queued ones.
    pub(crate) fn close(&self) {
        self.lines.lock().is_closed = true;
        self.ring();
    }

    fn ring(&self) {
        // This fails if the writer was already woken or has ended. Both are fine.
        let _heard_or_gone = self.bell.try_send(());
    }
}

impl Orders {
    /// Waits for a queued request. Returns false when the queues are closed and empty.
    pub(crate) async fn wait(&mut self) -> bool {
        loop {
            match self.state() {
                State::Queued => return true,
                State::Over => return false,
                State::Empty => {}
            }
            if self.bell.recv().await.is_none() {
                return self.state() == State::Queued;
            }
        }
    }

    pub(crate) fn blocking_wait(&mut self) -> bool {
        loop {
            match self.state() {
                State::Queued => return true,
                State::Over => return false,
                State::Empty => {}
            }
            if self.bell.blocking_recv().is_none() {
                return self.state() == State::Queued;
            }
        }
    }

    fn state(&self) -> State {
        let lines = self.lines.lock();
        let calls = lines.small.is_empty() && lines.large.is_empty();
        match (calls && lines.streams.is_empty(), lines.is_closed) {
            (false, _) => State::Queued,
            (true, true) => State::Over,
            (true, false) => State::Empty,
        }
    }

    /// Takes the next job. With `only_small`, takes only small calls.
    pub(crate) fn next(&self, only_small: bool) -> Option<Job> {
        let mut lines = self.lines.lock();
        for _ in 0..3 {
            lines.taken = lines.taken.wrapping_add(1);
            let job = match lines.taken % 3 {
                0 => lines.small.take_next(),
                _ if only_small => None,
                1 => lines.large.take_next(),
                _ => lines.streams.take_next().map(|(job, _place)| job),
            };
            if job.is_some() {
                return job;
            }
        }
        None
    }

    /// Puts a job back in front of the others of its connection.
    #[cfg(feature = "postgres")]
    pub(crate) fn give_back(&self, job: Job) {
        let mut lines = self.lines.lock();
        let (source, bytes) = (job.source, job.request.bytes());
        match &job.pipeline {
            Some(Pipeline(flow)) => {
                let place = Place::take(flow);
                lines.streams.give_back(source, bytes, (job, place));
            }
            None if bytes > SMALL_BYTES_MAX => lines.large.give_back(source, bytes, job),
            None => lines.small.give_back(source, bytes, job),
        }
    }

    /// Counts the bytes that the database wrote for a connection's last job, so that the next
    /// connection is served sooner. The size of the request is not enough, because a small append
    /// can rewrite a long value.
    pub(crate) fn charge(&self, source: Source, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX >> 1);
        let mut lines = self.lines.lock();
        lines.small.charge(source, bytes);
        lines.large.charge(source, bytes);
        lines.streams.charge(source, bytes);
    }

    /// Closes the queues, and answers every queued request with this fault.
    pub(crate) fn refuse_all(&self, fault: &Fault) {
        self.lines.lock().is_closed = true;
        while let Some(job) = self.next(false) {
            job.answer(Err(fault.clone()));
        }
    }
}

/// Drops all queued requests, so that no caller waits for ever after the writer has panicked.
impl Drop for Orders {
    fn drop(&mut self) {
        self.lines.lock().is_closed = true;
        while let Some(job) = self.next(false) {
            drop(job);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Queued,
    Empty,
    Over,
}
