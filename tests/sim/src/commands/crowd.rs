//! `leasehold-sim crowd`: more leases, claims, writes and events at one time than fit in any
//! message, batch or queue.

use std::path::PathBuf;
use std::process::ExitCode;

use leasehold_sim::simulation::{Wrong, all_at_once, one_after_another};
use serde_json::json;

use super::figures;

/// Lets crowds of clients come at once, without faults, and checks that nobody waits too long
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes:
  0  everything was answered in time
  1  something was not
  2  the arguments are wrong, or the figures cannot be written

Examples:
  leasehold-sim crowd
  leasehold-sim crowd --sizes 17,1025")]
pub(crate) struct CrowdArgs {
    /// Numbers of leases. By default, each is just above a limit of the shipped code
    #[arg(long, value_delimiter = ',', default_values_t = [17, 65, 257, 1_025, 4_097, 5_001])]
    sizes: Vec<usize>,

    /// Also write the figures to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The number of leases at one time, when many are used one after another.
const AGAIN_AND_AGAIN: usize = 65;

pub(crate) fn run(args: &CrowdArgs) -> ExitCode {
    let mut passed = 0;
    let mut judge = |what: String, outcome: Result<(), Wrong>| {
        match &outcome {
            Ok(()) => println!("{what}: all well"),
            Err(wrong) => println!("{what}: WRONG: {wrong}"),
        }
        passed += u64::from(outcome.is_ok());
        outcome.is_ok()
    };
    let again = || format!("{AGAIN_AND_AGAIN} leases at a time, again and again");
    let all_well = judge(again(), one_after_another(AGAIN_AND_AGAIN))
        && args
            .sizes
            .iter()
            .all(|size| judge(format!("{size} leases at once"), all_at_once(*size)));
    if !all_well {
        return ExitCode::from(1);
    }
    match figures::write(args.json.as_deref(), &json!({ "crowds": passed })) {
        true => ExitCode::SUCCESS,
        false => ExitCode::from(2),
    }
}
