//! Tests of start, stop, health checks and reflection.

use crate::support::*;
use leasehold_api::pb::store::v1 as pb;
use leasehold_store::{Config, ServeError, Server};
use leasehold_types::{ClusterId, with_causes};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::transport::Channel;

#[tokio::test]
async fn store_state_survives_a_restart() {
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    let request = write("r", 7, 1, [append("log", "once")]);
    let first = store.client.write(request.clone()).await.expect("accepted").into_inner();
    let status =
        store.client.status(pb::StatusRequest::default()).await.expect("answers").into_inner();
    let pb::StatusResponse { database_id, counter_id, .. } = status;
    store.stop().await.expect("stops");
    let mut store = start(config(&dir)).await;
    let again = store.client.write(request).await.expect("is remembered").into_inner();
    assert_eq!(again, first);
    let log = store.client.get(get("r", "log")).await.expect("answers").into_inner().entry;
    assert_eq!(log.map(|entry| entry.value), Some("once".into()));
    let status =
        store.client.status(pb::StatusRequest::default()).await.expect("answers").into_inner();
    let expected = pb::StatusResponse {
        version: env!("CARGO_PKG_VERSION").into(),
        cluster_id: "home".into(),
        floor: 1,
        revision: 1,
        resources: 1,
        keys: 1,
        highest_token: 7,
        database_id,
        counter_id,
        counter_count: status.counter_count,
        ..pb::StatusResponse::default()
    };
    assert_eq!(status, expected);
    assert!(status.counter_count > 0, "the store has covered its write before it stopped");
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn a_port_or_directory_in_use_is_reported_and_the_directory_is_unlocked() {
    let (dir, other) = (temporary(), temporary());
    let store = start(config(&dir)).await;
    let same_directory = Server::bind(config(&dir)).await.expect_err("is in use");
    assert!(matches!(same_directory, ServeError::Open(_)), "{same_directory}");
    let listen = store.address.trim_start_matches("http://").parse().expect("an address");
    let same_port = Server::bind(Config { listen, ..config(&other) }).await;
    let same_port = same_port.expect_err("is in use");
    assert!(
        same_port.to_string().starts_with("listen: cannot listen on 127.0.0.1:"),
        "{same_port}"
    );
    start(config(&other)).await.stop().await.expect("its directory is free");
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn a_config_that_conflicts_with_the_data_directory_is_refused() {
    let dir = temporary();
    let with = |id: &str| Config { cluster_id: ClusterId::new(id).ok(), ..config(&dir) };
    start(with("home")).await.stop().await.expect("stops");
    let error = Server::bind(with("away")).await.expect_err("contradicts the directory");
    assert!(error.is_bad_config() && with_causes(&error).contains("cluster_id"), "{error:?}");
}

#[tokio::test]
async fn an_unbound_store_serves_no_data_and_refuses_bind_requests_for_other_stores() {
    let dir = temporary();
    let cluster_id = ClusterId::new("home").ok();
    let mut store = start_unbound(Config { cluster_id, ..config(&dir) }).await;
    let mut admin = store.admin().await;
    let status = store.client.status(pb::StatusRequest::default()).await.expect("answers");
    let database_id = status.into_inner().database_id;
    let delayed = pb::AdoptRequest { database_id: !database_id, ..adopt("home") };
    for (refused, reason) in [
        (admin.adopt(adopt("away")).await.map(drop), "BAD_FIELD"),
        (admin.adopt(delayed).await.map(drop), "WRONG_DATABASE"),
        (store.client.get(get("r", "k")).await.map(drop), "UNBOUND"),
        (store.client.list(list("r")).await.map(drop), "UNBOUND"),
        (admin.backup(pb::BackupRequest {}).await.map(drop), "UNBOUND"),
    ] {
        assert_eq!(failure(&refused.expect_err(reason)).reason, reason);
    }
    admin.adopt(pb::AdoptRequest { database_id, ..adopt("home") }).await.expect("binds");
    store.client.get(get("r", "k")).await.expect("answers");
    admin.adopt(adopt("restored")).await.expect("a bound store can move to a new cluster");
}

#[tokio::test]
async fn the_store_stops_without_acknowledging_writes_if_its_file_is_deleted() {
    let slips: [fn(&std::path::Path) -> std::io::Result<()>; 3] = [
        |data| std::fs::remove_dir_all(data),
        |data| std::fs::rename(data, data.with_extension("old")),
        |data| {
            std::fs::copy(data.join("store.redb"), data.join("copy"))?;
            std::fs::rename(data.join("copy"), data.join("store.redb"))
        },
    ];
    for (slip, is_write) in slips.into_iter().flat_map(|slip| [(slip, true), (slip, false)]) {
        let dir = temporary();
        let mut store = start(config(&dir)).await;
        slip(&config(&dir).data_dir).expect("the files are there");
        let answer = match is_write {
            true => store.client.write(write("r", 7, 1, [])).await.map(drop),
            false => store.client.status(pb::StatusRequest::default()).await.map(drop),
        };
        assert_eq!(failure(&answer.expect_err("the file is gone")).reason, "STORAGE_FAILED");
        let error = store.served.await.expect("does not panic").expect_err("the file is gone");
        assert!(with_causes(&error).contains("mount the volume"), "{error:?}");
    }
}

#[tokio::test]
async fn reads_and_writes_for_another_database_are_refused() {
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    let client = &mut store.client;
    let status = client.status(pb::StatusRequest::default()).await.expect("answers");
    let database_id = !status.into_inner().database_id;
    for answer in [
        client.write(pb::WriteRequest { database_id, ..write("r", 9, 0, []) }).await.map(drop),
        client.get(pb::GetRequest { database_id, ..get("r", "k") }).await.map(drop),
        client.list(pb::ListRequest { database_id, ..list("r") }).await.map(drop),
    ] {
        assert_eq!(failure(&answer.expect_err("another database")).reason, "WRONG_DATABASE");
    }
}

#[tokio::test]
async fn every_call_with_a_wrong_cluster_id_header_is_refused() {
    fn request_for_cluster<T>(cluster: &str, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("leasehold-cluster-id", cluster.parse().expect("a header"));
        request
    }
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    let (mut admin, client) = (store.admin().await, &mut store.client);
    let named = pb::WriteRequest { cluster_id: "home".into(), ..write("r", 9, 0, []) };
    let reset = pb::ResetMarkRequest { resource: "r".into(), token: 1, ..Default::default() };
    let prune = pb::PruneRequest { floor: 9, ..Default::default() };
    for (answer, reason) in [
        (
            client.write(request_for_cluster("away", write("r", 9, 0, []))).await.map(drop),
            "WRONG_CLUSTER",
        ),
        (client.write(request_for_cluster("away", named)).await.map(drop), "BAD_FIELD"),
        (client.get(request_for_cluster("away", get("r", "k"))).await.map(drop), "WRONG_CLUSTER"),
        (client.list(request_for_cluster("away", list("r"))).await.map(drop), "WRONG_CLUSTER"),
        (
            client
                .status(request_for_cluster("away", pb::StatusRequest::default()))
                .await
                .map(drop),
            "WRONG_CLUSTER",
        ),
        (
            admin.backup(request_for_cluster("away", pb::BackupRequest {})).await.map(drop),
            "WRONG_CLUSTER",
        ),
        (admin.reset_mark(request_for_cluster("away", reset)).await.map(drop), "WRONG_CLUSTER"),
        (admin.prune(request_for_cluster("away", prune)).await.map(drop), "WRONG_CLUSTER"),
    ] {
        assert_eq!(failure(&answer.expect_err(reason)).reason, reason);
    }
    let streamed = pb::WriteStreamRequest { attempt: 1, write: Some(write("r", 9, 0, [])) };
    let answers =
        client.write_stream(request_for_cluster("away", tokio_stream::once(streamed))).await;
    let answer = answers.expect("opens").into_inner().message().await.expect("answers");
    assert!(format!("{answer:?}").contains("WRONG_CLUSTER"), "{answer:?}");
    client
        .write(request_for_cluster("home", write("r", 7, 0, [])))
        .await
        .expect("no token 9 was accepted");
}

#[tokio::test]
async fn grpc_health_and_reflection_are_enabled() {
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

    let dir = temporary();
    let store = start(config(&dir)).await;
    let endpoint = Channel::from_shared(store.address.clone()).expect("an address");
    let channel = endpoint.connect().await.expect("connects");
    let mut health = HealthClient::new(channel.clone());
    for service in ["", "leasehold.store.v1.StoreService"] {
        let ask = HealthCheckRequest { service: service.to_owned() };
        let answer = health.check(ask).await.expect("answers").into_inner();
        assert_eq!(answer.status, ServingStatus::Serving as i32, "{service:?}");
    }
    let mut reflection = ServerReflectionClient::new(channel);
    let ask = ServerReflectionRequest {
        message_request: Some(MessageRequest::ListServices(String::new())),
        ..ServerReflectionRequest::default()
    };
    let asked = reflection.server_reflection_info(tokio_stream::once(ask)).await;
    let answer =
        asked.expect("opens").into_inner().next().await.expect("answers").expect("is well");
    let Some(MessageResponse::ListServicesResponse(services)) = answer.message_response else {
        panic!("{answer:?}");
    };
    let names: Vec<_> = services.service.into_iter().map(|service| service.name).collect();
    assert!(names.iter().any(|name| name == "leasehold.store.v1.StoreService"), "{names:?}");
    drop((health, reflection));
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn a_connection_with_an_incomplete_http2_preface_is_closed() {
    let dir = temporary();
    let store = start(config(&dir)).await;
    let address = store.address.trim_start_matches("http://");
    let mut streams = Vec::new();
    for says in ["", "PRI * HTTP/2"] {
        let mut stream = TcpStream::connect(address).await.expect("connected");
        stream.write_all(says.as_bytes()).await.expect("sent");
        streams.push(stream);
    }
    for mut stream in streams {
        let mut heard = Vec::new();
        // The read fails if the server resets the connection. That is allowed.
        let _ = timeout(TIMEOUT, stream.read_to_end(&mut heard)).await.expect("closed in time");
    }
    store.stop().await.expect("stops");
}
