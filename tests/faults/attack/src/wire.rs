//! Calls over raw HTTP/2 or HTTP/1.1. The attacker itself controls what it sends, what it reads,
//! and what it leaves unfinished.

use std::future::poll_fn;
use std::net::SocketAddr;

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message;
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinHandle;

use crate::findings::Findings;
use crate::target::{Protocol, Target};
use crate::{Outcome, http1};

pub(crate) const ACQUIRE: &str = "/leasehold.lease.v1.LeaseService/Acquire";
pub(crate) const BATCH: &str = "/leasehold.lease.v1.LeaseService/Batch";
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
pub(crate) const STORE_LIST: &str = "/leasehold.store.v1.StoreService/List";
pub(crate) const STORE_GET: &str = "/leasehold.store.v1.StoreService/Get";

/// A client of one port. Its connections close when it and its calls are dropped.
#[derive(Debug)]
pub(crate) struct RawClient {
    target: Target,
    to: SocketAddr,
    /// The connection for all gRPC calls, and its task. `None` over HTTP/1.1.
    http2: Option<(SendRequest<Bytes>, JoinHandle<()>)>,
    /// The HTTP/1.1 connection of the last call that was answered.
    idle: Option<(http1::Writer, http1::Reader)>,
}

impl RawClient {
    /// Connects with the flow control windows of an ordinary client.
    pub(crate) async fn open(target: &Target, to: SocketAddr) -> Outcome<Self> {
        Self::with_window(target, to, 65_535).await
    }

    /// Connects with flow control windows of this many bytes.
    pub(crate) async fn with_window(target: &Target, to: SocketAddr, bytes: u32) -> Outcome<Self> {
        let mut wire = Self { target: target.clone(), to, http2: None, idle: None };
        if target.protocol == Protocol::Http {
            return Ok(wire);
        }
        let stream = target.connect(to).await?;
        let mut settings = h2::client::Builder::new();
        settings.initial_window_size(bytes).initial_connection_window_size(bytes);
        // Otherwise `h2` would close a connection with too many unread responses.
        settings.data_frame_budget(usize::MAX >> 1);
        let (requests, connection) = settings.handshake(stream).await?;
        let driver = tokio::spawn(async move {
            // If the server closes the connection, the next request fails.
            let _ = connection.await;
        });
        wire.http2 = Some((requests, driver));
        Ok(wire)
    }

    /// Whether the HTTP/2 connection is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.http2.as_ref().is_some_and(|(_, driver)| driver.is_finished())
    }

    /// Opens a call and sends no message.
    pub(crate) async fn begin(&mut self, method: &'static str) -> Outcome<Call> {
        let (writer, answer) = match &mut self.http2 {
            Some((requests, _)) => {
                let request = http::Request::post(format!("http://{}{method}", self.to))
                    .header("content-type", "application/grpc")
                    .header("te", "trailers")
                    .body(())?;
                poll_fn(|context| requests.poll_ready(context)).await?;
                let (answer, stream) = requests.send_request(request, false)?;
                (Writer::Http2(stream), PendingResponse::Http2(answer))
            }
            None => {
                let (writer, reader) = match self.idle.take() {
                    Some(idle) => idle,
                    None => http1::connect(&self.target, self.to).await?,
                };
                (Writer::Http1(writer), PendingResponse::Http1(reader, method))
            }
        };
        let findings = self.target.findings.clone();
        findings.count("requests", 1);
        Ok(Call { outgoing: RequestStream { writer, method, findings }, answer })
    }

    /// Sends a complete request and does not wait for the response.
    pub(crate) async fn send(
        &mut self,
        method: &'static str,
        message: &impl Message,
    ) -> Outcome<Call> {
        let mut call = self.begin(method).await?;
        call.push(framed(message), true).await?;
        Ok(call)
    }

    /// Sends a complete request and reads the response.
    pub(crate) async fn call<A: Message + Default>(
        &mut self,
        method: &'static str,
        message: &impl Message,
    ) -> Outcome<A> {
        let mut call = self.send(method, message).await?;
        let answer = call.answer.read().await;
        if let (Writer::Http1(writer), PendingResponse::Http1(reader, _)) =
            (call.outgoing.writer, call.answer)
        {
            self.idle = answer.is_ok().then_some((writer, reader));
        }
        answer
    }
}

