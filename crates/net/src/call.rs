//! A gRPC call, and the memory that its unfinished request and its unread answers use.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Waker;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use leasehold_api::Problem;
use leasehold_types::Fault;
use parking_lot::Mutex;
use tonic::Request;
use tonic::body::Body;

use crate::place::{Full, Holding, Place};

/// The part of an answer that was not passed to HTTP/2 yet.
#[derive(Debug, Default)]
pub(crate) struct Unsent {
    pub(crate) body: Option<Body>,
    pub(crate) rest: Bytes,
    /// The task that waits for more of the answer.
    pub(crate) sender: Option<Waker>,
}

impl Unsent {
    pub(crate) fn end(&mut self) -> Self {
        let ended = std::mem::take(self);
        if let Some(sender) = &ended.sender {
            sender.wake_by_ref();
        }
        ended
    }
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) place: Arc<Place>,
    /// Bytes of the request that the service has not taken.
    request: AtomicUsize,
    /// Bytes of answers that the client has not read.
    answers: AtomicUsize,
    is_answered: AtomicBool,
    is_ended: AtomicBool,
    /// The task that reads the request.
    pub(crate) reader: AtomicWaker,
    pub(crate) answer: Mutex<Unsent>,
}

impl Call {
    /// Whether the service has begun to answer. A unary call has received its whole request by
    /// then.
    pub(crate) fn is_answered(&self) -> bool {
        self.is_answered.load(Ordering::Relaxed)
    }

    pub(crate) fn set_answered(&self) {
        self.is_answered.store(true, Ordering::Relaxed);
    }

    /// Sets how many bytes are counted for the unfinished request. Only the task that reads the
    /// request may raise the number.
    pub(crate) fn hold_request(&self, bytes: usize) -> Result<(), Full> {
        let before = self.request.load(Ordering::Relaxed);
        if bytes > before {
            self.place.hold(self, bytes - before)?;
            self.request.fetch_add(bytes - before, Ordering::Relaxed);
        } else if bytes < before {
            let lower = |now: usize| Some(now.min(bytes));
            let before = self.request.fetch_update(Ordering::Relaxed, Ordering::Relaxed, lower);
            let before = before.unwrap_or_else(|unchanged| unchanged);
            self.place.release(before - before.min(bytes));
        }
        Ok(())
    }

    /// Counts bytes of an answer until the returned value is dropped.
    pub(crate) fn hold_answer(self: &Arc<Self>, bytes: usize) -> Result<HeldBytes, Full> {
        self.place.hold(&**self, bytes)?;
        self.answers.fetch_add(bytes, Ordering::Relaxed);
        self.place.add_unread(bytes);
        Ok(HeldBytes { call: Some(self.clone()), bytes })
    }
}

impl Holding for Call {
    fn bytes(&self) -> usize {
        self.request.load(Ordering::Relaxed) + self.unread()
    }

    fn unread(&self) -> usize {
        self.answers.load(Ordering::Relaxed)
    }

    fn is_ended(&self) -> bool {
        self.is_ended.load(Ordering::Acquire)
    }

    /// Ends the call with an error status and frees the memory that it holds.
    fn end(&self) {
        self.is_ended.store(true, Ordering::Release);
        let let_go = self.answer.lock().end();
        self.hold_request(0).expect("fewer bytes always fit");
        self.reader.wake();
        // Dropped outside the lock, because dropping an answer can run code of the service.
        drop(let_go);
    }
}

/// A call that is open in HTTP/2. Dropping this removes the call from its connection.
#[derive(Debug)]
pub(crate) struct OpenCall {
    call: Arc<Call>,
    number: usize,
    /// Bytes that count for as long as the call is open.
    held: Option<HeldBytes>,
}

impl OpenCall {
    pub(crate) fn new(place: &Arc<Place>) -> Self {
        let call = Arc::new(Call {
            place: place.clone(),
            request: AtomicUsize::new(0),
            answers: AtomicUsize::new(0),
            is_answered: AtomicBool::new(false),
            is_ended: AtomicBool::new(false),
            reader: AtomicWaker::new(),
            answer: Mutex::default(),
        });
        let number = place.begin(call.clone());
        Self { call, number, held: None }
    }

    pub(crate) fn hold_while_open(&mut self, bytes: usize) -> Result<(), Full> {
        self.held = Some(self.call.hold_answer(bytes)?);
        Ok(())
    }
}

impl Deref for OpenCall {
    type Target = Arc<Call>;

    fn deref(&self) -> &Arc<Call> {
        &self.call
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.call.place.end(self.number);
        // Frees the rest of the answer now, because the service may still hold a reference to the
        // call.
        drop(self.call.answer.lock().end());
    }
}

/// Bytes that count towards the memory limits of a call's connection until this is dropped.
#[derive(Debug)]
pub struct HeldBytes {
    call: Option<Arc<Call>>,
    bytes: usize,
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        if let Some(call) = &self.call {
            call.answers.fetch_sub(self.bytes, Ordering::Relaxed);
            call.place.remove_unread(self.bytes);
            call.place.release(self.bytes);
        }
    }
}

/// Wraps data so that it counts towards the memory limits until its last slice is dropped.
pub(crate) fn counted(data: Bytes, held: HeldBytes) -> Bytes {
    struct Counted(Bytes, #[expect(dead_code, reason = "dropped with the data")] HeldBytes);
    impl AsRef<[u8]> for Counted {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }
    Bytes::from_owner(Counted(data, held))
}

/// A service's handle to the limits of its call and connection.
#[derive(Clone, Debug)]
pub struct CallInfo(pub(crate) Option<Arc<Call>>);

impl CallInfo {
    /// The call of this request. A request that did not come through [`mod@crate::serve`] has no
    /// limits.
    pub fn of<T>(request: &Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or(Self(None))
    }

    /// Marks the client's connection as useful, for example because the client holds a lease. When
    /// the port is full, it closes connections without this mark first.
    pub fn earn_place(&self) {
        if let Some(call) = &self.0 {
            call.place.earn();
        }
    }

    /// Counts bytes that wait to be sent, until the returned value is dropped.
    ///
    /// # Errors
    /// The problem to end the call with, if its client does not read.
    pub fn hold(&self, bytes: usize) -> Result<HeldBytes, Problem> {
        match &self.0 {
            Some(call) => call.hold_answer(bytes).map_err(|Full| not_read()),
            None => Ok(HeldBytes { call: None, bytes }),
        }
    }
}

/// The error for a client that does not read its answers. The outcome is unknown, because the
/// request may have been applied.
pub(crate) fn not_read() -> Problem {
    let why =
        "the client did not read its answers, so the call that used the most memory was ended";
    Fault::OutcomeUnknown { why: why.to_owned() }.into()
}
