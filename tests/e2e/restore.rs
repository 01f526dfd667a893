//! Tests that a restored cluster and its store keep their settings, tokens and floors, and tests of
//! the grace period.

use std::fs;
use std::io::{BufRead, BufReader};
use std::ops::RangeInclusive;
use std::process::Stdio;

use leasehold_api::pb::admin::v1::ShortenGracePeriodRequest;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::store::v1::{StatusRequest, WriteRequest};
use leasehold_api::{duration_from_ms, ms_from_duration};
use leasehold_net::CLUSTER_ID_HEADER;
use serde_json::{Value, json};

use crate::harness::timing::{eventually, status};
use crate::harness::{Cluster, Options, wait_for, wire};

/// Every setting has a distinct, non-default value.
const SETTINGS: &str = r#"[cluster]
claim_bytes_max = 70000
claims_max = 901
claims_per_client_max = 802
request_id_retention = "2m"
request_ids_retained_max = 703
lock_delay_max = "2h"
ttl_max = "3h"
ttl_min = "2s"
waiters_per_client_max = 405
waiters_per_resource_max = 506
"#;

/// The node that is lost. The first node stays, because the watcher records its events.
const NODE: usize = 1;

/// Runs a command that must exit with this code. Returns its JSON.
fn run(cluster: &Cluster, code: i32, line: &str) -> Value {
    let line = format!("--endpoints {} --timeout 30s --output json {line}", cluster.address(NODE));
    let mut command = cluster.command(&line.split(' ').collect::<Vec<_>>());
    let output = command.current_dir(cluster.directory()).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn acquire(cluster: &Cluster, line: &str) -> u64 {
    run(cluster, 0, &format!("acquire {line}"))["token"].as_u64().unwrap()
}

/// Checks the smallest token that the store accepts, and its cluster.
async fn assert_store(cluster: &Cluster, floor: u64, cluster_id: &str) {
    let status =
        cluster.store_client().status(StatusRequest::default()).await.unwrap().into_inner();
    assert_eq!((status.floor, status.cluster_id.as_str()), (floor, cluster_id));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_settings_tokens_and_floors_even_if_tokens_are_ahead_of_the_clock() {
    let options = Options { node_config: SETTINGS.to_owned(), ..Options::default() };
    let mut cluster = Cluster::start_with(1, options).await;
    cluster.start_new_node();
    let nodes = format!("--single {}", cluster.address(NODE));
    run(&cluster, 0, &format!("cluster init --skip-wait {nodes} --above {}", 1_u64 << 52));
    cluster.connect_store_to(cluster.address(NODE)).await;
    let lost = status(&cluster, NODE).await.cluster_id;
    let first = acquire(&cluster, "short --ttl 1h --holder ann");
    assert!(first > 1 << 52);

    // An empty store may replace a lost one, so it refuses the tokens of current holders, too.
    run(&cluster, 2, "data adopt another");
    run(&cluster, 0, &format!("data adopt {lost}"));
    assert_store(&cluster, first + 1, &lost).await;
    let long = acquire(&cluster, "long --ttl 1h --lock-delay 10m --holder bob");
    run(&cluster, 0, &format!("data put long key kept --token {long}"));
    run(&cluster, 0, "data backup store.backup");
    let saved = run(&cluster, 0, "cluster backup cluster.backup");
    let longest = json!([
        {"resource": "long", "holder": "bob", "ttl_plus_lock_delay_ms": 4_200_000},
        {"resource": "short", "holder": "ann", "ttl_plus_lock_delay_ms": 3_600_000},
    ]);
    assert_eq!((&saved["next_token"], &saved["claims"]), (&json!(long + 1), &json!(2)));
    assert_eq!((&saved["cluster_id"], &saved["longest"]), (&json!(lost), &longest));
    let mut last = acquire(&cluster, "later --ttl 2h");

    cluster.kill(NODE);
    fs::rename(&cluster.nodes[NODE].data, cluster.directory().join("disk")).unwrap();
    fs::create_dir(&cluster.nodes[NODE].data).unwrap();
    cluster.configure(NODE, |config| config.replace(SETTINGS, ""));
    cluster.start_node(NODE);
    status(&cluster, NODE).await;
    cluster.kill(NODE);
    // The data directory of an uninitialised node is no backup.
    run(&cluster, 2, &format!("cluster restore node-2 {nodes} --grace-period 3h"));
    cluster.start_node(NODE);
    // The old data directory needs a longer grace period, because it contains the lease that was
    // granted after the backup. `--above` can only raise the first token.
    for (backup, too_short, above) in
        [("cluster.backup", "69m", 0), ("disk", "119m", 1), ("disk", "119m", 3_u64 << 51)]
    {
        cluster.start_wiped(NODE);
        let restore = format!("cluster restore {backup} {nodes} --above {above} --grace-period");
        run(&cluster, 2, &format!("{restore} {too_short}"));
        run(&cluster, 0, &format!("{restore} 0s --holders-stopped"));
        let settings = run(&cluster, 0, "cluster set");
        for (name, value) in SETTINGS.lines().filter_map(|line| line.split_once(" = ")) {
            assert_eq!(settings[name], value.trim_matches('"'), "{name} from {backup}");
        }
        let next = acquire(&cluster, "first --ttl 1h");
        assert!(next > last.max(above), "{next} from {backup}");
        last = next;
    }

    // A store with marks accepts all tokens of the new cluster. But `adopt` fails if the store has
    // already seen the cluster's next token.
    let new = status(&cluster, NODE).await.cluster_id;
    cluster.plant_mark("forged", last + 1).await;
    run(&cluster, 2, &format!("data adopt {new}"));
    assert_store(&cluster, first + 1, &lost).await;
    acquire(&cluster, "second --ttl 1h");
    run(&cluster, 0, &format!("data adopt {new}"));
    assert_store(&cluster, last, &new).await;

    // Each `reset-mark` acquires one lease, and sets the mark to that lease's token.
    for token in [last + 2, last + 3] {
        let fence = wire::write("pool#1", last + 99, 7, "", "");
        cluster.plant_writes([WriteRequest { mutations: vec![], ..fence }]).await;
        assert_eq!(run(&cluster, 0, "data reset-mark pool#1")["token"], token);
        assert_eq!(cluster.mark_of("pool#1").await, token);
    }

    // A restore needs an empty store, and a cluster that has issued all tokens of the backup.
    run(&cluster, 1, "data restore store.backup");
    cluster.plant_writes([wire::write("forged", u64::MAX, 0, "key", "kept")]).await;
    run(&cluster, 0, "data backup forged.backup");
    for (line, resource, token) in
        [("store.backup", "long", long), ("forged.backup --mistyped", "forged", last + 3)]
    {
        cluster.kill_store();
        cluster.store().wipe().unwrap();
        cluster.start_store();
        cluster.wait_for_store().await;
        run(&cluster, 2, "data restore forged.backup");
        let restored = run(&cluster, 0, &format!("data restore {line}"));
        assert_eq!(restored["backup_cluster_id"] == json!(lost), resource == "long");
        assert_store(&cluster, last + 4, &new).await;
        let entry = run(&cluster, 0, &format!("data get {resource} key"));
        assert_eq!((&entry["value"], &entry["token"]), (&json!("kept"), &json!(token)));
    }
    cluster.kill_store();
    let config = fs::read_to_string(&cluster.store().config).unwrap();
    fs::write(&cluster.store().config, config + "cluster_id = 'another'").unwrap();
    run(&cluster, 78, "store --config store.toml");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shortened_grace_period_survives_restarts_and_a_waiting_client_gets_its_lease() {
    let mut cluster = Cluster::start(1).await;
    let nodes = [(); 3].map(|()| cluster.start_new_node());
    let addresses = nodes.map(|node| cluster.address(node)).join(" ");
    let init = format!("cluster init {addresses} --grace-period 25h");
    run(&cluster, 0, &init);
    let shorten = |cluster: &Cluster, to: &str| {
        run(cluster, 0, &format!("cluster shorten-grace-period {to} --holders-stopped"))
    };
    let await_remaining = async |cluster: &Cluster, range: RangeInclusive<u64>| {
        for node in nodes {
            let is_shown = async || {
                let remaining = status(cluster, node).await.grace_period_remaining.unwrap();
                range.contains(&ms_from_duration("remaining", &remaining).unwrap())
            };
            eventually("the new grace period", async || is_shown().await.then_some(())).await;
        }
    };
    assert_eq!(shorten(&cluster, "1h"), json!({"remaining_ms": 3_600_000, "changed": true}));
    let logs = || nodes.map(|node| cluster.log(node)).concat();
    wait_for("the audit line", || logs().find("shortens the grace period"));

    for node in nodes {
        cluster.kill(node);
    }
    for node in nodes {
        cluster.start_node(node);
    }
    // Docker Compose and Helm repeat `init`.
    run(&cluster, 0, &init);
    assert_eq!(shorten(&cluster, "2h")["changed"], false);
    await_remaining(&cluster, 1..=3_600_000).await;
    run(&cluster, 69, "acquire job");

    let mut waiter =
        cluster.command(&["--endpoints", cluster.address(NODE), "acquire", "job", "--wait=2h"]);
    let mut waiter = waiter.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut messages = BufReader::new(waiter.stderr.take().unwrap()).lines();
    assert!(messages.any(|line| line.unwrap().contains("does not grant leases")));
    assert_eq!(shorten(&cluster, "0s"), json!({"remaining_ms": 0, "changed": true}));
    assert!(wait_for("the grant", || waiter.try_wait().unwrap()).success());
    await_remaining(&cluster, 0..=0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_or_empty_call_does_not_shorten_the_grace_period() {
    let mut cluster = Cluster::start(1).await;
    cluster.start_new_node();
    let init = format!("cluster init --single {} --grace-period 25h", cluster.address(NODE));
    let lost = run(&cluster, 0, &init)["cluster_id"].as_str().unwrap().to_owned();
    cluster.start_wiped(NODE);
    let restored = run(&cluster, 0, &init)["cluster_id"].as_str().unwrap().to_owned();

    let mut admin = AdminServiceClient::new(wire::channel(cluster.address(NODE)));
    let now = Some(duration_from_ms(0));
    for (id, remaining, reason) in [
        (Some(lost), now, "OTHER_CLUSTER"),
        (None, now, "BAD_FIELD"),
        (Some(restored), None, "BAD_FIELD"),
    ] {
        let mut request = tonic::Request::new(ShortenGracePeriodRequest { remaining });
        if let Some(id) = id {
            request.metadata_mut().insert(CLUSTER_ID_HEADER, id.parse().unwrap());
        }
        assert_eq!(wire::reason(&admin.shorten_grace_period(request).await.unwrap_err()), reason);
    }
    run(&cluster, 69, "acquire job");
}
