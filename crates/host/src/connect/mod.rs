//! The HTTP/JSON gateway, which implements the [Connect
//! protocol](https://connectrpc.com/docs/protocol).
//!
//! The gateway turns each request into a gRPC call of the same port, and converts the response
//! back. So permissions, limits, audit and metrics work exactly as for gRPC.

mod error;
mod json;
mod method;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode, Uri, Version};
use leasehold_api::{LEADER_ID_HEADER, Problem};
use leasehold_types::BadField;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::accept::call::CallInfo;
use crate::accept::routes::Routes;
use crate::accept::serve::{Gateway, PortStatus};
use crate::envelope::{ENVELOPE_BYTES, Messages, check_status, envelope};
use crate::gzip::{COMPRESSED, InflateError, Inflater, is_gzip};
use error::Error;
use json::Converter;
use method::{CallKind, Method};

/// The flag of the last message of a stream.
const END_STREAM: u8 = 2;

/// The gateway to the services in `routes`.
pub(crate) fn gateway(routes: Routes, status: Arc<PortStatus>) -> Gateway {
    let connect = Arc::new(Connect { routes, status, converter: Converter::new() });
    Arc::new(move |request| {
        let connect = connect.clone();
        Box::pin(async move { Ok(connect.answer(request).await) })
    })
}

struct Connect {
    routes: Routes,
    status: Arc<PortStatus>,
    converter: Converter,
}

/// A request with a valid method, path and headers.
#[derive(Clone, Copy)]
struct Call {
    method: &'static Method,
    is_json: bool,
    deadline: Option<Instant>,
}

impl Call {
    fn content_type(self) -> &'static str {
        self.method.content_types()[usize::from(self.is_json)]
    }
}

impl Connect {
    async fn answer(self: Arc<Self>, request: Request<Result<Body, Status>>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let call = match self.check(&head) {
            Ok(call) => call,
            Err(refusal) => {
                // Drains the body so that the connection can be reused. A read error is ignored,
                // because the first error is more useful.
                if let Ok(body) = body {
                    drop(body.collect().await);
                }
                return refusal.into_response();
            }
        };
        let answer =
            with_deadline(call.deadline, async { self.forward(call, head, body?).await }).await;
        answer.unwrap_or_else(|status| {
            let mut response = match call.method.calls {
                CallKind::Unary => Error::of(&status, call.method).into_response(),
                _ => buffered_response(call.content_type(), end_of_stream(call, Some(&status))),
            };
            if status.code() == Code::Unimplemented {
                let [_, offer] = call.method.encoding_headers();
                response.headers_mut().insert(offer, HeaderValue::from_static("gzip"));
            }
            with_leader_id(response, status.metadata().as_ref())
        })
    }

