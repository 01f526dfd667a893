//! `leasehold lock`: runs a program only while a lease is held.

use std::ffi::OsString;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leasehold_client::internal::{TTL_DEFAULT, WorkReport, end_with, expected_loss};
use leasehold_client::{Client, Error, LeaseGuard, LeaseState};
use leasehold_clock::{Clock, MachineClock};
use leasehold_types::command_line;

use super::claim::{ClaimArgs, ClaimOptions, ClaimResult, KindArgs, NESTED_LOCK, await_release};
use crate::common::{Common, duration};
use crate::exit::{Exit, Failure, NOT_ACQUIRED, OTHER, TIMED_OUT};
use crate::lock::schedule::TTL_PER_KILL_AFTER;
use crate::lock::supervisor::{Outcome, prepare, supervise};
use crate::lock::watchdog::StopOptions;
use crate::output::{Format, format_duration, is_interactive, say};
use crate::signals::{self, Signals};

/// How long to wait for the response to a release after the lease is lost. This release is
/// optional: it only frees the resource sooner for waiting clients.
const LATE_RELEASE_TIMEOUT: Duration = Duration::from_millis(300);

/// How long a release can still take after a signal. The signal may be meant for the command, which
/// has just ended.
const INTERRUPTED_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The time that a renewal needs during a leader change, which takes a little over 2 s with the
/// default timing.
const FAILOVER_TIME: Duration = Duration::from_millis(2_500);

/// Run a program only while a lease is held
///
/// `lock` owns CMD and all its descendants. When CMD ends, `lock` stops the processes that are
/// left, releases the lease, and exits with CMD's status. Only a process in its own session
/// (setsid) may outlive CMD, and only if CMD exits normally: with a status up to 128, and without a
/// HUP, INT, QUIT or TERM to `lock`.
///
/// `lock` forwards signals to CMD's process group. INT and TERM also go to descendants in other
/// groups of the session. For a program that stops its helpers itself, use --term-cmd-only. A
/// systemd unit needs KillMode=mixed, or CMD gets TERM twice.
///
/// CMD's environment has LEASEHOLD_RESOURCE, LEASEHOLD_TOKEN, LEASEHOLD_FENCED_AS (the name to send
/// to stores), LEASEHOLD_KIND, LEASEHOLD_SLOT (with --slots), LEASEHOLD_REQUEST_ID,
/// LEASEHOLD_CLUSTER_ID and LEASEHOLD_PROOF.
///
/// If CMD exits by itself, there is no --lock-delay. The lock-delay applies if the lease is lost,
/// if the status is above 128 (a signal), or if `lock` had to stop CMD or its children.
///
/// With --hold-at-least, `lock` exits when CMD does, but nobody can acquire the resource until that
/// long after the grant. The full --lock-delay applies too. So if several hosts start a short job
/// within this time, only one runs it. The resource is freed immediately only if CMD fails by
/// itself (status 1 to 128) and leaves no process behind. An outage of the cluster extends the
/// hold, so a cron job may miss its next run.
///
/// If renewals get no response for too long, all descendants are stopped with TERM and then KILL
/// before the lease ends, so that none runs concurrently with the next holder. The same happens as
/// soon as an operator revokes the lease. If another process releases the lease, they get KILL
/// immediately. In all these cases `lock` exits with 76.
///
/// Without --kill-after, the time between TERM and KILL grows with the ttl: 5.5s by default, and at
/// most 8s. It is 1s for the processes that CMD leaves behind. A forwarded TERM is not followed by
/// KILL.
///
/// If a process cannot be stopped, for example because it runs under sudo, `lock` prints a warning
/// and renews the lease until the process ends. Work that CMD hands to a service, such as Docker or
/// sshd, is not a descendant. On macOS, `lock` sees and stops only CMD's process group.
///
/// CMD is stopped in time even if `lock` or its watchdog process is killed or suspended. If both are
/// killed, a helper that runs /bin/sh kills CMD's process groups. CMD is not stopped if the
/// watchdog is suspended while `lock` is suspended or dead, or if the whole machine is suspended.
/// Then only a store that checks the token prevents late writes.
///
/// Under a CPU quota (cgroup), CMD runs with nice 19, so that it cannot starve `lock`.
///
/// A short --ttl frees the resource sooner after this machine dies. But with less than 6s, a leader
/// change may stop CMD, because there is too little time to renew at the new leader. `lock` warns
/// about this when it starts.
///
/// Ctrl-Z suspends `lock` together with CMD. Nothing renews the lease during this time, so CMD is
/// killed before the lease ends, unless both are resumed in time.
///
/// Exits with 75, without running CMD, if another client still holds the resource after --wait. If
/// CMD may itself exit with 75, choose another status with -E. Leases are not reentrant: inside a
/// `lock` on the same resource, `lock` does not wait, and -E does not apply.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold lock jobs/nightly -- ./backup.sh
  leasehold lock jobs/nightly --ttl 30s --wait 10m -- ./backup.sh --full
  leasehold lock jobs/nightly -E 200 -- ./backup.sh || [ $? = 200 ]    # 200: another host runs it
  leasehold lock jobs/hourly --hold-at-least 5m -- ./report.sh        # a short job runs only once
  leasehold lock jobs/nightly --max-run 2h --kill-after 10s -- ./backup.sh
  leasehold lock infra --ttl 60s --kill-after 20s --term-cmd-only -- tofu apply
  leasehold lock api/calls --slots 5 --wait 1m -- ./call.sh           # at most five at a time
  leasehold lock data/index --shared --wait 1m -- ./search.sh         # alongside other readers
  leasehold lock deploy/web -- sh -c 'leasehold data put deploy/web version 42'")]
