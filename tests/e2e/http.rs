//! HTTP/JSON on the client ports. The requests are raw HTTP/1.1, as the simplest client sends
//! them. `tests/system/test_guides.py` tries curl, `buf curl` and Node.

use std::io::{Seek, Write};
use std::process::Command;

use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_client::{Connector, TcpConnector};
use leasehold_net::ByteStream;
use prost::Message;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::harness::timing::{eventually, stable_cluster, stable_cluster_with};
use crate::harness::{Options, TIMEOUT, wait_for, wire};
use crate::security::SecurityFiles;

const LEASE: &str = "/leasehold.lease.v1.LeaseService";
const STORE: &str = "/leasehold.store.v1.StoreService";
const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
const JSON: &str = "content-type: application/json\r\n";
const STREAM: &str = "content-type: application/connect+json\r\n";

struct HttpConnection(BufReader<Box<dyn ByteStream>>);

impl HttpConnection {
    async fn connect(address: &str) -> Self {
        Self::with(&TcpConnector, address).await
    }

    async fn with(connector: &impl Connector, address: &str) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        Self(BufReader::new(connector.open(&endpoint).await.unwrap()))
    }

    async fn write(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.write_all(bytes.as_ref()).await.unwrap();
        self.0.flush().await.unwrap();
    }

    async fn send(&mut self, path: &str, headers: &str, body: impl AsRef<[u8]>) {
        let (body, length) = (body.as_ref(), body.as_ref().len());
        let head = format!("POST {path} HTTP/1.1\r\n{headers}content-length: {length}\r\n\r\n");
        self.write([head.as_bytes(), body].concat()).await;
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        timeout(TIMEOUT, self.0.read_line(&mut line)).await.unwrap().unwrap();
        assert!(!line.is_empty(), "the connection was closed");
        line.trim_end().to_owned()
    }

    async fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes).await.unwrap();
        bytes
    }

    /// The status and the body. The body of a stream is left for [`Self::envelope`].
    async fn raw_response(&mut self) -> (u16, Vec<u8>) {
        let (status, mut length) = (self.line().await[9..12].parse().unwrap(), 0);
        while let Some((name, value)) = self.line().await.split_once(": ") {
            assert!(!name.starts_with("access-control"), "unexpected CORS header");
            if name == "content-length" {
                length = value.parse().unwrap();
            }
        }
        (status, self.bytes(length).await)
    }

    async fn response(&mut self) -> (u16, Value) {
        let (status, body) = self.raw_response().await;
        (status, serde_json::from_slice(&body).unwrap())
    }

    async fn call(&mut self, path: &str, body: Value) -> (u16, Value) {
        self.send(path, JSON, body.to_string()).await;
        self.response().await
    }

    async fn lease(&mut self, method: &str, body: Value) -> Value {
        let (status, response) = self.call(&format!("{LEASE}/{method}"), body).await;
        assert_eq!(status, 200, "{response}");
        response
    }

    /// The flags and the message of the next envelope, which is one chunk.
    async fn envelope(&mut self) -> (u8, Value) {
        let length = usize::from_str_radix(&self.line().await, 16).unwrap();
        let chunk = self.bytes(length + 2).await;
        assert_eq!(chunk[1..5], (length as u32 - 5).to_be_bytes());
        (chunk[0], serde_json::from_slice(&chunk[5..]).unwrap())
    }

    async fn wait_until_closed(&mut self) {
        drop(timeout(TIMEOUT, self.0.read_to_end(&mut Vec::new())).await.expect("it is closed"));
    }
}

fn acquire(resource: &str) -> Value {
    let id = BASE64_STANDARD.encode(wire::request_id());
    json!({ "resource": resource, "requestId": id, "ttl": "3600s" })
}

fn waiting(resource: &str, ttl: &str) -> String {
    let mut request = acquire(resource);
    (request["wait"], request["ttl"]) = (json!("3600s"), json!(ttl));
    request.to_string()
}

fn envelope(message: &str) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message.as_bytes()].concat()
}

fn gzip(data: impl AsRef<[u8]>) -> Vec<u8> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(data.as_ref()).and_then(|()| file.rewind()).unwrap();
    Command::new("gzip").stdin(file).output().unwrap().stdout
}

