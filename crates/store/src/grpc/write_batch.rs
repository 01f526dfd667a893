//! The WriteBatch call. It passes its writes through a [`write_stream`], which keeps their order.

use std::sync::Arc;

use futures_util::stream::{self, StreamExt};
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::write_result::Result as Written;
use leasehold_api::pb::store::v1::write_stream_response::Result as Answer;
use leasehold_api::{Failure, Problem, check_write_batch_size};
use leasehold_host::Context;
use prost::Message;
use tokio_util::sync::CancellationToken;

use crate::grpc::write_stream;
use crate::pipeline::Pipeline;

/// Returns one result for each write.
pub(super) async fn serve(
    pipeline: &Arc<Pipeline>,
    stopping: CancellationToken,
    context: Context,
    batch: pb::WriteBatchRequest,
) -> Result<Vec<pb::WriteResult>, Problem> {
    write_stream::authorize(&context)?;
    check_write_batch_size(&batch)?;
    // The writes stay in memory while the queue is full, and no other limit counts them then.
    let decoded = |it: &pb::WriteRequest| size_of_val(it) + size_of_val(&*it.mutations);
    let bytes = batch.encoded_len() + batch.writes.iter().map(decoded).sum::<usize>();
    context.call.add_overhead(bytes)?;
    let count = batch.writes.len();
    let request = |(write, attempt)| Ok(pb::WriteStreamRequest { attempt, write: Some(write) });
    let requests = stream::iter(batch.writes.into_iter().zip(1..).map(request)).boxed();
    let mut answers = write_stream::serve(pipeline, stopping, context, requests)?;
    let mut results = Vec::with_capacity(count);
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(answer) => results.push(answer.result.map(|result| match result {
                Answer::Written(response) => Written::Written(response),
                Answer::Failed(failure) => Written::Failed(failure),
            })),
            // The stream has answered all writes that it has queued.
            Err(status) => {
                let failure = Failure::from(&Problem::from(&status));
                results.resize(count, Some(Written::Failed(failure.into())));
                break;
            }
        }
    }
    Ok(results.into_iter().map(|result| pb::WriteResult { result }).collect())
}
