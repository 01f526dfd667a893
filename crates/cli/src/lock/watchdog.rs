//! The process between `leasehold lock` and its command. It starts the command, sends signals to
//! its process tree, and reaps them.
//!
//! The watchdog exists because `lock` cannot stop the command while `lock` itself is suspended or
//! after it was killed. After each renewal, `lock` sends it the new *deadline*: the instant until
//! which the lease is guaranteed to be held. The watchdog stops the command when the deadline is
//! near, when `lock` orders it, or when the socket to `lock` closes. The kernel closes the socket
//! even if `lock` is killed.
//!
//! The watchdog ignores signals such as SIGINT and SIGTERM, which an operator may send to all
//! processes named `leasehold`. `lock` forwards them to the command.
//!
//! If `lock` and the watchdog are both killed, the [`Sentinel`] kills the command. If both are
//! suspended, the command keeps running. Then only the fenced store prevents late writes.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use leasehold_client::internal::Moment;
use leasehold_clock::{Clock, MachineClock, Reading};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::signal::unix::{SignalKind, signal};

use super::environment;
use super::gate::Gate;
use super::protocol::{ToSupervisor, ToWatchdog, is_normal_exit, line, parse, receive_descriptor};
use super::schedule::{Cause, Schedule, Timing};
use super::sentinel::Sentinel;
use super::tree::{Tree, reap};
use crate::common::duration;
use crate::exit::{Exit, Failure};
use crate::os::{Descendants, Scope, adopt_orphans, signal_group};
use crate::process::{runtime, shell_status};
use crate::signals;

/// Time between the end of the command and TERM for the processes that it left behind. In this time
/// a daemon that was just started can call `setsid`, and a process that got the same signal as the
/// command can end.
const ORPHAN_SIGTERM_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub(crate) struct WatchdogArgs {
    #[arg(long)]
    ttl_ms: u64,
    #[command(flatten)]
    limits: StopOptions,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The options of `lock` that the watchdog enforces.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct StopOptions {
    /// Stop CMD after it has run for this long, and exit with 124
    #[arg(long, value_name = "DURATION", value_parser = max_run, allow_hyphen_values = true)]
    max_run: Option<Duration>,
    /// Time between TERM and KILL, also for a TERM that is forwarded; at most a third of the ttl
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    pub(crate) kill_after: Option<Duration>,
    /// While CMD runs, send TERM and INT only to CMD, and not to its descendants; KILL still
    /// reaches them all
    #[arg(long)]
    term_cmd_only: bool,
}

impl StopOptions {
    /// The same options, for the command line of the watchdog.
    pub(super) fn arguments(self) -> impl Iterator<Item = String> {
        let options = [("max-run", self.max_run), ("kill-after", self.kill_after)];
        let given = |(name, time): (_, Option<_>)| {
            Some(format!("--{name}={}", humantime::format_duration(time?)))
        };
        options
            .into_iter()
            .filter_map(given)
            .chain(self.term_cmd_only.then(|| "--term-cmd-only".into()))
    }

    pub(super) fn max_run(self) -> Duration {
        self.max_run.unwrap_or(Duration::MAX)
    }

    pub(crate) fn timing(self, ttl: Duration) -> Timing {
        Timing { ttl, kill_after: self.kill_after }
    }
}

fn max_run(text: &str) -> Result<Duration, String> {
    let limit = Some(duration(text)?).filter(|limit| !limit.is_zero());
    limit.ok_or_else(|| "must be more than 0; for no limit, omit the option".to_owned())
}

pub(crate) fn run(args: &WatchdogArgs) -> Result<Exit, Failure> {
    let watched = runtime(1)?.block_on(watch(args));
    watched.map(|()| Exit::Done).map_err(|error| Failure::other(format!("watchdog: {error}")))
}

async fn watch(args: &WatchdogArgs) -> io::Result<()> {
    let _ignored = signals::catch_forwarded()?;
    adopt_orphans()?;
    let socket = StdUnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let stdin = receive_descriptor(&socket)?;
    socket.set_nonblocking(true)?;
    let (reader, writer) = UnixStream::from_std(socket)?.into_split();
    let mut lines = BufReader::new(reader).lines();

    let Some(first) = lines.next_line().await? else { return Ok(()) };
    let ToWatchdog::Deadline(deadline) = parse(&first)? else {
        return Err(io::Error::other(format!(
            "the first message must be the deadline of the lease, not {first}"
        )));
    };
    let mut sigchld = signal(SignalKind::child())?;
    let mut sentinel = Sentinel::start()?;
    let descendants = Descendants::excluding_existing();
    let (gate, group) = Gate::spawn(&args.command, stdin)?;
    if let Some(sentinel) = &mut sentinel {
        sentinel.arm(group, descendants.clone())?;
    }
    let timing = args.limits.timing(Duration::from_millis(args.ttl_ms));
    let mut watchdog = Watchdog {
        schedule: Schedule::new(timing, Moment::from(deadline)),
        options: args.limits,
        tree: Tree::new(group, descendants),
        gate: Some(gate),
        sentinel,
        state: State::AtGate,
        was_interrupted: false,
        writer,
    };
    watchdog.send(&ToSupervisor::Ready { group: group.as_raw_nonzero().get() }).await;

    // An outer `lock` kills the supervisor when its own lease ends. On macOS, its KILL does not
    // reach this process or the command, so a nested watchdog kills the command immediately when
    // its supervisor dies.
    let is_nested = environment::nesting_depth() > 1;
    let without_supervisor = if is_nested { Cause::LeaseLost } else { Cause::SupervisorGone };
    let mut supervisor_lives = true;
    while !watchdog.tick().await {
        tokio::select! {
            received = lines.next_line(), if supervisor_lives => match received {
                Ok(Some(text)) => watchdog.on_message(parse(&text)?).await,
                Ok(None) | Err(_) => {
                    supervisor_lives = false;
                    watchdog.stop(without_supervisor).await;
                }
            },
            _ = sigchld.recv() => {}
            () = tokio::time::sleep(watchdog.next_tick_in()) => {}
        }
    }
    Ok(())
}

#[derive(Debug)]
struct Watchdog {
    schedule: Schedule,
    options: StopOptions,
    tree: Tree,
    /// `None` once the command has been started.
    gate: Option<Gate>,
    sentinel: Option<Sentinel>,
    state: State,
    /// A signal or a lost lease has interrupted the command, so its exit is not a normal one.
    was_interrupted: bool,
    writer: OwnedWriteHalf,
}

/// The state of the command's first process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    AtGate,
    Running { since: Reading },
    Reaped { status: u8, at: Reading },
}

