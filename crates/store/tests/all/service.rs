//! Tests of the unary calls of a store, over loopback.

use crate::support::*;
use leasehold_api::pb::admin::v1::HistoryRequest;
use leasehold_api::pb::admin::v1::diagnostics_service_client::DiagnosticsServiceClient;
use leasehold_api::pb::store::v1 as pb;
use leasehold_store::Config;
use tonic::{Code, Status};

#[tokio::test]
async fn a_read_returns_the_written_value_with_its_version_and_token() {
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    let request = write("r", 7, 1, [put("k", "v"), append("log", "line")]);
    let written = store.client.write(request).await.expect("accepted").into_inner();
    assert_eq!(written.mark, Some(pb::Mark { token: 7, sequence: 1 }));
    assert_eq!(written.revision, 1);
    let read = store.client.get(get("r", "k")).await.expect("answers").into_inner();
    let entry = pb::Entry { key: "k".into(), value: "v".into(), version: 1, token: 7 };
    assert_eq!((read.entry, read.mark), (Some(entry), written.mark));
    let gone = store.client.write(write("r", 7, 2, [delete("k")])).await.expect("accepted");
    assert_eq!(gone.into_inner().revision, 2);
    let read = store.client.get(get("r", "k")).await.expect("answers").into_inner();
    assert_eq!((read.entry, read.mark), (None, Some(pb::Mark { token: 7, sequence: 2 })));
    let unknown = store.client.get(get("unknown", "k")).await.expect("answers").into_inner();
    assert_eq!(unknown.mark, Some(pb::Mark::default()));
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn every_refusal_is_a_grpc_status_with_a_reason_and_metadata() {
    let dir = temporary();
    let mut store = start(Config { resources_max: 1, ..config(&dir) }).await;
    let home = |request| pb::WriteRequest { cluster_id: "home".into(), ..request };
    store.client.write(home(write("r", 7, 2, [put("k", "v")]))).await.expect("accepted");
    let refused = async |request: pb::WriteRequest| {
        store.client.clone().write(request).await.expect_err("is refused")
    };

    let status = refused(write("r", 6, 9, [])).await;
    assert_refused(&status, Code::FailedPrecondition, "STALE_TOKEN");
    assert_eq!(failure(&status).metadata["mark_token"], "7");
    assert_eq!(failure(&status).metadata["mark_sequence"], "2");
    let status = refused(write("r", 7, 1, [])).await;
    assert_refused(&status, Code::FailedPrecondition, "STALE_SEQUENCE");
    let away = pb::WriteRequest { cluster_id: "away".into(), ..write("r", 7, 3, []) };
    let status = refused(away).await;
    assert_refused(&status, Code::FailedPrecondition, "WRONG_CLUSTER");
    assert_eq!(failure(&status).metadata["cluster_id"], "home");
    let status = refused(write("another", 7, 1, [])).await;
    assert_refused(&status, Code::ResourceExhausted, "TOO_MANY_RESOURCES");
    let limit_in = |status: &Status| {
        let metadata = failure(status).metadata;
        assert!(status.message().contains(&metadata["name"]), "{status}");
        ["name", "limit", "per_caller"].map(|value| metadata[value].clone())
    };
    assert_eq!(limit_in(&status), ["resources_max", "1", "false"]);

    let compare = pb::Mutation { expected_version: Some(5), ..put("k", "w") };
    let status = refused(write("r", 7, 3, [compare])).await;
    assert_refused(&status, Code::Aborted, "VERSION_MISMATCH");
    let metadata = failure(&status).metadata;
    let actual = ["mutation", "key", "expected_version", "actual_version"].map(|k| &*metadata[k]);
    assert_eq!(actual, ["0", "k", "5", "1"]);
    let full = put("full", vec![0; 1 << 20]);
    let status = refused(write("r", 7, 4, [full, append("full", "x")])).await;
    assert_refused(&status, Code::ResourceExhausted, "VALUE_TOO_LARGE");
    assert_eq!(limit_in(&status), ["value_bytes_max", "1048576", "true"]);

    let stale = pb::GetRequest { token: Some(6), ..get("r", "k") };
    let status = store.client.get(stale).await.expect_err("is refused");
    assert_refused(&status, Code::FailedPrecondition, "STALE_TOKEN");
    let stale = pb::ListRequest { token: Some(6), ..list("r") };
    let status = store.client.list(stale).await.expect_err("is refused");
    assert_refused(&status, Code::FailedPrecondition, "STALE_TOKEN");
    let status = store.client.status(pb::StatusRequest::default()).await.expect("answers");
    assert_eq!(status.get_ref().stale_refused, 4, "two writes, two reads");
    store.stop().await.expect("stops");

    let floor = leasehold_fence::Floor::new(100);
    let mut store = start(Config { floor, ..config(&dir) }).await;
    let status = store.client.write(write("r", 99, 1, [])).await.expect_err("is refused");
    assert_refused(&status, Code::FailedPrecondition, "BELOW_FLOOR");
    assert_eq!(failure(&status).metadata["floor"], "100");
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn the_longest_fully_escaped_key_fits_in_a_refusal() {
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    // Each of these characters expands to eight characters when escaped.
    let key = "\u{e000}".repeat(341);
    let compare = pb::Mutation { expected_version: Some(5), ..put(&key, "v") };
    let status = store.client.write(write("r", 1, 1, [compare])).await.expect_err("is refused");
    assert_refused(&status, Code::Aborted, "VERSION_MISMATCH");
    assert_eq!(failure(&status).metadata["key"], key);
    store.stop().await.expect("stops");
}

fn bad_writes() -> Vec<(&'static str, pb::WriteRequest)> {
    let good = || write("r", 9, 9, [put("k", "late")]);
    let with = |mutation: pb::Mutation| write("r", 9, 9, [put("k", "late"), mutation]);
    let named = |resource: &str| pb::WriteRequest { resource: resource.to_owned(), ..good() };
    let many = vec![delete("k"); 1_001];
    let long = vec![put("k", vec![0; 1 << 20]); 3];
    vec![
        ("resource", named("")),
        ("resource", named(&"r".repeat(257))),
        ("resource", named("r\n")),
        ("token", pb::WriteRequest { token: 0, ..good() }),
        ("cluster_id", pb::WriteRequest { cluster_id: "c".repeat(257), ..good() }),
        ("mutations", pb::WriteRequest { mutations: many, ..good() }),
        ("mutations", pb::WriteRequest { mutations: long, ..good() }),
        ("mutations[1].operation", with(pb::Mutation::default())),
        ("mutations[1].key", with(put("", "v"))),
        ("mutations[1].key", with(delete(&"k".repeat(1_025)))),
        ("mutations[1].key", with(append("k\0", "v"))),
        ("mutations[1].value", with(put("k", vec![0; (1 << 20) + 1]))),
    ]
}

fn bad_gets() -> Vec<(&'static str, pb::GetRequest)> {
    vec![
        ("resource", get("", "k")),
        ("key", get("r", "")),
        ("key", get("r", "\u{7f}")),
        ("token", pb::GetRequest { token: Some(0), ..get("r", "k") }),
        ("cluster_id", pb::GetRequest { cluster_id: "c".repeat(257), ..get("r", "k") }),
    ]
}

fn bad_lists() -> Vec<(&'static str, pb::ListRequest)> {
    vec![
        ("resource", list(&"r".repeat(257))),
        ("prefix", pb::ListRequest { prefix: "p".repeat(1_025), ..list("r") }),
        ("page_size", pb::ListRequest { page_size: 10_001, ..list("r") }),
        ("page_token", pb::ListRequest { page_token: "\n".into(), ..list("r") }),
        ("token", pb::ListRequest { token: Some(0), ..list("r") }),
        ("cluster_id", pb::ListRequest { cluster_id: "c".repeat(257), ..list("r") }),
    ]
}

fn assert_invalid_field(status: &Status, field: &str) {
    assert_refused(status, Code::InvalidArgument, "BAD_FIELD");
    let metadata = failure(status).metadata;
    assert_eq!(metadata["field"], field);
    assert!(!metadata["got"].is_empty() && !metadata["allowed"].is_empty(), "{metadata:?}");
}

#[tokio::test]
async fn every_invalid_request_field_is_reported_without_side_effects() {
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    store.client.write(write("r", 7, 1, [put("k", "v")])).await.expect("accepted");
    let status = |mut client: Client| async move {
        let status = client.status(pb::StatusRequest::default()).await.expect("answers");
        // The counter follows the first write in the background.
        pb::StatusResponse { counter_id: 0, counter_count: 0, ..status.into_inner() }
    };
    let before = status(store.client.clone()).await;
    for (field, request) in bad_writes() {
        let status = store.client.write(request).await.expect_err(field);
        assert_invalid_field(&status, field);
    }
    for (field, request) in bad_gets() {
        let status = store.client.get(request).await.expect_err(field);
        assert_invalid_field(&status, field);
    }
    for (field, request) in bad_lists() {
        let status = store.client.list(request).await.expect_err(field);
        assert_invalid_field(&status, field);
    }
    let huge = write("r", 9, 9, [put("k", vec![0; 5 << 20])]);
    let too_long = store.client.write(huge).await.expect_err("is longer than any message");
    assert_eq!(too_long.code(), Code::OutOfRange, "{too_long:?}");
    assert!(too_long.message().contains("`message_bytes_max`"), "{too_long:?}");
    assert_eq!(status(store.client.clone()).await, before);
    let last = write("r", u64::MAX, u64::MAX, [put("k", "w")]);
    store.client.write(last).await.expect("the largest numbers are allowed");
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn pagination_returns_all_pages() {
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    let keys: Vec<String> = (0..250).map(|number| format!("k{number:03}")).collect();
    let mutations = keys.iter().map(|key| put(key, "v")).collect();
    let all = pb::WriteRequest { mutations, ..write("r", 7, 1, []) };
    store.client.write(all).await.expect("accepted");
    let (mut found, mut page_token, mut pages) = (Vec::new(), String::new(), 0);
    loop {
        let ask = pb::ListRequest { page_token, token: Some(8), ..list("r") };
        let page = store.client.list(ask).await.expect("answers").into_inner();
        assert_eq!(page.mark, Some(pb::Mark { token: 8, sequence: 0 }));
        found.extend(page.entries.into_iter().map(|entry| entry.key));
        (page_token, pages) = (page.next_page_token, pages + 1);
        if page_token.is_empty() {
            break;
        }
    }
    assert_eq!((found, pages), (keys, 3));
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn the_history_has_each_stale_request_and_shows_its_principal_only_to_an_operator() {
    let dir = temporary();
    let access = dir.path().join("access.toml");
    let rules = "rule = [
        { principals = ['anonymous'], may = ['admin', 'read', 'write'], resources = [''] },
        { principals = ['anonymous'], may = ['inspect'], resources = ['r', 'rs'] },
        { principals = ['anonymous'], may = ['force'], resources = ['r'] },
    ]";
    std::fs::write(&access, rules).unwrap();
    let (access, floor) = (Some(access), leasehold_fence::Floor::new(5));
    let mut store =
        start(Config { access, floor, resources_per_client_max: 2, ..config(&dir) }).await;
    let client = &mut store.client;
    for name in ["r#0", "rs"] {
        client.write(write(name, 7, 2, [])).await.unwrap();
        for token in [7, 6, 4] {
            client.write(write(name, token, 1, [])).await.unwrap_err();
        }
        let late = pb::WriteStreamRequest { attempt: 1, write: Some(write(name, 6, 1, [])) };
        let answers = client.write_stream(tokio_stream::once(late)).await.unwrap();
        answers.into_inner().message().await.unwrap();
        client.get(pb::GetRequest { token: Some(6), ..get(name, "k") }).await.unwrap_err();
        client.list(pb::ListRequest { token: Some(6), ..list(name) }).await.unwrap_err();
    }
    let third = client.write(write("t", 7, 1, [])).await.unwrap_err();
    assert_eq!(failure(&third).metadata["name"], "resources_per_client_max");
    let mut diagnostics = DiagnosticsServiceClient::connect(store.address.clone()).await.unwrap();
    for (prefix, principal) in [("r".into(), "anonymous"), ("rs".into(), "")] {
        // `to_ms` is ignored, because a write is refused only after its lease has ended.
        let request = HistoryRequest {
            prefix,
            exact: true,
            from_ms: 1,
            to_ms: 2,
            limit: 9,
            ..Default::default()
        };
        let refusals = diagnostics.history(request).await.unwrap().into_inner().refusals;
        let found = refusals.iter().map(|it| (it.token, it.mark, it.is_write, it.count));
        assert_eq!(Vec::from_iter(found), [(6, 7, true, 2), (4, 5, true, 1), (6, 7, false, 2)]);
        assert!(refusals.iter().all(|it| it.principal == principal), "{refusals:?}");
    }
}
