//! `leasehold-sim run`: runs the simulated cluster with one seed.

use super::print_log;
use std::process::ExitCode;
use tracing_subscriber::filter::Targets;

use leasehold_sim::simulation::{self, Ended, FaultClass, Mutation, Options, SlowWorld};

/// Runs the simulated cluster with one seed
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes:
  0  every property held
  1  a property did not hold; it is named, with the end of the story

Examples:
  leasehold-sim run --seed 81
  leasehold-sim run --seed 81 --trace
  leasehold-sim run --seed 1 --mutation store-forgets-marks")]
pub(crate) struct RunArgs {
    /// Seed that decides everything in the run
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

    /// Run a slow world, which checks that the cluster serves during slowness
    #[arg(long, value_name = "WORLD", num_args = 0..=1, default_missing_value = "random")]
    #[arg(conflicts_with = "mutation")]
    slow: Option<SlowWorld>,

    /// Classes of faults to leave out
    #[arg(long, value_delimiter = ',')]
    without: Vec<FaultClass>,

    /// Also print the log of the nodes, with a filter such as info or leasehold_raft=debug
    #[arg(long, value_name = "FILTER")]
    log: Option<Targets>,

    /// After a failure, find out which classes of faults are necessary for it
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
    let ended = simulation::run(&options);
    if args.hash {
        println!("{:016x}", ended.hash);
    } else {
        tell(&options, &ended, args.blame);
    }
    match ended.violation {
        None => ExitCode::SUCCESS,
        Some(_) => ExitCode::from(1),
    }
}

/// Prints the figures of the run, or the violation and the events before it.
pub(super) fn tell(options: &Options, ended: &Ended, blame: bool) {
    let Some(violation) = &ended.violation else {
        println!("seed {} held, hash {:016x}\n{}", options.seed, ended.hash, ended.figures);
        return;
    };
    println!("faults that were on: {}", ended.classes.join(", "));
    ended.story.iter().for_each(|line| println!("{line}"));
    println!("VIOLATED {} at {:?}: {}", violation.oracle, violation.at, violation.what);
    if blame {
        let needed = simulation::blame(options, violation);
        let needed: Vec<_> = needed.iter().map(FaultClass::to_string).collect();
        println!("faults it takes: {}", needed.join(", "));
    }
    println!("again: {}", command(options));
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
