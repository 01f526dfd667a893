//! The stream of writes. They are applied and answered in the order in which they arrive.
//!
//! A stream has no task and no channel, so an idle one is small, and its memory is freed when the
//! call ends. It reads writes only while HTTP/2 polls for responses. So if the client does not read
//! its responses, flow control stops the client: see [`leasehold_host::STREAM_WINDOW_BYTES`].

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt, poll_immediate};
use futures_util::stream::{BoxStream, StreamExt, try_unfold};
use leasehold_access::{Permission, Scope};
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::write_stream_response::Result as Answer;
use leasehold_api::{Failure, Problem};
use leasehold_host::{Context, HeldBytes, STREAM_BYTES};
use leasehold_types::{AccessRefusal, BadField, Fault, ResourceName};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::engine::queue::{PendingOutcome, StreamState, broken_stream};
use crate::pipeline::{FencedWrite, Pipeline, RequestInfo};
use crate::rules::{Confirmation, RequestResult};
use crate::witness::{Testimony, database_changed};

/// Limit on the writes of one stream that were read but not yet answered.
const IN_FLIGHT_MAX: usize = 256;
/// The memory charged to the connection for the response to each in-flight write.
const BYTES_PER_RESPONSE: usize = 1 << 10;
/// The maximum memory charged for a decoded write. Its values are in the stream's buffer, which is
/// charged separately.
const DECODED_BYTES_MAX: usize = 96 << 10;

pub(super) type Requests = BoxStream<'static, Result<pb::WriteStreamRequest, Status>>;
pub(super) type Answers = BoxStream<'static, Result<pb::WriteStreamResponse, Status>>;
/// The number of an attempt, and its write, which was either queued or refused.
type Attempt = (u64, RequestInfo, Result<Queued, Box<Problem>>, HeldBytes);
/// A write in the engine's queue, with its resource and the testimony about its token.
type Queued = (PendingOutcome, ResourceName, Testimony);

struct Reader {
    shared: Arc<(Arc<Pipeline>, Context)>,
    requests: Requests,
    state: Arc<StreamState>,
    /// The run of the database in which the stream's tokens were confirmed.
    run: Option<u64>,
    /// Whether a write has failed that a later one could overtake.
    is_broken: bool,
    end: BoxFuture<'static, Problem>,
}

/// Serves one stream until the client ends it or disconnects. If the stream must end with an error,
/// it first answers all writes that it has queued.
pub(super) fn serve(
    pipeline: &Arc<Pipeline>,
    stopping: CancellationToken,
    context: Context,
    requests: Requests,
) -> Result<Answers, Problem> {
    authorize(&context)?;
    context.call.add_overhead(STREAM_BYTES)?;
    let end = end(context.clone(), stopping).boxed();
    let shared = Arc::new((pipeline.clone(), context));
    let reader = Reader {
        shared: shared.clone(),
        requests,
        state: Arc::default(),
        run: None,
        is_broken: false,
        end,
    };
    let answers = try_unfold(Box::new(reader), Reader::next).map(move |attempt| {
        let shared = shared.clone();
        async move {
            let (attempt, ticket, write, held) = attempt?;
            let outcome = async {
                let (pending, resource, testimony) = write.map_err(|problem| *problem)?;
                let explain = |it| shared.0.explain(&shared.1, &resource, testimony, it);
                pending.outcome().await.map(RequestResult::into_write).map_err(explain)
            };
            let outcome = outcome.await;
            let outcome = shared.0.finish::<pb::WriteRequest>(&shared.1, ticket, None, outcome);
            Ok((attempt, outcome.map_err(Box::new), held))
        }
    });
    let answers = answers.buffered(IN_FLIGHT_MAX).map(|done: Result<_, Status>| {
        let (attempt, outcome, _held) = done?;
        let failed = |problem: Box<Problem>| Answer::Failed(Failure::from(&*problem).into());
        let result = Some(outcome.map_or_else(failed, Answer::Written));
        Ok(pb::WriteStreamResponse { attempt, result })
    });
    Ok(answers.boxed())
}

/// Waits until the store stops, or the client has no permission left.
async fn end(mut context: Context, stopping: CancellationToken) -> Problem {
    loop {
        tokio::select! {
            biased;
            () = stopping.cancelled() => return Fault::ShuttingDown.into(),
            () = context.rules_changed() => {}
        }
        match authorize(&context) {
            Ok(()) => {}
            // After this refusal, a client knows that the store has answered all writes that it has
            // read. So it sends the others again, on a stream with its current token.
            Err(Problem::Fault(lapse)) => {
                return AccessRefusal::NotAuthenticated { why: lapse.to_string() }.into();
            }
            Err(refusal) => return refusal,
        }
    }
}

/// Checks that the client has any permission. The refusal names the one that a write needs.
pub(super) fn authorize(context: &Context) -> Result<(), Problem> {
    context.require(Permission::Write, Scope::AnyPermission)
}

impl Reader {
    async fn next(mut self: Box<Self>) -> Result<Option<(Attempt, Box<Self>)>, Status> {
        let request = tokio::select! {
            biased;
            problem = &mut self.end => return Err(problem.into()),
            request = self.requests.next() => request.transpose()?,
        };
        let Some(pb::WriteStreamRequest { attempt, write }) = request else { return Ok(None) };
        let (held, ticket) =
            (self.shared.1.call.hold(BYTES_PER_RESPONSE)?, RequestInfo::of(write.as_ref()));
        let pending = match self.prepare(write) {
            Err(problem) => Err(problem),
            Ok(write) => {
                let (bytes, shared) = (write.bytes().min(DECODED_BYTES_MAX), self.shared.clone());
                let mut queued = pin!(self.enqueue(write));
                match poll_immediate(&mut queued).await {
                    Some(pending) => pending,
                    None => {
                        let _until_the_queue_counts_it = shared.1.call.hold(bytes)?;
                        queued.await
                    }
                }
            }
        };
        Ok(Some(((attempt, ticket, pending.map_err(Box::new), held), self)))
    }

    /// Has the token confirmed, and queues the write. The stream reads no other write meanwhile, so
    /// that its writes keep their order.
    async fn enqueue(&mut self, write: FencedWrite) -> Result<Queued, Problem> {
        if self.is_broken {
            return Err(broken_stream().into());
        }
        let (pipeline, context) = &*self.shared;
        let (request, resource, testimony) =
            write.with_testimony(pipeline, context).await.inspect_err(|_| self.is_broken = true)?;
        // The engine refuses the queued writes of an earlier run.
        if let Testimony::Real { run } = testimony
            && *self.run.get_or_insert(run) != run
        {
            self.is_broken = true;
            return Err(database_changed().into());
        }
        let mut pending =
            pipeline.store.engine.enqueue(context.source(), request, &self.state).await?;
        if let Testimony::Unavailable { .. } = testimony {
            let outcome = pending.outcome().await;
            self.is_broken = outcome.as_ref().err().and_then(Confirmation::token_without).is_some();
            pending = PendingOutcome::ready(outcome);
        }
        Ok((pending, resource, testimony))
    }

    fn prepare(&self, write: Option<pb::WriteRequest>) -> Result<FencedWrite, Problem> {
        let (pipeline, context) = &*self.shared;
        let write = write.ok_or_else(|| BadField::new("write", "a missing field", "a write"))?;
        pipeline.prepare(context, write).map_err(|problem| match problem {
            Problem::BadField(bad) => bad.inside("write").into(),
            other => other,
        })
    }
}
