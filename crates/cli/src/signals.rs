//! Catches the signals sent to this process.
//!
//! A signal that was ignored when this program started stays ignored, here and in its child
//! processes. `nohup` and a shell's background jobs rely on this.

use std::future::poll_fn;
use std::io;
use std::sync::LazyLock;
use std::task::Poll;
use std::time::Duration;

use nix::sys::signal::{SIGHUP, SIGUSR1, SIGUSR2, SigSet};
use nix::unistd::getpgrp;
use rustix::process::{Pid, Signal};
use rustix::termios::tcgetpgrp;
use tokio::signal::unix::{Signal as Stream, SignalKind, signal};

use crate::os;
use crate::output::say;

/// Signals that `lock` forwards to its command. CONT resumes a job that Ctrl-Z has suspended.
const FORWARDED: [Signal; 7] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::CONT,
];

/// Signals that ask this program to exit.
const TERMINATION: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

/// Signals that scripts send to a daemon after log rotation or certificate renewal.
const RELOAD: [Signal; 3] = [Signal::HUP, Signal::USR1, Signal::USR2];

/// How long to wait for a signal after the command has ended. A service manager signals all
/// processes, so the command may exit before this process gets the signal.
const LATE_SIGNAL: Duration = Duration::from_millis(20);

/// The signals that were ignored when this process started. Only [`FORWARDED`] is checked, because
/// it includes the other signal sets.
static IGNORED: LazyLock<Vec<Signal>> = LazyLock::new(|| {
    os::ignored_signals(&FORWARDED).unwrap_or_else(|error| {
        say(&format!(
            "leasehold: cannot determine which signals are ignored, so nohup has no effect: {error}"
        ));
        Vec::new()
    })
});

/// A set of signals. They stay caught until the process ends, even after this value is dropped.
#[derive(Debug)]
pub(crate) struct Signals {
    streams: Vec<(Signal, Stream)>,
    /// The signals that do not stop this process while it waits for a lease.
    non_stopping: Vec<Signal>,
    was_stopped: bool,
}

pub(crate) fn catch_forwarded() -> io::Result<Signals> {
    Signals::catch(&FORWARDED)
}

pub(crate) fn catch_termination() -> io::Result<Signals> {
    Signals::catch(&TERMINATION)
}

/// Blocks HUP, USR1 and USR2 until [`catch_shutdown`] catches them, because they would kill a
/// daemon that is still reading its config. The process must have only one thread.
pub(crate) fn block_reload_signals() -> io::Result<()> {
    // On macOS, a blocked signal would look like an ignored one.
    LazyLock::force(&IGNORED);
    Ok(reload_signals().thread_block()?)
}

fn reload_signals() -> SigSet {
    SigSet::from_iter([SIGHUP, SIGUSR1, SIGUSR2])
}

/// The group of this process, if it is the foreground group of the terminal on standard input.
pub(crate) fn own_group_in_foreground() -> Option<Pid> {
    tcgetpgrp(io::stdin()).ok().filter(|group| group.as_raw_nonzero().get() == getpgrp().as_raw())
}

/// The signals that stop a daemon. HUP, USR1 and USR2 are only logged. But HUP stops a daemon that
/// was started in the foreground of a terminal, because the terminal sends HUP when it closes.
pub(crate) fn catch_shutdown() -> io::Result<Signals> {
    let has_terminal = own_group_in_foreground().is_some();
    let (mut stopping, mut ignored) = (catch_termination()?, Signals::catch(&RELOAD)?);
    let without_hup = if has_terminal { &mut ignored } else { &mut stopping };
    without_hup.streams.retain(|(signal, _)| *signal != Signal::HUP);
    reload_signals().thread_unblock()?;
    tokio::spawn(async move {
        loop {
            let signal = name(ignored.next().await);
            tracing::info!(
                signal,
                "ignoring a signal: certificates, keys and access rules are reloaded \
                 automatically, and a changed config needs a restart"
            );
        }
    });
    Ok(stopping)
}

impl Signals {
    /// Catches `wanted`, except the signals that were ignored when this process started.
    fn catch(wanted: &[Signal]) -> io::Result<Self> {
        let caught = wanted.iter().filter(|wanted| !IGNORED.contains(wanted));
        let streams = caught.map(|it| Ok((*it, signal(SignalKind::from_raw(it.as_raw()))?)));
        let streams = streams.collect::<io::Result<_>>()?;
        Ok(Self { streams, non_stopping: vec![Signal::CONT], was_stopped: false })
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        let signal = poll_fn(|context| {
            let arrived = self.streams.iter_mut().find_map(|(signal, stream)| {
                matches!(stream.poll_recv(context), Poll::Ready(Some(()))).then_some(*signal)
            });
            arrived.map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        self.was_stopped |= !self.non_stopping.contains(&signal);
        signal
    }

    /// Keeps HUP, USR1 and USR2 from ending a wait for a lease. As in [`catch_shutdown`], HUP still
    /// ends the wait in the foreground of a terminal.
    pub(crate) fn ignore_reload_signals(&mut self) {
        let has_terminal = own_group_in_foreground().is_some();
        let hooks = RELOAD.into_iter().filter(|it| *it != Signal::HUP || !has_terminal);
        self.non_stopping.extend(hooks);
    }

    /// Waits for a signal that ends a wait for a lease. Cancel safe.
    pub(crate) async fn next_stop(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if !self.non_stopping.contains(&signal) {
                return signal;
            }
        }
    }

    /// Whether a stop signal has ever arrived.
    pub(crate) fn was_stopped(&self) -> bool {
        self.was_stopped
    }

    /// Whether a termination signal arrives within [`LATE_SIGNAL`].
    pub(crate) async fn receives_late_termination(&mut self) -> bool {
        let ending = async { while !is_termination(self.next().await) {} };
        tokio::time::timeout(LATE_SIGNAL, ending).await.is_ok()
    }
}

/// Whether a signal asks this program to exit.
pub(crate) fn is_termination(signal: Signal) -> bool {
    TERMINATION.contains(&signal)
}

/// The signal's name, such as `SIGTERM`.
pub(crate) fn name(signal: Signal) -> &'static str {
    nix::sys::signal::Signal::try_from(signal.as_raw()).map_or("a signal", |it| it.as_str())
}
