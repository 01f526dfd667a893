//! Tests of clients that reach the wrong cluster: at an endpoint, at the leader's
//! address, or after a restore.

use std::process::{Output, Stdio};
use std::time::Duration;

use leasehold_api::pb::lease::v1::NodeRole;
use leasehold_client::types::{Fault, WatchRefusal};
use leasehold_client::{Client, ClientConfig, Error};
use leasehold_clock::TOKENS_PER_SECOND;

use crate::harness::timing::{eventually, status, wait_for_status};
use crate::harness::{Cluster, Options, TIMEOUT, text, wire};

async fn id_of(cluster: &Cluster, node: usize) -> String {
    status(cluster, node).await.cluster_id
}

/// Initialises a single-node cluster on a new node. Returns the cluster id.
async fn init_single_node(cluster: &Cluster, node: usize, more: &[&str]) -> String {
    let init =
        ["cluster", "init", "--skip-wait", "--single", "--timeout=30s", cluster.address(node)];
    let output = cluster.cli(&[&init, more].concat()).await;
    assert!(output.status.success(), "{output:?}");
    id_of(cluster, node).await
}

fn client(endpoint: &str, cluster_id: &str) -> Client {
    let (endpoints, cluster_id) = (vec![endpoint.to_owned()], cluster_id.to_owned());
    let request_timeout = TIMEOUT;
    Client::new(ClientConfig { endpoints, cluster_id, request_timeout, ..Default::default() })
        .unwrap()
}

async fn run(cluster: &Cluster, line: &str) -> Output {
    cluster.cli(&line.split(' ').collect::<Vec<_>>()).await
}

#[track_caller]
fn assert_fails(output: &Output, code: i32, names: &[&str]) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert!(names.iter().all(|name| stderr.contains(name)), "{names:?}: {stderr}");
}

/// Each subcommand that calls the lease cluster, except those that create or adopt a cluster.
const SUBCOMMANDS: [&str; 20] = [
    "acquire r",
    "acquire r --wait forever",
    "lock r -- true",
    "once r -- true",
    "elect r -- true",
    "renew r --token 1",
    "release r --token 1",
    "force-release r --token 1 --reason test",
    "get r",
    "list",
    "watch",
    "observe r",
    "status",
    "cluster set ttl_max 1h",
    "cluster transfer-leader",
    "cluster shorten-grace-period 0s --holders-stopped",
    "cluster remove node-1",
    "cluster backup -",
    "data reset-mark r",
    "bench pair",
];

