//! A fake store that serves gRPC on loopback. It has one mark and one value, logs all writes, and
//! simulates faults.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::store_service_server::{StoreService, StoreServiceServer};
use leasehold_api::pb::store::v1::write_stream_response::Result as Answer;
use leasehold_api::{Failure, Problem};
use leasehold_types::{AccessRefusal, Fault, PAGE_BYTES_MAX, StoreRefusal};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_stream::wrappers::{TcpListenerStream, UnboundedReceiverStream};
use tonic::{Request, Response, Status, Streaming};

/// A fault to simulate for one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteFault {
    /// The write is applied, but the response is "outcome unknown".
    AppliedAnswerLost,
    /// Like [`Self::AppliedAnswerLost`], and then the mark rises to the next token.
    AppliedAnswerLostThenOvertaken,
    /// The write is not applied, and the response is "outcome unknown".
    NotAppliedOutcomeUnknown,
    /// The write is not applied, and the response says so.
    NotApplied,
    /// Like [`Self::NotApplied`], and then the mark rises to the next token.
    NotAppliedThenOvertaken,
    /// Like [`Self::NotApplied`], because the store cannot ask its cluster.
    ClusterUnavailable,
    /// Another write to the key is applied just before this one.
    Preceded,
    /// The write is applied, but there is no response.
    AppliedThenSilence,
    /// The write is applied, and then the stream breaks. All unsent responses are lost.
    AppliedThenStreamBreaks,
    /// The write is applied, and then the stream ends with a fault that means "not applied".
    AppliedThenShutdown,
    /// The write is applied. It is answered together with the next write on the stream.
    AnsweredWithNext,
    /// The write is refused, because the bearer token of its stream is no longer accepted.
    NotAuthenticated,
    /// The write is not applied, and the stream ends because its bearer token was removed.
    StreamNotAuthenticated,
}

impl WriteFault {
    fn applies(self) -> bool {
        !matches!(
            self,
            Self::NotAppliedOutcomeUnknown
                | Self::NotApplied
                | Self::ClusterUnavailable
                | Self::NotAppliedThenOvertaken
                | Self::NotAuthenticated
                | Self::StreamNotAuthenticated
        )
    }

    fn overtakes(self) -> bool {
        matches!(self, Self::AppliedAnswerLostThenOvertaken | Self::NotAppliedThenOvertaken)
    }
}

/// The resource, token, cluster id and proof of a request.
pub type Fence = (String, Option<u64>, String, bytes::Bytes);

#[derive(Default)]
struct Shared {
    rejects_credential: bool,
    mark: (u64, u64),
    value: Vec<u8>,
    revision: u64,
    last: pb::WriteResponse,
    log: Vec<pb::WriteRequest>,
    fences: Vec<Fence>,
    faults: VecDeque<WriteFault>,
    database_id: u64,
    streams: usize,
}

/// A handle with which the test inspects and controls the store.
#[derive(Clone, Default)]
pub struct FakeStore {
    shared: Arc<Mutex<Shared>>,
}

