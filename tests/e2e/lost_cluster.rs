//! Tests that two clients never share a lease or a token after a cluster has lost its disks, or
//! after its disks went back.

use std::fs;

use leasehold_client::types::WatchRefusal;
use leasehold_client::{Client, ClientConfig, Error};

use crate::harness::timing::{eventually, status};
use crate::harness::wire::store_status;
use crate::harness::{Cluster, TIMEOUT};

fn client(endpoint: &str) -> Client {
    let endpoints = vec![endpoint.to_owned()];
    Client::new(ClientConfig { endpoints, request_timeout: TIMEOUT, ..Default::default() }).unwrap()
}

/// Runs `cluster init` for one node. Returns its exit code and its messages.
async fn init(cluster: &Cluster, node: usize, more: &[&str]) -> (Option<i32>, String) {
    let address = cluster.address(node);
    let init = ["--endpoints", address, "cluster", "init", "--single", address];
    let output = cluster.cli(&[&init, more].concat()).await;
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Starts a cluster whose last node is a cluster of its own. The harness does not check the events
/// of that node.
async fn with_separate_node() -> (Cluster, usize) {
    let mut cluster = Cluster::start(1).await;
    let node = cluster.start_new_node();
    let (code, printed) = init(&cluster, node, &["--skip-wait", "--timeout=1m"]).await;
    assert_eq!(code, Some(0), "{printed}");
    (cluster, node)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_grants_nothing_while_a_default_lease_of_the_lost_one_is_valid() {
    let (mut cluster, node) = with_separate_node().await;
    let (holder, address) = (client(cluster.address(node)), cluster.address(node).to_owned());
    let old = holder.acquire("r").await.unwrap();
    cluster.start_wiped(node);
    let (code, printed) = init(&cluster, node, &["--grace-period=0s"]).await;
    assert!(code == Some(0) && printed.contains("any earlier cluster"), "{printed}");
    let next = client(&address);
    let _new = next.acquire("r").await.unwrap();
    assert!(old.check().is_err(), "two clients hold the lease");
}

#[tokio::test(flavor = "multi_thread")]
async fn init_demands_a_grace_period_once_a_holder_of_the_lost_cluster_has_called() {
    let (mut cluster, node) = with_separate_node().await;
    let lost = status(&cluster, node).await.cluster_id;
    let holder = client(cluster.address(node));
    let _old = holder.acquire("r").await.unwrap();
    cluster.start_wiped(node);
    // The first command waits until the holder calls.
    for more in [&[][..], &["--skip-wait"]] {
        let (code, printed) = init(&cluster, node, more).await;
        assert!(code == Some(2) && printed.contains(&lost), "{printed}");
        assert!(printed.contains("needs --grace-period"), "{printed}");
    }
    let (code, printed) = init(&cluster, node, &["--grace-period=1m", "--timeout=1m"]).await;
    assert!(code == Some(0) && !printed.contains("any earlier cluster"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_went_back_reuses_neither_a_token_nor_a_revision() {
    let (mut cluster, node) = with_separate_node().await;
    let (data, copy) = (cluster.nodes[node].data.clone(), cluster.directory().join("copy"));
    cluster.kill(node);
    fs::create_dir(&copy).unwrap();
    for file in fs::read_dir(&data).unwrap().flatten() {
        fs::copy(file.path(), copy.join(file.file_name())).unwrap();
    }
    cluster.start_node(node);
    let (first, second) = (client(cluster.address(node)), client(cluster.address(node)));
    let forgotten = first.acquire("r").await.unwrap();
    let seen = first.list("").await.unwrap().revision;

    cluster.kill(node);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copy, &data).unwrap();
    cluster.start_node(node);
    let next = second.acquire("r").await.unwrap();
    assert!(next.token() > forgotten.token());
    let resumed = second.watch("", Some(seen)).await.map(drop);
    assert!(matches!(resumed, Err(Error::Watch(WatchRefusal::NotRetained { .. }))), "{resumed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_init_binds_an_empty_store_only_if_no_lease_was_ever_granted() {
    for has_granted in [false, true] {
        let mut cluster = Cluster::start(1).await;
        if has_granted {
            client(cluster.address(0)).acquire("r").await.unwrap().release().await.unwrap();
        }
        // The next leader skips tokens, which is no grant.
        let before = status(&cluster, 0).await.last_token;
        cluster.kill(0);
        cluster.start_node(0);
        let skipped =
            async || cluster.nodes[0].status().await.filter(|it| it.last_token > before + 1_000);
        eventually("the skip", skipped).await;
        cluster.kill_store();
        cluster.store().wipe().unwrap();
        cluster.start_store();
        let (code, printed) = init(&cluster, 0, &["--timeout=1m"]).await;
        assert_eq!(code, Some(0), "{printed}");
        let store =
            eventually("the store", async || store_status(cluster.store_address()).await).await;
        assert_eq!(store.cluster_id.is_empty(), has_granted, "{printed}");
    }
}
