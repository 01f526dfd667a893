//! The implementation for Linux, which has `/proc`, child subreapers and the parent-death signal.

mod cgroup;
mod process;

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process_group, set_child_subreaper,
    set_parent_process_death_signal, waitid,
};

use super::types::{Delivery, Group, Scope};
pub(crate) use cgroup::has_cpu_quota;
use process::{Process, descendants, groups_of};

/// A path of the running program, even after an upgrade has replaced or deleted its file.
pub(crate) fn own_path() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

/// Gives a process that started from [`own_path`] the name `leasehold`, instead of `exe`.
pub(crate) fn restore_name() -> io::Result<()> {
    if rustix::thread::name().is_ok_and(|name| name.as_c_str() == c"exe") {
        rustix::thread::set_name(c"leasehold")?;
    }
    Ok(())
}

/// Requests SIGKILL when the parent dies. The setting survives an exec.
pub(crate) fn die_with_parent() -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// Returns the subset of `signals` that this process ignores.
pub(crate) fn ignored_signals(signals: &[Signal]) -> io::Result<Vec<Signal>> {
    let status = fs::read_to_string("/proc/self/status")?;
    let hex = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap_or_default();
    let mask = u64::from_str_radix(hex.trim(), 16).map_err(io::Error::other)?;
    Ok(signals.iter().copied().filter(|it| mask & (1 << (it.as_raw() - 1)) != 0).collect())
}

/// Whether a directory is known to be on a file system in memory.
pub(crate) fn is_in_memory(directory: &Path) -> bool {
    /// From `linux/magic.h`.
    const TMPFS: rustix::fs::FsWord = 0x0102_1994;
    rustix::fs::statfs(directory).is_ok_and(|system| system.f_type == TMPFS)
}

/// Makes this process a child subreaper: a descendant that loses its parent becomes its child. So
/// no process can leave the [`Descendants`].
pub(crate) fn adopt_orphans() -> io::Result<()> {
    if descendants(&[]).is_none() {
        return Err(io::Error::other(
            "cannot read /proc/self, which is needed to find the command's processes; mount /proc",
        ));
    }
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Sends a signal to a process group. Returns false if the group runs as another user.
pub(crate) fn signal_group(group: Pid, signal: Signal) -> bool {
    kill_process_group(group, signal) != Err(Errno::PERM)
}

/// Whether this process has an unreaped child that matches `which`.
fn has_child(which: WaitId<'_>) -> bool {
    let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(waitid(which, peek), Err(Errno::CHILD))
}

/// The descendants of this process. In each method, `group` is the command's process group.
#[derive(Clone, Debug)]
pub(crate) struct Descendants {
    /// Descendants that do not belong to the command.
    excluded: Vec<Process>,
}

impl Descendants {
    /// Excludes the descendants that exist now, and their later children.
    pub(crate) fn excluding_existing() -> Self {
        Self { excluded: descendants(&[]).unwrap_or_default() }
    }

    /// Whether `/proc` has become unreadable. Then each child counts as a process of the command.
    pub(crate) fn are_hidden(&self) -> bool {
        !fs::exists("/proc/self/stat").unwrap_or(false)
    }

    /// The process groups that the descendants have created. `None` if `/proc` cannot tell.
    pub(crate) fn groups(&self) -> Option<Vec<Group>> {
        groups_of(&self.list(Scope::All)?)
    }

    /// Whether all processes in `scope` have ended and were reaped.
    pub(crate) fn have_ended(&self, _group: Pid, scope: Scope) -> bool {
        let spares_some = scope != Scope::All || !self.excluded.is_empty();
        !has_child(WaitId::All)
            || spares_some && self.list(scope).is_some_and(|left| left.is_empty())
    }

    /// Sends each of `signals` to all processes in `scope`.
    pub(crate) fn signal(&self, group: Pid, scope: Scope, signals: &[Signal]) -> Delivery {
        // KILL must not wait for `/proc`, which is slow on a busy machine. A child in the group
        // proves that the group id was not reused.
        if signals == [Signal::KILL] && has_child(WaitId::Pgid(Some(group))) {
            signal_group(group, Signal::KILL);
        }
        let listed = self.list(scope);
        // A signal to the group also reaches a child that is just being forked. An empty group gets
        // no signal, because its id may have been reused.
        let has_group = listed.as_ref().is_none_or(|all| all.iter().any(|it| it.is_in(group)));
        let processes = listed.unwrap_or_default();
        let mut is_refused = false;
        for &signal in signals {
            is_refused |= has_group && !signal_group(group, signal);
            for process in &processes {
                // Never signal a process twice, because many programs then skip their cleanup.
                if !process.is_in(group) && (signal == Signal::KILL || !process.is_nested) {
                    is_refused |= process.signal(signal) == Err(Errno::PERM) && !process.is_zombie;
                }
            }
        }
        is_refused |= processes.iter().any(Process::refuses_signals);
        let named = processes.iter().filter(|it| !is_refused || it.refuses_signals());
        let recipients = named.map(|it| format!("pid {} {:?}", it.id, it.name)).collect();
        Delivery { is_refused, recipients }
    }

    fn list(&self, scope: Scope) -> Option<Vec<Process>> {
        let mut processes = descendants(&self.excluded)?;
        processes.retain(|process| scope == Scope::All || !process.is_daemon);
        Some(processes)
    }
}

/// Disables transparent huge pages. Some systems enable them for every process, which more than
/// doubles the memory of an idle daemon. Child processes inherit this setting.
pub(crate) fn disable_huge_pages() -> io::Result<()> {
    Ok(rustix::thread::disable_transparent_huge_pages(true)?)
}
