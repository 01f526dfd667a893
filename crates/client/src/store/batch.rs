//! Sends a batch of writes on a WriteStream, and finds out the outcome of each.
//!
//! Each attempt sends all writes whose outcome is unknown, in sequence order, without waiting for
//! responses. The store keeps the order of a stream, and ignores a sequence that is not above the
//! high-water mark. So each write is applied at most once, and never after a later write. This
//! holds even if attempts interleave, or reach different stores that share a database.
//!
//! The store remembers only the last response for each resource. So if the responses to several
//! applied writes are lost, a retry gets the last response again, and the earlier writes are
//! refused as stale. Their outcome stays unknown.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leasehold_api::pb::store::v1 as pb;
use leasehold_net::Runtime;
use leasehold_types::{AccessRefusal, Fault, StoreRefusal};
use parking_lot::Mutex;

use crate::error::{Error, outcome_unknown};
use crate::transport::channels::Link;
use crate::transport::retry::Retrier;
use crate::transport::write_stream::{WriteOutcome, WriteStream};

/// How long an attempt waits for late responses to the other attempts. It waits only if it needs
/// them to know whether a write was applied.
const LATE_RESPONSE_WAIT: Duration = Duration::from_millis(200);

/// Retries the writes until each has a definite response, `timeout` passes, or `should_retry`
/// returns false. Returns one response for each write. `on_error` sees each attempt's error, even
/// if the outcome of its write stays unknown.
pub(super) async fn write_batch(
    retrier: &Retrier,
    requests: Vec<pb::WriteRequest>,
    timeout: Duration,
    should_retry: impl Fn(&Fault) -> bool,
    on_error: impl Fn(&Error),
) -> Vec<WriteOutcome> {
    let new = |request| Write { request, attempts_in_doubt: 0, answer: None };
    let writes = Mutex::new(requests.into_iter().map(new).collect::<Vec<_>>());
    let runtime = &*retrier.config.runtime;
    let shared = OnceLock::<Arc<WriteStream>>::new();
    // A store answers the writes of a stream in order, so one locked resource can block all of
    // them. A retry therefore opens a new stream, and later writes avoid the slow one.
    let stream_to = |link: Link| match shared.get() {
        None => shared.get_or_init(|| link.write_stream(runtime)).clone(),
        Some(slow) => {
            slow.retire();
            Arc::new(WriteStream::open(link.channel, runtime))
        }
    };
    let send = |link| attempt(&writes, stream_to(link), runtime, &on_error);
    let ended = retrier.call_within(timeout, None, send, should_retry).await;
    let outcome = |mut write: Write| {
        if let Err(refusal @ Error::Denied(_)) = &ended {
            write.answer.get_or_insert_with(|| Err(refusal.clone()));
        }
        match (write.is_settled(), write.answer) {
            (false, Some(Err(refusal))) => Err(refused_retry(&refusal)),
            (_, Some(answer)) => answer,
            (_, None) => Err(ended.clone().expect_err("a successful attempt answers all writes")),
        }
    };
    writes.into_inner().into_iter().map(outcome).collect()
}

/// The error of a write that an attempt before the refused one may have applied.
pub(super) fn refused_retry(refusal: &Error) -> Error {
    outcome_unknown(format!("an earlier attempt got no response; the retry was refused: {refusal}"))
        .into()
}

/// Sends each write with an unknown outcome once. If several writes fail, prefers to return a fault
/// with an unknown outcome.
async fn attempt(
    writes: &Mutex<Vec<Write>>,
    stream: Arc<WriteStream>,
    runtime: &dyn Runtime,
    on_error: impl Fn(&Error),
) -> Result<(), Error> {
    let mut answers = Vec::new();
    for (at, write) in writes.lock().iter_mut().enumerate().filter(|(_, it)| !it.is_settled()) {
        write.attempts_in_doubt += 1;
        answers.push((at, stream.send(write.request.clone())));
    }
    let mut errors = Vec::new();
    for (at, answer) in answers {
        let answer = answer.await.inspect_err(&on_error);
        errors.extend(writes.lock()[at].record(answer));
    }
    let is_in_doubt = |error: &Error| matches!(error, Error::Fault(it) if !it.surely_not_applied());
    if let Some(error) = errors.into_iter().min_by_key(|error| !is_in_doubt(error)) {
        return Err(error);
    }
    if !writes.lock().iter().all(Write::is_settled) {
        runtime.sleep(LATE_RESPONSE_WAIT).await;
    }
    Ok(())
}

struct Write {
    request: pb::WriteRequest,
    /// Number of attempts that may have applied this write.
    attempts_in_doubt: u32,
    /// The best response so far that is not a fault.
    answer: Option<WriteOutcome>,
}

impl Write {
    /// Records the response to one attempt. Returns it if a retry may get a different one.
    fn record(&mut self, answer: WriteOutcome) -> Option<Error> {
        match answer {
            Err(Error::Fault(fault)) => {
                self.attempts_in_doubt -= u32::from(fault.surely_not_applied());
                return Some(fault.into());
            }
            Err(refusal @ Error::Denied(AccessRefusal::NotAuthenticated { .. })) => {
                self.attempts_in_doubt -= 1;
                return Some(refusal);
            }
            answer if consumed_sequence(&answer) => self.answer = Some(answer),
            refusal => {
                self.attempts_in_doubt -= 1;
                self.answer.get_or_insert(refusal);
            }
        }
        None
    }

    fn is_settled(&self) -> bool {
        let is_final = |answer| consumed_sequence(answer) || self.attempts_in_doubt == 0;
        self.answer.as_ref().is_some_and(is_final)
    }
}

/// Whether the write consumed its sequence number, so that every retry gets the same response. Any
/// other refusal applies to only one attempt.
fn consumed_sequence(answer: &WriteOutcome) -> bool {
    use StoreRefusal::{ValueTooLarge, VersionMismatch};
    matches!(answer, Ok(_) | Err(Error::Store(VersionMismatch { .. } | ValueTooLarge { .. })))
}
