//! Tests the fixed slow scenarios, and the simulator's own reports.
//!
//! The tests run the binary, because linking the library a second time would take minutes.

use std::process::Command;

/// Runs the simulator, asserts its exit code, and returns its output.
fn sim(code: i32, line: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold-sim"));
    let output = command.args(line.split(' ')).output().expect("it was built for this test");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{line}:\n{printed}");
    printed
}

#[test]
fn a_failed_sweep_prints_its_seed_and_the_violated_property() {
    let printed = sim(1, "sweep --seeds 0..60 --few --failures 1 --threads 1 --mutation sync-lies");
    let is_report = |line: &str| {
        line.starts_with("seed ") && line.contains("S11 applied entries are durable on a majority")
    };
    assert!(printed.lines().any(is_report), "{printed}");
}

#[test]
fn runs_differ_by_seed_and_a_single_seed_does_not_reach_minimum_coverage() {
    assert_ne!(sim(0, "run --seed 3 --hash"), sim(0, "run --seed 4 --hash"));
    let printed = sim(1, "sweep --seeds 3..4");
    assert!(
        printed.contains("TOO FEW star topologies") || printed.contains("TOO FEW dead holders"),
        "{printed}"
    );
}

/// Runs a slow scenario, and checks that its fault had an effect.
fn assert_scenario_passes(world: &str, effect: &str) {
    let printed = sim(0, &format!("run --seed 0 --slow {world}"));
    let mut figures = printed.split([',', ':', '\n']);
    let count = figures.find_map(|it| it.trim().strip_prefix(effect)?.trim().parse::<u64>().ok());
    assert!(count > Some(0), "no {effect} in:\n{printed}");
}

#[test]
fn a_holder_keeps_its_lease_when_latency_rises() {
    assert_scenario_passes("slow-answers", "messages on slow links");
}

#[test]
fn nodes_with_slow_disks_elect_a_leader_and_replace_it() {
    assert_scenario_passes("slow-disks", "slow fsyncs");
}

#[test]
fn an_idle_cluster_stays_available_if_the_leader_has_slow_links() {
    assert_scenario_passes("slow-leader", "messages on slow links");
}

#[test]
fn a_leader_with_blocked_inbound_calls_is_replaced_without_losing_leases() {
    assert_scenario_passes("unreachable-leader", "drops by firewalls");
}

#[test]
fn a_leader_with_blocked_inbound_calls_is_replaced_even_if_some_probes_fail() {
    assert_scenario_passes("leader-calls-few", "drops by firewalls");
}

#[test]
fn failover_is_not_delayed_after_all_disks_recover_from_a_stall() {
    assert_scenario_passes("stalled-disks", "slow fsyncs");
}

#[test]
fn a_leadership_transfer_to_an_isolated_node_is_aborted() {
    assert_scenario_passes("cut-off-successor", "leaders replaced");
}

#[test]
fn a_crashed_leader_is_replaced_before_any_timeout() {
    assert_scenario_passes("crashing-leaders", "leaders replaced");
}

#[test]
fn a_follower_with_refused_connections_does_not_depose_the_leader() {
    assert_scenario_passes("refused-follower", "drops by firewalls");
    // Only some seeds send the pre-vote before a restarted follower gets its first heartbeat.
    for seed in 1..12 {
        sim(0, &format!("run --seed {seed} --slow refused-follower"));
    }
}