    fn check(&self, head: &Parts) -> Result<Call, Box<Error>> {
        // Reflection needs the flow control of HTTP/2, because its responses are large.
        let fits =
            |it: &&Method| it.calls != CallKind::Reflection || head.version == Version::HTTP_2;
        let served = || method::all().iter().filter(|it| self.routes.serves(it.path)).filter(fits);
        let (path, headers) = (head.uri.path(), &head.headers);
        // Clients send two slashes if their base URL ends in one. That is not allowed for
        // reflection, because the port recognises its path to charge its memory.
        let is_doubled = |it: &Method| {
            it.calls != CallKind::Reflection && path.strip_prefix('/') == Some(it.path)
        };
        let Some(method) = served().find(|method| method.path == path || is_doubled(method)) else {
            let paths = served().filter(|it| it.calls != CallKind::Reflection).map(|it| it.path);
            let paths = paths.collect::<Vec<_>>().join(", ");
            let why = format!("this port has no HTTP method {path:.200}; send a POST to {paths}");
            return Err(Error::bad_request_head(StatusCode::NOT_FOUND, why, served().next()));
        };
        let refuse = |status, why: String| Err(Error::bad_request_head(status, why, Some(method)));
        if head.method != hyper::Method::POST {
            let why = format!("the request is a {:.20}, but must be a POST", head.method.as_str());
            return refuse(StatusCode::METHOD_NOT_ALLOWED, why);
        }
        // Refuses browsers, which send `Origin` with each POST. CORS alone would not stop a page
        // whose hostname resolves to this server (DNS rebinding).
        if headers.contains_key(header::ORIGIN) {
            let why = "the request has the header Origin, but web pages may not call this port";
            return refuse(StatusCode::FORBIDDEN, why.to_owned());
        }
        let (got, allowed) =
            (header_text(headers, "content-type").unwrap_or(""), method.content_types());
        let media_type = got.split(';').next().unwrap_or(got).trim();
        let Some(position) = allowed.iter().position(|it| it.eq_ignore_ascii_case(media_type))
        else {
            let allowed = allowed.iter().rev().copied().collect::<Vec<_>>().join(" or ");
            let why = format!("the Content-Type is \"{got:.100}\", but must be {allowed}");
            return refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, why);
        };
        if method.calls != CallKind::Unary
            && !matches!(is_gzip(headers.get(header::CONTENT_ENCODING)), Ok(false))
        {
            let why = "a stream cannot have a Content-Encoding; compress each message, and send \
                       Connect-Content-Encoding: gzip";
            return refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, why.to_owned());
        }
        // Like unknown fields, query parameters must not be silently ignored.
        if let Some(query) = head.uri.query() {
            let why = format!("the URL ends in ?{query:.100}, but fields belong in the body");
            return refuse(StatusCode::BAD_REQUEST, why);
        }
        let mut deadline = None;
        if let Some(got) = header_text(headers, "connect-timeout-ms") {
            let (Ok(ms), ..=10) = (got.parse(), got.len()) else {
                let why =
                    format!("Connect-Timeout-Ms is \"{got:.20}\", but must be 1 to 10 digits");
                return refuse(StatusCode::BAD_REQUEST, why);
            };
            deadline = Some(Instant::now() + Duration::from_millis(ms));
        }
        Ok(Call { method, is_json: position == 1, deadline })
    }

    async fn forward(
        self: &Arc<Self>,
        call: Call,
        mut head: Parts,
        mut body: Body,
    ) -> Result<Response<Body>, Status> {
        let info = head.extensions.get::<CallInfo>().expect("the port adds it").clone();
        let inflater = head.extensions.remove::<Inflater>().expect("the port adds it");
        let [encoding, _] = call.method.encoding_headers();
        let encoding = head.headers.remove(encoding);
        if call.method.calls == CallKind::Reflection {
            body = inflater.wrap(body, encoding.as_ref())?;
        } else {
            // Keeps the original body alive during the conversion, so that its bytes stay charged.
            let message = (&mut body).collect().await?.to_bytes();
            let count = |problem: Problem| {
                self.status.count_refusal(call.method.path, &problem);
                Status::from(problem)
            };
            let (mut message, is_compressed) = unpack(call, message, is_gzip(encoding.as_ref())?)
                .map_err(|it| count(it.into()))?;
            // Connect does not decompress an empty message, whatever its headers say.
            if is_compressed && !message.is_empty() {
                message = inflater.inflate_whole(&message).await.map_err(|error| match error {
                    InflateError::Refused(status) => status,
                    damaged => {
                        let allowed = "one gzip stream, as its header says";
                        count(BadField::new("body", damaged.to_string(), allowed).into())
                    }
                })?;
            }
            let message = self.decode(call, &info, message).await.map_err(count)?;
            body = Body::new(Full::new(envelope(0, &message)));
        }
        head.uri = Uri::from_static(call.method.path);
        let Ok(answer) = self.routes.start(Request::from_parts(head, body)).await;
        let (answer, body) = answer.into_parts();
        check_status(&answer.headers)?;
        let mut messages = Messages::new(body);
        if call.method.calls == CallKind::Unary {
            let message = messages.next().await?;
            // Reads on to check the gRPC status, which follows the message.
            messages.next().await?;
            drop(messages);
            let (_, message) =
                message.ok_or_else(|| Status::internal("the response is missing"))?;
            let message = self.encode(call, &info, message).await?;
            let response = buffered_response(call.content_type(), message);
            return Ok(with_leader_id(response, &answer.headers));
        }
        let frames = self.clone().stream(call, info, messages).map(Frame::data);
        let body = StreamBody::new(frames.map(Ok::<_, !>));
        Ok(response(call.content_type(), Body::new(body)))
    }

    /// Converts the message of a request to protobuf.
    async fn decode(&self, call: Call, info: &CallInfo, body: Bytes) -> Result<Bytes, Problem> {
        match call.method.schemas.as_ref().filter(|_| call.is_json) {
            Some([request, _]) => self.converter.parse(info, request, body).await,
            None => Ok(body),
        }
    }

    /// Converts the protobuf message of a response to the format of the request.
    async fn encode(&self, call: Call, info: &CallInfo, message: Bytes) -> Result<Bytes, Status> {
        match call.method.schemas.as_ref().filter(|_| call.is_json) {
            Some([_, response]) => self.converter.print(info, response, message).await,
            None => Ok(message),
        }
    }

    /// The envelopes of a streamed response. The last one has the status.
    fn stream(
        self: Arc<Self>,
        call: Call,
        info: CallInfo,
        messages: Messages,
    ) -> impl Stream<Item = Bytes> {
        stream::unfold(Some((self, info, messages)), move |state| async move {
            let (connect, info, mut messages) = state?;
            let next = async {
                let Some((_, message)) = messages.next().await? else { return Ok(None) };
                connect.encode(call, &info, message).await.map(Some)
            };
            Some(match with_deadline(call.deadline, next).await {
                Ok(Some(message)) => (envelope(0, &message), Some((connect, info, messages))),
                end => (end_of_stream(call, end.err().as_ref()), None),
            })
        })
    }
}

