//! The part of `leasehold lock` that holds the lease, while its watchdog process runs the command.
//!
//! After each renewal, the supervisor sends the watchdog the new *deadline*: the instant until
//! which the lease is guaranteed to be held. It also forwards signals, and tells the watchdog to
//! stop the command when the lease is lost. The watchdog controls the command's processes. The
//! supervisor kills them only if the watchdog has died or is late.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};
use std::time::Duration;

use leasehold_client::internal::Moment;
use leasehold_client::internal::expected_loss;
use leasehold_client::{LeaseGuard, LeaseState};
use leasehold_clock::{Clock, MachineClock, Reading};
use rustix::process::{Pid, Signal, kill_current_process_group, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};

use super::environment;
use super::protocol::{
    ToSupervisor, ToWatchdog, WireMoment, is_normal_exit, line, parse, send_descriptor,
};
use super::schedule::Cause;
use super::terminal::Terminal;
use super::tree::{Tree, reap};
use super::watchdog::StopOptions;
use crate::os::{Descendants, Scope, adopt_orphans};
use crate::output::{format_duration, say};
use crate::process::current_exe_command;
use crate::signals::{Signals, is_termination};

/// How long a new watchdog may take to create the command's process.
const WATCHDOG_START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the report of a watchdog that should have killed the command by now.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_millis(20);
/// How late the watchdog may be with the KILL after `--max-run`, before this process sends it.
const MAX_RUN_MARGIN: Duration = Duration::from_secs(2);
/// The shortest and the longest interval between two checks for a new deadline.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The command ended by itself, or by a forwarded signal.
    Ended {
        status: u8,
        /// A signal has ended the command or one of its children. Their requests may still be in
        /// flight.
        was_killed: bool,
        /// This process has forwarded a signal that asks the command to stop.
        was_interrupted: bool,
        /// Processes of the command still run, in sessions of their own.
        has_daemons: bool,
    },
    /// The command was stopped, because it had reached `--max-run`.
    TimedOut { max_run: Duration },
    /// The command was stopped, because the lease was lost, revoked or about to end.
    LeaseLost,
    /// The watchdog died, so this process killed the command.
    WatchdogDied,
}

/// Makes this process adopt and reap orphans. Call it before the claim, because PID 1 of a
/// container also inherits orphans while it waits.
pub(crate) fn prepare() -> io::Result<()> {
    adopt_orphans()?;
    let mut sigchld = signal(SignalKind::child())?;
    tokio::spawn(async move {
        reap();
        while sigchld.recv().await.is_some() {
            reap();
        }
    });
    Ok(())
}

/// Runs `command` while `lease` is held. When this function returns, all processes of the command
/// have ended, except the daemons of a command that has exited normally.
///
/// # Errors
/// The command was not started.
pub(crate) async fn supervise(
    lease: &LeaseGuard,
    command: &[OsString],
    limits: StopOptions,
    signals: &mut Signals,
) -> io::Result<Outcome> {
    let mut supervisor = Supervisor::begin(lease, command, limits).await?;
    supervisor.terminal.give_to(supervisor.tree.group());
    let outcome = supervisor.run(lease, signals).await;
    supervisor.terminal.take_back();
    Ok(outcome)
}

/// The watchdog process. It is killed on drop.
struct Watchdog(Child);

impl Watchdog {
    /// Starts the watchdog, and passes it the standard input for the command.
    fn start(
        lease: &LeaseGuard,
        command: &[OsString],
        limits: StopOptions,
    ) -> io::Result<(Self, UnixStream)> {
        let (ours, theirs) = StdUnixStream::pair()?;
        send_descriptor(&ours, io::stdin())?;
        ours.set_nonblocking(true)?;
        let ours = UnixStream::from_std(ours)?;
        let mut watchdog = current_exe_command()?;
        environment::export(lease, &mut watchdog);
        let process = watchdog
            .args(["watchdog", "--ttl-ms", &lease.ttl().as_millis().to_string()])
            .args(limits.arguments())
            .arg("--")
            .args(command)
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .process_group(0)
            .spawn()?;
        Ok((Self(process), ours))
    }

    /// Sends a signal, unless the watchdog has ended. Returns whether the signal was sent.
    fn signal(&mut self, signal: Signal) -> bool {
        // `try_wait` fails if the task of `prepare` has reaped the watchdog.
        matches!(self.0.try_wait(), Ok(None))
            && kill_process(Pid::from_child(&self.0), signal).is_ok()
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if self.signal(Signal::KILL)
            && let Err(error) = self.0.wait()
        {
            tracing::warn!(%error, "the watchdog process cannot be reaped");
        }
    }
}

struct Supervisor {
    watchdog: Watchdog,
    reader: Lines<BufReader<OwnedReadHalf>>,
    writer: OwnedWriteHalf,
    tree: Tree,
    terminal: Terminal,
    sigchld: SignalStream,
    limits: StopOptions,
    deadline_sent: Moment,
    was_interrupted: bool,
}

