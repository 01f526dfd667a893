//! Tests the simulator with a few seeds and one planted bug. `leasehold-sim sweep` runs many seeds, and
//! `leasehold-sim mutations` plants all bugs.

use std::process::Command;

use leasehold_sim::simulation::{Ended, Mutation, Options, SlowWorld, run};

fn ended(seed: u64, mutation: Option<Mutation>) -> Ended {
    run(&Options { seed, mutation, ..Options::default() })
}

#[test]
fn the_first_seeds_hold_and_something_happens_in_them() {
    for seed in 0..3 {
        let ended = ended(seed, None);
        assert_eq!(ended.violation, None, "leasehold-sim run --seed {seed}");
        for what in ["grants", "releases", "writes accepted", "leader changes"] {
            assert!(ended.figures.of(what) > 0, "no {what} from seed {seed}");
        }
    }
}

#[test]
fn a_seed_tells_the_same_story_in_another_process() {
    let here = format!("{:016x}", ended(3, None).hash);
    let there = Command::new(env!("CARGO_BIN_EXE_leasehold-sim"))
        .args(["run", "--hash", "--seed", "3"])
        .output()
        .expect("the command runs");
    assert_eq!(String::from_utf8_lossy(&there.stdout).trim(), here);
}

#[test]
fn another_seed_tells_another_story() {
    assert_ne!(ended(3, None).hash, ended(4, None).hash);
}

#[test]
fn too_little_in_too_many_seeds_is_said() {
    let missing = ended(4, None).figures.missing();
    assert!(
        missing.iter().any(|what| what.starts_with("hubs") || what.starts_with("dead holders"))
    );
}

#[test]
fn a_node_whose_syncs_are_lies_is_noticed_before_any_power_is_cut() {
    let noticed = (0..60).find_map(|seed| ended(seed, Some(Mutation::SyncLies)).violation);
    assert_eq!(noticed.expect("noticed").oracle, "S11 applied is on a majority's disks");
}

/// Runs a slow world, and checks that its fault had an effect.
fn holds(world: SlowWorld, effect: &str) {
    let ended = run(&Options { slow: Some(world), ..Options::default() });
    assert_eq!(ended.violation, None, "leasehold-sim run --seed 0 --slow {world}");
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
