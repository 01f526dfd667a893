//! The metrics port of nodes and stores.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::pb::lease::v1::{GetRequest, RenewRequest, RenewResponse, SessionRequest};
use leasehold_api::{COMMIT_DELAY_MAX, duration_from_std, std_from_duration};
use leasehold_testkit::{Daemon, free_address};

use super::{move_store_to_small_disk, run, run_ok, wait_until_unreachable};
use crate::harness::timing::{eventually, wait_for_status};
use crate::harness::wire::{self, acquire};
use crate::harness::{Cluster, Options, full_disk, text, wait_for};
use crate::security::SecurityFiles;

const PREFIXES: &str = "monitored_prefixes = ['jobs/', 'jobs/nightly/']\n";
const HTTP: &str = "[metrics]\nlisten = '127.0.0.1:0'\n";

/// The status and the body of the response. `None` if the port is closed.
fn get(address: &str, path: &str) -> Option<(u16, String)> {
    let (mut stream, mut answer) = (TcpStream::connect(address).ok()?, String::new());
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").ok()?;
    stream.read_to_string(&mut answer).ok()?;
    Some((answer.get(9..12)?.parse().ok()?, answer.split_once("\r\n\r\n")?.1.to_owned()))
}

fn get_from(daemon: &Daemon, path: &str) -> (u16, String) {
    wait_for(&format!("{path} of {}", daemon.name), || {
        let log = daemon.log();
        let line = log.lines().rfind(|line| line.contains("serving /metrics"))?;
        get(line.split_once("address=")?.1, path)
    })
}

/// Each series, summed over the daemons that run.
pub(crate) fn scrape(cluster: &Cluster) -> BTreeMap<String, f64> {
    scrape_daemons(cluster.daemons())
}

fn scrape_daemons<'a>(daemons: impl Iterator<Item = &'a Daemon>) -> BTreeMap<String, f64> {
    let mut sums = BTreeMap::new();
    for daemon in daemons.filter(|it| it.is_up() && !it.is_paused()) {
        for line in get_from(daemon, "/metrics").1.lines().filter(|line| !line.starts_with('#')) {
            let (series, value) = line.trim_start_matches("leasehold_").rsplit_once(' ').unwrap();
            *sums.entry(series.replace('"', "")).or_default() += value.parse::<f64>().unwrap();
        }
    }
    sums
}

/// Compares each scrape with the previous one, and records which metrics have changed.
struct MetricTracker {
    last: BTreeMap<String, f64>,
    changed: BTreeSet<String>,
}

impl MetricTracker {
    /// Waits for changes such as `leases{prefix=other} -3`. `+` alone stands for any increase. A
    /// name without labels stands for the sum of its series.
    async fn wait_for(&mut self, cluster: &Cluster, changes: &[&str]) {
        for (name, expected) in changes.iter().map(|it| it.split_once(' ').unwrap()) {
            let sum = |all: &_| sum(all, name);
            let has_changed = |change: f64| match expected {
                "+" => change > 0.0,
                "-" => change < 0.0,
                _ => Ok(change) == expected.parse(),
            };
            let poll = async || has_changed(sum(&scrape(cluster)) - sum(&self.last)).then_some(());
            eventually(&format!("{name} {expected} after {}", sum(&self.last)), poll).await;
            self.changed.insert(family(name).trim_end_matches("_count").to_owned());
        }
        self.last = scrape(cluster);
    }
}

/// Returns a scrape in which all four servers are ready, and each node reaches both of its peers.
async fn wait_for_all_links(cluster: &Cluster) -> BTreeMap<String, f64> {
    let is_healthy = |all: &_| {
        ["ready", "peer_reachable", "spare_voters"].map(|name| sum(all, name)) == [4.0, 6.0, 1.0]
    };
    eventually("a healthy cluster", async || Some(scrape(cluster)).filter(is_healthy)).await
}

/// The value of a series, or the sum of all series of a metric.
fn sum(all: &BTreeMap<String, f64>, name: &str) -> f64 {
    all.iter().filter(|it| it.0 == name || family(it.0) == name).map(|it| it.1).sum()
}

