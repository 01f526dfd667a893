//! One type for the connections of every network.

use tokio::io::{AsyncRead, AsyncWrite};

/// The bytes of a connection.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<C: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for C {}