impl Supervisor {
    /// Waits until the command's process exists. The command itself does not run yet.
    async fn begin(
        lease: &LeaseGuard,
        command: &[OsString],
        limits: StopOptions,
    ) -> io::Result<Self> {
        // Exclude existing children, because this process inherits them from a script that ends
        // with `exec leasehold lock`.
        let descendants = Descendants::excluding_existing();
        let sigchld = signal(SignalKind::child())?;
        let (watchdog, socket) = Watchdog::start(lease, command, limits)?;
        let (reader, mut writer) = socket.into_split();
        let mut reader = BufReader::new(reader).lines();
        let deadline_sent = lease.bound();
        let first =
            ToWatchdog::Deadline(WireMoment::relative_to(&MachineClock.read(), &deadline_sent));
        writer.write_all(line(&first).as_bytes()).await?;
        let group =
            match tokio::time::timeout(WATCHDOG_START_TIMEOUT, next_message(&mut reader)).await {
                Ok(Some(ToSupervisor::Ready { group })) => Pid::from_raw(group),
                Ok(_) | Err(_) => None,
            };
        let group = group.ok_or_else(|| io::Error::other("the watchdog did not start"))?;
        let (tree, terminal, was_interrupted) =
            (Tree::new(group, descendants), Terminal::new(), false);
        Ok(Self {
            watchdog,
            reader,
            writer,
            tree,
            terminal,
            sigchld,
            limits,
            deadline_sent,
            was_interrupted,
        })
    }

    async fn run(&mut self, lease: &LeaseGuard, signals: &mut Signals) -> Outcome {
        // Renewals extend the deadline every third of the ttl. Poll often, so that the watchdog
        // soon gets the new deadline.
        let poll_interval = (lease.ttl() / 20).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        let mut changes = lease.changes();
        // The lease can have ended, or have been revoked, while the watchdog started.
        if lease.check().is_ok() && !lease.is_revoked() {
            self.send(&ToWatchdog::Go);
        }
        let mut has_sent_revocation = false;
        let (timing, max_run) = (self.limits.timing(lease.ttl()), self.limits.max_run());
        let to_stop = timing.kill_delay(Cause::MaxRun) + MAX_RUN_MARGIN;
        let run_overdue = Moment::new(MachineClock.read(), max_run.saturating_add(to_stop));
        loop {
            let now = MachineClock.read();
            self.send_deadline(lease, &now);
            if !has_sent_revocation && lease.is_revoked() {
                has_sent_revocation = self.send(&ToWatchdog::Stop(Cause::Revoked));
            }
            // The watchdog is overdue when half of the time between KILL and the deadline has
            // passed.
            let left = self.deadline_sent.remaining(&now).saturating_sub(timing.sigkill_lead() / 2);
            if left.is_zero() {
                return self.final_report(lease).await.unwrap_or(Outcome::LeaseLost);
            }
            if run_overdue.has_come(&now) {
                return self.final_report(lease).await.unwrap_or(Outcome::TimedOut { max_run });
            }
            tokio::select! {
                received = next_message(&mut self.reader) => match received {
                    Some(ToSupervisor::Finished { status, stopped, has_daemons }) => {
                        return self.outcome(status, stopped, has_daemons);
                    }
                    Some(ToSupervisor::Suspended) => suspend_this_job(&self.terminal),
                    Some(ToSupervisor::Survivors(survivors)) => report_survivors(lease, &survivors),
                    Some(ToSupervisor::Ready { .. }) => {}
                    None => {
                        self.kill_tree(lease).await;
                        return Outcome::WatchdogDied;
                    }
                },
                signal = signals.next() => self.on_signal(signal),
                _ = lease.lost() => {
                    self.send(&ToWatchdog::Stop(Cause::LeaseLost));
                    return self.final_report(lease).await.unwrap_or(Outcome::LeaseLost);
                }
                // This cannot fail, because the sender lives as long as the lease.
                _ = changes.changed() => {
                    report_lease_state(lease, *changes.borrow_and_update())
                }
                () = tokio::time::sleep(poll_interval.min(left)) => {}
            }
        }
    }

    fn on_signal(&mut self, signal: Signal) {
        self.was_interrupted |= is_termination(signal);
        if signal == Signal::CONT {
            self.terminal.give_to(self.tree.group());
        }
        self.send(&ToWatchdog::Signal(signal.as_raw()));
        // A suspended watchdog would not forward the signal.
        self.watchdog.signal(Signal::CONT);
    }

    /// Sends the watchdog the deadline of the lease, if it has changed since the last one was sent.
    fn send_deadline(&mut self, lease: &LeaseGuard, now: &Reading) {
        let deadline = lease.bound();
        let message = ToWatchdog::Deadline(WireMoment::relative_to(now, &deadline));
        if deadline != self.deadline_sent && self.send(&message) {
            self.deadline_sent = deadline;
        }
    }