impl Watchdog {
    async fn on_message(&mut self, message: ToWatchdog) {
        match message {
            ToWatchdog::Deadline(deadline) => {
                self.schedule.extend(Moment::from(deadline), &MachineClock.read());
            }
            ToWatchdog::Go => self.start_command().await,
            ToWatchdog::Stop(cause) => self.stop(cause).await,
            ToWatchdog::Signal(number) => {
                if let Some(signal) = Signal::from_named_raw(number) {
                    self.forward(signal).await;
                }
            }
        }
    }

    /// Starts the command, unless the deadline is already near. That can happen if `lock` or this
    /// process was suspended before the message was read.
    async fn start_command(&mut self) {
        self.send_due_signal().await;
        if self.state == State::AtGate && self.schedule.cause().is_none() {
            self.state = State::Running { since: MachineClock.read() };
            if let Some(Err(error)) = self.gate.take().map(Gate::open) {
                // The gate process has exited or is exiting, and `reap` collects its status.
                tracing::debug!(%error, "the gate cannot be opened");
            }
        }
    }

    /// INT and TERM also go to other process groups, because a shell waits for its current step
    /// before it handles a signal. The other signals go only to the command's group, because they
    /// have program-specific meanings, such as "reload".
    async fn forward(&mut self, signal: Signal) {
        self.was_interrupted |= signals::is_termination(signal);
        if signal == Signal::TERM {
            self.schedule.on_sigterm_forwarded(&MachineClock.read());
        }
        match (self.state, signal) {
            (State::AtGate, _) => {}
            (_, Signal::INT | Signal::TERM) => self.signal(signal, Scope::WithoutDaemons).await,
            // Send nothing, because the process group id may have been reused.
            (State::Reaped { .. }, _) => {}
            (State::Running { .. }, _) => {
                if !signal_group(self.tree.group(), signal) {
                    let name = signals::name(signal);
                    let report = format!("cannot send {name}: the command runs as another user");
                    self.send(&ToSupervisor::Survivors(report)).await;
                }
            }
        }
    }

