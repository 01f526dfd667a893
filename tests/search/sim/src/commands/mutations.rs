//! `leasehold-sim mutations`: tests whether every known bug is detected. Some bugs must be detected
//! by a specific oracle.

use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::ValueEnum;
use leasehold_sim::simulation::{self, Mutation, Options};
use serde_json::json;

use super::{seeds, stats};

/// Plants each known bug and searches for a seed that detects it
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes:
  0  every bug was detected
  1  a bug was not detected
  2  invalid arguments, or the JSON file cannot be written

Example:
  leasehold-sim mutations --seeds 0..300")]
pub(crate) struct MutationsArgs {
    /// Range of seeds to search; the end is exclusive
    #[arg(long, value_name = "FROM..TO", value_parser = seeds::parse)]
    seeds: Range<u64>,

    /// Number of threads
    #[arg(long, default_value_t = seeds::all_cores())]
    threads: usize,

    /// Write the statistics to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

pub(crate) fn run(args: &MutationsArgs) -> ExitCode {
    let mut missed = 0;
    for mutation in Mutation::value_variants() {
        match first_detection(args, *mutation) {
            Some((seed, oracle)) => println!("{mutation}: seed {seed}: {oracle}"),
            None => {
                println!("{mutation}: NOT DETECTED");
                missed += 1;
            }
        }
    }
    let all = Mutation::value_variants().len();
    println!("{missed} of {all} planted bugs were not detected");
    if !stats::write(args.json.as_deref(), &json!({ "planted_bugs_noticed": all - missed })) {
        return ExitCode::from(2);
    }
    if missed == 0 { ExitCode::SUCCESS } else { ExitCode::from(1) }
}

/// Finds a seed with which the right oracle detects the bug. Also returns the name of the oracle.
fn first_detection(args: &MutationsArgs, mutation: Mutation) -> Option<(u64, String)> {
    let done = AtomicBool::new(false);
    let look = |seed| {
        // Another seed has already detected the bug.
        if done.load(Ordering::Relaxed) {
            return None;
        }
        let options = Options { seed, mutation: Some(mutation), ..Options::default() };
        let aim = mutation.expected_oracle().unwrap_or_default();
        let noticed = simulation::run(&options).violation;
        let noticed = noticed.filter(|violation| violation.oracle.starts_with(aim));
        done.fetch_or(noticed.is_some(), Ordering::Relaxed);
        noticed
    };
    let mut first = None;
    seeds::for_each_seed(&args.seeds, args.threads, look, |seed, violation| {
        if let Some(violation) = violation {
            first.get_or_insert((seed, violation.oracle));
        }
        first.is_none()
    });
    first
}
