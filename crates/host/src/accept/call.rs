//! A gRPC call, and the memory that its unfinished request and its unread responses use.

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

use crate::accept::buffers::MemoryUser;
use crate::accept::memory::Full;
use crate::accept::slot::ConnectionSlot;
use crate::accept::work::ITEM_WORK;
use crate::issuers::credential::Credential;

/// The extra memory of an idle streaming call, for its task and its queues.
pub const STREAM_BYTES: usize = 14 << 10;

/// The part of a response that was not passed to HTTP/2 yet.
#[derive(Debug, Default)]
pub(crate) struct UnsentResponse {
    pub(crate) body: Option<Body>,
    pub(crate) rest: Bytes,
    /// The task that waits for more of the response.
    pub(crate) sender: Option<Waker>,
    /// The permit for a large response, held until the response starts.
    pub(crate) permit: Option<Permit>,
}

impl UnsentResponse {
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
    /// Size of the request buffer, in bytes.
    request: AtomicUsize,
    /// Number of response bytes that the client has not read.
    answers: AtomicUsize,
    /// Bytes charged to the caller and the port until the call is dropped.
    overhead: AtomicUsize,
    is_answered: AtomicBool,
    is_ended: AtomicBool,
    /// The task that reads the request.
    pub(crate) reader: AtomicWaker,
    pub(crate) answer: Mutex<UnsentResponse>,
}

impl Call {
    /// Whether the service has begun to respond. A unary call has received its whole request by
    /// then.
    pub(crate) fn is_answered(&self) -> bool {
        self.is_answered.load(Ordering::SeqCst)
    }

    pub(crate) fn set_answered(&self) {
        self.is_answered.store(true, Ordering::SeqCst);
        if self.request.load(Ordering::SeqCst) > 0 {
            // Wakes the request reader, which may be holding back a stream's first messages.
            self.reader.wake();
        }
    }

    /// Raises the request's memory charge to at least `bytes`. Only the task that reads the request
    /// may call this.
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

    /// Charges response bytes to the connection until the returned value is dropped.
    pub(crate) fn charge_response(self: &Arc<Self>, bytes: usize) -> Result<HeldBytes, Full> {
        self.slot.hold(&**self, bytes)?;
        self.answers.fetch_add(bytes, Ordering::Relaxed);
        self.slot.buffers.add_unread(bytes);
        Ok(HeldBytes { call: Some(self.clone()), bytes })
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.slot.memory.refund(*self.overhead.get_mut());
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
        let unsent = self.answer.lock().end();
        self.release_request();
        self.reader.wake();
        // Dropped outside the lock, because dropping a response can run code of the service.
        drop(unsent);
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
        let number = slot.begin_call(call.clone());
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
        self.call.slot.end_call(self.number);
        // Frees the rest of the response now, because the service may still hold a reference to the
        // call.
        drop(self.call.answer.lock().end());
    }
}

/// A memory charge against the limits of a call's connection, released on drop.
#[derive(Debug)]
pub struct HeldBytes {
    call: Option<Arc<Call>>,
    bytes: usize,
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        if let Some(call) = &self.call {
            call.answers.fetch_sub(self.bytes, Ordering::Relaxed);
            call.slot.buffers.remove_unread(self.bytes);
            call.slot.release(self.bytes);
        }
    }
}

