//! `leasehold lock`: runs a program only while a lease is held.

use std::ffi::OsString;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leasehold_client::{LeaseGuard, LeaseState};
use leasehold_types::LeaseKind;

use super::claim::{ClaimArgs, ClaimResult, KindArgs, confirm};
use crate::common::Common;
use crate::exit::{Exit, Failure, NOT_ACQUIRED, OTHER};
use crate::lock::supervisor::{Outcome, prepare, supervise};
use crate::output::{human, say};
use crate::signals::{self, Signals};

/// How long to wait for the answer to a release after the lease is lost. This release is optional:
/// it only frees the resource sooner for waiting clients.
const LATE_RELEASE: Duration = Duration::from_millis(300);

/// The smallest ttl with which a command survives a change of leader, which takes a little over 2 s
/// with the default timing. Renewals are due every third of the ttl, and the command is stopped a
/// quarter of the ttl before the lease ends. If a renewal fails, 5/12 of the ttl are left to find
/// the new leader: 2.5 s.
const OUTLASTS_A_CHANGE_OF_LEADER: Duration = Duration::from_secs(6);

/// Run a program only while a lease is held
///
/// `lock` owns CMD and all its descendants. When CMD ends, `lock` stops the processes that are
/// left, releases the lease, and exits with CMD's status. Only a process in a session of its own
/// (setsid) may outlive CMD, and only if CMD exits normally: with a status up to 128, and without a
/// HUP, INT, QUIT or TERM to `lock`.
///
/// `lock` forwards signals to CMD's process group. INT and TERM also go to descendants in other
/// groups of the session.
///
/// CMD's environment has LEASEHOLD_RESOURCE, LEASEHOLD_TOKEN, LEASEHOLD_FENCED_AS (the name for
/// stores), LEASEHOLD_KIND, LEASEHOLD_SLOT (with --slots), LEASEHOLD_REQUEST_ID,
/// LEASEHOLD_CLUSTER_ID and LEASEHOLD_PROOF (if the cluster makes proofs).
///
/// If CMD exits by itself, there is no --lock-delay. The lock-delay applies if the lease is lost,
/// if the status is above 128 (a signal), or if `lock` had to stop children of CMD.
///
/// If renewals get no answer for too long, all descendants are stopped with TERM and then KILL
/// before the lease ends, so that none runs beside the next holder. If another process releases the
/// lease, they get KILL at once. In both cases `lock` exits with 76.
///
/// If a process cannot be stopped, as under sudo, `lock` says so and renews the lease until the
/// process ends. Work that CMD hands to a service, such as Docker or sshd, is not a descendant. On
/// other systems than Linux, `lock` stops only CMD's process group.
///
/// This works even if either `lock` or its watchdog process is killed or suspended. It does not
/// work if both are killed or suspended, or if the whole machine is suspended. Then only a store
/// that checks the token prevents late writes.
///
/// A short --ttl frees the resource sooner after this machine dies. But with less than 6s, a change
/// of leader may stop CMD, because there is too little time to renew at the new leader. `lock`
/// warns about this when it starts.
///
/// Ctrl-Z suspends `lock` together with CMD. Nothing renews the lease during this time, so CMD is
/// killed before the lease ends, unless both are resumed in time.
///
/// Exits with 75, without running CMD, if another client still holds the resource after --wait. If
/// CMD may itself exit with 75, choose another status with -E.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold lock jobs/nightly -- ./backup.sh
  leasehold lock jobs/nightly --ttl 30s --wait 10m -- ./backup.sh --full
  leasehold lock jobs/nightly -E 200 -- ./backup.sh || [ $? = 200 ]    # 200: another host runs it
  leasehold lock api/calls --slots 5 --wait 1m -- ./call.sh           # at most five at a time
  leasehold lock data/index --shared --wait 1m -- ./search.sh         # beside other readers
  leasehold lock deploy/web -- sh -c 'leasehold data put deploy/web version 42'")]
