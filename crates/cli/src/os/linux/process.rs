//! Finds the descendants of this process in `/proc`, and sends signals to them.
//!
//! This module uses pids as `/proc` shows them. They differ from the pids in system calls if
//! `/proc` belongs to an outer pid namespace.

use std::collections::{BTreeSet, HashSet};
use std::fs;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, getpid, kill_process, test_kill_process};

use crate::os::types::Group;

/// The start time of a group whose leader has ended. No process has this start time.
const NO_LEADER: u64 = u64::MAX;

/// A process, as it was when it was listed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) id: i32,
    pub(super) name: String,
    parent: i32,
    group: i32,
    session: i32,
    /// The start time, which distinguishes processes with the same id. `None` if `/proc` hides the
    /// process.
    started: Option<u64>,
    /// All threads have ended, but the parent has not reaped the process.
    pub(super) is_zombie: bool,
    /// The id for system calls. `None` if `/proc` belongs to an outer pid namespace.
    pid: Option<Pid>,
    /// The process is in a different session from this one: it or an ancestor has called `setsid`.
    pub(super) is_daemon: bool,
    /// The process runs under a nested `leasehold`, which forwards signals to it.
    pub(super) is_nested: bool,
}

/// Lists the descendants of this process, except `excluded` and their descendants. `None` without
/// `/proc`.
///
/// The list can miss a process that starts or changes its parent meanwhile. But the list is not
/// empty while a descendant runs, because it has all children of this process, even the zombies.
pub(super) fn descendants(excluded: &[Process]) -> Option<Vec<Process>> {
    let own = Process::read("self")?;
    let has_own_ids = own.id == getpid().as_raw_nonzero().get();
    // Some kernels have no `children` file. Then read all processes, which is slower.
    let all = match fs::exists("/proc/thread-self/children") {
        Ok(true) => None,
        Ok(false) | Err(_) => Some(all_processes()?),
    };
    let children_of = |parent: i32| match &all {
        Some(all) => Some(all.iter().filter(|it| it.parent == parent).map(|it| it.id).collect()),
        None => children(parent),
    };
    let mut found = Vec::new();
    let mut seen = HashSet::from([own.id]);
    let mut parents = vec![(own.id, children_of(own.id)?, false)];
    while let Some((parent, children, is_nested)) = parents.pop() {
        for id in children {
            let pid = Pid::from_raw(id).filter(|_| has_own_ids);
            let process = Process::read(id).or_else(|| Process::hidden(pid?, parent));
            let unknown = Process { id, parent, session: own.session, ..Process::default() };
            let Some(process) = process.or((parent == own.id).then_some(unknown)) else { continue };
            let is_excluded = excluded.iter().any(|it| it.is_same(&process));
            // If the parent is not a descendant, the pid has been reused.
            if is_excluded || !seen.contains(&process.parent) || !seen.insert(id) {
                continue;
            }
            let forwards = is_nested || process.name == own.name;
            parents.push((id, children_of(id).unwrap_or_default(), forwards));
            if !process.is_zombie || process.parent == own.id {
                let is_daemon = process.session != own.session;
                found.push(Process { pid, is_daemon, is_nested, ..process });
            }
        }
    }
    Some(found)
}

/// The groups of `processes`, except those whose leader is a stranger. `None` if `/proc` belongs to
/// an outer pid namespace.
pub(super) fn groups_of(processes: &[Process]) -> Option<Vec<Group>> {
    let ids: HashSet<i32> =
        processes.iter().map(|it| it.pid.and(Some(it.id))).collect::<Option<_>>()?;
    let describe = |group: i32| {
        let started = match Process::read(group) {
            Some(leader) if !leader.is_zombie && !ids.contains(&group) => return None,
            Some(leader) => leader.started,
            None => Some(NO_LEADER),
        };
        Some(Group { id: Pid::from_raw(group)?, started })
    };
    // For `kill`, the groups 0 and 1 have special meanings.
    let groups = BTreeSet::from_iter(processes.iter().map(|it| it.group).filter(|id| *id > 1));
    Some(groups.into_iter().filter_map(describe).collect())
}

/// The children of all threads of a process. `None` if it has ended or is hidden.
fn children(parent: i32) -> Option<Vec<i32>> {
    let threads = fs::read_dir(format!("/proc/{parent}/task")).ok()?.flatten();
    let lists = threads.filter_map(|it| fs::read_to_string(it.path().join("children")).ok());
    let lists = lists.reduce(|all, list| all + " " + &list)?;
    Some(lists.split_ascii_whitespace().filter_map(|id| id.parse().ok()).collect())
}

