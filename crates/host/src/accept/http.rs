//! Serves HTTP/1.1 with small requests and buffered responses, for metrics, probes and the web UI.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use http_body_util::{BodyExt, Full, Limited};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use leasehold_limits::Pool;
use leasehold_limits::table::{HTTP_CONNECTIONS, HTTP_REQUEST_BYTES};
use tokio::task::JoinSet;

use crate::accept::connection::Socket;
use crate::accept::serve::{ACCEPT_BACKOFF, AcceptedConnection, Incoming};
use crate::accept::source::new_connection_source;

/// A connection without a request is closed after this time, which is longer than the usual
/// interval between two scrapes.
const IDLE_MAX: Duration = Duration::from_secs(90);

/// Handles one HTTP request.
pub type HttpHandler =
    Arc<dyn Fn(Request<Bytes>) -> BoxFuture<'static, Response<Bytes>> + Send + Sync>;

/// Serves these connections until the future is dropped. A full port closes the oldest connections
/// of the address with the most connections, so idle connections cannot block health probes.
pub fn serve_http(connections: Incoming, handler: HttpHandler) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (pool, mut tasks) = (Pool::new(HTTP_CONNECTIONS, HTTP_CONNECTIONS), JoinSet::new());
        let mut connections = connections.0.enumerate();
        while let Some((number, accepted)) = connections.next().await {
            let Ok(AcceptedConnection { socket, address, .. }) = accepted
                .inspect_err(|error| tracing::warn!(%error, "could not accept a connection"))
            else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            let (permit, handler) =
                (pool.take(new_connection_source(address, number)), handler.clone());
            tasks.spawn(async move {
                let mut permit = permit;
                tokio::select! {
                    _ = &mut permit.evicted => {}
                    served = serve_connection(socket, handler) => if let Err(error) = served {
                        tracing::debug!(%error, "a connection failed");
                    },
                }
            });
            // Lets evicted connections close their sockets before the next accept.
            tokio::task::yield_now().await;
            while tasks.try_join_next().is_some() {}
        }
    })
}

async fn serve_connection(socket: Socket, handler: HttpHandler) -> io::Result<()> {
    let stream = match socket {
        Socket::Open(stream) => stream,
        Socket::Handshake(handshake) => handshake.await?,
        Socket::Refused => return Ok(()),
    };
    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
        let ((head, body), handler) = (request.into_parts(), handler.clone());
        let body = Limited::new(body, HTTP_REQUEST_BYTES.value).collect().map_err(io::Error::other);
        let answer = body.and_then(move |body| {
            handler(Request::from_parts(head, body.to_bytes())).map(|it| Ok(it.map(Full::new)))
        });
        answer.boxed()
    });
    let mut http1 = http1::Builder::new();
    http1.timer(TokioTimer::new()).header_read_timeout(IDLE_MAX);
    http1.max_buf_size(HTTP_REQUEST_BYTES.value);
    http1.serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
}