#[tokio::test(flavor = "multi_thread")]
async fn every_subcommand_refuses_mixed_endpoints_and_a_cluster_id_mismatch() {
    let mut cluster = Cluster::start(1).await;
    let stray = cluster.start_new_node();
    let (own, other) = (id_of(&cluster, 0).await, init_single_node(&cluster, stray, &[]).await);
    let (own_node, other_node) = (cluster.address(0), cluster.address(stray));
    for subcommand in SUBCOMMANDS {
        let code = if subcommand == "status" { 69 } else { 1 };
        assert_fails(&run(&cluster, subcommand).await, code, &[&own, &other]);
        let pinned = format!("--endpoints {other_node} --cluster-id {own} {subcommand}");
        assert_fails(&run(&cluster, &pinned).await, code, &[&own, &other]);
    }

    // The job of `lock` has the cluster id in its environment, so it can use its lease although one
    // endpoint belongs to another cluster.
    let job = format!(
        "export LEASEHOLD_ENDPOINTS={other_node},{own_node}; leasehold renew r && \
         leasehold data put r k v && ! leasehold acquire s"
    );
    let locked = cluster.cli(&["--endpoints", own_node, "lock", "r", "--", "sh", "-c", &job]).await;
    assert!(locked.status.success(), "{locked:?}");

    let backup = cluster.directory().join("backup");
    let store = cluster.store_address();
    for subcommand in [
        "data get r k".to_owned(),
        "data list r".to_owned(),
        "data put r k v --token 1".to_owned(),
        format!("data backup {}", backup.display()),
        format!("health {own_node}"),
        format!("health {store}"),
    ] {
        assert_fails(
            &run(&cluster, &format!("--cluster-id {other} {subcommand}")).await,
            1,
            &[&own, &other],
        );
    }
    // These commands carry a token from the endpoints' cluster to the store.
    for subcommand in ["data reset-mark r", "data prune r", "once r -- true"] {
        let mixed = run(&cluster, &format!("--endpoints {other_node} {subcommand}")).await;
        assert_fails(&mixed, 1, &[&own, &other]);
    }
    let adopt = format!("--endpoints {other_node} --cluster-id {own} data adopt {other}");
    let adopted = run(&cluster, &adopt).await;
    assert!(adopted.status.success(), "{adopted:?}");
    let dev = run(&cluster, &format!("--cluster-id {own} dev --nodes 1 -- leasehold status")).await;
    assert!(dev.status.success(), "{dev:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_does_not_switch_to_another_cluster_found_at_the_leader_address() {
    let mut cluster = Cluster::start(3).await;
    let stray = cluster.start_new_node();
    let other = init_single_node(&cluster, stray, &[]).await;
    for node in 0..3 {
        cluster.configure(node, |text| {
            format!("advertise_client_address = \"{}\"\n{text}", cluster.address(stray))
        });
        cluster.terminate(node);
        cluster.start_node(node);
    }
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    let follower = 'found: loop {
        for node in 0..3 {
            let Some(status) = wire::status(cluster.address(node)).await else { continue };
            let is_misled =
                status.members.iter().all(|it| it.client_address == cluster.address(stray));
            if is_misled && ![0, status.node_id].contains(&status.leader_id) {
                break 'found cluster.address(node);
            }
        }
        assert!(tokio::time::Instant::now() < deadline, "no follower names the stray address");
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let holder = client(follower, "");
    let _held = holder.acquire("job").ttl(TIMEOUT * 2).await.unwrap();

    let waited = run(&cluster, &format!("--endpoints {follower} lock job --wait 3s -- true")).await;
    assert_fails(&waited, 75, &[&other]);
    // The other cluster has the same settings, and must not get the change that was meant for this
    // one.
    run(&cluster, &format!("--endpoints {follower} --timeout 2s cluster set ttl_max 2h")).await;
    let settings =
        run(&cluster, &format!("--endpoints {} cluster set", cluster.address(stray))).await;
    assert!(text(&settings).contains("ttl_max = 1day"), "{settings:?}");
    let status = run(&cluster, &format!("--endpoints {follower} --output json status")).await;
    assert!(text(&status).contains(&format!("address belongs to cluster {other}")), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_unpinned_client_without_leases_switches_to_a_restored_cluster() {
    let mut cluster = Cluster::start(1).await;
    let node = cluster.start_new_node();
    let (lost, address) =
        (init_single_node(&cluster, node, &[]).await, cluster.address(node).to_owned());
    let (holder, pinned, free) =
        (client(&address, ""), client(&address, &lost), client(&address, ""));
    let leader = holder.campaign("api").ttl(TIMEOUT * 10).await.unwrap();
    let (mut observer, mut stuck) = (free.observe("api"), pinned.observe("api"));
    assert!(observer.next().await.unwrap().is_some() && stuck.next().await.unwrap().is_some());
    let mut watch = free.watch("", None).await.unwrap();
    let standby = ["--endpoints", &address, "elect", "api", "--ttl", "60s", "--", "true"];
    let mut standby = cluster.command(&standby).stderr(Stdio::null()).spawn().unwrap();
    watch.next().await.expect("the standby joins the queue").unwrap();

    cluster.start_wiped(node);
    let new = init_single_node(&cluster, node, &["--grace-period=0s"]).await;
    let observed = observer.next().await.unwrap();
    assert!(observed.is_none_or(|next| next.token > leader.token()));
    let ended = watch.next().await.unwrap();
    assert!(matches!(ended, Err(Error::Watch(WatchRefusal::NotRetained { .. }))), "{ended:?}");
    assert!(tokio::task::spawn_blocking(move || standby.wait()).await.unwrap().unwrap().success());
    assert_eq!(free.acquire("r").await.unwrap().cluster_id(), new);

    let both = Fault::OtherCluster { address, found: new, expected: lost };
    assert_eq!(stuck.next().await, Err(Error::Fault(both.clone())));
    assert_eq!(holder.set_note(leader.request_id(), "x").await, Err(Error::Fault(both)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_in_its_grace_period_is_reported_as_unavailable() {
    let mut cluster = Cluster::start(1).await;
    let node = cluster.start_new_node();
    let id = init_single_node(&cluster, node, &["--grace-period", "1h"]).await;
    cluster.connect_store_to(cluster.address(node)).await;
    run(&cluster, &format!("--endpoints {} data adopt {id}", cluster.address(node))).await;
    for subcommand in ["status", "acquire r", "acquire r --wait 1s", "lock -E 0 r -- true"] {
        let output =
            run(&cluster, &format!("--endpoints {} {subcommand}", cluster.address(node))).await;
        assert_fails(&output, 69, &["does not grant leases for another 3", "shorten-grace-period"]);
    }
    // A second restore must preserve the grace period of the first restore.
    let (address, backup) = (cluster.address(node), cluster.directory().join("backup"));
    let saved =
        run(&cluster, &format!("--endpoints {address} cluster backup {}", backup.display())).await;
    assert!(saved.status.success(), "{saved:?}");
    let again =
        format!("cluster restore {} --single {address} --grace-period 1m", backup.display());
    assert_fails(&run(&cluster, &again).await, 2, &["too short", "the previous cluster"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ttl_above_the_limit_is_refused_and_the_default_is_at_most_the_limit() {
    let node_config = "[cluster]\nttl_max = \"20s\"\n".to_owned();
    let cluster = Cluster::start_with(1, Options { node_config, ..Options::default() }).await;
    for subcommand in
        ["acquire r --ttl 1h", "acquire r --ttl 30s --wait 1h", "lock r --ttl 21s -- true"]
    {
        assert_fails(&run(&cluster, subcommand).await, 2, &["at most 20s", "ttl_max"]);
    }
    for subcommand in ["data reset-mark r", "elect r -- true", "acquire r"] {
        let output = run(&cluster, subcommand).await;
        assert!(output.status.success(), "{output:?}");
    }
    let client = client(cluster.address(0), "");
    assert_eq!(client.acquire("s").await.unwrap().ttl(), Duration::from_secs(20));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_single_node_cluster_is_not_used_while_most_endpoints_hang() {
    let mut cluster = Cluster::start(3).await;
    let stray = cluster.start_new_node();
    let other = init_single_node(&cluster, stray, &[]).await;
    (0..3).for_each(|node| cluster.pause(node));
    let refused = run(&cluster, "--timeout 4s acquire r").await;
    let pinned = run(&cluster, &format!("--timeout 30s --cluster-id {other} acquire r")).await;
    (0..3).for_each(|node| cluster.resume(node));
    assert_eq!(refused.status.code(), Some(69), "{refused:?}");
    assert!(pinned.status.success(), "{pinned:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_whose_only_endpoint_was_removed_finds_the_other_members() {
    let cluster = Cluster::start(3).await;
    let removed = run(&cluster, "--timeout 30s cluster remove node-1").await;
    assert!(removed.status.success(), "{removed:?}");
    wait_for_status(&cluster, 0, |it| it.role() == NodeRole::Removed).await;
    let lease = client(cluster.address(0), "").acquire("r").await.unwrap();
    let leader = client(cluster.address(0), "").observe("r").next().await.unwrap();
    assert_eq!(leader.map(|leader| leader.token), Some(lease.token()));
    let status = run(&cluster, &format!("--endpoints {} status", cluster.address(0))).await;
    assert!(
        text(&status).contains("node-2") && !text(&status).contains("this address belongs to"),
        "{status:?}"
    );
}

#[tokio::test]
async fn a_store_exits_78_if_its_config_names_another_cluster_than_its_data() {
    let mut cluster = Cluster::start(1).await;
    cluster.kill_store();
    let mut store = cluster.command(&["store", "--config"]);
    store.arg(&cluster.store().config).env("LEASEHOLD__CLUSTER_ID", "prod-0000000000000000");
    let output = tokio::process::Command::from(store).kill_on_drop(true).output();
    let output = tokio::time::timeout(TIMEOUT, output).await.expect("the store exits").unwrap();
    assert_fails(&output, 78, &[&id_of(&cluster, 0).await]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_idle_cluster_passes_the_tokens_of_a_younger_one_without_an_election() {
    let old = Cluster::start(1).await;
    let term = status(&old, 0).await.term;
    let young = Cluster::start(1).await;
    let young_token = young.take_over("r").await.token;
    let put = |token| format!("data put r key value --token {token} --timeout=1m");
    let written = run(&young, &put(young_token)).await;
    assert!(written.status.success(), "{written:?}");
    let backup = old.directory().join("young.backup").display().to_string();
    let saved = young.cli(&["data", "backup", &backup, "--timeout=1m"]).await;
    assert!(saved.status.success(), "{saved:?}");

    // The old cluster has granted nothing since the young one was started.
    let restored = old.cli(&["data", "restore", &backup, "--timeout=1m"]).await;
    assert!(restored.status.success(), "{restored:?}");

    // A mark that is a little ahead, as from a faster clock, rejects new leases only for a while.
    let ahead = old.take_over("r").await.token + 2 * TOKENS_PER_SECOND;
    old.plant_mark("r", ahead).await;
    let passed = async || Some(old.take_over("r").await.token).filter(|token| *token > ahead);
    let token = eventually("a larger token", passed).await;
    let written = run(&old, &put(token)).await;
    assert!(written.status.success(), "{written:?}");
    assert_eq!(status(&old, 0).await.term, term);
}