fn family(series: &str) -> &str {
    series.split('{').next().unwrap()
}

/// Renews a lease with less than a third of its ttl left. Retries if the lease expires first.
async fn renew_late(cluster: &Cluster) {
    let (ttl, mut client) = (Duration::from_secs(9), cluster.lease_client(0));
    let attempt = async || {
        let lease = cluster.acquire(acquire("late", "slow", ttl)).await.ok()?;
        let is_late = async || {
            let answer = client.get(GetRequest { resource: "late".into() }).await.ok()?;
            let left = answer.into_inner().state?.lease.and_then(|lease| lease.valid_for);
            left.is_none_or(|left| (left.seconds, left.nanos) < (2, 800_000_000)).then_some(())
        };
        eventually("the last third of the ttl", is_late).await;
        let renew =
            RenewRequest { tokens: vec![lease.token], request_ids: vec![], max_commit_delay: None };
        client.renew(renew).await.ok()?;
        (scrape(cluster)["renewals_total{late=true}"] > 0.0).then_some(())
    };
    eventually("a late renewal", attempt).await;
}

/// Creates a group of four shards, whose only worker runs one. Returns the tokens of the shard and
/// the worker.
async fn start_group(cluster: &Cluster) -> [String; 2] {
    let shard = run_ok(cluster, "acquire jobs/g --slots 4 --ttl 1h").await;
    let join =
        ["acquire", "jobs/g/workers/a", "--holder=a", "--note=shards=4 capacity=1", "--ttl=1h"];
    let output = cluster.cli(&[&join[..], &["--timeout=1m"]].concat()).await;
    assert!(output.status.success(), "{output:?}");
    [shard, text(&output)].map(|it| it.split_whitespace().next().unwrap().to_owned())
}

#[tokio::test]
async fn the_commit_delay_of_a_renewal_does_not_count_as_request_latency() {
    let (node_config, store_config) = (HTTP.to_owned(), HTTP.to_owned());
    let options = Options { node_config, store_config, ..Options::default() };
    let cluster = Cluster::start_with(1, options).await;
    let mut client = cluster.lease_client(0);
    let max_commit_delay = Some(duration_from_std(COMMIT_DELAY_MAX));
    let renew = RenewRequest { tokens: vec![1], request_ids: vec![], max_commit_delay };
    let began = Instant::now();
    let unary = client.renew(renew.clone()).await.unwrap().into_inner();
    let request = SessionRequest { attempt: 1, command: Some(Command::Renew(renew)) };
    let mut session =
        client.session(futures_util::stream::iter([request])).await.unwrap().into_inner();
    let streamed = loop {
        if let Some(Message::Renewed(it)) = session.message().await.unwrap().unwrap().message {
            break it;
        }
    };
    let took = began.elapsed();
    let delay = |it: RenewResponse| std_from_duration("delay", &it.commit_delay.unwrap()).unwrap();
    let rest = took - delay(unary) - delay(streamed);
    let all = scrape(&cluster);
    assert_eq!(all["request_duration_seconds_count{method=Renew}"], 2.0);
    assert!(
        all["request_duration_seconds_sum{method=Renew}"] <= rest.as_secs_f64(),
        "{rest:?}: {all:?}"
    );
}

