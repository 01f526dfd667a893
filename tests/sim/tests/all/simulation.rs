//! Tests what the commands of `leasehold-sim` do not show: four directed slow worlds, and the
//! reports of the simulator itself.

use std::env;
use std::process::Command;

use leasehold_sim::simulation::{Ended, Mutation, Options, SlowWorld, run};

/// Runs a seed. Panics with the seed and the property if one is broken.
fn held(options: Options) -> Ended {
    let ended = run(&options);
    assert_eq!(ended.violation, None, "{options:?}");
    ended
}

#[test]
fn a_red_test_prints_its_seed_and_the_broken_property() {
    const RED: &str = "LEASEHOLD_SIM_RED_TEST";
    if env::var_os(RED).is_some() {
        for seed in 0..60 {
            held(Options { seed, mutation: Some(Mutation::SyncLies), ..Options::default() });
        }
        return;
    }
    let red = Command::new(env::current_exe().expect("this program has a path"))
        .arg("a_red_test_prints_its_seed_and_the_broken_property")
        .env(RED, "1")
        .output()
        .expect("this program runs");
    let printed = [red.stdout, red.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    assert!(!red.status.success(), "{printed}");
    for part in ["seed: ", "S11 applied is on a majority's disks"] {
        assert!(printed.contains(part), "no {part:?} in:\n{printed}");
    }
}

#[test]
fn two_seeds_differ_and_are_too_few_for_a_sweep() {
    let [one, other] = [3, 4].map(|seed| held(Options { seed, ..Options::default() }));
    assert_ne!(one.hash, other.hash);
    let missing = one.figures.missing();
    assert!(
        missing.iter().any(|what| what.starts_with("hubs") || what.starts_with("dead holders"))
    );
}

/// Runs a slow world, and checks that its fault had an effect.
fn holds(world: SlowWorld, effect: &str) {
    let ended = held(Options { slow: Some(world), ..Options::default() });
    assert!(ended.figures.of(effect) > 0, "no {effect}");
}

#[test]
fn a_holder_keeps_its_lease_when_answers_turn_slow() {
    holds(SlowWorld::SlowAnswers, "messages on slow links");
}

#[test]
fn nodes_with_slow_disks_elect_a_leader_and_replace_it() {
    holds(SlowWorld::SlowDisks, "slow syncs");
}

#[test]
fn an_idle_cluster_serves_although_the_links_of_its_leader_are_slow() {
    holds(SlowWorld::SlowLeader, "messages on slow links");
}

#[test]
fn a_leader_that_cannot_be_called_is_replaced_and_no_lease_is_lost() {
    holds(SlowWorld::UnreachableLeader, "drops by firewalls");
}
