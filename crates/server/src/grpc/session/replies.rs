//! The queue of replies from a session to its client.
//!
//! Queued replies count against the memory limit of the connection. At the limit, the stream ends
//! with an error, because a client that does not read must not fill this node's memory. The session
//! never waits for queue capacity, because that would delay the client's renewals.

use futures_util::stream::{self, BoxStream, StreamExt};
use leasehold_api::Problem;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_host::{CallInfo, HeldBytes};
use prost::Message as _;
use tokio::sync::mpsc;
use tonic::Status;

/// Memory that each queued reply takes in addition to its content.
const OVERHEAD_BYTES: usize = 256;
/// A queued reply takes about four times as much memory as its encoded form, because it consists of
/// many small allocations.
const BYTES_PER_WIRE_BYTE: usize = 4;
type Reply = Result<pb::SessionResponse, Status>;

/// The sending end, for the session.
#[derive(Debug)]
pub(super) struct Replies {
    queue: mpsc::UnboundedSender<(Vec<Reply>, Option<HeldBytes>)>,
    call: CallInfo,
}

/// The receiving end, which the gRPC server sends to the client.
pub(crate) type ReplyStream = BoxStream<'static, Reply>;

pub(super) fn replies(call: CallInfo) -> (Replies, ReplyStream) {
    let (queue, mut receiver) = mpsc::unbounded_channel();
    let queued = stream::poll_fn(move |context| receiver.poll_recv(context));
    let one_by_one = |(replies, held): (Vec<Reply>, _)| {
        stream::iter(replies).inspect(move |_| {
            let _lives_as_long = &held;
        })
    };
    (Replies { queue, call }, queued.flat_map(one_by_one).boxed())
}

impl Replies {
    /// Adds a reply to the queue. `attempt` is 0 for a pushed message.
    ///
    /// # Errors
    /// Fails if the client does not read its responses. End the stream with the returned error.
    pub(super) fn push(&self, attempt: u64, message: Message) -> Result<(), Problem> {
        self.push_all(vec![pb::SessionResponse { attempt, message: Some(message) }])
    }

    /// Like [`Self::push`], for all of `replies`. They are charged to the memory limit as one
    /// batch.
    pub(super) fn push_all(&self, replies: Vec<pb::SessionResponse>) -> Result<(), Problem> {
        let bytes =
            replies.iter().map(|it| it.encoded_len() * BYTES_PER_WIRE_BYTE + OVERHEAD_BYTES);
        let held = match self.call.hold(bytes.sum()) {
            // The session must go on, because it needs each outcome to mark its waiting claims.
            Err(_) if self.call.is_disconnected() => return Ok(()),
            held => held?,
        };
        // Sending fails only if the client is gone. The session detects that through `closed`.
        let _ = self.queue.send((replies.into_iter().map(Ok).collect(), Some(held)));
        Ok(())
    }

    /// Ends the stream with an error status. If [`Replies`] is dropped without this call, the
    /// stream ends without an error.
    pub(super) fn fail(&self, problem: Problem) {
        let _ = self.queue.send((vec![Err(problem.into())], None));
    }

    /// Returns when the client is gone.
    pub(super) async fn closed(&self) {
        self.queue.closed().await;
    }
}
