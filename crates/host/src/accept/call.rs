//! A gRPC call, and the memory that its unfinished request and its unread answers use.

use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Waker;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use leasehold_access::{BearerHash, Principal};
use leasehold_api::Problem;
use leasehold_limits::{FairSemaphore, Limit, Permit};
use leasehold_types::{Fault, Source};
use parking_lot::Mutex;
use tonic::Request;
use tonic::body::Body;

use crate::accept::slot::{ConnectionSlot, Full, MemoryUser};
use crate::accept::work::ITEM_WORK;

/// The memory of an idle stream, in addition to that of any call: its task and its queues.
pub const STREAM_BYTES: usize = 14 << 10;

/// The part of an answer that was not passed to HTTP/2 yet.
#[derive(Debug, Default)]
pub(crate) struct Unsent {
    pub(crate) body: Option<Body>,
    pub(crate) rest: Bytes,
    /// The task that waits for more of the answer.
    pub(crate) sender: Option<Waker>,
    /// The permit for a large answer, until the answer begins.
    pub(crate) permit: Option<Permit>,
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
    pub(crate) slot: Arc<ConnectionSlot>,
    /// Bytes of the buffer for the request.
    request: AtomicUsize,
    /// Bytes of answers that the client has not read.
    answers: AtomicUsize,
    /// Bytes that count for the caller and the port until the call is dropped.
    overhead: AtomicUsize,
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
        self.is_answered.load(Ordering::SeqCst)
    }

    pub(crate) fn set_answered(&self) {
        self.is_answered.store(true, Ordering::SeqCst);
        if self.request.load(Ordering::SeqCst) > 0 {
            // The reader of a stream may have withheld its first messages.
            self.reader.wake();
        }
    }

    /// Counts at least `bytes` for the request. Only the task that reads the request may call this.
    pub(crate) fn hold_request(&self, bytes: usize) -> Result<(), Full> {
        let before = self.request.load(Ordering::Relaxed);
        if bytes > before {
            self.slot.hold(self, bytes - before)?;
            self.request.fetch_add(bytes - before, Ordering::SeqCst);
        }
        Ok(())
    }

    pub(crate) fn release_request(&self) {
        self.slot.release(self.request.swap(0, Ordering::Relaxed));
    }

    pub(crate) fn add_overhead(&self, bytes: usize) -> Result<(), Full> {
        self.slot.charge(bytes)?;
        self.overhead.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Counts bytes of an answer until the returned value is dropped.
    pub(crate) fn hold_answer(self: &Arc<Self>, bytes: usize) -> Result<HeldBytes, Full> {
        self.slot.hold(&**self, bytes)?;
        self.answers.fetch_add(bytes, Ordering::Relaxed);
        self.slot.add_unread(bytes);
        Ok(HeldBytes { call: Some(self.clone()), bytes })
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.slot.refund(*self.overhead.get_mut());
    }
}

impl MemoryUser for Call {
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
        self.release_request();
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
}

