//! A connection's number, remote address and principal.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use leasehold_access::Principal;
use leasehold_types::{Caller, Source};
use tonic::transport::server::TcpConnectInfo;

use crate::accept::slot::ConnectionSlot;

/// The remote end of a connection.
pub trait Remote: Clone + Send + Sync + 'static {
    /// The IP address, if there is one.
    fn address(&self) -> Option<IpAddr>;
}

impl Remote for TcpConnectInfo {
    fn address(&self) -> Option<IpAddr> {
        self.remote_addr.map(|address| address.ip())
    }
}

/// For a pipe within this process, which has no address.
impl Remote for () {
    fn address(&self) -> Option<IpAddr> {
        None
    }
}

/// The connection of a request.
#[derive(Debug)]
pub(crate) struct ConnectionInfo {
    pub(crate) slot: Arc<ConnectionSlot>,
    pub(crate) address: Option<IpAddr>,
    /// The name in the client's certificate. Unset on a connection without TLS.
    pub(crate) principal: Arc<OnceLock<Principal>>,
}

/// The source of a new connection from `address`. Connection numbers are stored in the replicated
/// state. So each port numbers its own connections, to keep simulations deterministic.
pub(crate) fn new_connection_source(address: Option<IpAddr>, accepted_before: usize) -> Source {
    let caller = address.map_or(Caller::NODE, Caller::from);
    Source { caller, connection: accepted_before as u64 + 1 }
}
