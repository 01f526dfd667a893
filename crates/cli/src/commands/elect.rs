//! `leasehold elect`: runs a program while this host is the leader.

use leasehold_types::LeaseKind;

use super::lock::JobArgs;
use crate::common::Common;
use crate::exit::{Exit, Failure};

/// Take part in an election, and run a program while this host leads
///
/// Candidates lead in the order in which they came. `leasehold observe` shows the leader with its
/// --note.
///
/// CMD runs as under `lock`. When CMD ends, the next candidate leads. If the lease is lost, `elect`
/// stops CMD and exits with 76. Let a service manager start it again, so that this host takes part
/// in the next election.
#[derive(Debug, clap::Args)]
#[command(mut_arg("wait", |wait| wait.default_value("forever")), after_long_help = "\
Examples:
  leasehold elect services/api --note 10.0.0.7:8080 -- ./serve.sh
  leasehold elect services/api --ttl 10s --lock-delay 30s -- ./serve.sh")]
pub(crate) struct ElectArgs {
    #[command(flatten)]
    job: JobArgs,
}

pub(crate) async fn run(common: &Common, args: &ElectArgs) -> Result<Exit, Failure> {
    args.job.run(common, LeaseKind::Exclusive).await
}
