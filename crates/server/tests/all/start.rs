//! Tests of a node's startup errors and fatal runtime errors.

use std::collections::BTreeSet;
use std::future::pending;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use crate::common::{Lease, any_port, init, open_watch, reason, with_retries};
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::admin::v1::{InitRequest, NodeInfoRequest};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_clock::{Clock, MachineClock, Reading};
use leasehold_disk::MachineDisk;
use leasehold_raft::NodeFailure;
use leasehold_server::{Config, Listeners, Machine, ServeError, serve, serve_on, serve_with};
use tokio::net::TcpListener;
use tonic::transport::Endpoint;

async fn bind_free_port() -> (TcpListener, u16) {
    let listener = any_port();
    let port = listener.local_addr().expect("bound").port();
    (listener, port)
}

/// A config with two free ports, and listeners on these ports.
async fn node(data_dir: &Path) -> (Config, (TcpListener, TcpListener)) {
    let ((client, client_port), (peer, peer_port)) =
        (bind_free_port().await, bind_free_port().await);
    let text = format!(
        r#"
        cluster_name = "test"
        data_dir = {data_dir:?}
        client_listen = "127.0.0.1:{client_port}"
        peer_listen = "127.0.0.1:{peer_port}"
        timing = {{ heartbeat = "30ms", election_min = "90ms", election_max = "150ms" }}
        "#
    );
    (Config::parse(&text).expect("a valid config"), (client, peer))
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), future).await.expect("in time")
}

/// Opens the disk as soon as the stopped node's last task has released it.
async fn open_when_unlocked(data_dir: &Path) -> MachineDisk {
    let look = async {
        loop {
            match MachineDisk::open(data_dir) {
                Ok(disk) => return disk,
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    within(look).await
}

#[tokio::test]
async fn a_port_conflict_is_reported_with_its_config_key_before_any_disk_access() {
    let directory = tempfile::tempdir().expect("a directory");
    let data_dir = directory.path().join("data");
    for key in ["client_listen", "peer_listen"] {
        let (config, (client, peer)) = node(&data_dir).await;
        let (in_use, free) = match key {
            "client_listen" => (client, peer),
            _ => (peer, client),
        };
        drop(free);
        let error = within(serve(config, async {})).await.expect_err("in use");
        assert!(matches!(&error, ServeError::Listen(no) if no.key == key), "{error:?}");
        assert!(!data_dir.exists());
        drop(in_use);
    }
}

#[tokio::test]
async fn a_data_directory_is_private_and_locked_by_one_process() {
    use std::os::unix::fs::PermissionsExt;
    let directory = tempfile::tempdir().expect("a directory");
    let data_dir = directory.path().join("data");
    let (config, listeners) = node(&data_dir).await;
    within(serve_on(config, Listeners::tcp(listeners.0, listeners.1), async {}))
        .await
        .expect("a clean shutdown");
    let mode = std::fs::metadata(&data_dir).expect("made").permissions().mode();
    assert_eq!(mode & 0o777, 0o700);

    let _locked = open_when_unlocked(&data_dir).await;
    let (config, listeners) = node(&data_dir).await;
    let error = within(serve_on(config, Listeners::tcp(listeners.0, listeners.1), async {}))
        .await
        .expect_err("in use");
    assert!(error.to_string().contains("in use by another process"), "{error}");
}

/// A clock that panics after a given number of readings.
#[derive(Debug)]
struct PanickingClock(AtomicI64);

impl Clock for PanickingClock {
    fn read(&self) -> Reading {
        assert!(self.0.fetch_sub(1, Ordering::Relaxed) > 0, "the clock is broken");
        MachineClock.read()
    }

    fn wall_clock_ms(&self) -> u64 {
        0
    }
}

#[tokio::test]
async fn a_failed_core_task_stops_the_node_and_is_identified_in_the_error() {
    let mut died = BTreeSet::new();
    // Startup reads the clock four times, and NodeInfo and Init read it once each.
    for readings in 6..12 {
        let directory = tempfile::tempdir().expect("a directory");
        let (config, (client, peer)) = node(&directory.path().join("data")).await;
        let clock = Arc::new(PanickingClock(AtomicI64::new(readings)));
        let machine = Machine { clock, ..Machine::open(&config).expect("an empty disk") };
        let address = format!("http://{}", config.client_listen);
        let channel = Endpoint::from_shared(address).expect("an address").connect_lazy();
        let initialisation = async {
            init(vec![channel]).await;
            pending::<()>().await;
        };
        let served = serve_with(config, machine, Listeners::tcp(client, peer), pending());
        let error = tokio::select! {
            ended = within(served) => ended.expect_err("it cannot go on"),
            () = initialisation => unreachable!("it waits forever"),
        };
        let (ServeError::Failed(NodeFailure::Task(failure)) | ServeError::Task(failure)) = &error
        else {
            panic!("{error:?}")
        };
        died.insert(failure.task);
    }
    // openraft's task applies the entries, and the proposer timestamps them.
    assert!(died.contains("consensus") && died.contains("proposer"), "{died:?}");
}

#[tokio::test]
async fn a_new_member_reports_an_open_port_hides_its_disk_key_and_refuses_older_revisions() {
    let directory = tempfile::tempdir().unwrap();
    let (mut config, (client, peer)) = node(directory.path()).await;
    config.peer_listen.set_ip([10, 0, 0, 7].into());
    let address = format!("http://{}", config.client_listen);
    let channel = Endpoint::from_shared(address).unwrap().connect_lazy();
    tokio::spawn(serve_on(config, Listeners::tcp(client, peer), pending()));
    let admin = || AdminServiceClient::new(channel.clone());
    let info = async || with_retries(async || admin().node_info(NodeInfoRequest {}).await).await;
    let (before, mut client) = (info().await.node.unwrap(), Lease::new(channel.clone()));
    let status = ClusterServiceClient::new(channel.clone()).status(pb::StatusRequest {}).await;
    assert!(status.unwrap().into_inner().accepts_plain_text);
    assert_eq!(reason(&client.session(tokio_stream::empty()).await.unwrap_err()), "NO_LEADER");

    // The first token, and so the first revision, comes from the clock.
    let request =
        InitRequest { members: vec![before.clone()], skip_wait: true, ..Default::default() };
    with_retries(async || admin().init(request.clone()).await).await;
    let old = pb::WatchRequest { after_revision: Some(1), ..Default::default() };
    assert_eq!(reason(&open_watch(&mut client, old).await.unwrap_err()), "REVISION_NOT_RETAINED");
    assert_ne!(info().await.node.unwrap().disk_id[8..], before.disk_id[8..]);
}

#[tokio::test]
async fn a_node_that_has_just_started_is_initialised_only_with_a_grace_period_for_its_wait() {
    let directory = tempfile::tempdir().unwrap();
    let (config, (client, peer)) = node(directory.path()).await;
    let address = format!("http://{}", config.client_listen);
    let channel = Endpoint::from_shared(address).unwrap().connect_lazy();
    tokio::spawn(serve_on(config, Listeners::tcp(client, peer), pending()));
    let admin = || AdminServiceClient::new(channel.clone());
    let info = with_retries(async || admin().node_info(NodeInfoRequest {}).await).await;
    let early = InitRequest { members: Vec::from_iter(info.node), ..Default::default() };
    assert_eq!(reason(&admin().init(early.clone()).await.unwrap_err()), "CANNOT_JOIN");
    admin().init(InitRequest { grace_period: info.init_wait, ..early }).await.unwrap();
}
