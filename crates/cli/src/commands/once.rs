//! `leasehold once`: runs a job that many hosts start and one completes.

use leasehold_client::Error;
use leasehold_types::check_text;

use super::claim::{ClaimOptions, ClaimResult, await_release};
use super::lock::{JobArgs, conclude};
use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::lock::supervisor::Outcome;
use crate::output::{say, say_if_interactive};

/// Run a job to completion once, however many hosts start it
///
/// `once` acquires the lease, and checks in the store whether the job is done. If it is, `once`
/// exits with 0, and says so only on a terminal. If not, CMD runs as under `lock`. When CMD exits
/// with 0, `once` records the job as done. When CMD fails or its host dies, the next host runs it.
/// The job also stays unfinished if `once` gets a signal such as TERM, because many programs then
/// exit with 0 before they are done.
///
/// Otherwise only the status of CMD counts. So CMD must wait for its background processes, and it
/// must not exit with 0 after Ctrl-C, because a terminal sends this signal to CMD alone.
///
/// If a host dies after CMD exits but before the job is recorded, the job runs again. So CMD must
/// be idempotent.
///
/// The record is the key once/RUN of the resource. Delete it to let the job run again.
#[derive(Debug, clap::Args)]
#[command(mut_arg("wait", |wait| wait.default_value("forever")), after_long_help = "\
Examples:
  leasehold once migrations/42 -- ./migrate.sh
  leasehold once jobs/nightly --run \"$(date +%F)\" --wait 8h -- ./backup.sh
  leasehold lock migrations/42 -- leasehold data delete migrations/42 once/    # forget the record\
")]
pub(crate) struct OnceArgs {
    #[command(flatten)]
    job: JobArgs,
    /// Name of this run of a recurring job, such as its date; each run is completed once
    #[arg(long, value_name = "RUN")]
    run: Option<String>,
}

/// Why the job was not recorded.
enum JobError {
    NotCompleted,
    Store(Error),
}

impl From<Error> for JobError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

pub(crate) async fn run(common: &Common, args: &OnceArgs) -> Result<Exit, Failure> {
    if let Some(run) = &args.run {
        check_text("--run", run, 1..=256, "1 to 256 bytes without control characters")?;
    }
    let store = common.store_client("")?;
    let (client, mut signals) = args.job.prepare(common)?;
    let lease = match args.job.claim(common, &client, ClaimOptions::default(), &mut signals).await?
    {
        ClaimResult::Held(lease) => lease,
        ClaimResult::Interrupted(exit) => return Ok(exit),
    };
    let mut outcome = None;
    let work = async {
        let ended = outcome.insert(args.job.supervise(&lease, &mut signals).await);
        let Ok(Outcome::Ended { status: 0, was_interrupted: false, was_killed, .. }) = ended else {
            return Err(JobError::NotCompleted);
        };
        if signals.receives_late_termination().await {
            return Err(JobError::NotCompleted);
        }
        if *was_killed {
            say("leasehold: the command left background processes, which were stopped; if they \
                 belong to the job, make the command wait for them");
        }
        Ok(())
    };
    let done = store.fenced(&lease).once(args.run.as_deref().unwrap_or_default(), work).await;
    let Some(outcome) = outcome else {
        let name = lease.resource().to_owned();
        // If the release is not confirmed, the lease expires.
        let _ = await_release(lease.release(), common.timeout).await;
        if let Err(JobError::Store(error)) = done {
            return Err(with_context(
                "the command was not run, because the store did not report whether the job is \
                 already done",
                error,
            ));
        }
        say_if_interactive(&format!("leasehold: {name} is already done"));
        return Ok(Exit::Done);
    };
    match (conclude(common, &client, lease, outcome, false, &mut signals).await?, done) {
        (_, Err(JobError::Store(error))) => Err(with_context(
            "the command succeeded, but may run again, because the store did not confirm the \
             completion record",
            error,
        )),
        (Exit::Command(0), Err(JobError::NotCompleted)) => Err(Failure::other(
            "the command was interrupted, so the job is not recorded as done; start it again",
        )),
        (exit, _) => Ok(exit),
    }
}

fn with_context(what: &str, error: Error) -> Failure {
    let failure = Failure::from(error);
    Failure { message: format!("{what}: {failure}"), ..failure }
}