/// Wraps data so that it counts towards the memory limits until its last slice is dropped.
pub(crate) fn attach_charge(data: Bytes, held: HeldBytes) -> Bytes {
    struct ChargedBytes(Bytes, #[expect(dead_code, reason = "dropped with the data")] HeldBytes);
    impl AsRef<[u8]> for ChargedBytes {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }
    Bytes::from_owner(ChargedBytes(data, held))
}

/// What a port knows about a call: who sent it, and on which connection.
#[derive(Clone, Debug)]
pub struct CallInfo {
    /// The client's authenticated identity.
    pub principal: Principal,
    /// The bearer token that authenticated the client, if any. A stream must end when the token is
    /// revoked.
    pub bearer: Option<BearerHash>,
    /// The token of an issuer that the client has presented, if any.
    pub(crate) credential: Option<Arc<Credential>>,
    /// The client's address, if there is one.
    pub address: Option<IpAddr>,
    /// The caller and the connection, for limits and fair queues.
    pub source: Source,
    /// `None` for an in-process call, which has no memory limits.
    pub(crate) call: Option<Arc<Call>>,
}

impl CallInfo {
    /// Describes an in-process call. The simulator attaches this to its requests.
    pub fn without_port(principal: Principal, bearer: Option<BearerHash>, source: Source) -> Self {
        let source = Source { caller: principal.team().unwrap_or(source.caller), ..source };
        Self { principal, bearer, credential: None, address: None, source, call: None }
    }

    /// The same client, without the memory and the connection of its call.
    #[must_use]
    pub fn detached(self) -> Self {
        Self { call: None, ..self }
    }

    /// Returns the info attached to a request. Defaults to an anonymous call from the node itself.
    pub fn of<T>(request: &Request<T>) -> Self {
        let attached = request.extensions().get().cloned();
        attached.unwrap_or_else(|| Self::without_port(Principal::ANONYMOUS, None, Source::NODE))
    }

    /// Holds the permit until the response starts, so that it covers the memory used to build a
    /// large response.
    pub fn keep_until_answered(&self, permit: Permit) {
        if let Some(call) = &self.call {
            call.answer.lock().permit = Some(permit);
        }
    }

    /// Waits for a permit to build a large response. Also waits until the client has read the
    /// earlier responses of its connection, because responses that nobody reads are wasted work.
    ///
    /// # Errors
    /// See [`FairSemaphore::acquire`].
    pub async fn acquire_response_permit(&self, answers: &FairSemaphore) -> Result<Permit, Fault> {
        loop {
            let permit = answers.acquire(self.source).await?;
            let Some(call) =
                self.call.as_ref().filter(|call| call.slot.buffers.exceeds_unread_limit())
            else {
                return Ok(permit);
            };
            drop(permit);
            call.slot.buffers.wait_until_read().await;
        }
    }

    /// Protects the connection from eviction for 30 s, because its client has a live claim. A full
    /// port closes unprotected connections first.
    pub fn protect_connection(&self) {
        if let Some(call) = &self.call {
            call.slot.eviction.protect();
        }
    }

    /// Whether the client's connection is protected.
    pub fn is_protected(&self) -> bool {
        self.call.as_ref().is_some_and(|call| call.slot.eviction.is_protected())
    }

    /// Whether the port has ended this call or closed its connection, because of a limit.
    pub fn is_evicted(&self) -> bool {
        self.call.as_ref().is_some_and(|it| it.is_ended() || it.slot.eviction.is_closed())
    }

    /// Whether the connection has ended without an eviction. Every charge fails from then on, often
    /// before the service sees the end of the call's streams.
    pub fn is_disconnected(&self) -> bool {
        self.call.as_ref().is_some_and(|call| call.slot.memory.is_closed()) && !self.is_evicted()
    }

    /// Charges memory that the service keeps until the call ends, such as [`STREAM_BYTES`].
    ///
    /// # Errors
    /// [`Fault::QueueFull`] if the caller or the port is at its memory limit, and there is no
    /// larger connection to evict.
    pub fn add_overhead(&self, bytes: usize) -> Result<(), Fault> {
        let added = self.call.iter().try_for_each(|call| call.add_overhead(bytes));
        added.map_err(|Full(limit)| limit.exceeded())
    }

    /// Charges `items` commands or renewed claims to the work budget of the client's address. A
    /// single item is free, because its message was already charged.
    pub fn add_work(&self, items: usize) {
        if let Some(call) = self.call.as_ref().filter(|_| items > 1) {
            call.slot.scheduler.add_work(items * ITEM_WORK);
        }
    }

    /// Whether the client's address has used up its work budget and must yield to other tasks.
    pub fn is_bursting(&self) -> bool {
        self.call.as_ref().is_some_and(|call| call.slot.scheduler.is_bursting())
    }

    /// Waits until the client's address is back within its work budget, unless the connection's
    /// free allowance covers `items`. While waiting, `bytes` are charged to the connection.
    ///
    /// # Errors
    /// [`Fault::OutcomeUnknown`] if `bytes` exceeds a memory limit, or the connection was closed.
    pub async fn wait_for_work_budget(&self, items: usize, bytes: usize) -> Result<(), Fault> {
        let call = self.call.as_ref().filter(|call| call.slot.scheduler.must_wait(items));
        let Some(call) = call else { return Ok(()) };
        call.slot.wait_for_work_budget(bytes).await.map_err(|Full(limit)| {
            let why = format!("the response was dropped: {}", limit.reached());
            Fault::OutcomeUnknown { why }
        })
    }

    /// Charges unsent bytes to the connection until the returned value is dropped.
    ///
    /// # Errors
    /// Fails if the client does not read its responses. End the call with the returned error.
    pub fn hold(&self, bytes: usize) -> Result<HeldBytes, Problem> {
        match &self.call {
            Some(call) => {
                call.charge_response(bytes).map_err(|Full(limit)| slow_reader_error(limit))
            }
            None => Ok(HeldBytes { call: None, bytes }),
        }
    }
}

/// The error for a client that does not read its responses. The outcome is unknown, because the
/// request may have been applied.
pub(crate) fn slow_reader_error(limit: &Limit) -> Problem {
    let reached = limit.reached();
    let why = format!("the client did not read its responses, so the call was ended: {reached}");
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
    async fn a_large_response_waits_until_earlier_ones_are_read_or_time_out() {
        let slot = SlotTable::new(2).take(source(1, 1));
        let unread = [OpenCall::new(&slot), OpenCall::new(&slot)];
        let answers = unread.each_ref().map(|call| call.charge_response(3 << 20).expect("room"));
        let next = CallInfo {
            call: Some(OpenCall::new(&slot).clone()),
            ..CallInfo::of(&Request::new(()))
        };
        let semaphore = FairSemaphore::new(1, READS_WAITING);
        let seconds = Duration::from_secs;
        let entered = timeout(seconds(4), next.acquire_response_permit(&semaphore)).await;
        assert!(entered.is_err(), "6 MiB are unread");
        let ended = || unread.iter().filter(|call| call.is_ended()).count();
        assert_eq!(ended(), 0);
        assert!(timeout(seconds(9), next.acquire_response_permit(&semaphore)).await.is_err());
        assert_eq!(ended(), 1);
        drop(answers);
        assert!(next.acquire_response_permit(&semaphore).await.is_ok());
    }
}
