//! Protects the API from other websites (CSRF, DNS rebinding) and recognises the key.
//!
//! * Another site can send a form or a simple request, but not our custom header. That needs a CORS
//!   preflight, which this server never approves.
//! * With DNS rebinding, another site shares its origin with this server. But the `Host` header
//!   then has that site's name.
//! * Another user or machine can connect to the port, but lacks the key.

use std::net::IpAddr;

use bytes::Bytes;
use hyper::http::uri::Authority;
use hyper::{Method, Request, StatusCode, header};
use subtle::ConstantTimeEq;

use crate::Rejection;

/// The custom header that every API call must carry. Its value is the secret key, if the server has
/// one.
const CSRF_HEADER: &str = "leasehold-ui";

/// Decides which requests the server accepts.
#[derive(Clone, Debug, Default)]
pub struct RequestGuard {
    /// The secret of the printed URL. `None` serves everybody who reaches the port.
    pub key: Option<String>,
    /// The names that browsers may use for this server, besides `localhost` and IP addresses.
    pub hosts: Vec<String>,
    /// Whether the port has TLS.
    pub is_encrypted: bool,
}

fn header_text(request: &Request<Bytes>, name: impl header::AsHeaderName) -> Option<&str> {
    request.headers().get(name).map(|value| value.to_str().unwrap_or("(not ASCII)"))
}

fn require(holds: bool, message: impl Into<String>) -> Result<(), Rejection> {
    let (status, reason) = (StatusCode::FORBIDDEN, "FORBIDDEN");
    if holds { Ok(()) } else { Err(Rejection { status, reason, message: message.into() }) }
}

/// The lower-case host name from the `Host` header, and the parsed IP address if it is one.
fn host_of(request: &Request<Bytes>) -> (String, Option<IpAddr>) {
    let authority = header_text(request, header::HOST).and_then(|it| it.parse::<Authority>().ok());
    let name = authority.map(|it| it.host().to_ascii_lowercase()).unwrap_or_default();
    let address = name.trim_matches(['[', ']']).parse().ok();
    (name, address)
}

impl RequestGuard {
    pub(crate) fn check_host(&self, request: &Request<Bytes>) -> Result<(), Rejection> {
        let (name, address) = host_of(request);
        let is_named = self.hosts.iter().any(|host| host.eq_ignore_ascii_case(&name));
        require(
            address.is_some() || name == "localhost" || is_named,
            format!(
                "the host name {name:?} is not allowed; use the server's IP address, or start \
                 `leasehold ui` with --host for that name"
            ),
        )
    }

    /// Whether the request has the key, or this server asks for none.
    pub(crate) fn has_key(&self, request: &Request<Bytes>) -> bool {
        let presented = header_text(request, CSRF_HEADER).unwrap_or("");
        self.key.as_ref().is_none_or(|key| key.as_bytes().ct_eq(presented.as_bytes()).into())
    }

    pub(crate) fn check_call(&self, request: &Request<Bytes>) -> Result<(), Rejection> {
        let (origin, is_get) =
            (header_text(request, header::ORIGIN), request.method() == Method::GET);
        let of_origin = origin.map(|origin| origin.split_once("://").map(|(_, host)| host));
        // A browser omits `Origin` only for a same-origin GET.
        let is_own = of_origin.map_or(is_get, |host| host == header_text(request, header::HOST));
        require(is_own, "the Origin header must match this server")?;
        let is_json = header_text(request, header::CONTENT_TYPE)
            .is_some_and(|it| it.starts_with("application/json"));
        require(is_get || is_json, "the body must have the type application/json")?;
        let has_header = request.headers().contains_key(CSRF_HEADER);
        require(has_header, format!("the header {CSRF_HEADER} is missing"))?;
        let (name, address) = host_of(request);
        let is_private = self.is_encrypted
            || name == "localhost"
            || address.is_some_and(|address| address.is_loopback())
            || header_text(request, "x-forwarded-proto") == Some("https");
        require(
            is_private || !request.headers().contains_key(header::AUTHORIZATION),
            "a bearer token needs TLS or loopback, so treat this one as leaked and replace it; \
             start `leasehold ui` with --ui-cert and --ui-key",
        )
    }
}