fn all_processes() -> Option<Vec<Process>> {
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    Some(ids.filter_map(Process::read).collect())
}

impl Process {
    /// `None` if the process has ended or is hidden.
    fn read(id: impl std::fmt::Display) -> Option<Self> {
        Self::parse(&fs::read(format!("/proc/{id}/stat")).ok()?)
    }

    /// Parses `/proc/PID/stat`: `id (name) state parent group session ...`. The name may contain
    /// any byte.
    fn parse(stat: &[u8]) -> Option<Self> {
        let stat = String::from_utf8_lossy(stat);
        let (id, tail) = stat.split_once(" (")?;
        let (name, tail) = tail.rsplit_once(')')?;
        let fields: Vec<&str> = tail.split_ascii_whitespace().collect();
        let number = |index: usize| fields.get(index)?.parse::<i32>().ok();
        let threads = number(17)?;
        Some(Self {
            id: id.parse().ok()?,
            name: name.to_owned(),
            parent: number(1)?,
            group: number(2)?,
            session: number(3)?,
            started: Some(fields.get(19)?.parse().ok()?),
            // The state field describes the main thread, which may exit before the other threads.
            is_zombie: matches!(fields.first(), Some(&("Z" | "X"))) && threads <= 1,
            ..Self::default()
        })
    }

    /// A process that the mount option `hidepid` hides. `None` if it has ended.
    fn hidden(pid: Pid, parent: i32) -> Option<Self> {
        let id = pid.as_raw_nonzero().get();
        let pid = Some(nix::unistd::Pid::from_raw(id));
        let group = nix::unistd::getpgid(pid).ok()?.as_raw();
        let session = nix::unistd::getsid(pid).ok()?.as_raw();
        Some(Self { id, parent, group, session, ..Self::default() })
    }

    fn is_same(&self, other: &Self) -> bool {
        (self.id, self.started) == (other.id, other.started)
    }

    /// Whether a signal to `group` is known to reach this process.
    pub(super) fn is_in(&self, group: Pid) -> bool {
        self.pid.is_some() && self.group == group.as_raw_nonzero().get()
    }

    /// Whether the kernel refuses signals to this process, because it runs as another user.
    pub(super) fn refuses_signals(&self) -> bool {
        !self.is_zombie && self.pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::PERM))
    }

    /// Sends a signal, unless the pid has been reused.
    pub(super) fn signal(&self, signal: Signal) -> Result<(), Errno> {
        // An open directory in `/proc` is a pidfd: it is immune to pid reuse.
        if self.started.is_some() {
            let directory = fs::File::open(format!("/proc/{}", self.id));
            if !Self::read(self.id).is_some_and(|now| now.is_same(self)) {
                return Err(Errno::SRCH);
            }
            // On other errors, fall back to `kill`, because kernels before 5.1 and some sandboxes
            // lack this call.
            let sent = directory.map(|it| rustix::process::pidfd_send_signal(it, signal));
            if let Ok(sent @ (Ok(()) | Err(Errno::SRCH))) = sent {
                return sent;
            }
        }
        kill_process(self.pid.ok_or(Errno::PERM)?, signal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(name: &[u8], state: &str, threads: u32) -> Process {
        let tail = format!(") {state} 1 42 43 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 999 0");
        Process::parse(&[b"7 (", name, tail.as_bytes()].concat()).unwrap()
    }

    #[test]
    fn proc_stat_is_parsed_for_any_process_name() {
        for name in [&b"sleep"[..], b"a) Z (b", b"cut \xc3", b""] {
            let Process { id, parent, group, session, started, .. } = parsed(name, "S", 1);
            assert_eq!((id, parent, group, session, started), (7, 1, 42, 43, Some(999)));
        }
    }

    #[test]
    fn a_process_runs_until_its_last_thread_has_ended() {
        assert!(parsed(b"a", "Z", 1).is_zombie);
        assert!(!parsed(b"a", "Z", 2).is_zombie);
        assert!(!parsed(b"a", "T", 1).is_zombie);
    }

    #[test]
    fn a_signal_is_not_sent_to_a_reused_pid() {
        use std::os::unix::process::ExitStatusExt;
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let later = Process::read(child.id()).unwrap();
        let earlier = Process { started: later.started.map(|time| time - 1), ..later.clone() };
        assert_eq!(earlier.signal(Signal::KILL), Err(Errno::SRCH));
        Process { pid: Some(Pid::from_child(&child)), ..later }.signal(Signal::TERM).unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(15));
    }
}
