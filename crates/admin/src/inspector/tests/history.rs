//! The choice of the node that supplies the history, and the explanations of lost leases.

use leasehold_api::pb::admin::v1::{self as pb, ClaimState, HistoryResponse};

use super::cluster::Cluster;
use super::servers::{Failure, FakeServer, NOW_MS, Network};
use crate::{Error, History, HistoryQuery};

/// A change to the records of a node, and the expected text.
type Row = (fn(&mut HistoryResponse), &'static str);

fn leader(term: u64, from_ms: u64, to_ms: u64) -> pb::LeaderSpan {
    pb::LeaderSpan { name: "node-2".into(), term, from_ms, to_ms }
}

/// Nodes that have always known a leader, and then the stores.
fn servers(nodes: usize, stores: usize) -> Vec<FakeServer> {
    let mut servers = Cluster::new(nodes, nodes, stores).servers();
    for FakeServer { history, store, .. } in &mut servers {
        (history.now_ms, history.until_ms, history.is_store) = (NOW_MS, NOW_MS, store.is_some());
        history.leaders = vec![leader(1, 0, NOW_MS)];
    }
    servers
}

async fn history(servers: Vec<FakeServer>) -> Result<History, Error> {
    let query = HistoryQuery { from_ms: 50_000, ..Default::default() };
    Network::new(servers).inspector(&|_| true).history(query).await
}

#[tokio::test(start_paused = true)]
async fn the_history_comes_from_the_node_that_knows_most_about_the_period() {
    const GAP: pb::Gap = pb::Gap { from_ms: 0, to_ms: 60_000, leases_missing: true };
    let rows: &[Row] = &[
        (|it| it.since_ms = 50_000, "node-0"),
        (|it| it.since_ms = 60_000, "node-1"),
        (|it| it.gaps.push(pb::Gap { leases_missing: false, ..GAP }), "node-0"),
        (|it| it.gaps.push(GAP), "node-1"),
        (|it| it.until_ms -= 2_000, "node-0"),
        (|it| it.until_ms -= 2_001, "node-1"),
        (|it| it.now_ms -= 5_000, "node-0"),
        (|it| it.now_ms -= 5_001, "node-1"),
        (|it| it.leaders[0].from_ms = 51_000, "node-1"),
        (|it| it.leaders[0].name = "node-0".into(), "node-1"),
        (|it| it.leaders.clear(), "node-1"),
    ];
    for (number, (change, expected)) in rows.iter().enumerate() {
        let mut servers = servers(3, 0);
        change(&mut servers[0].history);
        assert_eq!(history(servers).await.unwrap().source, *expected, "row {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_history_merges_the_stores_on_one_clock_and_names_silent_servers() {
    let mut servers = servers(2, 3);
    for (at, ahead_ms, time_ms) in [(2, 0, 900), (3, 7_000, 800)] {
        let store = &mut servers[at].history;
        (store.now_ms, store.since_ms) = (NOW_MS + ahead_ms, time_ms / 2 + ahead_ms);
        store.refusals.push(pb::StaleRefusal { time_ms: time_ms + ahead_ms, ..Default::default() });
    }
    (servers[0].failure, servers[4].failure) = (Some(Failure::Timeout), Some(Failure::Refused));
    // The quick responses of the stores must not end the wait for this node.
    servers[1].latency_ms = 3_000;
    let merged = history(servers).await.unwrap();
    assert_eq!(Vec::from_iter(merged.refusals.iter().map(|it| it.time_ms)), [800, 900]);
    assert_eq!((merged.refusals_since_ms, merged.has_leader), (Some(450), true));
    assert_eq!(merged.silent_nodes, ["node-0"]);
    assert!(matches!(&merged.notes[..], [note] if note.contains("store-2")), "{merged:?}");
}

#[tokio::test(start_paused = true)]
async fn the_history_fails_if_the_endpoints_are_stores_or_belong_to_two_clusters() {
    let (mut mixed, mut wrong) = (servers(2, 0), servers(1, 1));
    mixed[1].node().cluster_id = "other".into();
    wrong[0].diagnosis.node = None;
    assert_eq!(history(mixed).await.unwrap_err().reason_and_exit_code(), ("OTHER_CLUSTER", 1));
    assert_eq!(history(wrong).await.unwrap_err().reason_and_exit_code(), ("NO_ANSWER", 69));
}

#[tokio::test(start_paused = true)]
async fn a_lagging_node_can_supply_a_past_period_and_outages_are_shown_by_its_clock() {
    let mut servers = servers(2, 0);
    servers[0].history.until_ms = 90_000;
    outage(&mut servers[0].history, 60_000, 70_500);
    servers[1].history.now_ms += 1_000;
    outage(&mut servers[1].history, 61_000, 71_000);
    let query = HistoryQuery { to_ms: 90_000, ..Default::default() };
    let merged = Network::new(servers).inspector(&|_| true).history(query).await.unwrap();
    assert_eq!(merged.source, "node-0");
    assert_eq!(Vec::from_iter(merged.leaders.iter().map(|it| it.to_ms)), [60_000, 70_000, NOW_MS]);
}

fn outage(node: &mut HistoryResponse, from_ms: u64, to_ms: u64) {
    node.leaders = vec![leader(1, 0, from_ms), leader(2, to_ms, NOW_MS)];
}

fn slow(node: &mut HistoryResponse, to_ms: u64, latency_ms: u64) {
    node.slow.push(pb::SlowSpan { from_ms: 0, to_ms, latency_ms });
}

fn force(node: &mut HistoryResponse, token: u64, lock_delay_ms: u64) {
    let [resource, principal, reason] = ["r", "ann", "stuck"].map(Into::into);
    let is_revocation = false;
    node.forced_releases.push(pb::ForcedRelease {
        resource,
        token,
        principal,
        reason,
        is_revocation,
    });
    node.claims[0].lock_delay_ms = lock_delay_ms;
}

/// Checks how the explanation ends for a lease with a ttl of 30 s, last renewed at 100 s.
async fn check_explanations(state: ClaimState, end_ms: u64, rows: &[Row]) {
    let (state, renewed_ms, ttl_ms) = (state.into(), 100_000, 30_000);
    let claim =
        pb::ClaimRecord { token: 7, state, renewed_ms, end_ms, ttl_ms, ..Default::default() };
    for (number, (change, expected)) in rows.iter().enumerate() {
        let mut servers = servers(1, 0);
        servers[0].history.claims.push(claim.clone());
        change(&mut servers[0].history);
        let text = history(servers).await.unwrap().claims.remove(0).explanation;
        let fits = text.ends_with(expected) && text.is_empty() == expected.is_empty();
        assert!(fits, "row {number}: {text}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_expiry_is_blamed_on_the_holder_only_if_the_cluster_was_working() {
    const HOLDER: &str = "the holder was paused, dead or disconnected.";
    let rows: &[Row] = &[
        (|it| outage(it, 100_000, 110_000), HOLDER),
        (|it| outage(it, 100_000, 110_001), "had no leader for 10s."),
        (|it| outage(it, 10_000, 85_000), "had no leader for 15s."),
        (|it| outage(it, 119_999, 180_000), "had no leader for 1m."),
        (|it| outage(it, 120_000, 180_000), HOLDER),
        (|it| slow(it, 110_000, 3_000), HOLDER),
        (|it| slow(it, 110_000, 3_001), "round trips of 3s."),
        (|it| slow(it, 70_000, 3_001), HOLDER),
        (|it| it.leaders[0].from_ms = 70_050, HOLDER),
        (|it| it.leaders[0].from_ms = 70_051, "have crashed since the grant."),
        (|it| force(it, 7, 1), "An operator (ann) ended its lock-delay early: stuck"),
    ];
    check_explanations(ClaimState::Expired, 190_000, rows).await;
}

#[tokio::test(start_paused = true)]
async fn a_release_is_explained_only_if_it_was_forced_abandoned_or_late() {
    const UNFINISHED: &str = "The holder ended it before its work had finished.";
    let abandoned: &[Row] = &[
        (|_| {}, UNFINISHED),
        (|it| it.claims[0].end_ms += 1, "no renewal arrived for 20s."),
        (|it| it.claims[0].late_renewal_ms = 25_000, "no renewal arrived for 25s."),
        (|it| (it.claims[0].since_ms, it.claims[0].end_ms) = (100_000, 129_000), UNFINISHED),
        (|it| outage(it, 100_000, 115_000), "because the cluster had no leader for 15s."),
        (|it| it.leaders[0].from_ms = 120_000, UNFINISHED),
    ];
    check_explanations(ClaimState::Abandoned, 120_000, abandoned).await;
    let released: &[Row] = &[(|_| {}, ""), (|it| outage(it, 100_000, 115_000), "for 15s.")];
    check_explanations(ClaimState::Released, 120_000, released).await;
    let forced: &[Row] = &[
        (|it| force(it, 7, 1), "An operator (ann) ended it: stuck"),
        (|it| force(it, 8, 0), "The log of a node has the reason."),
    ];
    check_explanations(ClaimState::Forced, 120_000, forced).await;

    // Only the node that served the request knows the reason.
    let mut servers = servers(2, 0);
    let claim =
        pb::ClaimRecord { token: 7, state: ClaimState::Forced.into(), ..Default::default() };
    servers.iter_mut().for_each(|it| it.history.claims.push(claim.clone()));
    force(&mut servers[1].history, 7, 0);
    assert!(history(servers).await.unwrap().claims[0].explanation.ends_with("stuck"));
}
