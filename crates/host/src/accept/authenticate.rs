//! Identifies the client of a request.

use leasehold_access::{BearerHash, Principal};
use leasehold_types::AccessRefusal;
use tonic::codegen::http::{HeaderMap, HeaderValue};

use crate::accept::call::CallInfo;
use crate::accept::source::ConnectionInfo;
use crate::accept::work::VERIFY_WORK;
use crate::protection::Protection;

/// Authenticates a request by its bearer token, or else by the connection's client certificate.
pub(super) fn authenticate(
    headers: &HeaderMap,
    connection: &ConnectionInfo,
    access: Option<&Protection>,
) -> Result<CallInfo, AccessRefusal> {
    let certified = connection.principal.get();
    let identified = |principal, bearer, credential| {
        let call = CallInfo::without_port(principal, bearer, connection.slot.source);
        CallInfo { address: connection.address, credential, ..call }
    };
    let (Some(Protection { rules: Some(rules), issuers, .. }), Some(header)) =
        (access, headers.get("authorization"))
    else {
        return Ok(identified(certified.cloned().unwrap_or(Principal::ANONYMOUS), None, None));
    };
    let refuse = |why: &str| AccessRefusal::NotAuthenticated { why: why.to_owned() };
    if certified.is_none() {
        return Err(refuse("it was sent over a connection without TLS; rotate it"));
    }
    let token = bearer_token(header).ok_or_else(|| refuse("the header is not \"Bearer TOKEN\""))?;
    // Each JWT begins with the Base64 of `{`. Other tokens skip the cache.
    let cached = issuers.as_ref().filter(|_| token[0] == b'e').and_then(|it| it.cached(token));
    let credential = match cached {
        Some(credential) => credential,
        None => {
            let hash = BearerHash::of(token);
            if let Some(owner) = rules.get().owner_of(&hash) {
                return Ok(identified(owner.clone(), Some(hash), None));
            }
            let unlisted = || refuse("the server's access file does not list it");
            connection.slot.scheduler.add_work(VERIFY_WORK);
            issuers.as_ref().ok_or_else(unlisted)?.verify(token).map_err(|why| refuse(&why))?
        }
    };
    Ok(identified(credential.principal.clone(), None, Some(credential)))
}

/// The token in an `Authorization` header. The scheme is case-insensitive (RFC 9110, section 11.1).
fn bearer_token(header: &HeaderValue) -> Option<&[u8]> {
    let (scheme, token) = header.as_bytes().split_at_checked("bearer ".len())?;
    Some(token.trim_ascii()).filter(|it| scheme.eq_ignore_ascii_case(b"bearer ") && !it.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheme_of_a_bearer_token_is_case_insensitive() {
        for text in ["Bearer aB", "bearer aB", "BEARER  aB"] {
            assert_eq!(bearer_token(&HeaderValue::from_static(text)), Some(&b"aB"[..]), "{text}");
        }
        for text in ["", "aB", "Bearer", "Bearer  ", "BeareraB", "Basic aB"] {
            assert_eq!(bearer_token(&HeaderValue::from_static(text)), None, "{text}");
        }
    }
}