fn compressed_envelope(message: &[u8]) -> Vec<u8> {
    [&[1][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

async fn wait_for_queue_length(http: &mut HttpConnection, resource: &str, length: Value) {
    let get = json!({ "resource": resource });
    let has_length = async || {
        (http.lease("Get", get.clone()).await["state"]["queueLength"] == length).then_some(())
    };
    eventually("the queue", has_length).await;
}

#[tokio::test]
async fn every_method_returns_a_valid_example_for_a_misspelled_request() {
    let cluster = stable_cluster(1).await;
    let (id, mut token) = (BASE64_STANDARD.encode(wire::request_id()), String::new());
    let mut methods = Vec::new();
    for address in [cluster.address(0), cluster.store_address()] {
        let (status, unknown) = HttpConnection::connect(address).await.call("/", json!({})).await;
        assert_eq!(status, 404);
        let paths = unknown["message"].as_str().unwrap().split_once("POST to ").unwrap().1;
        methods.extend(paths.split(", ").map(|path| (address, path.to_owned())));
    }
    assert_eq!(methods.len(), 15);
    // The examples of the store need a live lease.
    let ends_it =
        |path: &str| ["/Release", "/Cancel", "/Batch"].iter().any(|it| path.ends_with(it));
    methods.sort_by_key(|(_, path)| ends_it(path));
    for (address, path) in &methods {
        let mut http = HttpConnection::connect(address).await;
        let (status, error) = http.call(path, json!({ "lockdelay": "1s" })).await;
        let example =
            error["example"].to_string().replace("$(printf done | openssl base64 -A)", "eA==");
        let example = example.replace("$(openssl rand -base64 16)", &id);
        let example = example.replace("$REQUEST_ID", &id).replace("$TOKEN", &token);
        if path.ends_with("Watch") {
            assert_eq!(status, 415);
            let mut watch = HttpConnection::connect(address).await;
            watch.send(path, STREAM, envelope(&example)).await;
            assert_eq!((watch.raw_response().await.0, watch.envelope().await.0), (200, 0));
        } else {
            assert_eq!((status, &error["reason"]), (400, &json!("BAD_FIELD")), "{path}");
            assert!(error["message"].as_str().unwrap().contains("'lockdelay'"), "{error}");
            let (status, response) = http.call(path, example.parse().unwrap()).await;
            assert_eq!(status, 200, "{path}: {example}: {response}");
            token.extend(response["lease"]["token"].as_str());
        }
    }
}

#[tokio::test]
async fn an_invalid_request_gets_a_descriptive_error_and_has_no_effect() {
    let cluster = stable_cluster(1).await;
    let (path, good) = (format!("{LEASE}/Acquire"), acquire("a").to_string());
    let with = |field: &str, value: Value| {
        let mut request = acquire("a");
        request[field] = value;
        request.to_string()
    };
    let header = |line: &str| format!("{JSON}{line}\r\n");
    let uuid = json!("123e4567-e89b-12d3-a456-426614174000");
    let many = format!(r#"{{"resource":[{}]}}"#, vec!["{}"; 20_000].join(","));
    let cases = [
        (&*path, JSON.into(), with("ttl", json!("2m")), 400, r#""ttl":"2m""#),
        (&path, JSON.into(), with("ttl", json!(30)), 400, "'90s'"),
        (&path, JSON.into(), with("ttl", Value::Null), 400, "ttl: "),
        (&path, JSON.into(), with("requestId", uuid), 400, "16 random bytes"),
        (&path, JSON.into(), with("kind", json!("shared")), 400, "LEASE_KIND_SHARED"),
        (&path, JSON.into(), with("request_id", json!("")), 400, "twice"),
        (&path, JSON.into(), with("slots", json!(1e19)), 400, "precision"),
        (&path, JSON.into(), format!("{good}{good}"), 400, "trailing"),
        (&path, JSON.into(), String::new(), 400, "EOF"),
        (&path, JSON.into(), "[".repeat(10_000), 400, "recursion"),
        (&path, JSON.into(), many, 400, "json_values_max"),
        (&path, "content-type: text/plain\r\n".into(), good.clone(), 415, "application/json"),
        (&path, "content-type: application/grpc\r\n".into(), good.clone(), 415, "application/json"),
        (&path, String::new(), good.clone(), 415, "application/json"),
        (&path, header("origin: http://localhost"), good.clone(), 403, "web pages"),
        (&path, header("content-encoding: gzip"), good.clone(), 400, "invalid gzip data"),
        (&path, header("connect-timeout-ms: 5s"), good.clone(), 400, "digits"),
        (&format!("{path}?wait=5s"), JSON.into(), good.clone(), 400, "body"),
        (&format!("{LEASE}/Session"), JSON.into(), "{}".into(), 404, &path),
        (&format!("{STORE}/Write"), JSON.into(), "{}".into(), 404, &path),
        ("/leasehold.admin.v1.AdminService/NodeInfo", JSON.into(), "{}".into(), 404, &path),
        (REFLECTION, JSON.into(), "{}".into(), 404, &path),
    ];
    let mut http = HttpConnection::connect(cluster.address(0)).await;
    for (path, headers, body, status, words) in cases {
        http.send(path, &headers, &body).await;
        let (got, error) = http.response().await;
        let says_why = error["message"].as_str().unwrap().contains(words);
        assert!(got == status && says_why, "{path} {headers} {body:.99}: {got} {error}");
        assert_eq!(error["example"]["requestId"], "$(openssl rand -base64 16)");
    }
    http.write(format!("OPTIONS {path} HTTP/1.1\r\norigin: http://a.example\r\n\r\n")).await;
    assert_eq!(http.response().await.0, 405);
    assert_eq!(http.lease("List", json!({})).await["resources"], Value::Null);
    // Many clients read no response before they have sent everything.
    http.send(&path, JSON, vec![b' '; 12 << 20]).await;
    let mut response = String::new();
    http.0.read_to_string(&mut response).await.unwrap();
    assert!(
        response.contains("connection: close") && response.contains("message_bytes_max"),
        "{response}"
    );
}

#[tokio::test]
async fn every_ordinary_form_of_a_request_gets_the_same_response() {
    let cluster = stable_cluster(1).await;
    let mut http = HttpConnection::connect(cluster.address(0)).await;
    let token = http.lease("Acquire", acquire("zürich")).await["lease"]["token"].clone();
    let (path, get) = (format!("{LEASE}/Get"), r#"{"resource":"zürich"}"#);
    let from_windows = format!("\u{feff}{get}\r\n");
    let header = |line: &str| format!("{JSON}{line}\r\n");
    for (headers, body) in [
        ("Content-Type: Application/JSON; charset=UTF-8\r\n".into(), get.into()),
        (JSON.into(), from_windows.clone().into()),
        (header("content-encoding: Identity"), get.into()),
        (header("content-encoding:"), get.into()),
        (header("content-encoding: gzip"), gzip(get)),
        (header("Content-Encoding: GZIP"), gzip(from_windows)),
        (header("content-encoding: x-gzip"), gzip(get)),
        (header("accept-encoding: gzip, br, zstd"), get.into()),
        // Java's HttpClient offers this upgrade.
        (header("connection: Upgrade, HTTP2-Settings\r\nupgrade: h2c"), get.into()),
    ] {
        http.send(&path, &headers, body).await;
        let (status, got) = http.response().await;
        assert_eq!((status, &got["state"]["lease"]["token"]), (200, &token), "{headers}: {got}");
    }

    let doubled = http.call(&format!("/{path}"), get.parse().unwrap()).await.1;
    assert_eq!(doubled["state"]["lease"]["token"], token, "a base URL may end in a slash");

    let headers = "expect: 100-Continue\r\ntransfer-encoding: Chunked\r\ncontent-encoding: gzip";
    http.write(format!("POST {path} HTTP/1.1\r\n{}\r\n", header(headers))).await;
    assert_eq!(http.raw_response().await.0, 100);
    for chunk in gzip(get).chunks(9).chain([&[][..]]) {
        http.write([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat()).await;
    }
    assert_eq!(http.response().await.1["state"]["lease"]["token"], token);

    // An empty protobuf message may be compressed or not.
    let headers = "content-type: application/proto\r\ncontent-encoding: gzip\r\n";
    let mut store = HttpConnection::connect(cluster.store_address()).await;
    for body in [Vec::new(), gzip("")] {
        store.send(&format!("{STORE}/Status"), headers, body).await;
        assert_eq!(store.raw_response().await.0, 200);
    }

    let headers = format!("{STREAM}connect-content-encoding: gzip\r\n");
    for body in [envelope("{}"), compressed_envelope(&gzip("{}"))] {
        let mut watch = HttpConnection::connect(cluster.address(0)).await;
        watch.send(&format!("{LEASE}/Watch"), &headers, body).await;
        assert_eq!((watch.raw_response().await.0, watch.envelope().await.0), (200, 0));
    }
}

#[tokio::test]
async fn a_compressed_request_is_refused_if_it_expands_too_far_or_is_not_gzip() {
    let cluster = stable_cluster(1).await;
    // Compresses before it connects, because a server closes a new connection that stays silent.
    let (huge, small) = (gzip(format!("{{}}{}", " ".repeat(8 << 20))), gzip("{}"));
    for (address, service) in [(cluster.address(0), LEASE), (cluster.store_address(), STORE)] {
        let mut http = HttpConnection::connect(address).await;
        for (encoding, body, expected, code, words) in [
            ("gzip", huge.clone(), 400, "out_of_range", "message_bytes_max"),
            ("gzip", small[..15].to_vec(), 400, "invalid_argument", "invalid gzip data"),
            ("br", b"{}".to_vec(), 501, "unimplemented", "use gzip"),
        ] {
            let headers = format!("{JSON}content-encoding: {encoding}\r\n");
            http.send(&format!("{service}/List"), &headers, body).await;
            let (status, error) = http.response().await;
            assert_eq!((status, &error["code"]), (expected, &json!(code)), "{error}");
            assert!(error["message"].as_str().unwrap().contains(words), "{error}");
        }
    }
    let (mut watch, path) =
        (HttpConnection::connect(cluster.address(0)).await, format!("{LEASE}/Watch"));
    for (encoding, body, code) in [
        ("gzip", compressed_envelope(&huge), "out_of_range"),
        ("gzip", compressed_envelope(&small).repeat(2), "invalid_argument"),
        ("identity", compressed_envelope(&small), "invalid_argument"),
        ("zstd", compressed_envelope(&small), "unimplemented"),
    ] {
        watch.send(&path, &format!("{STREAM}connect-content-encoding: {encoding}\r\n"), body).await;
        let (status, end) = watch.raw_response().await;
        let error = &serde_json::from_slice::<Value>(&end[5..]).unwrap()["error"];
        assert_eq!((status, end[0], &error["code"]), (200, 2, &json!(code)), "{error}");
    }
    watch.send(&path, &format!("{STREAM}content-encoding: gzip\r\n"), gzip(envelope("{}"))).await;
    assert_eq!(watch.response().await.0, 415);
}

#[tokio::test]
async fn a_follower_returns_the_same_leases_and_errors_over_http_as_over_grpc() {
    let cluster = stable_cluster(3).await;
    let follower = (cluster.wait_for_leader().await + 1) % 3;
    let (mut http, path) =
        (HttpConnection::connect(cluster.address(follower)).await, format!("{LEASE}/Acquire"));
    let (request, rival) = (acquire("a"), wire::acquire("a", "rival", TIMEOUT));
    let granted = async || Some(http.call(&path, request.clone()).await).filter(|it| it.0 == 200);
    let granted = eventually("a grant", granted).await.1;

    let refusal = cluster.acquire(rival.clone()).await.unwrap_err();
    let refusal = leasehold_api::Failure::from_status(&refusal).unwrap();
    http.send(&path, "content-type: application/proto\r\n", rival.encode_to_vec()).await;
    let (status, error) = http.response().await;
    assert_eq!(
        (status, &error["code"], &error["reason"]),
        (409, &json!("aborted"), &json!("HELD"))
    );
    assert_eq!(error["metadata"]["token"], granted["lease"]["token"]);
    assert_eq!(error["metadata"].as_object().unwrap().len(), refusal.metadata.len());
    assert_eq!(error["details"][0]["type"], "google.rpc.ErrorInfo");
    let details = BASE64_STANDARD_NO_PAD.decode(error["details"][0]["value"].as_str().unwrap());
    assert!(details.unwrap().starts_with(b"\x0a\x04HELD"));

    let get = pb::GetRequest { resource: "a".into() }.encode_to_vec();
    http.send(&format!("{LEASE}/Get"), "content-type: application/proto\r\n", get).await;
    let state = pb::GetResponse::decode(&*http.raw_response().await.1).unwrap().state.unwrap();
    assert_eq!(granted["lease"]["token"], state.lease.unwrap().token.to_string());

    http.send(&path, &format!("{JSON}leasehold-cluster-id: other\r\n"), waiting("b", "9s")).await;
    assert_eq!(http.response().await.1["reason"], "OTHER_CLUSTER");
    http.send(&path, &format!("{JSON}connect-timeout-ms: 100\r\n"), waiting("a", "9s")).await;
    let (status, error) = http.response().await;
    assert_eq!((status, &error["code"]), (504, &json!("deadline_exceeded")));

    let renewed = http.lease("Renew", json!({ "requestIds": vec![&request["requestId"]; 5_000] }));
    assert_eq!(
        renewed.await["results"][4_999]["claim"]["lease"]["token"],
        granted["lease"]["token"]
    );
    let mut store = HttpConnection::connect(cluster.store_address()).await;
    let value = BASE64_STANDARD.encode(vec![b','; 1 << 20]);
    let put = json!([{ "put": { "key": "k", "value": value } }]);
    let write = |token| json!({ "resource": "a", "token": token, "mutations": put });
    let (path, token) = (format!("{STORE}/Write"), granted["lease"]["token"].clone());
    assert_eq!(store.call(&path, write(token)).await.0, 200);
    assert_eq!(store.call(&path, write(json!("6"))).await.1["reason"], "STALE_TOKEN");
    let read = store.call(&format!("{STORE}/Get"), json!({ "resource": "a", "key": "k" })).await;
    assert!(read.1["entry"]["value"] == value);
}

#[tokio::test]
async fn a_watch_streams_its_events_and_ends_with_its_error() {
    let mut cluster = stable_cluster(1).await;
    let (mut watch, path) =
        (HttpConnection::connect(cluster.address(0)).await, format!("{LEASE}/Watch"));
    for (body, reason) in [
        (b"{}".to_vec(), "BAD_FIELD"),
        (envelope(r#"{"afterRevision":"9000000000000000000"}"#), "REVISION_IN_FUTURE"),
    ] {
        watch.send(&path, STREAM, body).await;
        let (status, end) = watch.raw_response().await;
        let error = &serde_json::from_slice::<Value>(&end[5..]).unwrap()["error"];
        assert_eq!((status, end[0], &error["reason"]), (200, 2, &json!(reason)));
    }
    watch.send(&path, STREAM, envelope("{}")).await;
    assert_eq!((watch.raw_response().await.0, watch.envelope().await.0), (200, 0));
    let granted =
        HttpConnection::connect(cluster.address(0)).await.lease("Acquire", acquire("a")).await;
    let event = async || watch.envelope().await.1["events"].get(0).cloned();
    assert_eq!(eventually("an event", event).await["token"], granted["lease"]["token"]);
    assert!(cluster.terminate(0).success());
    let end = async || Some(watch.envelope().await).filter(|(flags, _)| *flags == 2);
    assert_eq!(eventually("the end", end).await.1["error"]["reason"], "SHUTTING_DOWN");
}

#[tokio::test]
async fn a_partial_request_times_out_but_idle_and_waiting_connections_stay_open() {
    let cluster = stable_cluster(1).await;
    let (address, path) = (cluster.address(0), format!("{LEASE}/Acquire"));
    let (mut idle, mut waiter, held) = (
        HttpConnection::connect(address).await,
        HttpConnection::connect(address).await,
        acquire("a"),
    );
    idle.lease("Acquire", held.clone()).await;
    waiter.send(&path, JSON, waiting("a", "60s")).await;
    let mut halves = Vec::new();
    let head = format!("POST {path} HTTP/1.1\r\n{JSON}");
    for half in [format!("{head}content-length: 9\r\n\r\n{{"), head] {
        for is_first in [true, false] {
            let mut http = HttpConnection::connect(address).await;
            if !is_first {
                http.lease("List", json!({})).await;
            }
            http.write(&half).await;
            halves.push(http);
        }
    }
    let mut on_peer_port =
        HttpConnection::connect(&cluster.nodes[0].peer_address.unwrap().to_string()).await;
    on_peer_port.send(&path, JSON, "{}").await;
    halves.push(on_peer_port);
    for half in &mut halves {
        half.wait_until_closed().await;
    }

    // A client that hangs up leaves the queue after its ttl, not after its wait.
    let mut gone = HttpConnection::connect(address).await;
    gone.send(&path, JSON, waiting("a", "5s")).await;
    wait_for_queue_length(&mut idle, "a", json!("2")).await;
    drop(gone);
    wait_for_queue_length(&mut idle, "a", json!("1")).await;
    idle.lease("Cancel", json!({ "requestId": held["requestId"] })).await;
    assert_eq!(waiter.response().await.0, 200);
}

#[tokio::test]
async fn the_connection_limit_also_evicts_connections_with_a_pipelined_request() {
    let node_config = "[limits]\nconnections_max = 16\n".to_owned();
    let cluster = stable_cluster_with(1, Options { node_config, ..Options::default() }).await;
    let (address, path) = (cluster.address(0), format!("{LEASE}/Watch"));
    let mut watches = Vec::new();
    for _ in 0..24 {
        let mut http = HttpConnection::connect(address).await;
        let head = format!("POST {path} HTTP/1.1\r\n{STREAM}content-length: 7\r\n\r\n");
        http.write([head.as_bytes(), &envelope("{}"), b"POST"].concat()).await;
        assert_eq!((http.raw_response().await.0, http.envelope().await.0), (200, 0));
        watches.push(http);
    }
    let closed = watches.iter_mut().map(|http| Box::pin(http.wait_until_closed()));
    futures_util::future::select_all(closed).await;
}

#[tokio::test]
async fn tls_permissions_limits_audit_and_metrics_also_apply_to_http() {
    let files = SecurityFiles::new();
    let mut options = files.options();
    options.node_config +=
        "[metrics]\nlisten = '127.0.0.1:0'\n[limits]\nrequests_per_second_per_client_max = 5\n";
    options.store_config += "[metrics]\nlisten = '127.0.0.1:0'\n";
    let cluster = stable_cluster_with(1, options).await;
    let (address, path) = (cluster.address(0), format!("{LEASE}/Acquire"));
    let mut bob = HttpConnection::with(&files.connector("bob"), address).await;
    let lease = &bob.lease("Acquire", acquire("jobs/a")).await["lease"];
    let (status, error) = bob.call(&path, acquire("other/a")).await;
    assert_eq!((status, &error["metadata"]["principal"]), (403, &json!("cn:bob")), "{error}");
    wait_for("the audit", || cluster.log(0).contains("cn:bob has no permission").then_some(()));

    let mut ann = HttpConnection::with(&files.connector("ann"), cluster.store_address()).await;
    let status = ann.call(&format!("{STORE}/Status"), json!({})).await;
    let id = &bob.call("/leasehold.lease.v1.ClusterService/Status", json!({})).await.1["clusterId"];
    let mut write = json!({ "resource": "jobs/a", "token": lease["token"], "clusterId": id });
    assert_eq!(ann.call(&format!("{STORE}/Write"), write.clone()).await.1["reason"], "BAD_PROOF");
    write["proof"] = lease["proof"].clone();
    assert_eq!((status.0, ann.call(&format!("{STORE}/Write"), write).await.0), (200, 200));

    let mut plain = HttpConnection::connect(address).await;
    plain.send(&path, &format!("{JSON}authorization: Bearer x\r\n"), "{}").await;
    let (status, error) = plain.response().await;
    assert_eq!((status, &error["reason"]), (401, &json!("NOT_AUTHENTICATED")));
    assert_eq!(bob.call(&path, json!({ "misspelled": 1 })).await.0, 400);
    let get = json!({ "resource": "jobs/a" });
    let limited = async || {
        Some(bob.call(&format!("{LEASE}/Get"), get.clone()).await).filter(|it| it.0 == 429)
    };
    let error = eventually("the limit", limited).await.1;
    assert!(error["retryAfter"].as_str().unwrap().ends_with('s'), "{error}");

    let metrics = crate::operators::metrics::scrape(&cluster);
    let count = |series: &str| *metrics.get(series).unwrap_or_else(|| panic!("no {series}"));
    assert_eq!(count("requests_total{method=Acquire,outcome=ok}"), 1.0);
    assert_eq!(count("requests_total{method=Acquire,outcome=refused}"), 3.0);
    assert_eq!(count("requests_total{method=Write,outcome=ok}"), 1.0);
    assert!(count("limit_reached_total{limit=requests_per_second_per_client_max}") >= 1.0);
}
