//! One WriteStream RPC to a store, shared by the writes of all leases.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use leasehold_api::Failure;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_api::pb::store::v1::write_stream_response::Result as Answer;
use leasehold_net::{Channel, Runtime};
use leasehold_types::AccessRefusal;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::error::{Error, on_open_stream, outcome_unknown, shutdown_error};

pub(crate) type WriteOutcome = Result<pb::WriteResponse, Error>;

/// A stream of pipelined writes. Dropping it cancels the RPC.
#[derive(Debug)]
pub(crate) struct WriteStream {
    /// Unbounded, because each writer waits for its responses, and retires an unresponsive stream.
    outgoing: mpsc::UnboundedSender<pb::WriteStreamRequest>,
    state: Arc<Mutex<State>>,
    _keeps_open: oneshot::Sender<!>,
}

#[derive(Debug, Default)]
struct State {
    last_attempt: u64,
    waiting: BTreeMap<u64, oneshot::Sender<WriteOutcome>>,
    /// Whether the stream is retired, so that new attempts must open another.
    is_retired: bool,
    /// The error returned for all further writes, once the stream has ended.
    end: Option<Error>,
}

impl WriteStream {
    pub(crate) fn open(channel: Channel, runtime: &dyn Runtime) -> Self {
        let (outgoing, requests) = mpsc::unbounded_channel();
        let (keeps_open, dropped) = oneshot::channel();
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let reader = async move {
            let end = tokio::select! {
                biased;
                _ = dropped => return,
                end = read_responses(channel, requests, &shared) => end,
            };
            let mut state = shared.lock();
            for reply in std::mem::take(&mut state.waiting).into_values() {
                // Fails only if the attempt was cancelled.
                let _ = reply.send(Err(end.clone()));
            }
            (state.is_retired, state.end) = (true, Some(end));
        };
        runtime.spawn(reader.boxed());
        Self { outgoing, state, _keeps_open: keeps_open }
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.state.lock().is_retired
    }

    /// Makes new attempts use another stream. The writes that were sent are still answered.
    pub(crate) fn retire(&self) {
        self.state.lock().is_retired = true;
    }

    /// Sends a write immediately, behind all earlier ones. The future only waits for its response.
    pub(crate) fn send(&self, write: pb::WriteRequest) -> impl Future<Output = WriteOutcome> {
        let (reply, answer) = oneshot::channel();
        let mut state = self.state.lock();
        let end = state.end.clone();
        if end.is_none() {
            state.last_attempt += 1;
            let attempt = state.last_attempt;
            state.waiting.insert(attempt, reply);
            // Fails only if the stream is ending. The reader task then reports the error.
            let _ = self.outgoing.send(pb::WriteStreamRequest { attempt, write: Some(write) });
        }
        answer.map(|answer| answer.unwrap_or_else(|_| Err(end.unwrap_or_else(shutdown_error))))
    }
}

/// Delivers responses until the stream ends. Returns the error for the writes without a response.
async fn read_responses(
    channel: Channel,
    requests: mpsc::UnboundedReceiver<pb::WriteStreamRequest>,
    state: &Mutex<State>,
) -> Error {
    let mut store = StoreServiceClient::new(channel);
    let mut answers = match store.write_stream(UnboundedReceiverStream::new(requests)).await {
        Ok(answers) => answers.into_inner(),
        Err(status) => return status.into(),
    };
    loop {
        match answers.message().await {
            Ok(Some(answer)) => state.lock().deliver(answer),
            Ok(None) => return outcome_unknown("the store closed the stream").into(),
            Err(status) => match Error::from(status) {
                // The store answers all writes that it has read before it refuses the stream's token.
                refusal @ Error::Denied(AccessRefusal::NotAuthenticated { .. }) => {
                    return on_open_stream(refusal);
                }
                Error::Fault(fault) if !fault.surely_not_applied() => return fault.into(),
                // Even if the stream ends with a refusal, earlier writes may have been applied.
                other => return outcome_unknown(format!("the stream has ended: {other}")).into(),
            },
        }
    }
}

impl State {
    fn deliver(&mut self, pb::WriteStreamResponse { attempt, result }: pb::WriteStreamResponse) {
        let answer = match result {
            Some(Answer::Written(written)) => Ok(written),
            Some(Answer::Failed(failure)) => Err(on_open_stream(Failure::from(failure).problem())),
            // A newer store can add messages.
            None if !self.waiting.contains_key(&attempt) => return,
            None => Err(outcome_unknown("the response to a write is of an unknown kind").into()),
        };
        // After a fault, the store may fail all later writes of this stream.
        self.is_retired |= matches!(answer, Err(Error::Fault(_)));
        if let Some(reply) = self.waiting.remove(&attempt) {
            // Fails only if the attempt was cancelled.
            let _ = reply.send(answer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_message_is_ignored_unless_it_answers_a_write() {
        let (mut state, (reply, mut answer)) = (State::default(), oneshot::channel());
        state.waiting.insert(1, reply);
        state.deliver(pb::WriteStreamResponse { attempt: 0, result: None });
        assert!(!state.is_retired && answer.try_recv().is_err());
        state.deliver(pb::WriteStreamResponse { attempt: 1, result: None });
        assert_eq!(answer.try_recv().unwrap().unwrap_err().reason(), "OUTCOME_UNKNOWN");
    }
}
