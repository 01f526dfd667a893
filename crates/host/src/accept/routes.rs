//! Routes calls to services.

use std::fmt;
use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::{BoxFuture, TryFutureExt};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{Service, StdError};
use tonic::server::NamedService;

/// The response to a call.
pub type Answer = BoxFuture<'static, Result<Response<Body>, !>>;
type Handler = Arc<dyn Fn(Request<Body>) -> Answer + Send + Sync>;

/// The generated gRPC services of a port, by name. tonic's own router takes 10% of a unary call's
/// time, because it supports path parameters.
#[derive(Clone, Default)]
pub struct Routes(Vec<(&'static str, Handler)>);

impl Routes {
    /// Adds a service.
    #[must_use]
    pub fn add_service<S, B>(mut self, service: S) -> Self
    where
        S: Service<Request<Body>, Response = Response<B>, Error = !, Future: Send>,
        S: NamedService + Clone + Send + Sync + 'static,
        B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    {
        // Generated services are always ready.
        let call = move |request| service.clone().call(request).map_ok(|it| it.map(Body::new));
        self.0.push((S::NAME, Arc::new(move |request| Box::pin(call(request)))));
        self
    }

    /// Whether there is a service for this path, which is `/SERVICE/METHOD`.
    pub fn serves(&self, path: &str) -> bool {
        self.handler(path).is_some()
    }

    /// Starts a gRPC call. An unknown service answers UNIMPLEMENTED.
    pub fn start(&self, request: Request<Body>) -> Answer {
        match self.handler(request.uri().path()) {
            Some(handler) => handler(request),
            None => Box::pin(ready(Ok(Status::unimplemented("").into_http()))),
        }
    }

    fn handler(&self, path: &str) -> Option<&Handler> {
        let name = path.split('/').nth(1)?;
        self.0.iter().find(|(known, _)| *known == name).map(|(_, handler)| handler)
    }
}

/// Serves in-process calls.
impl Service<Request<Body>> for Routes {
    type Response = Response<Body>;
    type Error = !;
    type Future = Answer;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Answer {
        self.start(request)
    }
}

impl fmt::Debug for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(name, _)| name)).finish()
    }
}
