//! The Batch call: many unary Cancel and Acquire calls in one request.

use std::sync::Arc;

use futures_util::future::{join, join_all};
use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{Failure, Problem, check_batch_size};
use leasehold_host::Context;

use crate::calls::acquire::acquire_or_queue;
use crate::pipeline::{Call, Pipeline};

/// The memory of one item besides its texts: its future, its command and its result, in bytes.
const ITEM_BYTES: usize = 3 << 10;

impl Call for pb::BatchRequest {
    const RPC: Rpc = rpcs::BATCH;
    type Response = pb::BatchResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let items = check_batch_size(&self)?;
        let texts = |it: &pb::AcquireRequest| it.resource.len() + it.holder.len() + it.note.len();
        let text_bytes: usize = self.acquires.iter().map(texts).sum();
        context.call.add_overhead(items * ITEM_BYTES + text_bytes)?;
        context.call.wait_for_work_budget(items, 0).await?;
        context.call.add_work(items);
        let failure = |problem: Problem| pb::Failure::from(Failure::from(&problem));
        let cancel = async |request| {
            use pb::cancel_result::Result::{Cancelled, Failed};
            let answer = pipeline.command::<pb::CancelRequest>(context.clone(), request).await;
            let result = answer.map_or_else(|problem| Failed(failure(problem)), Cancelled);
            pb::CancelResult { result: Some(result) }
        };
        let acquire = async |request| {
            let answer = acquire_or_queue(pipeline, &context, request).await;
            let failed = |problem| pb::acquire_result::Result::Failed(failure(problem));
            pb::AcquireResult { result: Some(answer.unwrap_or_else(failed)) }
        };
        // Each item proposes its command when it is first polled, which happens in order.
        let cancels = join_all(self.cancels.into_iter().map(cancel));
        let acquires = join_all(self.acquires.into_iter().map(acquire));
        let (cancels, acquires) = join(cancels, acquires).await;
        Ok(pb::BatchResponse { cancels, acquires })
    }
}