impl FakeStore {
    pub async fn start() -> (Self, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let store = Self::default();
        let server = tonic::transport::Server::builder()
            .add_service(StoreServiceServer::new(store.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
        (store, address)
    }

    pub fn inject_faults(&self, faults: impl IntoIterator<Item = WriteFault>) {
        self.shared.lock().faults.extend(faults);
    }

    /// Refuses new write streams with `NOT_AUTHENTICATED`.
    pub fn reject_credential(&self) {
        self.shared.lock().rejects_credential = true;
    }

    pub fn raise_mark(&self, token: u64) {
        self.shared.lock().mark = (token, 0);
    }

    pub fn set_database_id(&self, id: u64) {
        self.shared.lock().database_id = id;
    }

    pub fn streams(&self) -> usize {
        self.shared.lock().streams
    }

    pub fn value(&self) -> String {
        String::from_utf8(self.shared.lock().value.clone()).expect("text")
    }

    pub fn log(&self) -> Vec<pb::WriteRequest> {
        self.shared.lock().log.clone()
    }

    pub fn sequences(&self) -> Vec<u64> {
        self.shared.lock().log.iter().map(|write| write.sequence).collect()
    }

    /// The `unchanged_since` of each write.
    pub fn conditions(&self) -> Vec<Option<u64>> {
        self.shared.lock().log.iter().map(|write| write.unchanged_since).collect()
    }

    /// What each read and write has presented.
    pub fn fences(&self) -> Vec<Fence> {
        self.shared.lock().fences.clone()
    }

    fn check_database(&self, id: u64) -> Result<(), Problem> {
        let is_own = [0, self.shared.lock().database_id].contains(&id);
        is_own.then_some(()).ok_or(StoreRefusal::WrongDatabase.into())
    }

    fn read(&self, fence: Fence) -> Result<pb::Mark, Status> {
        let (mut shared, token) = (self.shared.lock(), fence.1);
        shared.fences.push(fence);
        if let Some(token) = token {
            if token < shared.mark.0 {
                return Err(Problem::from(stale(token, shared.mark)).into());
            }
            shared.mark = shared.mark.max((token, 0));
        }
        Ok(mark(shared.mark))
    }
}

impl Shared {
    fn write(&mut self, write: &pb::WriteRequest) -> Result<pb::WriteResponse, StoreRefusal> {
        if let Some(expected_version) = write.mutations.iter().find_map(|it| it.expected_version) {
            let (mutation, key, actual_version) = (0, "k".into(), expected_version + 1);
            return Err(StoreRefusal::VersionMismatch {
                mutation,
                key,
                expected_version,
                actual_version,
            });
        }
        let own = (write.token, write.sequence);
        if own == self.mark && write.sequence > 0 {
            return Ok(self.last);
        }
        if write.token < self.mark.0 {
            return Err(stale(write.token, self.mark));
        }
        if write.unchanged_since.is_some_and(|since| since < self.revision) {
            return Err(StoreRefusal::ConcurrentWrite { revision: self.revision });
        }
        if own < self.mark {
            return Err(StoreRefusal::StaleSequence {
                sequence: write.sequence,
                mark_token: self.mark.0,
                mark_sequence: self.mark.1,
            });
        }
        self.mark = own;
        self.revision += 1;
        for mutation in &write.mutations {
            match &mutation.operation {
                Some(pb::mutation::Operation::Append(append)) => {
                    self.value.extend_from_slice(&append.value);
                }
                Some(pb::mutation::Operation::Put(put)) => self.value = put.value.to_vec(),
                Some(pb::mutation::Operation::Delete(_)) | None => self.value.clear(),
            }
        }
        self.last = pb::WriteResponse { mark: Some(mark(own)), revision: self.revision };
        Ok(self.last)
    }
}

fn stale(token: u64, mark: (u64, u64)) -> StoreRefusal {
    StoreRefusal::StaleToken { token, mark_token: mark.0, mark_sequence: mark.1 }
}

fn mark((token, sequence): (u64, u64)) -> pb::Mark {
    pb::Mark { token, sequence }
}

impl FakeStore {
    fn write_with_fault(
        &self,
        write: pb::WriteRequest,
    ) -> (Option<WriteFault>, Result<pb::WriteResponse, Problem>) {
        let mut shared = self.shared.lock();
        shared.log.push(write.clone());
        let pb::WriteRequest { resource, token, cluster_id, proof, .. } = write.clone();
        shared.fences.push((resource, Some(token), cluster_id, proof));
        let fault = shared.faults.pop_front();
        shared.revision += u64::from(fault == Some(WriteFault::Preceded));
        let outcome = fault.is_none_or(WriteFault::applies).then(|| shared.write(&write));
        if fault.is_some_and(WriteFault::overtakes) {
            shared.mark = (write.token + 1, 0);
        }
        let answer = match (fault, outcome) {
            (None | Some(WriteFault::AnsweredWithNext | WriteFault::Preceded), Some(outcome)) => {
                outcome.map_err(Problem::from)
            }
            (Some(WriteFault::NotApplied | WriteFault::NotAppliedThenOvertaken), _) => {
                Err(Fault::DatabaseUnavailable { why: "it is busy".into() }.into())
            }
            (Some(WriteFault::ClusterUnavailable), _) => {
                Err(Fault::ClusterUnavailable { why: "no leader".into() }.into())
            }
            (Some(WriteFault::NotAuthenticated), _) => {
                Err(AccessRefusal::NotAuthenticated { why: "it was replaced".into() }.into())
            }
            _ => Err(Fault::OutcomeUnknown { why: "the answer was lost".into() }.into()),
        };
        (fault, answer)
    }
}

#[tonic::async_trait]
impl StoreService for FakeStore {
    type WriteStreamStream =
        Pin<Box<dyn Stream<Item = Result<pb::WriteStreamResponse, Status>> + Send>>;

    async fn write(
        &self,
        _: Request<pb::WriteRequest>,
    ) -> Result<Response<pb::WriteResponse>, Status> {
        Err(Status::unimplemented("the library writes only on streams"))
    }

    async fn write_batch(
        &self,
        _: Request<pb::WriteBatchRequest>,
    ) -> Result<Response<pb::WriteBatchResponse>, Status> {
        Err(Status::unimplemented("the library writes only on streams"))
    }

    /// As in a real store, all writes after a fault fail too.
    async fn write_stream(
        &self,
        request: Request<Streaming<pb::WriteStreamRequest>>,
    ) -> Result<Response<Self::WriteStreamStream>, Status> {
        if self.shared.lock().rejects_credential {
            return Err(super::fake_lease::not_authenticated().into());
        }
        self.shared.lock().streams += 1;
        let (store, mut requests) = (self.clone(), request.into_inner());
        let (sender, answers) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move {
            let (mut unsent, mut has_failed) = (Vec::new(), false);
            while let Some(Ok(pb::WriteStreamRequest { attempt, write })) = requests.next().await {
                let (fault, answer) = match has_failed {
                    true => (
                        None,
                        Err(Fault::DatabaseUnavailable { why: "an earlier write".into() }.into()),
                    ),
                    false => store.write_with_fault(write.expect("a write")),
                };
                has_failed = matches!(answer, Err(Problem::Fault(_)));
                let failed = |problem| Answer::Failed(Failure::from(&problem).into());
                let result = Some(answer.map_or_else(failed, Answer::Written));
                unsent.push(pb::WriteStreamResponse { attempt, result });
                match fault {
                    Some(WriteFault::AppliedThenSilence) => std::future::pending().await,
                    Some(WriteFault::AppliedThenStreamBreaks) => return,
                    Some(WriteFault::AppliedThenShutdown) => {
                        return drop(sender.send(Err(Problem::from(Fault::ShuttingDown).into())));
                    }
                    Some(WriteFault::StreamNotAuthenticated) => {
                        let refusal = AccessRefusal::NotAuthenticated { why: "removed".into() };
                        return drop(sender.send(Err(Problem::from(refusal).into())));
                    }
                    Some(WriteFault::AnsweredWithNext) => {}
                    _ => unsent.drain(..).for_each(|answer| _ = sender.send(Ok(answer))),
                }
            }
        });
        Ok(Response::new(UnboundedReceiverStream::new(answers).boxed()))
    }

    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetResponse>, Status> {
        self.check_database(request.get_ref().database_id)?;
        let pb::GetRequest { key, resource, token, cluster_id, proof, .. } = request.into_inner();
        let mark = self.read((resource, token, cluster_id, proof))?;
        let value = self.shared.lock().value.clone().into();
        let entry = pb::Entry { key, value, version: 1, token: mark.token };
        let entry = (!entry.value.is_empty()).then_some(entry);
        Ok(Response::new(pb::GetResponse { entry, mark: Some(mark) }))
    }

    async fn list(
        &self,
        request: Request<pb::ListRequest>,
    ) -> Result<Response<pb::ListResponse>, Status> {
        self.check_database(request.get_ref().database_id)?;
        let is_large = request.get_ref().prefix == "large" && request.get_ref().page_token == "b";
        let value = vec![0; if is_large { PAGE_BYTES_MAX + (1 << 20) } else { 0 }].into();
        // There are three pages with one key each.
        let pb::ListRequest { page_token, resource, token, cluster_id, proof, .. } =
            request.into_inner();
        let mark = self.read((resource, token, cluster_id, proof))?;
        let (key, next) = match page_token.as_str() {
            "" => ("a", "a"),
            "a" => ("b", "b"),
            _ => ("c", ""),
        };
        Ok(Response::new(pb::ListResponse {
            entries: vec![pb::Entry { key: key.into(), value, ..pb::Entry::default() }],
            next_page_token: next.into(),
            mark: Some(mark),
        }))
    }

    async fn status(
        &self,
        _: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let database_id = self.shared.lock().database_id;
        Ok(Response::new(pb::StatusResponse { database_id, ..Default::default() }))
    }
}
