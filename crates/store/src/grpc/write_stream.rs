//! The pipelined write stream. Writes are applied and answered in the order in which they arrive.
//!
//! Two tasks serve a stream, with a bounded channel between them. The first reads writes from the
//! network and queues them for the writer. The second waits for their outcomes, in the same order,
//! and answers. If the client does not read its answers, the channel fills up and the first task
//! stops reading. Then flow control stops the client: see [`leasehold_net::STREAM_WINDOW_BYTES`].
//!
//! A full queue makes a stream wait, while a unary write fails with `QUEUE_FULL`. If a stream's
//! write were refused and the next one accepted, the first could never be sent again, because its
//! sequence would be stale.

use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::write_stream_response::Result as Answer;
use leasehold_api::{Failure, Problem};
use leasehold_fence::Mark;
use leasehold_host::{Context, Protection, Stopping};
use leasehold_net::CallInfo;
use leasehold_types::{BadField, CheckedWrite, Fault};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::engine::queue::Pipeline;
use crate::rules::{Request, WriteResult};
use crate::store::{Pending, Store};

/// Writes of one stream that were read but not yet answered.
const IN_FLIGHT_MAX: usize = 256;
/// Answers of one stream that are not yet sent.
const ANSWERS_MAX: usize = 64;

/// The client of a stream, and what protects the store from it.
pub(crate) type Visitor = (Context, Protection);

type Answers = mpsc::Sender<Result<pb::WriteStreamResponse, Status>>;

/// A write that was read from the stream. It was either queued or refused.
struct Taken {
    attempt: u64,
    write: Result<Pending, Problem>,
}

/// Serves one stream until the client ends it or disconnects. When the store stops, the stream ends
/// after all writes read so far are answered.
pub(crate) fn write_stream(
    store: Store,
    requests: Streaming<pb::WriteStreamRequest>,
    call: CallInfo,
    visitor: Visitor,
    stopping: Stopping,
) -> ReceiverStream<Result<pb::WriteStreamResponse, Status>> {
    let (taken, in_flight) = mpsc::channel(IN_FLIGHT_MAX);
    let (answers, stream) = mpsc::channel(ANSWERS_MAX);
    let execution = store.execution().clone();
    execution.spawn(answer_all(store.clone(), in_flight, answers, call, stopping.clone()));
    execution.spawn(take_all(store, visitor, requests, taken, stopping));
    ReceiverStream::new(stream)
}

async fn take_all(
    store: Store,
    visitor: Visitor,
    mut requests: Streaming<pb::WriteStreamRequest>,
    taken: mpsc::Sender<Taken>,
    stopping: Stopping,
) {
    let pipeline = Pipeline::default();
    loop {
        let request = tokio::select! {
            biased;
            () = stopping.begun() => return,
            request = requests.next() => request,
        };
        // The client ended the stream, or its connection broke.
        let Some(Ok(pb::WriteStreamRequest { attempt, write })) = request else { return };
        let write = take(&store, &visitor, &pipeline, write).await;
        if taken.send(Taken { attempt, write }).await.is_err() {
            return;
        }
    }
}

async fn take(
    store: &Store,
    (client, protection): &Visitor,
    pipeline: &Pipeline,
    write: Option<pb::WriteRequest>,
) -> Result<Pending, Problem> {
    let write = write.ok_or_else(|| BadField::new("write", "a missing field", "a write"))?;
    protection.check_write(client, &write)?;
    store.pass_database(write.database_id)?;
    let write = CheckedWrite::try_from(write).map_err(|bad| bad.inside("write"))?;
    store.enqueue(pipeline, Request::Write(write)).await
}

async fn answer_all(
    store: Store,
    mut in_flight: mpsc::Receiver<Taken>,
    answers: Answers,
    call: CallInfo,
    stopping: Stopping,
) {
    while let Some(Taken { attempt, write }) = in_flight.recv().await {
        let result = match write {
            Ok(pending) => store.outcome(pending).await,
            Err(problem) => Err(problem),
        };
        let result = match result {
            Ok(written) => {
                call.protect_connection();
                Answer::Written(written_to_wire(written))
            }
            Err(problem) => Answer::Failed(Failure::from(&problem).into()),
        };
        let response = pb::WriteStreamResponse { attempt, result: Some(result) };
        if answers.send(Ok(response)).await.is_err() {
            return;
        }
    }
    if stopping.is_on() {
        // This fails if the client has disconnected. Then no answer is needed.
        let _gone = answers.send(Err(Problem::from(Fault::ShuttingDown).into())).await;
    }
}

pub(crate) fn written_to_wire(written: WriteResult) -> pb::WriteResponse {
    pb::WriteResponse { mark: Some(mark_to_wire(written.mark)), revision: written.revision }
}

pub(crate) fn mark_to_wire(mark: Mark) -> pb::Mark {
    let (token, sequence) = mark.to_parts();
    pb::Mark { token, sequence }
}
