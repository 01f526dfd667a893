//! The type of a connection for gRPC calls, and its error.

use tonic::ConnectError;
use tonic::body::Body;
use tonic::codegen::{Service, StdError, http};
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

/// A connection for gRPC calls. Clones share it. It is type-erased, so that clients are compiled
/// only once.
pub type Channel = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, ChannelError>;

/// The connection could not be made, or it broke.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ChannelError(StdError);

impl ChannelError {
    /// Wraps a transport error.
    pub fn new(error: impl Into<StdError>) -> Self {
        Self(error.into())
    }

    /// An error after which the call has definitely had no effect.
    pub(super) fn not_applied(cause: impl Into<StdError>) -> Self {
        Self::new(NotApplied(ConnectError(cause.into())))
    }
}

/// The source is a [`ConnectError`], because callers recognise a call without effect by that type.
#[derive(Debug, thiserror::Error)]
#[error("the server rejected the client")]
struct NotApplied(#[source] ConnectError);

/// Wraps a gRPC service in a [`Channel`].
pub fn channel<S>(service: S) -> Channel
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error: Into<StdError>>
        + Clone
        + Send
        + Sync
        + 'static,
    S::Future: Send + 'static,
{
    BoxCloneSyncService::new(service.map_err(ChannelError::new))
}