#[tokio::test]
async fn each_event_updates_its_metric_and_clients_cannot_increase_cardinality() {
    let files = SecurityFiles::new();
    let Options { node_keys, node_config, store_config, store_credentials, .. } = files.options();
    let settings = "[timing]\nheartbeat = '500ms'\nelection_min = '4s'\nelection_max = '5s'\n\
                    [cluster]\nclaims_max = 6\n";
    let options = Options {
        node_keys: format!("{PREFIXES}{node_keys}"),
        node_config: format!("{node_config}{settings}{HTTP}"),
        store_config: format!("{PREFIXES}{store_config}{HTTP}"),
        store_credentials,
        stderr: None,
    };
    let mut cluster = Cluster::start_with(3, options).await;
    let first = wait_for_all_links(&cluster).await;
    let mut tracker = MetricTracker { last: first.clone(), changed: BTreeSet::new() };

    let old = run_ok(&cluster, "acquire jobs/nightly/a --ttl 1h").await;
    let changes = [
        "grants_total{prefix=jobs/nightly/} +1",
        "leases{prefix=jobs/nightly/} +3",
        "limit_used{limit=claims_max} +3",
        "wait_duration_seconds_count +1",
        "requests_total{method=Acquire,outcome=ok} +",
        "request_duration_seconds_count{method=Acquire} +",
        "commit_duration_seconds_count +",
        "sync_duration_seconds_count +",
    ];
    tracker.wait_for(&cluster, &changes).await;
    let rival = acquire("jobs/nightly/a", "rival", Duration::from_secs(9));
    cluster.lease_client(0).acquire(rival).await.unwrap_err();
    let changes =
        ["requests_total{method=Acquire,outcome=refused} +1", "errors_total{reason=HELD} +1"];
    tracker.wait_for(&cluster, &changes).await;
    // For the CLI, check only that the counters increase, because it retries slow requests.
    assert_eq!(run(&cluster, "--timeout=1m acquire jobs/nightly/a").await.0, 75);
    tracker.wait_for(&cluster, &["requests_total{method=Acquire,outcome=refused} +"]).await;
    run_ok(&cluster, &format!("renew jobs/nightly/a --token {old}")).await;
    tracker.wait_for(&cluster, &["renewals_total{late=false} +"]).await;
    run_ok(&cluster, "cluster backup -").await;
    tracker.wait_for(&cluster, &["last_backup_timestamp_seconds +"]).await;

    let wait = ["lock", "jobs/nightly/a", "--wait=1h", "--", "true"];
    let mut waiter = cluster.command(&wait).spawn().unwrap();
    tracker.wait_for(&cluster, &["waiters{prefix=jobs/nightly/} +3"]).await;
    let pid = rustix::process::Pid::from_child(&waiter);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    waiter.wait().unwrap();
    let changes = ["waiters -3", "claims_ended_total{prefix=jobs/nightly/,reason=gave_up} +1"];
    tracker.wait_for(&cluster, &changes).await;

    run_ok(&cluster, &format!("force-release jobs/nightly/a --token {old} --reason test")).await;
    let changes = [
        "claims_ended_total{prefix=jobs/nightly/,reason=forced} +1",
        "hold_duration_seconds_count +1",
    ];
    tracker.wait_for(&cluster, &changes).await;
    let new = run_ok(&cluster, "acquire jobs/b --ttl 1h").await;
    run_ok(&cluster, &format!("data put jobs/b k v --token {new}")).await;
    run_ok(&cluster, &format!("release jobs/b --token {new}")).await;
    tracker.wait_for(&cluster, &["claims_ended_total{prefix=jobs/,reason=released} +1"]).await;
    assert_eq!(run(&cluster, &format!("data put jobs/b k v --token {old}")).await.0, 73);
    tracker.wait_for(&cluster, &["stale_refusals_total{prefix=jobs/} +"]).await;
    renew_late(&cluster).await;
    let changes =
        ["claims_ended_total{prefix=other,reason=expired} +", "renewals_total{late=true} +"];
    tracker.wait_for(&cluster, &changes).await;

    for number in 0..4 {
        run(&cluster, &format!("acquire a\"}}{number} --holder h{number} --ttl 1h")).await;
    }
    tracker.wait_for(&cluster, &["limit_reached_total{limit=claims_max} +"]).await;
    assert!(tracker.last.keys().eq(first.keys()), "all series exist from the start");

    run_ok(&cluster, "cluster set claims_max 100").await;
    tracker.wait_for(&cluster, &["limit_max{limit=claims_max} +282"]).await;
    let [shard, worker] = start_group(&cluster).await;
    tracker
        .wait_for(&cluster, &["unowned_shards{prefix=jobs/} +9", "limited_shard_workers +3"])
        .await;
    let report = run(&cluster, "--timeout=1m doctor").await.1;
    for finding in ["3 of the 4 shards of jobs/g have no owner", "claims are refused: a runs 1"] {
        assert!(report.contains(finding), "{report}");
    }
    run_ok(&cluster, &format!("release jobs/g/workers/a --token {worker}")).await;
    tracker
        .wait_for(&cluster, &["limited_shard_workers{prefix=jobs/} -3", "unowned_shards +0"])
        .await;
    run_ok(&cluster, &format!("release jobs/g --token {shard}")).await;
    tracker.wait_for(&cluster, &["unowned_shards -9"]).await;
    files.write("access.toml", "no rules");
    tracker.wait_for(&cluster, &["file_invalid +4"]).await;
    super::doctor::sign(&files, "server", "127.0.0.1", 4000);
    let changes =
        ["certificate_expiry_timestamp_seconds +", "certificate_remaining_lifetime_ratio -"];
    tracker.wait_for(&cluster, &changes).await;

    tracker.last = wait_for_all_links(&cluster).await;
    let leader = cluster.wait_for_leader().await;
    let follower = (leader + 1) % 3;
    cluster.pause(follower);
    wait_until_unreachable(&cluster, follower).await;
    tracker.wait_for(&cluster, &["spare_voters -1", "peer_reachable -4"]).await;
    tracker
        .wait_for(&cluster, &["peer_lag_entries +", "peer_round_trip_duration_seconds_count +"])
        .await;
    cluster.resume(follower);
    let pauses = |all: BTreeMap<String, f64>| {
        (all["pause_duration_seconds_bucket{le=+Inf}"]
            > all["pause_duration_seconds_bucket{le=0.25}"])
            .then_some(())
    };
    eventually("the pause", async || pauses(scrape(&cluster))).await;
    tracker.wait_for(&cluster, &["pause_duration_seconds_count +", "clock_raw_seconds +"]).await;

    // The baseline omits the leader, because its counters disappear with it.
    wait_for_all_links(&cluster).await;
    let leader = cluster.wait_for_leader().await;
    let follower = (leader + 1) % 3;
    tracker.last =
        scrape_daemons(cluster.daemons().filter(|it| it.name != cluster.nodes[leader].name));
    assert!(cluster.terminate(leader).success());
    tracker.wait_for(&cluster, &["leader_changes_total +"]).await;
    cluster.kill(follower);
    tracker.last = scrape(&cluster);
    let mut survivor = cluster.lease_client(3 - leader - follower);
    survivor.acquire(acquire("jobs/c", "h", Duration::from_secs(9))).await.unwrap_err();
    tracker.wait_for(&cluster, &["leaderless_seconds_total +"]).await;
    let is_down = |all: &BTreeMap<String, f64>| (all["is_leader"], all["ready"]) == (0.0, 1.0);
    let poll = async || Some(scrape(&cluster)).filter(is_down);
    let last = eventually("only the store to be ready", poll).await;
    assert!(last["requests_total{method=Acquire,outcome=fault}"] > 0.0);

    // The first five metrics have their own assertions. The rest do not depend on events.
    let others = "is_leader ready store_writable store_unbound log_lines_lost_total \
        disk_free_bytes build_info election_min_seconds";
    let names = first.keys().map(|it| family(it)).filter(|name| !name.starts_with("process_"));
    let names = names.filter(|name| !name.ends_with("_bucket") && !name.ends_with("_sum"));
    let mut unchanged: BTreeSet<_> = names.map(|name| name.trim_end_matches("_count")).collect();
    unchanged.retain(|name| !tracker.changed.contains(*name));
    assert_eq!(unchanged, others.split_whitespace().collect());
}

