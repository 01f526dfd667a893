//! `leasehold-sim sweep`: runs the simulated cluster with many seeds, on all cores.

use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use leasehold_sim::simulation::{self, Mutation, Options, SlowScenario, Stats};
use serde_json::json;

use super::{seeds, stats};

/// Runs the simulated cluster with many seeds
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes:
  0  every property held in every run, and the coverage minimums were met
  1  a property was violated, or a coverage minimum was missed
  2  invalid arguments, or the JSON file cannot be written

The last line has the statistics as one JSON object.

Examples:
  leasehold-sim sweep --seeds 0..2000 --json figures.json
  leasehold-sim sweep --seeds 0..100 --few --mutation sync-lies")]
pub(crate) struct SweepArgs {
    /// Range of seeds; the end is exclusive
    #[arg(long, value_name = "FROM..TO", value_parser = seeds::parse)]
    seeds: Range<u64>,

    /// Number of threads
    #[arg(long, default_value_t = seeds::all_cores())]
    threads: usize,

    /// Plant a known bug, and print every seed that detects it
    #[arg(long)]
    mutation: Option<Mutation>,

    /// Run slow scenarios, which check that the cluster stays available under high latency
    #[arg(long, value_name = "SCENARIO", num_args = 0..=1, default_missing_value = "random")]
    #[arg(conflicts_with = "mutation")]
    slow: Option<SlowScenario>,

    /// Stop after this many failures
    #[arg(long, default_value_t = 5)]
    failures: u64,

    /// Do not fail if event counts are below the coverage minimums
    #[arg(long)]
    few: bool,

    /// Also write the statistics to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

pub(crate) fn run(args: &SweepArgs) -> ExitCode {
    let started = Instant::now();
    let (mut stats, mut failed) = (Stats::default(), 0);
    let options =
        |seed| Options { seed, mutation: args.mutation, slow: args.slow, ..Options::default() };
    let work = |seed| simulation::run(&options(seed));
    seeds::for_each_seed(&args.seeds, args.threads, work, |seed, result| {
        stats.add(&result.stats);
        if let Some(violation) = &result.violation {
            failed += 1;
            match args.mutation {
                Some(_) => {
                    println!(
                        "seed {seed} detected the bug: {}: {}",
                        violation.oracle, violation.what
                    );
                }
                None => super::run::print_result(&options(seed), &result, true),
            }
        }
        failed < args.failures
    });
    let took = started.elapsed();
    println!("{stats}");
    let speed = stats.simulated.as_secs_f64() / took.as_secs_f64();
    println!("{:.1} s on {} threads: {speed:.0} times real time", took.as_secs_f64(), args.threads);
    let missing = if args.few { Vec::new() } else { stats.missing() };
    missing.iter().for_each(|what| println!("TOO FEW {what}"));
    println!("{failed} of {} seeds failed", stats.seeds);
    let line = to_json(&stats, failed, took);
    println!("{line}");
    if !stats::write(args.json.as_deref(), &line) {
        return ExitCode::from(2);
    }
    match failed == 0 && missing.is_empty() {
        true => ExitCode::SUCCESS,
        false => ExitCode::from(1),
    }
}

/// The statistics for `tests/run.py`.
fn to_json(stats: &Stats, failures: u64, took: Duration) -> serde_json::Value {
    let hours = stats.simulated.as_secs_f64() / 3_600.0;
    json!({
        "seeds": stats.seeds,
        "simulated_hours": (hours * 1_000.0).round() / 1_000.0,
        "seconds": took.as_secs(),
        "faults": stats.faults_total(),
        "faults_by_class": stats.faults,
        "grants": stats.of("grants"),
        "expiries": stats.of("expiries"),
        "writes_accepted": stats.of("writes accepted"),
        "stale_refused": stats.of("writes refused as stale"),
        "marks_pruned": stats.of("marks pruned"),
        "duplicates_answered": stats.of("duplicate writes"),
        "reads": stats.of("reads answered"),
        "leader_changes": stats.of("leader changes"),
        "member_changes": stats.of("membership changes"),
        "snapshots_installed": stats.of("snapshots installed"),
        "torn_tails_cut": stats.of("torn tails truncated"),
        "rule_changes": stats.of("rule changes"),
        "denials": stats.of("denials"),
        "denials_on_open_streams": stats.of("denials on open streams"),
        "withdrawals_under_watches": stats.of("permissions revoked during watches"),
        "withdrawals_under_waiting_claims": stats.of("permissions revoked during waiting claims"),
        "bad_proofs_refused": stats.of("bad proofs refused"),
        "foreign_tokens_refused": stats.of("tokens of others refused"),
        "token_skips": stats.of("token skips"),
        "proof_keys_rotated": stats.of("proof keys rotated"),
        "too_large_tokens_refused": stats.of("too large tokens refused"),
        "other_resource_tokens_refused": stats.of("tokens of another resource refused"),
        "shared_writes_refused": stats.of("shared tokens refused in a write"),
        "forgeries_with_proof_refused": stats.of("forgeries with a proof refused"),
        "forgeries_without_proof_refused": stats.of("forgeries without a proof refused"),
        "store_rollbacks": stats.of("store rollbacks"),
        "clones_started": stats.of("clones started"),
        "adoptions": stats.of("adoptions"),
        "cluster_rollbacks": stats.of("cluster rollbacks"),
        "failures": failures,
    })
}
