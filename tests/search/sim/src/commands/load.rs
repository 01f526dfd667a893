//! `leasehold-sim load`: load tests with more concurrent leases, writes and events than fit in any
//! message, batch or queue.

use std::path::PathBuf;
use std::process::ExitCode;

use leasehold_sim::simulation::{CheckError, burst, churn};
use serde_json::json;

use super::stats;

/// Runs bursts of concurrent requests, and checks that no request waits too long
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes:
  0  all checks passed
  1  a check failed
  2  invalid arguments, or the JSON file cannot be written

Examples:
  leasehold-sim load
  leasehold-sim load --sizes 17,1025")]
pub(crate) struct LoadArgs {
    /// Numbers of leases. By default, each is just above a limit of the production code
    #[arg(long, value_delimiter = ',', default_values_t = [17, 65, 257, 1_025, 4_097, 5_001])]
    sizes: Vec<usize>,

    /// Also write the statistics to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The number of concurrent leases in the churn test.
const CHURN_LEASES: usize = 65;

pub(crate) fn run(args: &LoadArgs) -> ExitCode {
    let mut passed = 0;
    let mut judge = |what: String, outcome: Result<(), CheckError>| {
        match &outcome {
            Ok(()) => println!("{what}: ok"),
            Err(wrong) => println!("{what}: FAILED: {wrong}"),
        }
        passed += u64::from(outcome.is_ok());
        outcome.is_ok()
    };
    let again = || format!("{CHURN_LEASES} concurrent leases with churn");
    let all_passed = judge(again(), churn(CHURN_LEASES))
        && args.sizes.iter().all(|size| judge(format!("{size} concurrent leases"), burst(*size)));
    if !all_passed {
        return ExitCode::from(1);
    }
    match stats::write(args.json.as_deref(), &json!({ "load_tests": passed })) {
        true => ExitCode::SUCCESS,
        false => ExitCode::from(2),
    }
}