#[tokio::test]
async fn the_lease_count_metric_is_correct_after_a_snapshot_install() {
    let node_config = format!("[snapshots]\nentries = 5\nkeep_entries = 0\n{HTTP}");
    let mut cluster = Cluster::start_with(3, Options { node_config, ..Options::default() }).await;
    let follower = (cluster.wait_for_leader().await + 1) % 3;
    cluster.kill(follower);
    start_group(&cluster).await;
    for number in 0..28 {
        cluster
            .acquire(acquire(&format!("r{number}"), "h", Duration::from_secs(3_600)))
            .await
            .unwrap();
    }
    let leader = cluster.wait_for_leader().await;
    wait_for_status(&cluster, leader, |status| status.snapshot_index > 20).await;
    cluster.start_node(follower);
    let has_all = async || {
        get_from(&cluster.nodes[follower], "/metrics")
            .1
            .contains("leases{prefix=\"other\"} 30")
            .then_some(())
    };
    eventually("30 leases", has_all).await;
    let metrics = get_from(&cluster.nodes[follower], "/metrics").1;
    for (name, value) in
        [("grants_total", "0"), ("unowned_shards", "3.0"), ("limited_shard_workers", "1.0")]
    {
        assert!(metrics.contains(&format!("{name}{{prefix=\"other\"}} {value}\n")), "{metrics}");
    }
    // A grant from the queue turns a waiter into a lease.
    run(&cluster, "acquire next --ttl 1s").await;
    run_ok(&cluster, "acquire next --ttl 1h --wait 1m").await;
    let is_counted = |all: &_| [sum(all, "leases"), sum(all, "waiters")] == [93.0, 0.0];
    let poll = async || Some(scrape_daemons(cluster.nodes.iter())).filter(is_counted);
    eventually("31 leases on each node", poll).await;
}

