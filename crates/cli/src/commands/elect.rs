//! `leasehold elect`: runs a program while this host is the leader.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::claim::{ClaimOptions, ClaimResult};
use super::lock::{JobArgs, conclude};
use crate::common::Common;
use crate::exit::{Exit, FULL, Failure};
use crate::lock::supervisor::Outcome;
use crate::output::{format_duration, say};

/// The backoff before a new campaign starts at the minimum, and doubles up to the maximum.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The backoff is reset after a host has been the leader for this long.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);

/// Take part in an election, and run a program while this host is the leader
///
/// Candidates become leader in order of arrival. `leasehold observe` shows the leader with its
/// --note.
///
/// CMD runs as under `lock`. When CMD ends, the next candidate leads, and `elect` exits with CMD's
/// status. If the lease is lost or revoked, `elect` stops CMD and exits with 76.
///
/// With --again, `elect` campaigns again after losing the lease, and runs CMD again when it leads.
/// Before that, it backs off for 1s. The backoff doubles, up to 30s, each time it loses the lease
/// within a minute. --wait limits only the first campaign. `elect` still exits when CMD ends by
/// itself, and after INT, QUIT or TERM to `elect`. While it does not lead, it ignores USR1 and
/// USR2. It also ignores HUP, unless it runs in the foreground of a terminal.
#[derive(Debug, clap::Args)]
#[command(mut_arg("wait", |wait| wait.default_value("forever")), after_long_help = "\
Examples:
  leasehold elect services/api --again --note 10.0.0.7:8080 -- ./serve.sh
  leasehold elect services/api --ttl 10s --lock-delay 30s -- ./serve.sh")]
pub(crate) struct ElectArgs {
    #[command(flatten)]
    job: JobArgs,
    /// Campaign again after the lease is lost, instead of exiting with 76
    #[arg(long)]
    again: bool,
}

pub(crate) async fn run(common: &Common, args: &ElectArgs) -> Result<Exit, Failure> {
    // Reuse one client for all campaigns, because it remembers its cluster, and leaves it only if
    // all endpoints belong to a new one.
    let (client, mut signals) = args.job.prepare(common)?;
    if args.again {
        signals.ignore_reload_signals();
    }
    let (mut job, mut backoff) = (args.job.clone(), BACKOFF_MIN);
    loop {
        let failure = match job.claim(common, &client, ClaimOptions::default(), &mut signals).await
        {
            Ok(ClaimResult::Held(lease)) => {
                job.claim.wait = Duration::MAX;
                let elected = Instant::now();
                let outcome = job.supervise(&lease, &mut signals).await;
                if elected.elapsed() >= BACKOFF_RESET_AFTER {
                    backoff = BACKOFF_MIN;
                }
                let is_loss = matches!(outcome, Ok(Outcome::LeaseLost | Outcome::WatchdogDied));
                match conclude(common, &client, lease, outcome, false, &mut signals).await {
                    Err(failure) if is_loss => failure,
                    result => return result,
                }
            }
            Ok(ClaimResult::Interrupted(exit)) => return Ok(exit),
            Err(failure @ Failure { code: FULL, .. }) => failure,
            Err(failure) => return Err(failure),
        };
        if !args.again || signals.was_stopped() {
            return Err(failure);
        }
        say(&format!("leasehold: {failure}; campaigning again in {}", format_duration(backoff)));
        if let Ok(signal) = timeout(backoff, signals.next_stop()).await {
            return Ok(Exit::signalled(signal.as_raw()));
        }
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}
