//! Connections to the store: WriteStreams and unary calls.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use leasehold_api::Failure;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_api::pb::store::v1::write_stream_response::Result as Outcome;
use leasehold_api::pb::store::v1::{WriteRequest, WriteStreamRequest, WriteStreamResponse};
use leasehold_net::Channel;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::dial::{OUTGOING_MAX, Target, connect};
use super::wire::{BROKEN, NOT_ANSWERED};
use crate::locks::Failed;

/// A connection to the store, shared by many clients. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) enum StoreLink {
    Stream(WriteStream),
    Unary(StoreServiceClient<Channel>, Duration),
}

impl StoreLink {
    /// # Errors
    /// The reason why the store cannot be reached.
    pub(crate) async fn unary(
        target: &Target,
        address: &str,
        timeout: Duration,
    ) -> Result<Self, String> {
        let channel = connect(target, address).await.map_err(|why| format!("{address}: {why}"))?;
        Ok(Self::Unary(StoreServiceClient::new(channel), timeout))
    }

    /// # Errors
    /// The reason why the store cannot be reached.
    pub(crate) async fn stream(
        target: &Target,
        address: &str,
        timeout: Duration,
    ) -> Result<Self, String> {
        WriteStream::open(target, address, timeout).await.map(Self::Stream)
    }

    pub(crate) async fn send(&self, write: WriteRequest) -> Result<(), Failed> {
        match self {
            Self::Stream(stream) => stream.write(write).await,
            Self::Unary(client, timeout) => {
                let mut client = client.clone();
                match tokio::time::timeout(*timeout, client.write(write)).await {
                    Ok(Ok(_)) => Ok(()),
                    Ok(Err(status)) => Err(Failed::from(&status)),
                    Err(_) => Err(NOT_ANSWERED),
                }
            }
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct WriteStream {
    outgoing: mpsc::Sender<WriteStreamRequest>,
    shared: Arc<Shared>,
    timeout: Duration,
}

#[derive(Debug, Default)]
struct Shared {
    next_attempt: AtomicU64,
    answers: Mutex<HashMap<u64, oneshot::Sender<Result<(), Failed>>>>,
}

impl WriteStream {
    async fn open(target: &Target, address: &str, timeout: Duration) -> Result<Self, String> {
        let at = |why: String| format!("{address}: {why}");
        let channel = connect(target, address).await.map_err(at)?;
        let (outgoing, requests) = mpsc::channel(OUTGOING_MAX);
        let mut client = StoreServiceClient::new(channel);
        let answer = client.write_stream(ReceiverStream::new(requests)).await;
        let incoming = answer.map_err(|status| at(status.message().to_owned()))?.into_inner();
        let shared = Arc::default();
        tokio::spawn(read(Arc::downgrade(&shared), incoming));
        Ok(Self { outgoing, shared, timeout })
    }

    async fn write(&self, write: WriteRequest) -> Result<(), Failed> {
        let attempt = self.shared.next_attempt.fetch_add(1, Ordering::Relaxed);
        let (answered, answer) = oneshot::channel();
        self.shared.answers.lock().insert(attempt, answered);
        let asked = async {
            let request = WriteStreamRequest { attempt, write: Some(write) };
            self.outgoing.send(request).await.map_err(|_| BROKEN)?;
            answer.await.unwrap_or(Err(BROKEN))
        };
        let outcome = tokio::time::timeout(self.timeout, asked).await.unwrap_or(Err(NOT_ANSWERED));
        if outcome.is_err() {
            self.shared.answers.lock().remove(&attempt);
        }
        outcome
    }
}

async fn read(shared: Weak<Shared>, mut incoming: Streaming<WriteStreamResponse>) {
    while let Ok(Some(response)) = incoming.message().await {
        let Some(shared) = shared.upgrade() else { return };
        let outcome = match response.result {
            Some(Outcome::Written(_)) => Ok(()),
            Some(Outcome::Failed(raw)) => Err(Failed(Failure::from(raw).problem().reason())),
            None => Err(BROKEN),
        };
        if let Some(asked) = shared.answers.lock().remove(&response.attempt) {
            let _ = asked.send(outcome);
        }
    }
    if let Some(shared) = shared.upgrade() {
        shared.answers.lock().clear();
    }
}