impl Drop for RawClient {
    fn drop(&mut self) {
        self.http2.iter().for_each(|(_, driver)| driver.abort());
    }
}

/// One call. One task can send on it while another task reads.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) outgoing: RequestStream,
    pub(crate) answer: PendingResponse,
}

impl Call {
    /// See [`RequestStream::push`].
    pub(crate) async fn push(&mut self, bytes: Bytes, ends: bool) -> Outcome<()> {
        self.outgoing.push(bytes, ends).await
    }
}

#[derive(Debug)]
pub(crate) struct RequestStream {
    pub(crate) writer: Writer,
    method: &'static str,
    findings: Findings,
}

#[derive(Debug)]
pub(crate) enum Writer {
    Http2(SendStream<Bytes>),
    Http1(http1::Writer),
}

impl RequestStream {
    /// Sends gRPC messages as fast as the server accepts them. If `bytes` is empty, only opens the
    /// stream.
    pub(crate) async fn push(&mut self, mut bytes: Bytes, ends: bool) -> Outcome<()> {
        let outgoing = match &mut self.writer {
            Writer::Http2(stream) => stream,
            Writer::Http1(writer) => {
                let requests = match bytes.is_empty() {
                    true => http1::idle_stream_request(self.method)?,
                    false => http1::translate(self.method, &bytes)?,
                };
                self.findings.count("bytes sent", requests.len());
                return Ok(writer.write_all(&requests).await?);
            }
        };
        while !bytes.is_empty() {
            outgoing.reserve_capacity(bytes.len());
            while outgoing.capacity() == 0 {
                poll_fn(|context| outgoing.poll_capacity(context))
                    .await
                    .ok_or("the stream ended")??;
            }
            let piece = bytes.split_to(outgoing.capacity().min(bytes.len()));
            self.findings.count("bytes sent", piece.len());
            let is_last = ends && bytes.is_empty();
            outgoing.send_data(piece, is_last)?;
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) enum PendingResponse {
    Http2(ResponseFuture),
    /// The connection, and the method of the call.
    Http1(http1::Reader, &'static str),
}

impl PendingResponse {
    /// Reads a response that must have exactly one message.
    ///
    /// # Errors
    /// The status, if it is not OK.
    pub(crate) async fn read<A: Message + Default>(&mut self) -> Outcome<A> {
        let response = match self {
            Self::Http2(answer) => answer.await?,
            Self::Http1(reader, method) => return reader.message(method).await,
        };
        check_status(response.headers())?;
        let mut body = response.into_body();
        let mut bytes = BytesMut::new();
        while let Some(piece) = read(&mut body).await? {
            bytes.extend_from_slice(&piece);
        }
        if let Some(trailers) = body.trailers().await? {
            check_status(&trailers)?;
        }
        let message = bytes.get(PREFIX..).ok_or("an answer without a message")?;
        Ok(A::decode(message)?)
    }

    /// Reads the response to its end and drops it.
    pub(crate) async fn discard(self) -> Outcome<()> {
        match self {
            Self::Http2(answer) => {
                let mut body = answer.await?.into_body();
                while read(&mut body).await?.is_some() {}
            }
            Self::Http1(mut reader, SESSION | WRITE_STREAM) => loop {
                reader.read_response().await?;
            },
            Self::Http1(mut reader, _) => drop(reader.read_response().await?),
        }
        Ok(())
    }
}

async fn read(body: &mut RecvStream) -> Outcome<Option<Bytes>> {
    let Some(piece) = body.data().await else { return Ok(None) };
    let piece = piece?;
    body.flow_control().release_capacity(piece.len())?;
    Ok(Some(piece))
}

fn check_status(headers: &http::HeaderMap) -> Outcome<()> {
    let Some(code) = headers.get("grpc-status") else { return Ok(()) };
    if code == "0" {
        return Ok(());
    }
    let message = headers.get("grpc-message").and_then(|text| text.to_str().ok());
    Err(format!("gRPC status {}: {}", code.to_str()?, message.unwrap_or_default()).into())
}

/// Length of the prefix of a gRPC message: a flag for compression, and the length of the message.
pub(crate) const PREFIX: usize = 5;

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
