//! gRPC over raw HTTP/2. The attacker itself controls what it sends, what it reads, and what it
//! leaves unfinished.

use std::future::poll_fn;
use std::net::SocketAddr;

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message;
use tokio::task::JoinHandle;

use crate::Outcome;
use crate::evidence::Evidence;
use crate::target::Target;

pub(crate) const ACQUIRE: &str = "/leasehold.lease.v1.LeaseService/Acquire";
pub(crate) const CANCEL: &str = "/leasehold.lease.v1.LeaseService/Cancel";
pub(crate) const GET: &str = "/leasehold.lease.v1.LeaseService/Get";
pub(crate) const LIST: &str = "/leasehold.lease.v1.LeaseService/List";
pub(crate) const WATCH: &str = "/leasehold.lease.v1.LeaseService/Watch";
pub(crate) const RELEASE: &str = "/leasehold.lease.v1.LeaseService/Release";
pub(crate) const RENEW: &str = "/leasehold.lease.v1.LeaseService/Renew";
pub(crate) const SESSION: &str = "/leasehold.lease.v1.LeaseService/Session";
pub(crate) const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";
pub(crate) const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
pub(crate) const INTRODUCE: &str = "/leasehold.peer.v1.PeerService/Introduce";
pub(crate) const STORE_WRITE: &str = "/leasehold.store.v1.StoreService/Write";
pub(crate) const WRITE_STREAM: &str = "/leasehold.store.v1.StoreService/WriteStream";
pub(crate) const STORE_GET: &str = "/leasehold.store.v1.StoreService/Get";

/// An HTTP/2 connection. It closes when it is dropped.
#[derive(Debug)]
pub(crate) struct Wire {
    requests: SendRequest<Bytes>,
    driver: JoinHandle<()>,
    evidence: Evidence,
    to: SocketAddr,
}

impl Wire {
    /// Connects with the flow control windows of an ordinary client.
    pub(crate) async fn open(target: &Target, to: SocketAddr) -> Outcome<Self> {
        Self::with_window(target, to, 65_535).await
    }

    /// Connects, and lets the server send this many bytes ahead.
    pub(crate) async fn with_window(target: &Target, to: SocketAddr, bytes: u32) -> Outcome<Self> {
        let stream = target.connect(to).await?;
        let mut settings = h2::client::Builder::new();
        settings.initial_window_size(bytes).initial_connection_window_size(bytes);
        // Otherwise the library would close a connection with too many unread answers.
        settings.data_frame_budget(usize::MAX >> 1);
        let (requests, connection) = settings.handshake(stream).await?;
        let driver = tokio::spawn(async move {
            // If the server closes the connection, the next request fails.
            let _ = connection.await;
        });
        Ok(Self { requests, driver, evidence: target.evidence.clone(), to })
    }

    /// Whether the connection is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.driver.is_finished()
    }

    /// Opens a stream and sends only its headers.
    pub(crate) async fn begin(&mut self, method: &str) -> Outcome<Call> {
        let request = http::Request::post(format!("http://{}{method}", self.to))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        poll_fn(|context| self.requests.poll_ready(context)).await?;
        let (answer, outgoing) = self.requests.send_request(request, false)?;
        self.evidence.count("requests", 1);
        Ok(Call { outgoing, answer, evidence: self.evidence.clone() })
    }

    /// Sends a complete request and does not wait for the answer.
    pub(crate) async fn send(&mut self, method: &str, message: &impl Message) -> Outcome<Call> {
        let mut call = self.begin(method).await?;
        call.push(framed(message), true).await?;
        Ok(call)
    }

    /// Sends a complete request and reads the answer.
    pub(crate) async fn ask<A: Message + Default>(
        &mut self,
        method: &str,
        message: &impl Message,
    ) -> Outcome<A> {
        self.send(method, message).await?.answer().await
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// One gRPC call, which is a stream of the connection.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) outgoing: SendStream<Bytes>,
    pub(crate) answer: ResponseFuture,
    evidence: Evidence,
}

impl Call {
    /// Sends bytes as fast as the server accepts them.
    pub(crate) async fn push(&mut self, bytes: Bytes, ends: bool) -> Outcome<()> {
        push(&mut self.outgoing, bytes, ends, &self.evidence).await
    }

    /// Reads the answer, which must have exactly one message.
    ///
    /// # Errors
    /// The gRPC status, if it is not OK.
    pub(crate) async fn answer<A: Message + Default>(self) -> Outcome<A> {
        let response = self.answer.await?;
        refuse_status(response.headers())?;
        let mut body = response.into_body();
        let mut bytes = BytesMut::new();
        while let Some(piece) = read(&mut body).await? {
            bytes.extend_from_slice(&piece);
        }
        if let Some(trailers) = body.trailers().await? {
            refuse_status(&trailers)?;
        }
        let message = bytes.get(PREFIX..).ok_or("an answer without a message")?;
        Ok(A::decode(message)?)
    }

    /// Splits the call, so that one task can send while another task reads.
    pub(crate) fn split(self) -> (SendStream<Bytes>, ResponseFuture) {
        (self.outgoing, self.answer)
    }
}

/// Sends bytes as fast as the server accepts them.
pub(crate) async fn push(
    outgoing: &mut SendStream<Bytes>,
    mut bytes: Bytes,
    ends: bool,
    evidence: &Evidence,
) -> Outcome<()> {
    while !bytes.is_empty() {
        outgoing.reserve_capacity(bytes.len());
        while outgoing.capacity() == 0 {
            poll_fn(|context| outgoing.poll_capacity(context))
                .await
                .ok_or("the stream ended")??;
        }
        let piece = bytes.split_to(outgoing.capacity().min(bytes.len()));
        evidence.count("bytes sent", piece.len());
        let is_last = ends && bytes.is_empty();
        outgoing.send_data(piece, is_last)?;
    }
    Ok(())
}

/// Reads an answer to its end and drops it.
pub(crate) async fn discard(answer: ResponseFuture) -> Outcome<()> {
    let mut body = answer.await?.into_body();
    while read(&mut body).await?.is_some() {}
    Ok(())
}

async fn read(body: &mut RecvStream) -> Outcome<Option<Bytes>> {
    let Some(piece) = body.data().await else { return Ok(None) };
    let piece = piece?;
    body.flow_control().release_capacity(piece.len())?;
    Ok(Some(piece))
}

fn refuse_status(headers: &http::HeaderMap) -> Outcome<()> {
    let Some(code) = headers.get("grpc-status") else { return Ok(()) };
    if code == "0" {
        return Ok(());
    }
    let message = headers.get("grpc-message").and_then(|text| text.to_str().ok());
    Err(format!("gRPC status {}: {}", code.to_str()?, message.unwrap_or_default()).into())
}

/// Length of the prefix of a gRPC message: a flag for compression, and the length of the message.
const PREFIX: usize = 5;

/// Encodes a message with its gRPC prefix.
pub(crate) fn framed(message: &impl Message) -> Bytes {
    let mut bytes = prefix(message.encoded_len());
    message.encode(&mut bytes).expect("the buffer grows");
    bytes.freeze()
}

/// The gRPC prefix for a message of this length.
pub(crate) fn prefix(length: usize) -> BytesMut {
    let mut bytes = BytesMut::with_capacity(PREFIX + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("a message below 4 GiB"));
    bytes
}
