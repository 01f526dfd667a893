//! `leasehold-sim damage`: damages every durable file, and cuts the power at every step.

use super::{print_log, stats};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::ValueEnum;
use serde_json::json;
use tracing_subscriber::filter::Targets;

use leasehold_sim::damage::{self, Depth, Mutation, Options};

/// Damages every durable file of nodes and stores; each case must be detected or harmless
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes:
  0  every case was detected or harmless, there were enough of each kind, and every planted bug
     was detected
  1  otherwise

Examples:
  leasehold-sim damage --seed 7
  leasehold-sim damage --seed 7 --case 1234
  leasehold-sim damage --mutation sealed-tail-cut")]
pub(crate) struct DamageArgs {
    /// Seed for the scripted workloads and for sampling large files
    #[arg(long, default_value_t = 1)]
    seed: u64,

    /// Write the statistics to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,

    /// Run only the case with this number, and print its result
    #[arg(long, value_name = "K")]
    case: Option<usize>,

    /// Plant a known bug; exit code 1 means that it was detected
    #[arg(long)]
    mutation: Option<Mutation>,

    /// Print the log of the nodes, with a filter such as info or leasehold_raft=debug
    #[arg(long, value_name = "FILTER")]
    log: Option<Targets>,

    /// Number of threads
    #[arg(long, default_value_t = 2)]
    threads: usize,

    /// How many cases to run
    #[arg(long, value_enum, default_value_t = Depth::Full)]
    depth: Depth,

    /// Fail if there are fewer corruptions than this
    #[arg(long, default_value_t = 2_000, value_name = "N")]
    corruptions: u64,

    /// Fail if there are fewer power cuts than this
    #[arg(long, default_value_t = 300, value_name = "N")]
    power_cuts: u64,
}

pub(crate) fn run(args: &DamageArgs) -> ExitCode {
    print_log(args.log.as_ref());
    let started = Instant::now();
    let options = Options {
        seed: args.seed,
        depth: args.depth,
        threads: args.threads,
        case: args.case,
        mutation: args.mutation,
    };
    let report = match damage::run(&options, &|line| println!("{line}")) {
        Ok(report) => report,
        Err(why) => {
            println!("SETUP FAILED: {why}");
            return ExitCode::from(1);
        }
    };
    println!("{report}");
    println!(
        "{:.1} s on {} threads, seed {}",
        started.elapsed().as_secs_f64(),
        args.threads,
        args.seed
    );
    let is_whole = args.depth != Depth::Few && args.case.is_none() && args.mutation.is_none();
    let coverage_gaps = match is_whole {
        true => report.coverage_gaps(args.corruptions, args.power_cuts),
        false => Vec::new(),
    };
    coverage_gaps.iter().for_each(|what| println!("COVERAGE GAP: {what}"));
    let mutations = if is_whole { Mutation::value_variants() } else { &[] };
    let noticed = mutations.iter().filter(|mutation| is_detected(**mutation)).count();
    let mut found = report.to_json(args.seed);
    found["planted_bugs_noticed"] = json!(noticed);
    let is_written = stats::write(args.json.as_deref(), &found);
    let is_good =
        report.violations.is_empty() && coverage_gaps.is_empty() && noticed == mutations.len();
    if is_good && is_written { ExitCode::SUCCESS } else { ExitCode::from(1) }
}

/// Whether a quick run detects a planted bug.
fn is_detected(mutation: Mutation) -> bool {
    let options =
        Options { seed: 3, depth: Depth::Few, threads: 2, case: None, mutation: Some(mutation) };
    let is_detected =
        damage::run(&options, &|_| {}).is_ok_and(|report| !report.violations.is_empty());
    println!("planted {mutation}: {}", if is_detected { "detected" } else { "NOT DETECTED" });
    is_detected
}