pub(crate) struct LockArgs {
    #[command(flatten)]
    job: JobArgs,
    #[command(flatten)]
    kind: KindArgs,
}

/// A command and its lease, for `lock`, `once` and `elect`.
#[derive(Debug, clap::Args)]
pub(crate) struct JobArgs {
    #[command(flatten)]
    claim: ClaimArgs,
    /// Exit status if another client still holds the resource after --wait [default: 75]
    #[arg(short = 'E', long, value_name = "STATUS")]
    conflict_exit_code: Option<u8>,
    /// Command to run, with its arguments
    #[arg(trailing_var_arg = true, required = true, value_name = "CMD")]
    pub(super) command: Vec<OsString>,
}

pub(crate) async fn run(common: &Common, args: &LockArgs) -> Result<Exit, Failure> {
    args.job.run(common, args.kind.kind()).await
}

impl JobArgs {
    /// Acquires the lease, runs the command, and ends the lease.
    pub(super) async fn run(&self, common: &Common, kind: LeaseKind) -> Result<Exit, Failure> {
        let mut signals = signals::forwarded()?;
        let lease = match self.claim(common, kind, &mut signals).await? {
            ClaimResult::Held(lease) => lease,
            ClaimResult::GivenUp(exit) => return Ok(exit),
        };
        let outcome = supervise(&lease, &self.command, &mut signals).await;
        conclude(common, lease, outcome).await
    }

    pub(super) async fn claim(
        &self,
        common: &Common,
        kind: LeaseKind,
        signals: &mut Signals,
    ) -> Result<ClaimResult, Failure> {
        prepare()?;
        let claimed = self.claim.claim(&common.client()?, kind, signals).await;
        let claimed = claimed.map_err(|failure| match (failure.code, self.conflict_exit_code) {
            (NOT_ACQUIRED, Some(code)) => Failure { code, ..failure },
            _ => failure,
        })?;
        common.has_acquired.store(true, Ordering::Relaxed);
        if let ClaimResult::Held(lease) = &claimed
            && lease.ttl() < OUTLASTS_A_CHANGE_OF_LEADER
        {
            let (ttl, enough) = (human(lease.ttl()), human(OUTLASTS_A_CHANGE_OF_LEADER));
            say(&format!(
                "leasehold: with a ttl of {ttl}, a change of leader may stop the command; use \
                 {enough} or more"
            ));
        }
        Ok(claimed)
    }
}

/// Ends the lease after its command, and returns the exit status.
pub(super) async fn conclude(
    common: &Common,
    lease: LeaseGuard,
    outcome: io::Result<Outcome>,
) -> Result<Exit, Failure> {
    let name = lease.resource().to_owned();
    let (has_work_stopped, result) = match outcome {
        Ok(Outcome::Ended { exit, was_killed, .. }) => (!was_killed, Ok(exit)),
        Ok(Outcome::LeaseLost) => {
            let message = format!("the lease on {name} is lost; the command was stopped");
            if !matches!(lease.state(), LeaseState::Held { .. }) {
                // An error is ignored, because the lease ends by itself.
                let _ = confirm(lease.abandon(), LATE_RELEASE).await;
                return Err(Failure::lease_lost(message));
            }
            (false, Err(Failure::lease_lost(message)))
        }
        Ok(Outcome::WatchdogDied) => {
            let message = "the watchdog process was killed, so the command was killed too";
            (false, Err(Failure::new(OTHER, "WATCHDOG_DIED", message)))
        }
        Err(error) => (true, Err(Failure::other(format!("the command was not started: {error}")))),
    };
    let released = match has_work_stopped {
        true => confirm(lease.release(), common.timeout).await,
        false => confirm(lease.abandon(), common.timeout).await,
    };
    // A failed release does not change the exit status.
    if let Err(why) = released {
        say(&format!(
            "leasehold: the lease on {name} could not be released, and will expire: {why}"
        ));
    }
    result
}