    /// Sends a message without blocking, so that a hung watchdog cannot block its supervisor.
    /// Returns whether the message was sent.
    fn send(&self, message: &ToWatchdog) -> bool {
        let line = line(message);
        // A line is much smaller than the socket's buffer, so it is written completely or not at
        // all.
        let taken = self.writer.try_write(line.as_bytes());
        matches!(taken, Ok(bytes) if bytes == line.len())
    }

    /// Finds out how the command ended. Called when the watchdog's KILL is overdue. The watchdog
    /// may have killed the command while this process was suspended. If no report comes, this
    /// process kills the command, and returns `None`.
    async fn final_report(&mut self, lease: &LeaseGuard) -> Option<Outcome> {
        let received = tokio::time::timeout(FINAL_REPORT_TIMEOUT, async {
            loop {
                let message = next_message(&mut self.reader).await?;
                if let ToSupervisor::Finished { status, stopped, has_daemons } = message {
                    return Some(self.outcome(status, stopped, has_daemons));
                }
            }
        });
        if let Ok(Some(outcome)) = received.await {
            return Some(outcome);
        }
        self.kill_tree(lease).await;
        None
    }

    fn outcome(&self, status: u8, stopped: Option<Cause>, has_daemons: bool) -> Outcome {
        match stopped {
            None | Some(Cause::CommandExited | Cause::Terminated) => Outcome::Ended {
                status,
                was_killed: stopped.is_some() || !is_normal_exit(status),
                was_interrupted: self.was_interrupted,
                has_daemons,
            },
            Some(Cause::MaxRun) => Outcome::TimedOut { max_run: self.limits.max_run() },
            Some(
                Cause::DeadlineNear | Cause::LeaseLost | Cause::Revoked | Cause::SupervisorGone,
            ) => Outcome::LeaseLost,
        }
    }

    /// Kills the watchdog and all processes of the command, and waits until they have ended. The
    /// client library renews the lease meanwhile.
    async fn kill_tree(&mut self, lease: &LeaseGuard) {
        if self.watchdog.signal(Signal::KILL) {
            // When the watchdog exits, this process adopts the command, and can kill it directly.
            let _ = tokio::time::timeout(self.tree.poll_interval(), self.sigchld.recv()).await;
        }
        let mut reported_while_held = None;
        loop {
            reap();
            if self.tree.has_ended(Scope::All) {
                return;
            }
            if let Some(survivors) = self.tree.stop(Signal::KILL, Scope::All) {
                report_survivors(lease, &survivors);
                reported_while_held = lease.check().is_ok().then_some(survivors);
            }
            if let Some(survivors) = reported_while_held.take_if(|_| lease.check().is_err()) {
                report_survivors(lease, &survivors);
            }
            tokio::select! {
                _ = self.sigchld.recv() => {}
                () = tokio::time::sleep(self.tree.poll_interval()) => {}
            }
        }
    }
}

/// The next message of the watchdog. `None` if the watchdog has died, even in the middle of a line.
/// Cancel safe.
async fn next_message(reader: &mut Lines<BufReader<OwnedReadHalf>>) -> Option<ToSupervisor> {
    parse(&reader.next_line().await.ok()??).ok()
}

/// Suspends this process after the terminal has suspended the command, so that the shell sees a
/// stopped job. Nothing renews the lease meanwhile. Unless the job is resumed in time, the watchdog
/// kills the command before the lease ends.
fn suspend_this_job(terminal: &Terminal) {
    terminal.take_back();
    if let Err(error) = kill_current_process_group(Signal::TSTP) {
        tracing::warn!(%error, "the command is suspended, but this process could not be suspended");
    }
}

fn report_survivors(lease: &LeaseGuard, survivors: &str) {
    let name = lease.resource();
    let next = match lease.check() {
        Ok(_) => format!("the lease on {name} is renewed until the process exits"),
        Err(_) => format!("the lease on {name} is lost, so kill the process by hand now"),
    };
    say(&format!("leasehold: {survivors}; {next}"));
}

/// Prints a change of the lease's state. A loss is reported later, when the command has ended.
fn report_lease_state(lease: &LeaseGuard, state: LeaseState) {
    let (resource, token) = (lease.resource(), lease.token());
    match state {
        LeaseState::Uncertain { remaining } => {
            let left = format_duration(remaining);
            let cause = expected_loss(lease).cause.unwrap_or_else(|| "no response".into());
            say(&format!(
                "leasehold: renewals of {resource} fail; the lease is valid for another {left} \
                 (token {token}: {cause})"
            ));
        }
        LeaseState::Held { .. } => say(&format!("leasehold: renewals of {resource} succeed again")),
        LeaseState::Stopping { .. } | LeaseState::Lost { .. } => {}
    }
}