    async fn stop(&mut self, cause: Cause) {
        self.was_interrupted |= cause != Cause::CommandExited;
        let due = self.schedule.stop(cause, &MachineClock.read());
        self.send_stop_signal(due).await;
    }

    async fn send_due_signal(&mut self) {
        let due = self.schedule.tick(&MachineClock.read());
        self.send_stop_signal(due.or(self.schedule.has_killed().then_some(Signal::KILL))).await;
    }

    async fn send_stop_signal(&mut self, due: Option<Signal>) {
        let Some(signal) = due else { return };
        // A command that has not started has nothing to clean up.
        let signal = if self.state == State::AtGate { Signal::KILL } else { signal };
        self.signal(signal, self.scope()).await;
    }

    async fn signal(&mut self, signal: Signal, scope: Scope) {
        let spares_descendants = self.options.term_cmd_only && signal != Signal::KILL;
        let report = match self.state {
            State::Running { .. } if spares_descendants => self.tree.stop_first_process(signal),
            _ => self.tree.stop(signal, scope),
        };
        if let Some(report) = report {
            self.send(&ToSupervisor::Survivors(report)).await;
        }
    }

    /// The processes that must end. Daemons may outlive only a normal exit of the command.
    fn scope(&self) -> Scope {
        let has_exited =
            matches!(self.state, State::Reaped { status, .. } if is_normal_exit(status));
        let was_stopped = !matches!(self.schedule.cause(), None | Some(Cause::CommandExited));
        match has_exited && !was_stopped && !self.was_interrupted {
            true => Scope::WithoutDaemons,
            false => Scope::All,
        }
    }

    /// Sends the signal that is due, and reports changes of the command's state. Returns true when
    /// all processes that must end have ended.
    async fn tick(&mut self) -> bool {
        self.reap().await;
        self.send_due_signal().await;
        if let State::Running { since } = self.state
            && MachineClock.read().holder_elapsed_since(&since) >= self.options.max_run()
        {
            self.stop(Cause::MaxRun).await;
        }
        let State::Reaped { status, at } = self.state else { return false };
        if self.sentinel.is_some() && self.tree.is_hidden() {
            self.dismiss_sentinel();
        }
        if self.tree.has_ended(self.scope()) {
            self.dismiss_sentinel();
            let (stopped, has_daemons) = (self.schedule.cause(), !self.tree.has_ended(Scope::All));
            self.send(&ToSupervisor::Finished { status, stopped, has_daemons }).await;
            return true;
        }
        if MachineClock.read().holder_elapsed_since(&at) >= ORPHAN_SIGTERM_DELAY {
            self.stop(Cause::CommandExited).await;
        }
        false
    }

    fn dismiss_sentinel(&mut self) {
        if let Some(Err(error)) = self.sentinel.take().map(Sentinel::dismiss) {
            tracing::warn!(%error, "the sentinel process cannot be ended");
        }
    }

    async fn reap(&mut self) {
        let from_terminal = [Signal::TSTP, Signal::TTIN, Signal::TTOU].map(Signal::as_raw);
        for (pid, status) in reap() {
            if pid != self.tree.group() || matches!(self.state, State::Reaped { .. }) {
                continue;
            }
            match status.stopping_signal() {
                None => {
                    let status = shell_status(ExitStatus::from_raw(status.as_raw()));
                    self.state = State::Reaped { status, at: MachineClock.read() };
                }
                Some(signal) if from_terminal.contains(&signal) => {
                    self.send(&ToSupervisor::Suspended).await;
                }
                Some(_) => {}
            }
        }
    }

    fn next_tick_in(&self) -> Duration {
        let scheduled = self.schedule.next_tick_in(&MachineClock.read());
        let is_ending = self.schedule.has_killed() || matches!(self.state, State::Reaped { .. });
        if is_ending { scheduled.min(self.tree.poll_interval()) } else { scheduled }
    }

    /// Sends a message to the supervisor. An error is only logged, because the main loop notices
    /// the supervisor's death by itself.
    async fn send(&mut self, message: &ToSupervisor) {
        if let Err(error) = self.writer.write_all(line(message).as_bytes()).await {
            tracing::debug!(%error, "the supervisor is gone");
        }
    }
}