impl OpenCall {
    pub(crate) fn new(slot: &Arc<ConnectionSlot>) -> Self {
        let call = Arc::new(Call {
            slot: slot.clone(),
            request: AtomicUsize::new(0),
            answers: AtomicUsize::new(0),
            overhead: AtomicUsize::new(0),
            is_answered: AtomicBool::new(false),
            is_ended: AtomicBool::new(false),
            reader: AtomicWaker::new(),
            answer: Mutex::default(),
        });
        let number = slot.begin(call.clone());
        Self { call, number }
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
        self.call.slot.end(self.number);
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
            call.slot.remove_unread(self.bytes);
            call.slot.release(self.bytes);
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

/// What a port knows about a call: who sent it, and on which connection.
#[derive(Clone, Debug)]
pub struct CallInfo {
    /// The name that the client has proven.
    pub principal: Principal,
    /// The bearer token that proved the name, if it was one. A stream must end when the token is
    /// not valid any more.
    pub bearer: Option<BearerHash>,
    /// The client's address, if there is one.
    pub address: Option<IpAddr>,
    /// The caller and the connection, for limits and fair queues.
    pub source: Source,
    /// `None` without a port. Then there are no limits for memory.
    pub(crate) call: Option<Arc<Call>>,
}

impl CallInfo {
    /// A call that came through no port. A simulator attaches it to the request.
    pub fn without_port(principal: Principal, bearer: Option<BearerHash>, source: Source) -> Self {
        let source = Source { caller: principal.caller().unwrap_or(source.caller), ..source };
        Self { principal, bearer, address: None, source, call: None }
    }

    /// The call of this request. If none is attached, it is an anonymous call of the node itself.
    pub fn of<T>(request: &Request<T>) -> Self {
        let attached = request.extensions().get().cloned();
        attached.unwrap_or_else(|| Self::without_port(Principal::ANONYMOUS, None, Source::NODE))
    }

    /// Keeps the permit for a large answer until the answer begins, because it takes much memory.
    pub fn keep_until_answered(&self, permit: Permit) {
        if let Some(call) = &self.call {
            call.answer.lock().permit = Some(permit);
        }
    }

    /// Waits for a permit to build a large answer. Also waits until the client has read the earlier
    /// answers of its connection, because answers that nobody reads are wasted work.
    ///
    /// # Errors
    /// Those of [`FairSemaphore::acquire`].
    pub async fn permit_to_answer(&self, answers: &FairSemaphore) -> Result<Permit, Fault> {
        loop {
            let permit = answers.acquire(self.source).await?;
            let Some(call) = self.call.as_ref().filter(|call| call.slot.has_much_unread()) else {
                return Ok(permit);
            };
            drop(permit);
            call.slot.until_read().await;
        }
    }

    /// Protects the client's connection for 30 s, because the client has shown a live claim. When
    /// the port is full, it closes the other connections first.
    pub fn protect_connection(&self) {
        if let Some(call) = &self.call {
            call.slot.protect();
        }
    }

    /// Whether the client's connection is protected.
    pub fn is_protected(&self) -> bool {
        self.call.as_ref().is_some_and(|call| call.slot.is_protected())
    }

    /// Whether the port has ended this call or closed its connection, because of a limit.
    pub fn is_evicted(&self) -> bool {
        self.call
            .as_ref()
            .is_some_and(|it| it.is_ended() || it.slot.is_closed.load(Ordering::Acquire))
    }

    /// Counts memory that the service keeps until the call ends, such as [`STREAM_BYTES`].
    ///
    /// # Errors
    /// [`Fault::QueueFull`] if the caller or the port has no room, and no connection is larger.
    pub fn add_overhead(&self, bytes: usize) -> Result<(), Fault> {
        let added = self.call.iter().try_for_each(|call| call.add_overhead(bytes));
        added.map_err(|Full(limit)| limit.exceeded())
    }

    /// Counts commands or renewed claims as work of the client's address. One alone is a part of
    /// the work for its message, which the port has counted.
    pub fn add_work(&self, items: usize) {
        if let Some(call) = self.call.as_ref().filter(|_| items > 1) {
            call.slot.work().add(items * ITEM_WORK);
        }
    }

    /// Whether the client's address has had its share of work, so that other tasks must run first.
    pub fn is_bursting(&self) -> bool {
        self.call.as_ref().is_some_and(|call| call.slot.work().is_bursting())
    }

    /// Waits until the client's address is not bursting, unless the connection has `items` free.
    /// Meanwhile `bytes` count as its memory.
    ///
    /// # Errors
    /// [`Fault::OutcomeUnknown`] if the port has no room for them, or has closed the connection.
    pub async fn wait_out_burst(&self, items: usize, bytes: usize) -> Result<(), Fault> {
        let waits =
            |slot: &ConnectionSlot| slot.work().is_bursting() && !slot.free_items.take(items);
        let Some(call) = self.call.as_ref().filter(|call| waits(&call.slot)) else { return Ok(()) };
        call.slot.wait_out_burst(bytes).await.map_err(|Full(limit)| {
            let why = format!("the answer was dropped: {}", limit.reached());
            Fault::OutcomeUnknown { why }
        })
    }

    /// Counts bytes that wait to be sent, until the returned value is dropped.
    ///
    /// # Errors
    /// The problem to end the call with, if its client does not read.
    pub fn hold(&self, bytes: usize) -> Result<HeldBytes, Problem> {
        match &self.call {
            Some(call) => call.hold_answer(bytes).map_err(|Full(limit)| not_read(limit)),
            None => Ok(HeldBytes { call: None, bytes }),
        }
    }
}

/// The error for a client that does not read its answers. The outcome is unknown, because the
/// request may have been applied.
pub(crate) fn not_read(limit: &Limit) -> Problem {
    let reached = limit.reached();
    let why = format!("the client did not read its answers, so the call was ended: {reached}");
    Fault::OutcomeUnknown { why }.into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use leasehold_limits::table::READS_WAITING;
    use tokio::time::timeout;

    use super::*;
    use crate::accept::slot::SlotTable;
    use crate::accept::slot::tests::source;

    #[tokio::test(start_paused = true)]
    async fn a_large_answer_is_made_once_earlier_ones_were_read_and_unread_ones_end_one_by_one() {
        let slot = SlotTable::new(2).take(source(1, 1));
        let unread = [OpenCall::new(&slot), OpenCall::new(&slot)];
        let answers = unread.each_ref().map(|call| call.hold_answer(3 << 20).expect("room"));
        let next = CallInfo {
            call: Some(OpenCall::new(&slot).clone()),
            ..CallInfo::of(&Request::new(()))
        };
        let semaphore = FairSemaphore::new(1, READS_WAITING);
        let seconds = Duration::from_secs;
        let entered = timeout(seconds(4), next.permit_to_answer(&semaphore)).await;
        assert!(entered.is_err(), "6 MiB are unread");
        let ended = || unread.iter().filter(|call| call.is_ended()).count();
        assert_eq!(ended(), 0);
        assert!(timeout(seconds(9), next.permit_to_answer(&semaphore)).await.is_err());
        assert_eq!(ended(), 1);
        drop(answers);
        assert!(next.permit_to_answer(&semaphore).await.is_ok());
    }
}
