//! Who sent a request.

use std::net::IpAddr;

use leasehold_access::{BearerHash, Principal};
use leasehold_types::Source;
use tonic::Request;

/// The client that sent a request.
#[derive(Clone, Debug)]
pub struct Requester {
    /// The name that it has proven.
    pub principal: Principal,
    /// The bearer token that proved the name, if it was one. A stream must end when the token is
    /// not valid any more.
    pub bearer: Option<BearerHash>,
    /// Its address, if there is one.
    pub address: Option<IpAddr>,
}

impl Requester {
    /// The client of this request. A request that did not come through [`mod@crate::serve`] is
    /// anonymous.
    pub fn of<T>(request: &Request<T>) -> Self {
        let known = request.extensions().get().cloned();
        known.unwrap_or(Self { principal: Principal::ANONYMOUS, bearer: None, address: None })
    }
}

/// The client of a request, as a number for limits, and its connection. A simulator, whose requests
/// do not come through [`mod@crate::serve`], attaches a [`Source`] itself. Without one, it is
/// [`Source::NODE`].
pub fn source_of<T>(request: &Request<T>) -> Source {
    request.extensions().get().copied().unwrap_or(Source::NODE)
}
