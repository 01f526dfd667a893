//! Sends a bearer token with each call, and follows its rotation.
//!
//! A server authenticates a call before it does anything else. If it refuses the token, the channel
//! reads the token's file again. If the token has changed, the call fails like a connection
//! attempt, which every caller may retry. So callers see `UNAUTHENTICATED` at the start of a call
//! only if the server refuses the current token.
//!
//! A stream presents its token only when it opens. If a server ends it because that token was
//! removed, the caller must open a new stream.

use std::path::PathBuf;

use leasehold_types::trim_input;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response, header};
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::dial::channel::{Channel, ChannelError};
use crate::reload::{HIDDEN_PATH, LoadError, Reloadable};

/// Reads a token, and returns its `Authorization` header.
pub(super) fn load(file: PathBuf) -> Result<Reloadable<HeaderValue>, LoadError> {
    let header = |contents: &[Vec<u8>]| {
        let text = String::from_utf8_lossy(&contents[0]);
        let token = trim_input(&text);
        // A file is empty for a moment while it is rewritten in place.
        if token.is_empty() {
            return Err("it is empty, but must contain a bearer token");
        }
        let is_printable = token.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        let value = HeaderValue::try_from(format!("Bearer {token}")).ok().filter(|_| is_printable);
        let mut value =
            value.ok_or("it must contain a bearer token of ASCII on one line, saved as UTF-8")?;
        value.set_sensitive(true);
        Ok(value)
    };
    Reloadable::load(vec![file], header).map_err(|error| match error {
        LoadError::Unreadable { path, source } if path.as_os_str() == HIDDEN_PATH => {
            let path = "the bearer token's file (its name is hidden, because it may be the token)";
            LoadError::Unreadable { path: path.into(), source }
        }
        other => other,
    })
}

/// Adds the current token to every call on this channel.
pub(super) fn with_bearer(inner: Channel, bearer: Reloadable<HeaderValue>) -> Channel {
    Channel::new(tower::service_fn(move |mut request: Request<Body>| {
        let (presented, bearer) = (bearer.get(), bearer.clone());
        request.headers_mut().insert(header::AUTHORIZATION, (*presented).clone());
        let response = inner.clone().oneshot(request);
        async move {
            let response = response.await?;
            if is_unauthenticated(&response) && bearer.reload().await != presented {
                return Err(ChannelError::not_applied("the bearer token has just been replaced"));
            }
            Ok(response)
        }
    }))
}

fn is_unauthenticated(response: &Response<Body>) -> bool {
    let status = response.headers().get(Status::GRPC_STATUS);
    status.is_some_and(|code| Code::from_bytes(code.as_bytes()) == Code::Unauthenticated)
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use super::*;
    use crate::channel;

    #[tokio::test]
    async fn an_empty_file_is_an_error_and_does_not_replace_a_token() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = load(file.path().into()).unwrap_err();
        assert!(leasehold_types::with_causes(&error).contains("it is empty"), "{error:?}");
        std::fs::write(&file, "old\n").unwrap();
        let bearer = load(file.path().into()).unwrap();
        std::fs::write(&file, " \n").unwrap();
        let name = file.path().display().to_string();
        while crate::reloaded_files().contains(&(name.clone(), None)) {
            assert_eq!(*bearer.reload().await, "Bearer old");
        }
    }

    #[tokio::test]
    async fn a_refused_call_may_be_retried_only_if_the_file_has_another_token() {
        let server = channel(tower::service_fn(|request: Request<Body>| async move {
            let is_valid = request.headers()[header::AUTHORIZATION] == "Bearer new";
            let code = if is_valid { Code::Ok } else { Code::Unauthenticated };
            Ok::<_, ChannelError>(Status::new(code, "").into_http())
        }));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "old\n").unwrap();
        let client = with_bearer(server, load(file.path().into()).unwrap());
        let call = || client.clone().oneshot(Request::default());
        assert!(is_unauthenticated(&call().await.unwrap()));

        std::fs::write(&file, "new\n").unwrap();
        // On a slow machine, the periodic reload can be first.
        match call().await {
            Ok(response) => assert!(!is_unauthenticated(&response)),
            Err(error) => {
                let status = Status::from_error(error.into());
                let mut causes = std::iter::successors(status.source(), |&it| it.source());
                assert!(causes.any(|cause| cause.is::<tonic::ConnectError>()), "{status:?}");
            }
        }
        assert!(!is_unauthenticated(&call().await.unwrap()));
    }
}
