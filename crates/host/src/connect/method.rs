//! The methods available over HTTP/JSON. Sessions, write streams and admin calls need gRPC.

use std::sync::LazyLock;

use leasehold_api::DESCRIPTORS;
use prost_reflect::{DescriptorPool, MethodDescriptor};

use super::json::Schema;

/// The path of each method, and an example request for error messages. No example has a real
/// request id, because all clients that copied it would hold the same lease.
const EXAMPLES: &[(&str, &str)] = &[
    (
        "/leasehold.lease.v1.LeaseService/Acquire",
        r#"{"resource":"jobs/report","requestId":"$(openssl rand -base64 16)","ttl":"30s"}"#,
    ),
    ("/leasehold.lease.v1.LeaseService/Renew", r#"{"requestIds":["$REQUEST_ID"]}"#),
    ("/leasehold.lease.v1.LeaseService/SetNote", r#"{"requestId":"$REQUEST_ID","note":"busy"}"#),
    ("/leasehold.lease.v1.LeaseService/Release", r#"{"resource":"jobs/report","token":"$TOKEN"}"#),
    (
        "/leasehold.lease.v1.LeaseService/Cancel",
        r#"{"requestId":"$REQUEST_ID","workStopped":true}"#,
    ),
    (
        "/leasehold.lease.v1.LeaseService/Batch",
        r#"{"cancels":[{"requestId":"$REQUEST_ID","workStopped":true}]}"#,
    ),
    ("/leasehold.lease.v1.LeaseService/Get", r#"{"resource":"jobs/report"}"#),
    ("/leasehold.lease.v1.LeaseService/List", r#"{"prefix":"jobs/"}"#),
    ("/leasehold.lease.v1.LeaseService/Watch", r#"{"prefix":"jobs/"}"#),
    ("/leasehold.lease.v1.ClusterService/Status", "{}"),
    (
        "/leasehold.store.v1.StoreService/Write",
        concat!(
            r#"{"resource":"jobs/report","token":"$TOKEN","mutations":["#,
            r#"{"put":{"key":"status","value":"$(printf done | openssl base64 -A)"}}]}"#
        ),
    ),
    (
        "/leasehold.store.v1.StoreService/WriteBatch",
        concat!(
            r#"{"writes":[{"resource":"jobs/report","token":"$TOKEN","mutations":["#,
            r#"{"delete":{"key":"status"}}]}]}"#
        ),
    ),
    ("/leasehold.store.v1.StoreService/Get", r#"{"resource":"jobs/report","key":"status"}"#),
    ("/leasehold.store.v1.StoreService/List", r#"{"resource":"jobs/report"}"#),
    ("/leasehold.store.v1.StoreService/Status", "{}"),
    // `buf curl` discovers the other methods through reflection.
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "{}"),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", "{}"),
];

/// Whether a method is unary or streaming.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CallKind {
    Unary,
    /// One request, and a stream of responses.
    Watch,
    /// A stream in each direction, only with protobuf.
    Reflection,
}

pub(super) struct Method {
    pub(super) path: &'static str,
    pub(super) example: &'static str,
    pub(super) calls: CallKind,
    /// The schemas of the request and of the response. `None` for reflection.
    pub(super) schemas: Option<[Schema; 2]>,
}

impl Method {
    /// The accepted content types: protobuf first, then JSON.
    pub(super) fn content_types(&self) -> &'static [&'static str] {
        match self.calls {
            CallKind::Unary => &["application/proto", "application/json"],
            CallKind::Watch => &["application/connect+proto", "application/connect+json"],
            CallKind::Reflection => &["application/connect+proto"],
        }
    }

    /// The header that names the compression of a request, and the one that offers compressions.
    pub(super) fn encoding_headers(&self) -> [&'static str; 2] {
        match self.calls {
            CallKind::Unary => ["content-encoding", "accept-encoding"],
            _ => ["connect-content-encoding", "connect-accept-encoding"],
        }
    }
}

pub(super) fn all() -> &'static [Method] {
    static ALL: LazyLock<Vec<Method>> = LazyLock::new(|| {
        let pool = DescriptorPool::decode(DESCRIPTORS).expect("the descriptors are compiled in");
        let method = |&(path, example): &(&'static str, _)| {
            let (service, name) = path[1..].split_once('/').expect("a path has two parts");
            let service = pool.get_service_by_name(service);
            let descriptor = service.and_then(|it| it.methods().find(|it| it.name() == name));
            let calls = match descriptor.as_ref().map(MethodDescriptor::is_server_streaming) {
                Some(false) => CallKind::Unary,
                Some(true) => CallKind::Watch,
                None => CallKind::Reflection,
            };
            let schemas = descriptor.map(|it| [it.input(), it.output()].map(|it| Schema::new(&it)));
            Method { path, example, calls, schemas }
        };
        EXAMPLES.iter().map(method).collect()
    });
    &ALL
}
