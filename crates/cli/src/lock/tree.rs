//! The process tree of a command: the command and all its descendants.
//!
//! On Linux, a process that loses its parent becomes a child of the watchdog, or of the supervisor
//! if the watchdog has died. So no process can leave the tree. On macOS, the tree is only the
//! command's process group.

use std::time::Duration;

use leasehold_clock::{Clock, MachineClock, Reading};
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, kill_process, wait};

use crate::os::{Delivery, Descendants, Scope, signal_group};
use crate::signals;

/// A process that still runs this long after KILL is reported.
const SIGKILL_TIMEOUT: Duration = Duration::from_secs(1);
/// Polling interval for a tree that is ending. Polling is necessary, because the kernel reports
/// only the exit of children, not of grandchildren.
const POLL: Duration = Duration::from_millis(10);
/// Polling interval after KILL has failed, because the wait can then take hours.
const POLL_SURVIVORS: Duration = Duration::from_millis(100);
/// The maximum number of processes listed in a report.
const REPORTED_PROCESSES_MAX: usize = 5;

#[derive(Debug)]
pub(super) struct Tree {
    group: Pid,
    descendants: Descendants,
    first_kill: Option<Reading>,
    /// The last signal whose survivors were reported.
    reported: Option<Signal>,
}

impl Tree {
    pub(super) fn new(group: Pid, descendants: Descendants) -> Self {
        Self { group, descendants, first_kill: None, reported: None }
    }

    /// The process group of the command. Its id is the pid of the command's first process.
    pub(super) fn group(&self) -> Pid {
        self.group
    }

    /// Whether all processes in `scope` have ended and were reaped.
    pub(super) fn has_ended(&self, scope: Scope) -> bool {
        self.descendants.have_ended(self.group, scope)
    }

    /// Whether the processes cannot be listed. [`Self::has_ended`] then waits for all children.
    pub(super) fn is_hidden(&self) -> bool {
        self.descendants.are_hidden()
    }

    /// Sends a signal that ends processes. The caller must repeat KILL until the tree has ended,
    /// because a process can fork meanwhile.
    ///
    /// Returns a report about the processes that the signal cannot stop, once for each kind of
    /// signal.
    pub(super) fn stop(&mut self, signal: Signal, scope: Scope) -> Option<String> {
        let is_kill = signal == Signal::KILL;
        // A suspended process acts on signals other than KILL only after CONT.
        let signals: &[Signal] = if is_kill { &[signal] } else { &[signal, Signal::CONT] };
        let Delivery { is_refused, recipients } =
            self.descendants.signal(self.group, scope, signals);
        let now = MachineClock.read();
        let is_late = is_kill
            && now.holder_elapsed_since(self.first_kill.get_or_insert(now)) > SIGKILL_TIMEOUT;
        let name = signals::name(signal);
        let why = match (is_refused, is_late) {
            (true, _) => format!("it runs as another user and refuses {name}"),
            (false, true) => format!("it still runs after {name}"),
            (false, false) => return None,
        };
        let names: String =
            recipients.iter().take(REPORTED_PROCESSES_MAX).flat_map(|it| [", ", it]).collect();
        (self.reported.replace(signal) != Some(signal))
            .then(|| format!("cannot stop some of the command's processes{names}: {why}"))
    }

    /// Like [`stop`](Self::stop), but only for the command's first process, which must not have
    /// been reaped yet.
    pub(super) fn stop_first_process(&self, signal: Signal) -> Option<String> {
        let sent = kill_process(self.group, signal);
        // Resume the whole group, because the command cannot stop its helpers while they are
        // suspended.
        signal_group(self.group, Signal::CONT);
        sent.err()
            .map(|error| format!("cannot send {} to the command: {error}", signals::name(signal)))
    }

    /// How long to wait before the next check of a tree that is ending.
    pub(super) fn poll_interval(&self) -> Duration {
        if self.reported == Some(Signal::KILL) { POLL_SURVIVORS } else { POLL }
    }
}

/// Reaps all children that have ended. Returns them, and the children that were suspended since the
/// last call.
pub(super) fn reap() -> Vec<(Pid, WaitStatus)> {
    // A non-blocking `wait` fails only if there are no children.
    std::iter::from_fn(|| wait(WaitOptions::NOHANG | WaitOptions::UNTRACED).ok()?).collect()
}
