//! The web UI and its server.
//!
//! The server is a client of the public API. So the access file of the cluster decides what a
//! viewer may see and do, and nodes and stores have no code for the web UI. `page/` has the files
//! that the browser gets. `guard` keeps other websites out, and `viewers` admits those who have the
//! key or a verified bearer token.
//!
//! | Path | Response |
//! |---|---|
//! | `GET /api/health` | `Health` |
//! | `GET /api/history` with `prefix` or `resource`, `from`, `to`, `queued` | `History` |
//! | `POST /api/revoke` with `resource`, `token`, `reason` | nothing |
//! | `POST /api/force-release` with `resource`, `token`, `reason` | nothing |
//!
//! Only the web UI uses these paths, so they can change with every version.

mod guard;
mod viewers;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use leasehold_admin::{Error, HistoryQuery};
use leasehold_client::{ClientConfig, TlsConnector};
use leasehold_host::{Incoming, serve_http};
use leasehold_types::{AccessRefusal, BadField, FencingToken, Refusal};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Notify;

pub use guard::RequestGuard;
use viewers::Viewers;

/// The entry of `FILES` for the JavaScript module at this path.
macro_rules! module {
    ($path:literal) => {
        ($path, "text/javascript; charset=utf-8", include_str!(concat!("../page", $path)))
    };
}

/// The path, the content type and the content of each file.
const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("../page/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("../page/page.css")),
    module!("/actions.js"),
    module!("/axis.js"),
    module!("/constants.js"),
    module!("/drawing.js"),
    module!("/elements.js"),
    module!("/formats.js"),
    module!("/health.js"),
    module!("/navigation.js"),
    module!("/page.js"),
    module!("/panel.js"),
    module!("/requests.js"),
    module!("/resources.js"),
    module!("/scopes.js"),
    module!("/timeline.js"),
    module!("/totals.js"),
    module!("/updates.js"),
    module!("/view.js"),
];

/// The headers of every response. The Content Security Policy makes the browser refuse `innerHTML`,
/// so a resource name cannot inject a script.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
         frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The HTTP server of the web UI.
#[derive(Debug)]
pub struct UiServer {
    guard: RequestGuard,
    viewers: Viewers,
    opened: Notify,
}

/// Why a request to the API fails.
#[derive(Debug, Serialize)]
struct Rejection {
    #[serde(skip)]
    status: StatusCode,
    reason: &'static str,
    message: String,
}

impl From<Error> for Rejection {
    fn from(error: Error) -> Self {
        use leasehold_client::Error::{BadField, Denied, Refused};
        if error.is_lapse() {
            let (status, message) = (StatusCode::UNAUTHORIZED, error.to_string());
            return Self { status, reason: "NOT_AUTHENTICATED", message };
        }
        let status = match &error {
            Error::Request(Denied(AccessRefusal::NotAuthenticated { .. })) => {
                StatusCode::UNAUTHORIZED
            }
            Error::Request(Denied(_)) => StatusCode::FORBIDDEN,
            Error::Request(BadField(_)) => StatusCode::BAD_REQUEST,
            Error::Request(Refused(Refusal::NotHolder { .. })) => StatusCode::CONFLICT,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { status, reason: error.reason_and_exit_code().0, message: error.to_string() }
    }
}

impl From<BadField> for Rejection {
    fn from(bad: BadField) -> Self {
        Error::from(bad).into()
    }
}

#[derive(Deserialize)]
struct Intervention {
    resource: String,
    token: String,
    reason: String,
}

impl UiServer {
    /// Creates a server. If `bearer_connector` is set, it forwards each viewer's bearer token.
    pub fn new(
        config: ClientConfig,
        stores: Vec<String>,
        guard: RequestGuard,
        bearer_connector: Option<TlsConnector>,
    ) -> Arc<Self> {
        let viewers = Viewers::new(config, stores, bearer_connector);
        Arc::new(Self { guard, viewers, opened: Notify::new() })
    }

    /// Serves these connections until the future is dropped.
    pub async fn serve(self: Arc<Self>, connections: Incoming) {
        serve_http(connections, Arc::new(move |request| self.clone().answer(request).boxed()))
            .await;
    }

    /// Waits until a browser has used the API.
    pub async fn opened(&self) {
        self.opened.notified().await;
    }

