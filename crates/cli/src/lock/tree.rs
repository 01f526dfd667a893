//! The tree of processes of a command: the command and all its descendants.
//!
//! Supervisor and watchdog are child subreapers: a process that loses its parent becomes a child of
//! the watchdog, or of the supervisor if the watchdog has died. So no process can leave the tree,
//! and the tree has ended when no child is left. On other systems than Linux, the tree is only the
//! command's process group.

use std::io;
use std::time::Duration;

use leasehold_clock::{Clock, MachineClock, Reading};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, WaitStatus, kill_process_group,
    test_kill_process_group, wait, waitid,
};

use super::process::{Process, descendants};
use crate::signals;

/// A process that still runs this long after KILL is reported.
const KILL_TAKES_MAX: Duration = Duration::from_secs(1);
/// Polling interval for a tree that is ending. Polling is necessary, because the kernel reports
/// only the end of children, not of grandchildren.
const POLL: Duration = Duration::from_millis(10);
/// Polling interval after KILL has failed, because the wait can then take hours.
const POLL_SURVIVORS: Duration = Duration::from_millis(100);
/// How many processes a report names.
const NAMED_MAX: usize = 5;

/// A part of the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    All,
    /// All processes except those in a session of their own.
    WithoutDaemons,
}

#[derive(Debug)]
pub(super) struct Tree {
    group: Pid,
    /// Descendants of this process that do not belong to the command.
    strangers: Vec<Process>,
    first_kill: Option<Reading>,
    /// The last signal whose survivors were reported.
    reported: Option<Signal>,
}

impl Tree {
    pub(super) fn new(group: Pid, strangers: Vec<Process>) -> Self {
        Self { group, strangers, first_kill: None, reported: None }
    }

    /// The process group of the command. Its id is that of the command's first process.
    pub(super) fn group(&self) -> Pid {
        self.group
    }

    /// Whether all processes in `scope` have ended and were reaped.
    pub(super) fn has_ended(&self, scope: Scope) -> bool {
        if cfg!(not(target_os = "linux")) {
            return test_kill_process_group(self.group) == Err(Errno::SRCH);
        }
        let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let has_children = !matches!(waitid(WaitId::All, peek), Err(Errno::CHILD));
        let spares_some = scope != Scope::All || !self.strangers.is_empty();
        !has_children || spares_some && self.list(scope).is_some_and(|left| left.is_empty())
    }

    /// Sends a signal that ends processes. The caller must repeat KILL until the tree has ended,
    /// because a process can fork meanwhile.
    ///
    /// Returns a report about the processes that the signal cannot stop, once for each kind of
    /// signal.
    pub(super) fn stop(&mut self, signal: Signal, scope: Scope) -> Option<String> {
        let listed = self.list(scope);
        // A signal to the group also reaches a child that is just being forked. An empty group gets
        // no signal, because its id may have been reused.
        let has_group = listed.as_ref().is_none_or(|all| all.iter().any(|it| it.is_in(self.group)));
        let processes = listed.unwrap_or_default();
        let is_kill = signal == Signal::KILL;
        let mut is_refused = false;
        // A suspended process acts on other signals than KILL only after CONT.
        for signal in [Some(signal), (!is_kill).then_some(Signal::CONT)].into_iter().flatten() {
            is_refused |= has_group && kill_process_group(self.group, signal) == Err(Errno::PERM);
            for process in &processes {
                // No process gets a signal twice, because many programs then skip their cleanup.
                if !process.is_in(self.group) && (is_kill || !process.is_nested) {
                    is_refused |= process.signal(signal) == Err(Errno::PERM) && !process.is_zombie;
                }
            }
        }
        let now = MachineClock.read();
        let is_late = is_kill
            && now.holder_elapsed_since(self.first_kill.get_or_insert(now)) > KILL_TAKES_MAX;
        let name = signals::name(signal);
        let refusing: Vec<_> = processes.iter().filter(|it| it.refuses_signals()).collect();
        let (survivors, why) = match (is_refused || !refusing.is_empty(), is_late) {
            (true, _) => (refusing, format!("it runs as another user and refuses {name}")),
            (false, true) => (processes.iter().collect(), format!("it still runs after {name}")),
            (false, false) => return None,
        };
        (self.reported.replace(signal) != Some(signal))
            .then(|| format!("cannot stop a part of the command{}: {why}", names(&survivors)))
    }

    /// How long to wait before the next check of a tree that is ending.
    pub(super) fn poll_interval(&self) -> Duration {
        if self.reported == Some(Signal::KILL) { POLL_SURVIVORS } else { POLL }
    }

    fn list(&self, scope: Scope) -> Option<Vec<Process>> {
        let mut processes = descendants(&self.strangers)?;
        processes.retain(|process| scope == Scope::All || !process.is_daemon);
        Some(processes)
    }
}

/// For example `, pid 7 "sudo", pid 8 "rsync"`.
fn names(processes: &[&Process]) -> String {
    let named = processes.iter().take(NAMED_MAX);
    named.map(|process| format!(", pid {} {:?}", process.id, process.name)).collect()
}

/// Makes this process a child subreaper.
pub(super) fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    Ok(())
}

/// Reaps all children that have ended. Returns them, and the children that were suspended since the
/// last call.
pub(super) fn reap() -> Vec<(Pid, WaitStatus)> {
    // A wait that does not block fails only if there is no child.
    std::iter::from_fn(|| wait(WaitOptions::NOHANG | WaitOptions::UNTRACED).ok()?).collect()
}
