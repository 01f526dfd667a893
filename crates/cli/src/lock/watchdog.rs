//! The process between `leasehold lock` and its command. It starts the command's process group, sends signals
//! to it, and reaps it.
//!
//! The watchdog exists because `lock` cannot stop the command while `lock` itself is suspended or after it
//! was killed. After each renewal, `lock` sends it the new *bound*: the instant until which the lease is
//! guaranteed to be held. The watchdog stops the command when the bound is near, when `lock` orders it, or
//! when the socket to `lock` closes. The kernel closes the socket even if `lock` is killed.
//!
//! The watchdog ignores signals such as SIGINT and SIGTERM, which an operator may send to all processes named
//! `leasehold`. `lock` forwards them to the command.
//!
//! If `lock` and the watchdog are both killed, the kernel on Linux also kills the command, but not the
//! children of the command. If both are suspended, the command runs on. Then only the fenced store prevents
//! late writes.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::process::Stdio;
use std::time::Duration;

use leasehold_client::Moment;
use leasehold_clock::{Clock, MachineClock};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::signal::unix::{SignalKind, signal};

use super::gate;
use super::group::{Group, Leader, adopt_orphans};
use super::protocol::{ToSupervisor, ToWatchdog, line, parse, receive_descriptor};
use super::schedule::{Act, Cause, Schedule};
use crate::exit::{Exit, Failure};
use crate::supervise::signals;

/// Polling interval for processes that the command left behind. Polling is necessary, because the kernel
/// reports only the end of children, not of grandchildren.
const LEFTOVERS_LOOK_EVERY: Duration = Duration::from_millis(10);

#[derive(Debug, clap::Args)]
pub(crate) struct WatchdogArgs {
    #[arg(long)]
    ttl_ms: u64,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

pub(crate) fn run(args: &WatchdogArgs) -> Result<Exit, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(Failure::because)?;
    runtime
        .block_on(watch(args))
        .map(|()| Exit::Done)
        .map_err(|error| Failure::other(format!("watchdog: {error}")))
}

async fn watch(args: &WatchdogArgs) -> io::Result<()> {
    let _ignored = signals::shield()?;
    adopt_orphans()?;
    let socket = StdUnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let stdin = receive_descriptor(&socket)?;
    socket.set_nonblocking(true)?;
    let (reader, writer) = UnixStream::from_std(socket)?.into_split();
    let mut lines = BufReader::new(reader).lines();

    let Some(first) = lines.next_line().await? else { return Ok(()) };
    let ToWatchdog::Bound(bound) = parse(&first)? else {
        return Err(io::Error::other(format!(
            "the first message must be the deadline of the lease, not {first}"
        )));
    };
    let mut child_news = signal(SignalKind::child())?;
    let group = gate::spawn(&args.command, Stdio::from(stdin))?;
    let schedule = Schedule::new(Duration::from_millis(args.ttl_ms), Moment::from(bound));
    let mut watchdog = Watchdog { clock: MachineClock, schedule, group, leaderless: false, writer };
    watchdog.tell(&ToSupervisor::Ready { group: watchdog.group.id() }).await;

    let mut supervisor_lives = true;
    while !watchdog.look().await? {
        tokio::select! {
            heard = lines.next_line(), if supervisor_lives => match heard {
                Ok(Some(text)) => watchdog.on_message(parse(&text)?)?,
                Ok(None) | Err(_) => {
                    supervisor_lives = false;
                    watchdog.stop(Cause::SupervisorGone)?;
                }
            },
            _ = child_news.recv() => watchdog.group.reap_orphans(),
            () = tokio::time::sleep(watchdog.next_look()) => {}
        }
    }
    Ok(())
}

#[derive(Debug)]
struct Watchdog {
    clock: MachineClock,
    schedule: Schedule,
    group: Group,
    leaderless: bool,
    writer: OwnedWriteHalf,
}

impl Watchdog {
    fn on_message(&mut self, message: ToWatchdog) -> io::Result<()> {
        match message {
            ToWatchdog::Bound(bound) => {
                self.schedule.extend(Moment::from(bound), &self.clock.read());
                Ok(())
            }
            ToWatchdog::Go => self.go(),
            ToWatchdog::Stop => self.stop(Cause::LeaseLost),
            ToWatchdog::Signal(number) => match Signal::from_named_raw(number) {
                Some(signal) => self.group.signal(signal),
                None => Ok(()),
            },
        }
    }

    /// Starts the command, unless the bound is already near. That can happen if `lock` or this process was
    /// suspended before the message was read.
    fn go(&mut self) -> io::Result<()> {
        self.act_as_scheduled()?;
        if self.schedule.cause().is_none() { self.group.signal(Signal::CONT) } else { Ok(()) }
    }

    fn stop(&mut self, cause: Cause) -> io::Result<()> {
        let act = self.schedule.stop(cause, &self.clock.read());
        self.perform(act)
    }

    fn act_as_scheduled(&mut self) -> io::Result<()> {
        let act = self.schedule.tick(&self.clock.read());
        self.perform(act)
    }

    fn perform(&self, act: Option<Act>) -> io::Result<()> {
        match act {
            None => Ok(()),
            // A suspended process acts on TERM only once it is continued.
            Some(Act::Term) => {
                self.group.signal(Signal::TERM)?;
                self.group.signal(Signal::CONT)
            }
            Some(Act::Kill) => self.group.signal(Signal::KILL),
        }
    }

    /// Sends the signal that is due, and reports changes of the command's state. Returns true when the whole
    /// group has ended.
    async fn look(&mut self) -> io::Result<bool> {
        self.act_as_scheduled()?;
        let status = match self.group.leader()? {
            Leader::Runs => return Ok(false),
            Leader::Suspended => {
                self.tell(&ToSupervisor::Suspended).await;
                return Ok(false);
            }
            Leader::Ended(status) => status,
        };
        self.leaderless = true;
        self.clear_leftovers()?;
        if !self.group.is_gone() {
            return Ok(false);
        }
        let stopped = self.schedule.cause();
        self.tell(&ToSupervisor::Finished { status, stopped }).await;
        Ok(true)
    }

    /// Stops the processes that the leader left in its group: first with TERM, then with KILL.
    fn clear_leftovers(&mut self) -> io::Result<()> {
        // `None` means that the system cannot tell whether processes are left. Then KILL is sent at once
        // after a normal exit.
        let may_live = self.group.has_leftovers();
        if may_live == Some(true) {
            self.stop(Cause::CommandExited)?;
        }
        let may_finish = match self.schedule.cause() {
            None | Some(Cause::CommandExited) => may_live == Some(true),
            Some(_) => may_live != Some(false),
        };
        if may_finish && !self.schedule.has_killed() {
            return Ok(());
        }
        self.group.kill_and_reap()
    }

    fn next_look(&self) -> Duration {
        let scheduled = self.schedule.next_look(&self.clock.read());
        if self.leaderless { scheduled.min(LEFTOVERS_LOOK_EVERY) } else { scheduled }
    }

    /// Sends a message to the supervisor. An error is only logged, because the main loop notices the
    /// supervisor's death by itself.
    async fn tell(&mut self, message: &ToSupervisor) {
        if let Err(error) = self.writer.write_all(line(message).as_bytes()).await {
            tracing::debug!(%error, "the supervisor is gone");
        }
    }
}
