//! Tests the directed slow worlds, and the reports of the simulator itself.
//!
//! The tests run the binary, because linking the library a second time would take minutes.

use std::process::Command;

/// Runs a command line that must end with this code. Returns its output.
fn sim(code: i32, line: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold-sim"));
    let output = command.args(line.split(' ')).output().expect("it was built for this test");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{line}:\n{printed}");
    printed
}

#[test]
fn a_red_sweep_prints_its_seed_and_the_broken_property() {
    let printed = sim(1, "sweep --seeds 0..60 --few --failures 1 --threads 1 --mutation sync-lies");
    let is_report = |line: &str| {
        line.starts_with("seed ") && line.contains("S11 applied is on a majority's disks")
    };
    assert!(printed.lines().any(is_report), "{printed}");
}

#[test]
fn two_seeds_differ_and_one_is_too_few_for_a_sweep() {
    assert_ne!(sim(0, "run --seed 3 --hash"), sim(0, "run --seed 4 --hash"));
    let printed = sim(1, "sweep --seeds 3..4");
    assert!(
        printed.contains("TOO FEW hubs") || printed.contains("TOO FEW dead holders"),
        "{printed}"
    );
}

/// Runs a slow world, and checks that its fault had an effect.
fn holds(world: &str, effect: &str) {
    let printed = sim(0, &format!("run --seed 0 --slow {world}"));
    let mut figures = printed.split([',', ':', '\n']);
    let count = figures.find_map(|it| it.trim().strip_prefix(effect)?.trim().parse::<u64>().ok());
    assert!(count > Some(0), "no {effect} in:\n{printed}");
}

#[test]
fn a_holder_keeps_its_lease_when_answers_turn_slow() {
    holds("slow-answers", "messages on slow links");
}

#[test]
fn nodes_with_slow_disks_elect_a_leader_and_replace_it() {
    holds("slow-disks", "slow syncs");
}

#[test]
fn an_idle_cluster_serves_although_the_links_of_its_leader_are_slow() {
    holds("slow-leader", "messages on slow links");
}

#[test]
fn a_leader_that_cannot_be_called_is_replaced_and_no_lease_is_lost() {
    holds("unreachable-leader", "drops by firewalls");
}

#[test]
fn a_leader_that_cannot_be_called_is_replaced_although_it_cannot_probe_all_followers() {
    holds("leader-calls-few", "drops by firewalls");
}

#[test]
fn a_stall_of_all_disks_does_not_delay_the_failover_after_its_end() {
    holds("stalled-disks", "slow syncs");
}

#[test]
fn a_hand_over_to_a_successor_that_is_cut_off_is_given_up() {
    holds("cut-off-successor", "leaders replaced");
}

#[test]
fn a_crashed_leader_is_replaced_before_any_timeout() {
    holds("crashing-leaders", "leaders replaced");
}

#[test]
fn a_follower_that_gets_refusals_deposes_no_leader() {
    holds("refused-follower", "drops by firewalls");
    // Only some seeds send the pre-vote before a restarted follower gets its first heartbeat.
    for seed in 1..12 {
        sim(0, &format!("run --seed {seed} --slow refused-follower"));
    }
}