    async fn answer(self: Arc<Self>, request: Request<Bytes>) -> Response<Bytes> {
        let file = FILES.iter().find(|(path, ..)| *path == request.uri().path());
        let json = |value: Value| ("application/json", Bytes::from(value.to_string()));
        let answer = match (self.guard.check_host(&request), file) {
            (Err(rejection), _) => Err(rejection),
            (Ok(()), Some((_, kind, text))) => Ok((*kind, Bytes::from_static(text.as_bytes()))),
            (Ok(()), None) => self.call(&request).await.map(stringify_tokens).map(json),
        };
        let status = answer.as_ref().map_or_else(|rejection| rejection.status, |_| StatusCode::OK);
        let (kind, body) = answer.unwrap_or_else(|rejection| json(self.offer_sign_in(rejection)));
        let mut response = Response::new(body);
        *response.status_mut() = status;
        for (name, value) in HEADERS.into_iter().chain([("content-type", kind)]) {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn call(&self, request: &Request<Bytes>) -> Result<Value, Rejection> {
        let missing = || Rejection {
            status: StatusCode::NOT_FOUND,
            reason: "NOT_FOUND",
            message: format!("there is no {} {}", request.method(), request.uri().path()),
        };
        let path = request.uri().path().strip_prefix("/api/").ok_or_else(missing)?;
        self.guard.check_call(request)?;
        let (has_key, is_read) = (self.guard.has_key(request), request.method() == Method::GET);
        let token = request.headers().get(header::AUTHORIZATION);
        let viewer = self.viewers.admit(has_key, token, is_read).await?;
        self.opened.notify_one();
        match (request.method(), path) {
            (&Method::GET, "health") => Ok(self.offer_sign_in(viewer.inspector.health().await)),
            (&Method::GET, "history") => {
                let query = history_query(request.uri().query().unwrap_or(""))?;
                Ok(json!(viewer.inspector.history(query).await?))
            }
            (&Method::POST, action @ ("revoke" | "force-release")) => {
                let bad = |why| BadField::new("body", why, "a resource, a token and a reason");
                let asked =
                    serde_json::from_slice(request.body()).map_err(|it| bad(it.to_string()));
                let Intervention { resource, token, reason } = asked?;
                let token = FencingToken::from_wire(parse_number("token", &token)?)?;
                match action {
                    "revoke" => _ = viewer.admin.revoke(&resource, token, &reason).await?,
                    _ => _ = viewer.admin.force_release(&resource, token, &reason, false).await?,
                }
                Ok(json!({}))
            }
            _ => Err(missing()),
        }
    }

    /// Adds to a response whether a viewer can sign in with a bearer token.
    fn offer_sign_in(&self, answer: impl Serialize) -> Value {
        let mut answer = json!(answer);
        answer["accepts_token"] = self.viewers.accepts_token().into();
        answer
    }
}

fn parse_number(field: &'static str, text: &str) -> Result<u64, BadField> {
    text.parse().map_err(|_| BadField::new(field, format!("{text:?}"), "a whole number"))
}

fn history_query(text: &str) -> Result<HistoryQuery, BadField> {
    let limit = HistoryQuery::LIMIT_MAX;
    let mut query =
        HistoryQuery { limit, skip_workers: true, with_totals: true, ..HistoryQuery::default() };
    for (name, value) in text.split('&').filter_map(|pair| pair.split_once('=')) {
        let value = value.replace('+', " ");
        let value = percent_encoding::percent_decode_str(&value).decode_utf8();
        let value = value.map_err(|_| BadField::new("query", "other bytes", "UTF-8"))?;
        match name {
            "prefix" | "resource" => (query.prefix, query.exact) = (value.into(), name != "prefix"),
            "from" => query.from_ms = parse_number("from", &value)?,
            "to" => query.to_ms = parse_number("to", &value)?,
            "queued" => query.only_queued = parse_number("queued", &value)? > 0,
            _ => return Err(BadField::new("query", name, "prefix, resource, from, to and queued")),
        }
    }
    Ok(query)
}

/// Writes tokens as strings, because JavaScript rounds numbers above 2^53.
fn stringify_tokens(mut answer: Value) -> Value {
    let lists = answer.as_object_mut().into_iter().flatten().filter_map(|it| it.1.as_array_mut());
    let fields = lists.flatten().filter_map(Value::as_object_mut).flatten();
    for (_, token) in fields.filter(|(name, _)| ["token", "mark"].contains(&name.as_str())) {
        *token = token.to_string().into();
    }
    answer
}

#[test]
fn each_imported_module_is_served() {
    for (path, _, text) in FILES {
        for import in text.split(['"', '\'']).filter(|it| it.ends_with(".js")) {
            let is_served = FILES.iter().any(|file| file.0 == import.trim_start_matches('.'));
            assert!(is_served, "{path} imports {import}; add that module to FILES");
        }
    }
}