pub(crate) struct LockArgs {
    #[command(flatten)]
    job: JobArgs,
    #[command(flatten)]
    kind: KindArgs,
    /// Keep the resource unavailable until this long after the grant, unless CMD fails; at most the
    /// cluster's lock_delay_max
    #[arg(long, default_value = "0s", value_name = "DURATION", conflicts_with = "shared")]
    #[arg(value_parser = duration, allow_hyphen_values = true)]
    hold_at_least: Duration,
}

/// A command and its lease, for `lock`, `once` and `elect`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct JobArgs {
    #[command(flatten)]
    pub(super) claim: ClaimArgs,
    /// Exit status if another client still holds the resource after --wait. The message is then
    /// printed only on a terminal or as JSON, so that cron sends no mail [default: 75]
    #[arg(short = 'E', long, value_name = "STATUS")]
    conflict_exit_code: Option<u8>,
    #[command(flatten)]
    limits: StopOptions,
    /// Command to run, with its arguments
    #[arg(trailing_var_arg = true, required = true, value_name = "CMD")]
    command: Vec<OsString>,
}

pub(crate) async fn run(common: &Common, args: &LockArgs) -> Result<Exit, Failure> {
    let LockArgs { ref job, ref kind, hold_at_least } = *args;
    if !hold_at_least.is_zero() && !job.claim.wait.is_zero() {
        return Err(Failure::usage(
            "--hold-at-least cannot be used with --wait, because each waiting host would run the \
             job again; omit --wait, or use `leasehold once`",
        ));
    }
    let terms = ClaimOptions { hold_at_least, ..kind.claim_options() };
    let (client, mut signals) = job.prepare(common)?;
    let lease = match job.claim(common, &client, terms, &mut signals).await? {
        ClaimResult::Held(lease) => lease,
        ClaimResult::Interrupted(exit) => return Ok(exit),
    };
    let outcome = job.supervise(&lease, &mut signals).await;
    // Free the resource early only if the job itself failed, so that another host can retry.
    let keeps_lock_delay = !hold_at_least.is_zero()
        && match outcome {
            Ok(Outcome::Ended {
                status: 1..,
                was_killed: false,
                was_interrupted: false,
                has_daemons: false,
            }) => signals.receives_late_termination().await,
            Ok(_) => true,
            Err(_) => false,
        };
    conclude(common, &client, lease, outcome, keeps_lock_delay, &mut signals).await
}

impl JobArgs {
    /// Checks the options, and prepares this process for the command. Call it once, before a claim.
    pub(super) fn prepare(&self, common: &Common) -> Result<(Client, Signals), Failure> {
        self.check_kill_after(self.claim.ttl.unwrap_or(TTL_DEFAULT))?;
        let signals = signals::catch_forwarded()?;
        prepare()?;
        Ok((common.client()?, signals))
    }

    fn check_kill_after(&self, ttl: Duration) -> Result<(), Failure> {
        let kill_after = self.limits.kill_after.unwrap_or_default();
        let needed = kill_after.saturating_mul(TTL_PER_KILL_AFTER);
        if needed <= ttl {
            return Ok(());
        }
        let [kill_after, needed, allowed, ttl] =
            [kill_after, needed, ttl / TTL_PER_KILL_AFTER, ttl].map(format_duration);
        Err(Failure::usage(format!(
            "--kill-after {kill_after} is too long for a ttl of {ttl}, because the command must be \
             dead before the lease ends; use --ttl {} or more, or at most --kill-after {}",
            needed.replace(' ', ""),
            allowed.replace(' ', ""),
        )))
    }

