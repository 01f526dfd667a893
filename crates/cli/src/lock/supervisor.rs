//! The part of `leasehold lock` that holds the lease, while its watchdog process runs the command.
//!
//! After each renewal, the supervisor sends the watchdog the new *bound*: the instant until which the lease
//! is guaranteed to be held. It also forwards signals, and orders a stop when the lease is lost. The watchdog
//! controls the command's process group. The supervisor kills the group only if the watchdog has died or
//! hangs.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::Duration;

use leasehold_client::{LeaseGuard, LeaseState, Moment};
use leasehold_clock::{Clock, MachineClock, Reading};
use rustix::process::{Pid, Signal, kill_current_process_group, kill_process_group};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use super::environment;
use super::protocol::{Ended, ToSupervisor, ToWatchdog, WireMoment, line, parse, send_descriptor};
use super::schedule::{Cause, Schedule};
use super::terminal::Terminal;
use crate::exit::Exit;
use crate::output::{human, say};
use crate::own_program;
use crate::supervise::signals::{Signals, is_ending};

/// How long a new watchdog may take to create the command's process.
const WATCHDOG_START: Duration = Duration::from_secs(10);
/// How long to wait for the report of a watchdog that should have killed the command by now.
const LAST_WORD: Duration = Duration::from_millis(20);
/// The shortest and the longest interval between two checks for a new bound.
const LOOK_EVERY_MIN: Duration = Duration::from_millis(10);
const LOOK_EVERY_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The command ended by itself, or by a forwarded signal.
    Ended {
        exit: Exit,
        /// A signal has ended the command or one of its children. Their requests may still be under way.
        was_killed: bool,
        /// This process has forwarded a signal that asks the command to stop.
        was_interrupted: bool,
    },
    /// The watchdog stopped the command, because the lease was lost or about to end.
    LeaseLost,
    /// The watchdog died, so this process killed the command.
    WatchdogDied,
    /// The watchdog did not kill the command in time, so this process killed it.
    WatchdogStoodStill,
}

/// Runs `command` while `lease` is held. When this function returns, all processes of the command's group
/// have ended, or were just killed by this process.
pub(crate) async fn supervise(
    lease: &LeaseGuard,
    command: &[OsString],
    signals: &mut Signals,
) -> io::Result<Outcome> {
    let mut watchdog = Watchdog::start(lease, command)?;
    let supervised = watchdog.supervise(lease, signals).await;
    watchdog.bury(supervised)
}

struct Watchdog {
    process: std::process::Child,
    socket: Option<StdUnixStream>,
}

impl Watchdog {
    /// Starts the watchdog, and passes it the standard input for the command.
    fn start(lease: &LeaseGuard, command: &[OsString]) -> io::Result<Self> {
        let (ours, theirs) = StdUnixStream::pair()?;
        let mut watchdog = own_program::command()?;
        environment::export(lease, &mut watchdog);
        let process = watchdog
            .arg("watchdog")
            .arg("--ttl-ms")
            .arg(lease.ttl().as_millis().to_string())
            .arg("--")
            .args(command)
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .process_group(0)
            .spawn()?;
        send_descriptor(&ours, io::stdin())?;
        ours.set_nonblocking(true)?;
        Ok(Self { process, socket: Some(ours) })
    }

    async fn supervise(
        &mut self,
        lease: &LeaseGuard,
        signals: &mut Signals,
    ) -> io::Result<Outcome> {
        let socket = self.socket.take().expect("only this function takes the socket");
        let mut supervisor = Supervisor::begin(lease, socket).await?;
        let terminal = Terminal::in_foreground();
        if let Some(terminal) = &terminal {
            terminal.give_to(supervisor.group);
        }
        let outcome = supervisor.run(lease, signals, terminal.as_ref()).await;
        if let Some(terminal) = &terminal {
            terminal.take_back();
        }
        outcome
    }

    /// Closes the socket, so that the watchdog stops the command and exits. Kills a watchdog that hangs; in
    /// this case its command is already dead.
    fn bury(mut self, supervised: io::Result<Outcome>) -> io::Result<Outcome> {
        drop(self.socket.take());
        if matches!(supervised, Ok(Outcome::WatchdogStoodStill)) {
            self.process.kill()?;
        }
        self.process.wait()?;
        supervised
    }
}

struct Supervisor {
    reader: Lines<BufReader<OwnedReadHalf>>,
    writer: OwnedWriteHalf,
    group: Pid,
    bound_sent: Moment,
    was_interrupted: bool,
}

impl Supervisor {
    /// Waits until the command's process exists. The command itself does not run yet.
    async fn begin(lease: &LeaseGuard, socket: StdUnixStream) -> io::Result<Self> {
        let (reader, mut writer) = UnixStream::from_std(socket)?.into_split();
        let mut reader = BufReader::new(reader).lines();
        let bound_sent = lease.bound();
        let first = ToWatchdog::Bound(WireMoment::seen_from(&MachineClock.read(), &bound_sent));
        writer.write_all(line(&first).as_bytes()).await?;
        let ready = tokio::time::timeout(WATCHDOG_START, reader.next_line()).await;
        let group = match ready {
            Ok(Ok(Some(text))) => match parse(&text)? {
                ToSupervisor::Ready { group } => Pid::from_raw(group),
                ToSupervisor::Suspended | ToSupervisor::Finished { .. } => None,
            },
            Ok(Ok(None) | Err(_)) | Err(_) => None,
        };
        let group = group.ok_or_else(|| io::Error::other("the watchdog did not start"))?;
        Ok(Self { reader, writer, group, bound_sent, was_interrupted: false })
    }

