//! `leasehold-sim run`: runs the simulated cluster with one seed.

use super::print_log;
use std::process::ExitCode;
use tracing_subscriber::filter::Targets;

use leasehold_sim::simulation::{self, FaultClass, Mutation, Options, RunResult, SlowScenario};

/// Runs the simulated cluster with one seed
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes:
  0  every property held
  1  a property was violated; its name and the last events are printed

Examples:
  leasehold-sim run --seed 81
  leasehold-sim run --seed 81 --trace
  leasehold-sim run --seed 1 --mutation store-forgets-marks")]
pub(crate) struct RunArgs {
    /// Seed that determines the whole run
    #[arg(long)]
    seed: u64,

    /// Print every event as it happens
    #[arg(long)]
    trace: bool,

    /// Print only the hash of all events
    #[arg(long, conflicts_with = "trace")]
    hash: bool,

    /// Plant a known bug, to test whether it is detected
    #[arg(long)]
    mutation: Option<Mutation>,

    /// Run a slow scenario, which checks that the cluster stays available under high latency
    #[arg(long, value_name = "SCENARIO", num_args = 0..=1, default_missing_value = "random")]
    #[arg(conflicts_with = "mutation")]
    slow: Option<SlowScenario>,

    /// Fault classes to leave out
    #[arg(long, value_delimiter = ',')]
    without: Vec<FaultClass>,

    /// Also print the log of the nodes, with a filter such as info or leasehold_raft=debug
    #[arg(long, value_name = "FILTER")]
    log: Option<Targets>,

    /// After a failure, find out which fault classes are necessary for it
    #[arg(long)]
    blame: bool,
}

pub(crate) fn run(args: &RunArgs) -> ExitCode {
    print_log(args.log.as_ref());
    let options = Options {
        seed: args.seed,
        mutation: args.mutation,
        slow: args.slow,
        without: args.without.iter().copied().collect(),
        trace: args.trace,
    };
    let result = simulation::run(&options);
    if args.hash {
        println!("{:016x}", result.hash);
    } else {
        print_result(&options, &result, args.blame);
    }
    match result.violation {
        None => ExitCode::SUCCESS,
        Some(_) => ExitCode::from(1),
    }
}

/// Prints the statistics of the run, or the violation and the events before it.
pub(super) fn print_result(options: &Options, result: &RunResult, blame: bool) {
    let Some(violation) = &result.violation else {
        println!("seed {} passed, hash {:016x}\n{}", options.seed, result.hash, result.stats);
        return;
    };
    println!("enabled faults: {}", result.classes.join(", "));
    result.trace_log.iter().for_each(|line| println!("{line}"));
    println!("VIOLATED {} at {:?}: {}", violation.oracle, violation.at, violation.what);
    if blame {
        let needed = simulation::blame(options, violation);
        let needed: Vec<_> = needed.iter().map(FaultClass::to_string).collect();
        println!("required faults: {}", needed.join(", "));
    }
    println!("reproduce: {}", command(options));
}

fn command(options: &Options) -> String {
    let mut command = format!("leasehold-sim run --seed {}", options.seed);
    if let Some(mutation) = options.mutation {
        command += &format!(" --mutation {mutation}");
    }
    if let Some(world) = options.slow {
        command += &format!(" --slow {world}");
    }
    if !options.without.is_empty() {
        let without: Vec<_> = options.without.iter().map(FaultClass::to_string).collect();
        command += &format!(" --without {}", without.join(","));
    }
    command
}
