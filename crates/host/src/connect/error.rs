//! An error of the Connect protocol.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};
use leasehold_api::{Failure, duration_from_std};
use prost::Message;
use serde::Serialize;
use tonic::body::Body;
use tonic::{Code, Status};

use super::method::Method;

/// Connect's name and HTTP status for each gRPC code, in the order of their numbers.
const CODES: [(&str, u16); 17] = [
    ("unknown", 500),
    ("canceled", 499),
    ("unknown", 500),
    ("invalid_argument", 400),
    ("deadline_exceeded", 504),
    ("not_found", 404),
    ("already_exists", 409),
    ("permission_denied", 403),
    ("resource_exhausted", 429),
    ("failed_precondition", 400),
    ("aborted", 409),
    ("out_of_range", 400),
    ("unimplemented", 501),
    ("internal", 500),
    ("unavailable", 503),
    ("data_loss", 500),
    ("unauthenticated", 401),
];

/// Connect defines `code`, `message` and `details`. The other fields are for shell scripts, which
/// cannot decode the details.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Error {
    #[serde(skip)]
    http_status: StatusCode,
    code: &'static str,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// An example of a valid request, if the client's was invalid.
    #[serde(skip_serializing_if = "Option::is_none")]
    example: Option<serde_json::Value>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    details: Vec<Detail>,
}

/// A protobuf message, such as `google.rpc.ErrorInfo`, in base64.
#[derive(Serialize)]
struct Detail {
    r#type: String,
    value: String,
}

impl Error {
    /// The error for the status of a call.
    pub(super) fn of(status: &Status, method: &Method) -> Self {
        let (code, http_status) = CODES[status.code() as usize];
        let details = tonic_types::Status::decode(status.details()).unwrap_or_default().details;
        let details = details.into_iter().map(|any| Detail {
            r#type: any.type_url.rsplit('/').next().unwrap_or_default().to_owned(),
            value: BASE64_STANDARD_NO_PAD.encode(any.value),
        });
        let mut error = Self {
            http_status: StatusCode::from_u16(http_status).expect("the table has valid numbers"),
            code,
            message: status.message().to_owned(),
            example: example(method).filter(|_| status.code() == Code::InvalidArgument),
            details: details.collect(),
            ..Self::default()
        };
        if let Some(Failure { reason, metadata, retry_after, .. }) = Failure::from_status(status) {
            (error.reason, error.metadata) = (Some(reason), metadata.into_iter().collect());
            error.retry_after = retry_after.map(|after| duration_from_std(after).to_string());
        }
        error
    }

    /// The error for a request with a bad path, method or header.
    pub(super) fn bad_request_head(
        http_status: StatusCode,
        message: String,
        to: Option<&Method>,
    ) -> Box<Self> {
        let code = match http_status {
            StatusCode::BAD_REQUEST => Code::InvalidArgument,
            StatusCode::FORBIDDEN => Code::PermissionDenied,
            _ => Code::Unimplemented,
        };
        let (code, example) = (CODES[code as usize].0, to.and_then(example));
        Box::new(Self { http_status, code, message, example, ..Self::default() })
    }

    pub(super) fn json(&self) -> String {
        serde_json::to_string(self).expect("all keys are strings")
    }

    pub(super) fn into_response(self) -> Response<Body> {
        let mut response =
            super::buffered_response("application/json", (self.json() + "\n").into());
        *response.status_mut() = self.http_status;
        if self.http_status == StatusCode::METHOD_NOT_ALLOWED {
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
        }
        response
    }
}

fn example(method: &Method) -> Option<serde_json::Value> {
    serde_json::from_str(method.example).ok()
}