    async fn run(
        &mut self,
        lease: &LeaseGuard,
        signals: &mut Signals,
        terminal: Option<&Terminal>,
    ) -> io::Result<Outcome> {
        let clock = MachineClock;
        // Renewals extend the bound every third of the ttl. Check often, so that the watchdog soon gets the
        // new bound.
        let look_every = (lease.ttl() / 20).clamp(LOOK_EVERY_MIN, LOOK_EVERY_MAX);
        let mut changes = lease.changes();
        let mut lease_lives = true;
        self.say(&ToWatchdog::Go);
        loop {
            tokio::select! {
                heard = self.reader.next_line() => match heard {
                    Ok(Some(text)) => match parse(&text)? {
                        ToSupervisor::Finished { status, stopped } => return Ok(outcome(status, stopped, self.was_interrupted)),
                        ToSupervisor::Suspended => suspend_this_job(terminal),
                        ToSupervisor::Ready { .. } => {}
                    },
                    Ok(None) | Err(_) => return self.kill_group(Outcome::WatchdogDied),
                },
                signal = signals.next() => self.on_signal(signal, terminal),
                _ = lease.lost(), if lease_lives => {
                    lease_lives = false;
                    if !self.say(&ToWatchdog::Stop) {
                        return self.last_word().await;
                    }
                }
                // This cannot fail, because the sender lives as long as the lease.
                _ = changes.changed() => report(lease.resource(), *changes.borrow_and_update()),
                () = tokio::time::sleep(look_every) => self.tell_bound(lease, &clock.read()),
            }
            if overdue(lease.ttl(), &self.bound_sent, &clock.read()) {
                return self.last_word().await;
            }
        }
    }

    fn on_signal(&mut self, signal: Signal, terminal: Option<&Terminal>) {
        self.was_interrupted |= is_ending(signal);
        if let Some(terminal) = terminal.filter(|it| signal == Signal::CONT && it.is_ours()) {
            terminal.give_to(self.group);
        }
        self.say(&ToWatchdog::Signal(signal.as_raw()));
    }

    /// Sends the watchdog the bound of the lease, if it has changed since the last one was sent.
    fn tell_bound(&mut self, lease: &LeaseGuard, now: &Reading) {
        let bound = lease.bound();
        let message = ToWatchdog::Bound(WireMoment::seen_from(now, &bound));
        if bound != self.bound_sent && self.say(&message) {
            self.bound_sent = bound;
        }
    }

    /// Sends a message without blocking, so that a hung watchdog cannot block its supervisor. Returns whether
    /// the message was sent.
    fn say(&self, message: &ToWatchdog) -> bool {
        let line = line(message);
        // A line is much smaller than the socket's buffer, so it is written completely or not at all.
        let taken = self.writer.try_write(line.as_bytes());
        matches!(taken, Ok(bytes) if bytes == line.len())
    }

    /// Finds out how the command ended, at a time when the watchdog should have killed it. Usually the
    /// watchdog has done so while this process was suspended, and its report waits in the socket. If no
    /// report comes, the watchdog hangs, and this process kills the command's group. The id of the group is
    /// still valid, because a hung watchdog has not reaped the leader.
    async fn last_word(&mut self) -> io::Result<Outcome> {
        let heard = tokio::time::timeout(LAST_WORD, async {
            while let Some(text) = self.reader.next_line().await? {
                if let ToSupervisor::Finished { status, stopped } = parse(&text)? {
                    return Ok(Some(outcome(status, stopped, self.was_interrupted)));
                }
            }
            io::Result::Ok(None)
        });
        match heard.await {
            Ok(Ok(Some(outcome))) => Ok(outcome),
            Ok(Ok(None) | Err(_)) => self.kill_group(Outcome::WatchdogDied),
            Err(_) => self.kill_group(Outcome::WatchdogStoodStill),
        }
    }

    /// Kills the command's group in place of the watchdog.
    fn kill_group(&self, outcome: Outcome) -> io::Result<Outcome> {
        match kill_process_group(self.group, Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(outcome),
            Err(error) => Err(error.into()),
        }
    }
}

fn outcome(status: Ended, stopped: Option<Cause>, was_interrupted: bool) -> Outcome {
    match stopped {
        None | Some(Cause::CommandExited) => {
            // A shell reports a child that a signal has ended by a status above 128.
            let was_killed = stopped.is_some() || !matches!(status, Ended::Exited(..=128));
            Outcome::Ended { exit: status.as_exit(), was_killed, was_interrupted }
        }
        Some(Cause::BoundNear | Cause::LeaseLost | Cause::SupervisorGone) => Outcome::LeaseLost,
    }
}

/// Whether the watchdog should have killed the command long ago: half of the time between KILL and the bound
/// has passed.
fn overdue(ttl: Duration, bound: &Moment, now: &Reading) -> bool {
    bound.remaining(now) < Schedule::new(ttl, *bound).kill_lead() / 2
}

/// Suspends this process after the terminal has suspended the command, so that the shell sees a stopped job.
/// Nothing renews the lease meanwhile. Unless the job is resumed in time, the watchdog kills the command
/// before the lease ends.
fn suspend_this_job(terminal: Option<&Terminal>) {
    if let Some(terminal) = terminal {
        terminal.take_back();
    }
    if let Err(error) = kill_current_process_group(Signal::TSTP) {
        tracing::warn!(%error, "the command is suspended, but this process could not be suspended");
    }
}

/// Prints a change of the lease's state. A loss is reported later, when the command has ended.
fn report(resource: &str, state: LeaseState) {
    match state {
        LeaseState::Uncertain { remaining } => {
            let left = human(remaining);
            say(&format!(
                "leasehold: renewals of {resource} get no answer; the lease is valid for another {left}"
            ));
        }
        LeaseState::Held { .. } => {
            say(&format!("leasehold: renewals of {resource} are answered again"))
        }
        LeaseState::Lost { .. } => {}
    }
}