    pub(super) async fn claim(
        &self,
        common: &Common,
        client: &Client,
        terms: ClaimOptions,
        signals: &mut Signals,
    ) -> Result<ClaimResult, Failure> {
        let claimed = self.claim.claim(common, client, terms, signals).await;
        let claimed = claimed.map_err(|failure| match (failure.code, self.conflict_exit_code) {
            (NOT_ACQUIRED, Some(code)) if failure.reason != NESTED_LOCK => {
                let is_silent = common.output != Format::Json && !is_interactive();
                Failure { code, is_silent, ..failure }
            }
            _ => failure,
        })?;
        let is_first = !common.is_under_way.swap(true, Ordering::Relaxed);
        let ClaimResult::Held(lease) = claimed else { return Ok(claimed) };
        // The cluster's `ttl_max` can be less than the default ttl.
        if let Err(failure) = self.check_kill_after(lease.ttl()) {
            release_lease(common, lease, WorkReport::UNUSED, signals).await?;
            return Err(failure);
        }
        let is_enough = |ttl: &Duration| self.limits.timing(*ttl).time_to_renew() >= FAILOVER_TIME;
        if is_first && !is_enough(&lease.ttl()) {
            let enough = (lease.ttl().as_secs()..).map(Duration::from_secs).find(is_enough);
            let (ttl, enough) =
                (format_duration(lease.ttl()), format_duration(enough.unwrap_or_default()));
            say(&format!(
                "leasehold: with a ttl of {ttl}, a leader change may stop the command; use \
                 {enough} or more"
            ));
        }
        Ok(ClaimResult::Held(lease))
    }

    /// Runs the command while `lease` is held.
    pub(super) async fn supervise(
        &self,
        lease: &LeaseGuard,
        signals: &mut Signals,
    ) -> io::Result<Outcome> {
        supervise(lease, &self.command, self.limits, signals).await
    }
}

/// Ends the lease after its command, and returns the exit status. With `keeps_lock_delay`, the
/// lock-delay applies although the work has stopped.
pub(super) async fn conclude(
    common: &Common,
    client: &Client,
    lease: LeaseGuard,
    outcome: io::Result<Outcome>,
    keeps_lock_delay: bool,
    signals: &mut Signals,
) -> Result<Exit, Failure> {
    let (has_work_stopped, result) = match outcome {
        Ok(Outcome::Ended { status, was_killed, .. }) => (!was_killed, Ok(Exit::Command(status))),
        Ok(Outcome::TimedOut { max_run }) => {
            let (name, max_run) = (lease.resource(), format_duration(max_run));
            let message = format!(
                "the command under {name} was stopped after {max_run}; if it needs longer, raise \
                 --max-run"
            );
            (false, Err(Failure::new(TIMED_OUT, "TIMED_OUT", message)))
        }
        Ok(Outcome::LeaseLost) => {
            let message = describe_loss(&lease);
            if !lease.is_revoked() && !matches!(lease.state(), LeaseState::Held { .. }) {
                drop(lease);
                // An error is ignored, because the lease expires anyway.
                let _ = await_release(client.flush(), LATE_RELEASE_TIMEOUT).await;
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
    let report = WorkReport {
        work_stopped: has_work_stopped && !keeps_lock_delay,
        is_abandoned: !matches!(result, Ok(Exit::Command(0))),
    };
    let ended = release_lease(common, lease, report, signals).await;
    result.and_then(|exit| ended.map(|()| exit))
}

/// Explains why the command was stopped.
fn describe_loss(lease: &LeaseGuard) -> String {
    let (name, token) = (lease.resource(), lease.token());
    if lease.is_revoked() {
        return format!("the lease on {name} was revoked; the command was stopped (token {token})");
    }
    // The watchdog stops the command shortly before the client considers the lease lost.
    let loss = lease.stop_reason().unwrap_or_else(|| expected_loss(lease));
    format!("the lease on {name} is lost; the command was stopped (token {token}: {loss})")
}

/// Releases the lease. Fails only if another process has ended it, because the command may then
/// have run concurrently with the next holder. An expiry is harmless, because the watchdog stops
/// the command first. The wait ends soon after the lease's deadline, or after a signal.
async fn release_lease(
    common: &Common,
    lease: LeaseGuard,
    report: WorkReport,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let (name, mut was_ended) = (lease.resource(), false);
    let release = async {
        let answer = end_with(&lease, report).await;
        was_ended = matches!(&answer, Err(Error::Lost(why)) if why.store_refusal().is_none())
            && !lease.bound().has_come(&MachineClock.read());
        answer
    };
    let valid_for = lease.bound().remaining(&MachineClock.read());
    let limit = common.timeout.min(valid_for + LATE_RELEASE_TIMEOUT);
    let interruption = async {
        let signal = signals.next_stop().await;
        tokio::time::sleep(INTERRUPTED_RELEASE_TIMEOUT).await;
        format!("{} interrupted the release", signals::name(signal))
    };
    let released = tokio::select! {
        released = await_release(release, limit) => released,
        why = interruption => Err(why),
    };
    if let Err(why) = released {
        say(&format!(
            "leasehold: the lease on {name} could not be released, and will expire (token {}: \
             {why})",
            lease.token()
        ));
    }
    match was_ended {
        true => Err(Failure::lease_lost(format!(
            "another process has ended the lease on {name}, so the command may have run \
             concurrently with the next holder; see `{}`",
            command_line("history", &[name], "")
        ))),
        false => Ok(()),
    }
}
