//! The stream of writes. They are applied and answered in the order in which they arrive.
//!
//! Two loops serve a stream, with a bounded channel between them. The first reads writes from the
//! network and queues them in the engine. The second waits for their outcomes, in the same order,
//! and answers. If the client does not read its answers, the channel fills up and the first loop
//! stops reading. Then flow control stops the client: see [`leasehold_net::STREAM_WINDOW_BYTES`].

use std::sync::Arc;

use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::write_stream_response::Result as Answer;
use leasehold_api::{Failure, Problem};
use leasehold_host::{Context, Stopping};
use leasehold_types::{BadField, Fault};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use crate::engine::queue::{Pending, StreamState};
use crate::pipeline::Pipeline;

/// Writes of one stream that were read but not yet answered.
const IN_FLIGHT_MAX: usize = 256;
/// Answers of one stream that are not yet sent.
const ANSWERS_MAX: usize = 64;

type Reply = Result<pb::WriteStreamResponse, Status>;
/// The number of an attempt, and its write, which was either queued or refused.
type Attempt = (u64, Result<Pending, Problem>);

struct WriteStream {
    pipeline: Arc<Pipeline>,
    context: Context,
    stopping: Stopping,
    state: Arc<StreamState>,
}

/// Serves one stream until the client ends it or disconnects. When the store stops or a message
/// cannot be read, the stream ends with that error after all writes read so far are answered.
pub(super) fn serve(
    pipeline: &Arc<Pipeline>,
    stopping: &Stopping,
    request: Request<Streaming<pb::WriteStreamRequest>>,
) -> ReceiverStream<Reply> {
    let (context, stopping) = (pipeline.protection.context(&request), stopping.clone());
    let stream =
        WriteStream { pipeline: pipeline.clone(), context, stopping, state: Arc::default() };
    let (queued, in_flight) = mpsc::channel(IN_FLIGHT_MAX);
    let (answers, replies) = mpsc::channel(ANSWERS_MAX);
    pipeline.store.execution.spawn(async move {
        let queue_all = stream.queue_all(request.into_inner(), queued);
        if let (Err(status), ()) = tokio::join!(queue_all, stream.answer_all(in_flight, &answers)) {
            // This fails if the client has disconnected. Then no answer is needed.
            let _gone = answers.send(Err(status)).await;
        }
    });
    ReceiverStream::new(replies)
}

impl WriteStream {
    async fn queue_all(
        &self,
        mut requests: Streaming<pb::WriteStreamRequest>,
        queued: mpsc::Sender<Attempt>,
    ) -> Result<(), Status> {
        loop {
            let request = tokio::select! {
                biased;
                () = self.stopping.begun() => return Err(Problem::from(Fault::ShuttingDown).into()),
                request = requests.message() => request?,
            };
            let Some(pb::WriteStreamRequest { attempt, write }) = request else { return Ok(()) };
            if queued.send((attempt, self.queue(write).await)).await.is_err() {
                return Ok(());
            }
        }
    }

    async fn queue(&self, write: Option<pb::WriteRequest>) -> Result<Pending, Problem> {
        let write = write.ok_or_else(|| BadField::new("write", "a missing field", "a write"))?;
        let write =
            self.pipeline.prepare(&self.context, write).map_err(|problem| match problem {
                Problem::BadField(bad) => bad.inside("write").into(),
                other => other,
            })?;
        self.pipeline.store.engine.enqueue(self.context.source(), write, &self.state).await
    }

    async fn answer_all(
        &self,
        mut in_flight: mpsc::Receiver<Attempt>,
        answers: &mpsc::Sender<Reply>,
    ) {
        while let Some((attempt, write)) = in_flight.recv().await {
            let outcome = async { write?.outcome().await }.await;
            let result =
                match self.pipeline.finish::<pb::WriteRequest>(&self.context, None, outcome) {
                    Ok(response) => Some(Answer::Written(response)),
                    Err(problem) => Some(Answer::Failed(Failure::from(&problem).into())),
                };
            if answers.send(Ok(pb::WriteStreamResponse { attempt, result })).await.is_err() {
                return;
            }
        }
    }
}