/// The only message in the body of a request, and whether it is compressed.
fn unpack(call: Call, body: Bytes, has_gzip_header: bool) -> Result<(Bytes, bool), BadField> {
    if call.method.calls == CallKind::Unary {
        return Ok((body, has_gzip_header));
    }
    let flags = body.split_first_chunk::<ENVELOPE_BYTES>().and_then(|(head, message)| {
        let [flags, length @ ..] = *head;
        (u32::from_be_bytes(length) as usize == message.len()).then_some(flags)
    });
    match (flags, has_gzip_header) {
        (Some(0), _) => Ok((body.slice(ENVELOPE_BYTES..), false)),
        (Some(COMPRESSED), true) => Ok((body.slice(ENVELOPE_BYTES..), true)),
        (Some(COMPRESSED), false) => {
            let allowed = "no compression, or the header Connect-Content-Encoding: gzip";
            Err(BadField::new("body", "a compressed message", allowed))
        }
        _ => {
            let allowed = "a zero byte, the length of the message in four bytes, the message";
            Err(BadField::new("body", "no envelope", allowed))
        }
    }
}

async fn with_deadline<T>(
    deadline: Option<Instant>,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let Some(deadline) = deadline else { return call.await };
    let late = |_| Err(Status::deadline_exceeded("the call's deadline has passed"));
    timeout_at(deadline, call).await.unwrap_or_else(late)
}

/// The value of a header, or `?` if it is not ASCII.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

/// Copies a follower's hint about the leader from the headers of its gRPC response.
fn with_leader_id(mut response: Response<Body>, headers: &HeaderMap) -> Response<Body> {
    if let Some(id) = headers.get(LEADER_ID_HEADER) {
        response.headers_mut().insert(LEADER_ID_HEADER, id.clone());
    }
    response
}

fn end_of_stream(call: Call, status: Option<&Status>) -> Bytes {
    let error = status.map(|status| format!("\"error\":{}", Error::of(status, call.method).json()));
    envelope(END_STREAM, format!("{{{}}}", error.unwrap_or_default()).as_bytes())
}

fn response(content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn buffered_response(content_type: &'static str, body: Bytes) -> Response<Body> {
    let length = body.len().into();
    let mut response = response(content_type, Body::new(Full::new(body)));
    response.headers_mut().insert(header::CONTENT_LENGTH, length);
    response
}