#[tokio::test]
async fn a_node_without_a_cluster_or_a_majority_is_live_but_not_ready() {
    let mut cluster =
        Cluster::start_with(3, Options { node_config: HTTP.into(), ..Options::default() }).await;
    let new = cluster.start_new_node();
    let assert_probes = async |node: &Daemon, status: u16, text: &str| {
        let matches = |(code, body): &(u16, String)| *code == status && body.contains(text);
        eventually(text, async || Some(get_from(node, "/readyz")).filter(matches)).await;
        assert_eq!(get_from(node, "/livez"), (200, "ok\n".to_owned()));
    };
    assert_probes(&cluster.nodes[new], 503, "does not belong to a cluster").await;
    assert_probes(&cluster.nodes[0], 200, "ok").await;
    cluster.kill(1);
    cluster.kill(2);
    assert_probes(&cluster.nodes[0], 503, "no leader with a quorum").await;
    cluster.start_node(1);
    assert_probes(&cluster.nodes[0], 200, "ok").await;
    assert_eq!(get_from(&cluster.nodes[0], "/other").0, 404);
}

#[tokio::test]
#[ignore = "needs root on Linux: tests/run.py privileged"]
async fn a_store_with_a_full_disk_and_a_full_log_is_ready_and_reports_both() {
    let address = free_address().to_string();
    let options = Options {
        store_config: format!("[metrics]\nlisten = '{address}'"),
        stderr: Some(|| full_disk().unwrap()),
        ..Options::default()
    };
    let mut cluster = Cluster::start_with(1, options).await;
    let value = |name: &str| {
        let (_, metrics) = get(&address, "/metrics").unwrap();
        let value = metrics.lines().find_map(|it| it.strip_prefix(&format!("leasehold_{name} ")));
        value.unwrap().parse::<f64>().unwrap()
    };
    wait_for("lost lines", || (value("log_lines_lost_total") > 0.0).then_some(()));
    let disk = move_store_to_small_disk(&mut cluster).await;
    assert_eq!(value("store_writable"), 1.0);
    let lease = cluster.take_over("r").await;
    disk.fill();
    let (mut store, large) = (cluster.store_client(), "x".repeat(1 << 20));
    let mut keys =
        (1..).map(|number| wire::write_under(&lease, number, &number.to_string(), &large));
    while store.write(keys.next().unwrap()).await.is_ok() {}
    assert_eq!((value("store_writable"), value("ready")), (0.0, 1.0));
    wait_for("the full disk", || (value("disk_free_bytes") < 8e6).then_some(()));
    disk.free();
    assert_eq!(value("store_writable"), 1.0);
}
