//! Injects one fault at a time, on both sides of its threshold, and compares all findings.

use std::ops::Range;
use std::time::Duration;

use leasehold_api::pb::admin::v1::{Certificate, ConfiguredSetting, LimitRefusal, LimitUsage};
use leasehold_api::{duration_from_ms, duration_from_std};

use super::cluster::{Cluster, Disk, Event, LAST_TOKEN, Loss, Store, address};
use super::servers::{Failure, FakeServer, NOW_MS, Network};
use crate::{Health, Inspector};

/// A fault of one server, and the expected findings.
type Row = (fn(&mut FakeServer), &'static str);

/// Three nodes and two stores.
fn healthy() -> Vec<FakeServer> {
    let mut servers = Cluster::new(3, 3, 2).servers();
    servers.iter_mut().for_each(protect);
    servers
}

fn protect(server: &mut FakeServer) {
    server.diagnosis.access_digest = "1".into();
}

fn after(events: &[Event]) -> Vec<FakeServer> {
    let mut cluster = Cluster::new(3, 3, 2);
    events.iter().for_each(|event| cluster.apply(*event));
    cluster.servers()
}

fn inspector(servers: Vec<FakeServer>) -> Inspector {
    Network::new(servers).inspector(&|_| true)
}

async fn findings(inspector: &Inspector) -> String {
    let Health { findings, denial, .. } = inspector.health().await;
    assert_eq!(denial, None);
    Vec::from_iter(findings.iter().map(|it| format!("{:?} {}", it.severity, it.reason))).join(", ")
}

/// Applies each row to one of the `targets` in turn. One inspector sees all rows, so a finding must
/// also disappear within a minute of the repair.
async fn check_rows(targets: Range<usize>, rows: &[Row]) {
    let network = Network::new(healthy());
    let inspector = network.inspector(&|_| true);
    for ((number, (inject, expected)), at) in rows.iter().enumerate().zip(targets.cycle()) {
        *network.servers.lock() = healthy();
        inject(&mut network.servers.lock()[at]);
        assert_eq!(findings(&inspector).await, *expected, "row {number} on server {at}");
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
}

/// A good certificate, and then one with a lifetime of 1,000 ms.
fn certificates(left_ms: i64, missing_name: &str) -> Vec<Certificate> {
    let good = Certificate { end_ms: NOW_MS * 2, ..Default::default() };
    let (end_ms, missing_name) = (NOW_MS.saturating_add_signed(left_ms), missing_name.into());
    vec![good.clone(), Certificate { begin_ms: end_ms - 1_000, end_ms, missing_name, ..good }]
}

fn use_limit(server: &mut FakeServer, used: u64) {
    server.diagnosis.limits.push(LimitUsage { name: "claims_max".into(), used, max: 100 });
}

/// The cluster uses the value "1s".
fn configure(server: &mut FakeServer, value: &str, refusal: &str) {
    let [name, configured, effective, refusal] = ["ttl_max", value, "1s", refusal].map(Into::into);
    server.diagnosis.configured_settings =
        vec![ConfiguredSetting { name, configured, effective, refusal }];
}

#[tokio::test(start_paused = true)]
async fn each_fault_of_a_machine_is_reported_from_its_threshold_on() {
    let rows: &[Row] = &[
        (|it| it.diagnosis.disk_free_bytes = Some(1 << 30), ""),
        (|it| it.diagnosis.disk_free_bytes = Some((1 << 30) - 1), "Warning DISK_LOW"),
        (|it| it.diagnosis.disk_free_bytes = Some(64 << 20), "Warning DISK_LOW"),
        (|it| it.diagnosis.disk_free_bytes = Some((64 << 20) - 1), "Degraded DISK_LOW"),
        (|it| it.diagnosis.disk_free_bytes = Some(0), "Degraded DISK_LOW"),
        (|it| it.diagnosis.sync_p99_us = 100_000, ""),
        (|it| it.diagnosis.sync_p99_us = 100_001, "Warning SLOW_DISK"),
        (|it| it.diagnosis.pause_p99_us = 100_001, "Warning PAUSES"),
        (|it| it.diagnosis.certificates = certificates(200, ""), ""),
        (|it| it.diagnosis.certificates = certificates(199, ""), "Warning CERTIFICATE"),
        (|it| it.diagnosis.certificates = certificates(0, ""), "Warning CERTIFICATE"),
        (|it| it.diagnosis.certificates = certificates(-1, ""), "Degraded CERTIFICATE"),
        (|it| it.diagnosis.certificates = certificates(900, "host"), "Warning CERTIFICATE"),
        (|it| it.diagnosis.client_certificates.push(Default::default()), "Warning CERTIFICATE"),
        (|it| it.diagnosis.invalid_files = [Default::default()].into(), "Warning INVALID_FILE"),
        (|it| it.diagnosis.accepts_plain_text = true, "Warning NO_TLS"),
        (|it| it.diagnosis.version = "2".into(), "Warning SERVERS_DIFFER"),
        (|it| it.diagnosis.access_digest = "2".into(), "Warning SERVERS_DIFFER"),
        (|it| use_limit(it, 40), ""),
        (|it| use_limit(it, 41), "Warning NEAR_LIMIT"),
        (|it| it.diagnosis.limit_refusals.push(LimitRefusal::default()), "Warning LIMIT_REACHED"),
        (|it| it.diagnosis.time_ms += 1_000, ""),
        (|it| it.diagnosis.time_ms += 1_002, "Warning TIME_OF_DAY"),
        (|it| it.diagnosis.time_ms -= 1_002, "Warning TIME_OF_DAY"),
        (|it| it.drift_ppm = 201, "Warning CLOCK_RATE"),
        (|it| it.drift_ppm = 199, ""),
        (|it| it.drift_ppm = -999, "Warning CLOCK_RATE"),
        // The measurement error is larger than the drift.
        (|it| (it.drift_ppm, it.latency_ms) = (1_500, 2), ""),
    ];
    check_rows(0..3, rows).await;
    check_rows(3..5, rows).await;
}

#[tokio::test(start_paused = true)]
async fn each_fault_of_a_node_is_reported_from_its_threshold_on() {
    let rows: &[Row] = &[
        (|it| it.drift_ppm = 1_001, "Down CLOCK_RATE"),
        (|it| it.drift_ppm = -1_001, "Down CLOCK_RATE"),
        (
            |it| {
                it.node().sync_duration = Some(duration_from_std(Duration::from_micros(4_999_999)))
            },
            "Warning SLOW_DISK",
        ),
        (
            |it| it.node().sync_duration = Some(duration_from_ms(5_000)),
            "Degraded DISK_HANGS, Warning SLOW_DISK",
        ),
        (
            |it| {
                *it.node().round_trips.values_mut().last().unwrap() =
                    duration_from_std(Duration::from_micros(100_001))
            },
            "Warning SLOW_LINK",
        ),
        (|it| it.latency_ms = 900, ""),
        (|it| it.failing_calls = 2, ""),
        (|it| it.failing_commits = 1, ""),
        (|it| it.failing_commits = 2, "Degraded NO_COMMIT"),
        (|it| it.is_stuck = true, "Degraded NO_COMMIT"),
        (|it| it.failing_pings = 2, ""),
        (|it| it.failing_pings = 3, "Degraded BROKEN_LINK"),
        (|it| it.failure = Some(Failure::Denied), "Warning NO_ANSWER"),
        (|it| it.failure = Some(Failure::ExpiredCertificate), "Degraded NO_ANSWER"),
        (|it| it.node().members[1].peer_address = "new".into(), "Warning MOVED"),
        (|it| it.node().cluster_id = "other".into(), "Down OTHER_CLUSTER"),
        (|it| it.diagnosis.election_max_us = 1_000, "Warning SERVERS_DIFFER"),
        (|it| configure(it, "1s", ""), ""),
        (|it| configure(it, "2s", ""), "Warning SETTING_DIFFERS"),
        // The other nodes are more up to date.
        (|it| it.node().grace_period_remaining = Some(duration_from_ms(1)), ""),
        (|it| it.node().last_token = 1, ""),
    ];
    check_rows(0..3, rows).await;
}

#[tokio::test(start_paused = true)]
async fn each_fault_of_a_store_is_reported_from_its_threshold_on() {
    let rows: &[Row] = &[
        (|it| it.store.as_mut().unwrap().floor = LAST_TOKEN + 1, ""),
        (|it| it.store.as_mut().unwrap().floor = LAST_TOKEN + 2, "Down STORE_AHEAD"),
        (|it| it.store.as_mut().unwrap().highest_prefix_floor = LAST_TOKEN + 2, "Down STORE_AHEAD"),
        (|it| it.store.as_mut().unwrap().database_id = 2, "Down WRONG_DATABASE"),
        (|it| it.store = None, "Warning NO_ANSWER"),
        (|it| it.diagnosis.node = Some(Default::default()), "Degraded WRONG_SERVER"),
        (|it| it.failure = Some(Failure::Timeout), "Degraded NO_ANSWER"),
        (|it| it.diagnosis.cluster_error = "denied".into(), "Degraded CLUSTER_UNAVAILABLE"),
        (|it| it.diagnosis.has_cluster_gone_back = true, "Warning CLUSTER_WENT_BACK"),
        (|it| it.drift_ppm = 1_001, "Warning CLOCK_RATE"),
        (|it| it.latency_ms = 2_000, ""),
        (|it| it.latency_ms = 2_001, "Warning SLOW_ANSWER"),
    ];
    check_rows(3..5, rows).await;
}

#[tokio::test(start_paused = true)]
async fn a_partly_secured_cluster_gets_a_warning_for_each_missing_protection() {
    for (stores, protections, expected) in [
        (2, "", ""),
        (2, "tls", "Warning NO_ACCESS_RULES"),
        (2, "rules", ""),
        (2, "tls rules", ""),
        (0, "tls rules", ""),
    ] {
        let mut servers = Cluster::new(3, 3, stores).servers();
        for server in &mut servers {
            for protection in protections.split_whitespace() {
                match protection {
                    "tls" => server.diagnosis.certificates = certificates(900, ""),
                    _ => server.diagnosis.access_digest = "1".into(),
                }
            }
        }
        assert_eq!(findings(&inspector(servers)).await, expected, "{protections}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_fault_of_all_running_nodes_is_listed_before_the_stopped_node() {
    let rows: &[Row] = &[
        (
            |it| it.node().grace_period_remaining = Some(duration_from_ms(1)),
            "Down GRACE_PERIOD, Degraded MEMBER_MISSING",
        ),
        (|it| it.node().members.clear(), "Down NO_ANSWER"),
        // The nodes lag behind the test commit, so the store is not ahead.
        (|it| (it.node().revision, it.node().last_token) = (0, 1), "Degraded MEMBER_MISSING"),
        // Their status trails the test commit only for a moment.
        (
            |it| (it.trailing_statuses, it.node().last_token) = (3, 1),
            "Down STORE_AHEAD, Down STORE_AHEAD, Degraded MEMBER_MISSING",
        ),
    ];
    for (inject, expected) in rows {
        let mut servers = after(&[Event::Stop(2)]);
        servers[..2].iter_mut().for_each(inject);
        assert_eq!(findings(&inspector(servers)).await, *expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_certificate_is_listed_before_the_failure_that_it_causes() {
    let mut servers = after(&[Event::Break(1, 2, Loss::AllMessages)]);
    servers.iter_mut().for_each(protect);
    servers[2].diagnosis.certificates = certificates(900, "host");
    assert_eq!(findings(&inspector(servers)).await, "Degraded CERTIFICATE, Degraded BROKEN_LINK");
    let mut client = Network::new(after(&[Event::Stop(0)])).inspector(&|it| it == address(0));
    client.read_dates = |_| certificates(-1, "");
    assert_eq!(findings(&client).await, "Down CERTIFICATE, Down NO_ANSWER");
}

#[tokio::test(start_paused = true)]
async fn a_server_of_another_cluster_means_down_but_is_no_outage() {
    let network = Network::new(after(&[Event::Stop(2)]));
    for (listed, expected) in [("host", "Down OTHER_CLUSTER"), ("store-0", "Down WRONG_CLUSTER")] {
        let mut pinned = network.inspector(&|it| it.starts_with(listed));
        pinned.admin.config.cluster_id = "other".into();
        assert_eq!(findings(&pinned).await, expected);
        assert_eq!(pinned.outage().await, None);
    }
    network.servers.lock()[2].failure = None;
    network.servers.lock()[2].node().cluster_id = "other".into();
    assert_eq!(findings(&network.inspector(&|it| it == address(0))).await, "Down OTHER_CLUSTER");
}

#[tokio::test(start_paused = true)]
async fn a_client_that_every_server_denies_gets_a_denial_instead_of_an_outage() {
    let mut servers = after(&[Event::Stop(0)]);
    servers[1..].iter_mut().for_each(|it| it.failure = Some(Failure::Denied));
    let inspector = inspector(servers);
    assert!(inspector.health().await.denial.is_some());
    assert_eq!(inspector.outage().await, None);
    assert!(inspector.history(Default::default()).await.unwrap_err().is_denial());
}

#[tokio::test(start_paused = true)]
async fn a_second_check_measures_a_clock_more_precisely_unless_the_server_has_restarted() {
    let mut servers = healthy();
    (servers[1].drift_ppm, servers[1].latency_ms) = (1_500, 2);
    let network = Network::new(servers);
    let inspector = network.inspector(&|_| true);
    for (seconds, expected) in [(0, ""), (2, "Warning CLOCK_RATE"), (8, "Down CLOCK_RATE")] {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        assert_eq!(findings(&inspector).await, expected);
    }
    network.servers.lock()[1].diagnosis.started_ms += 1;
    assert_eq!(findings(&inspector).await, "");
}

#[tokio::test(start_paused = true)]
async fn the_first_check_measures_the_clock_rates_only_if_a_clock_is_suspect() {
    let Health { servers, .. } = inspector(healthy()).health().await;
    assert!(servers.iter().all(|it| it.clock_rate_ppm.is_none() && it.clock_offset_ms.is_some()));

    let mut uncorrected = healthy();
    (uncorrected[1].drift_ppm, uncorrected[1].is_uncorrected) = (1_100, true);
    uncorrected[1].diagnosis.time_ms += 66;
    assert_eq!(findings(&inspector(uncorrected)).await, "Down CLOCK_RATE");

    let mut network = Network::new(healthy());
    network.servers.lock()[0].latency_ms = 1;
    network.drift_ppm = 2_000;
    assert_eq!(findings(&network.inspector(&|_| true)).await, "Warning CLOCK_RATE");
}

#[tokio::test(start_paused = true)]
async fn a_later_comparison_of_the_clocks_adds_its_findings_and_commits_nothing() {
    let mut servers = healthy();
    (servers[1].drift_ppm, servers[1].latency_ms) = (1_500, 2);
    servers[0].diagnosis.disk_free_bytes = Some(0);
    let network = Network::new(servers);
    let inspector = network.inspector(&|_| true);
    assert_eq!(findings(&inspector).await, "Degraded DISK_LOW");
    let applied_index = || network.servers.lock()[0].node().applied_index;
    let before = applied_index();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let Health { verdict, findings, .. } = inspector.compare_clocks().await;
    assert_eq!(Vec::from_iter(findings.iter().map(|it| it.reason)), ["CLOCK_RATE", "DISK_LOW"]);
    assert_eq!((verdict, applied_index()), ("down", before));
}

#[tokio::test(start_paused = true)]
async fn a_remedy_fits_the_cause_of_its_finding() {
    let configured = |other, refusal| {
        let mut servers = healthy();
        configure(&mut servers[0], "2s", refusal);
        configure(&mut servers[1], other, refusal);
        servers
    };
    let mut forged = healthy();
    forged[3].store.as_mut().unwrap().highest_token = 1 << 62;
    for (servers, expected) in [
        (forged, "too large for a real token"),
        (configured("2s", ""), "`leasehold cluster set ttl_max 2s`"),
        (configured("2s", "too small"), "correct the config: too small"),
        (configured("1s", ""), "the same [cluster] section"),
        (after(&[Event::Break(0, 2, Loss::LargeMessages)]), "check the MTU"),
        (after(&[Event::Break(0, 2, Loss::AllMessages)]), "Check the routes"),
        (after(&[Event::Wipe(1)]), "`leasehold cluster replace node-1 host-1:1`"),
        (after(&[Event::Wipe(0), Event::Wipe(2)]), "for node-1: stop the node"),
        (after(&[Event::SetStore(1, Store::Ahead)]), "host-2:1 --above 101 --grace-period"),
        (after(&[Event::SetStore(1, Store::OfOtherCluster)]), "`leasehold data adopt own`"),
    ] {
        let first = inspector(servers).health().await.findings.remove(0);
        assert!(first.remedy.contains(expected), "{expected}: {first}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_replacement_is_not_suggested_while_a_link_to_the_new_node_is_broken() {
    let servers =
        after(&[Event::Wipe(0), Event::AddLearner, Event::Break(1, 0, Loss::AllMessages)]);
    assert_eq!(findings(&inspector(servers)).await, "Degraded BROKEN_LINK");
}

#[tokio::test(start_paused = true)]
async fn the_stale_settings_of_a_partitioned_node_are_ignored() {
    let mut servers = after(&[Event::Isolate(0)]);
    configure(&mut servers[0], "2s", "");
    assert_eq!(findings(&inspector(servers)).await, "Degraded BROKEN_LINK");
}

#[tokio::test(start_paused = true)]
async fn a_cluster_is_not_down_if_its_election_ends_during_the_test_commit() {
    let mut electing = after(&[Event::Wipe(0), Event::AddLearner, Event::Stop(0)]);
    electing[..3].iter_mut().for_each(|it| it.node().leader_id = 0);
    assert_eq!(inspector(electing).health().await.verdict, "degraded");
}

#[tokio::test(start_paused = true)]
async fn an_outage_names_its_root_cause_and_a_warning_is_no_outage() {
    let mut with_warning = healthy();
    with_warning[3].diagnosis.accepts_plain_text = true;
    for (servers, listed, expected) in [
        (after(&[Event::Stop(0), Event::SetDisk(1, Disk::OldCopy)]), "host", Some("OLD_DISK")),
        (after(&[Event::SetStore(0, Store::Stopped)]), "store-0", Some("NO_ANSWER")),
        (with_warning, "store", None),
    ] {
        let outage = Network::new(servers).inspector(&|it| it.starts_with(listed)).outage().await;
        assert_eq!(outage.map(|it| it.reason), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_is_not_ahead_because_of_tokens_that_are_granted_during_the_check() {
    let mut servers = healthy();
    servers.iter_mut().for_each(|it| it.is_busy = true);
    servers[3].latency_ms = 100;
    assert_eq!(findings(&inspector(servers)).await, "");
}
