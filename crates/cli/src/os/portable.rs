//! The implementation for macOS. It uses only POSIX, so it cannot follow a process that leaves the
//! command's process group.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, kill_process_group, test_kill_process, test_kill_process_group,
};

use super::types::{Delivery, Group, Scope};

/// The path from which this program was started. After an upgrade, it points to the new binary.
pub(crate) fn own_path() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// Does nothing, because a process that started from [`own_path`] has the right name.
pub(crate) fn restore_name() -> io::Result<()> {
    Ok(())
}

/// Does nothing, because POSIX has no parent-death signal.
pub(crate) fn die_with_parent() -> io::Result<()> {
    Ok(())
}

/// Returns the subset of `signals` that this process ignores. The calling thread must block none of
/// them.
///
/// `sigaction` would need `unsafe`. So a shell traps each signal and sends it to itself. By POSIX,
/// a shell cannot trap a signal that its parent has ignored.
pub(crate) fn ignored_signals(signals: &[Signal]) -> io::Result<Vec<Signal>> {
    const PROBE: &str = r#"for n do trap "echo $n" $n; kill -$n $$; done; echo end"#;
    let number = |signal: &Signal| signal.as_raw().to_string();
    let mut shell = Command::new("/bin/sh");
    shell.env_clear().args(["-c", PROBE, "sh"]).args(signals.iter().map(number));
    let mut shell = shell.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let trapped = io::read_to_string(shell.stdout.take().expect("it is a pipe"))?;
    // Rely on the shell's output, not its status, because `wait` fails if SIGCHLD is ignored.
    let status = shell.wait();
    if !trapped.ends_with("end\n") {
        return Err(io::Error::other(format!("/bin/sh has ended early: {}", status?)));
    }
    Ok(signals.iter().copied().filter(|it| trapped.lines().all(|n| n != number(it))).collect())
}

/// Always false, because POSIX does not give the type of a file system.
pub(crate) fn is_in_memory(_directory: &Path) -> bool {
    false
}

/// Always false, because only Linux has control groups.
pub(crate) fn has_cpu_quota() -> bool {
    false
}

/// Does nothing, because POSIX has no subreapers. The init process reaps the orphans.
pub(crate) fn adopt_orphans() -> io::Result<()> {
    Ok(())
}

/// Sends a signal to a process group. Returns false if the group runs as another user, and its
/// leader is alive.
pub(crate) fn signal_group(group: Pid, signal: Signal) -> bool {
    // macOS also gives EPERM for a group of zombies (`killpg1` in XNU), but not for one zombie.
    kill_process_group(group, signal) != Err(Errno::PERM)
        || test_kill_process(group) != Err(Errno::PERM)
}

/// The descendants in `group`, which is the command's process group. A daemon has left that group,
/// so it is in no [`Scope`].
#[derive(Clone, Debug)]
pub(crate) struct Descendants;

impl Descendants {
    pub(crate) fn excluding_existing() -> Self {
        Self
    }

    /// Always false, because the group can be checked without a list of processes.
    pub(crate) fn are_hidden(&self) -> bool {
        false
    }

    /// Always `None`, because POSIX cannot list the groups of the descendants.
    pub(crate) fn groups(&self) -> Option<Vec<Group>> {
        None
    }

    /// Whether all processes of the group have ended and were reaped.
    pub(crate) fn have_ended(&self, group: Pid, _: Scope) -> bool {
        test_kill_process_group(group) == Err(Errno::SRCH)
    }

    /// Sends each of `signals` to the group.
    pub(crate) fn signal(&self, group: Pid, _: Scope, signals: &[Signal]) -> Delivery {
        let mut is_refused = false;
        for &signal in signals {
            is_refused |= !signal_group(group, signal);
        }
        Delivery { is_refused, recipients: vec![format!("process group {group}")] }
    }
}

/// Does nothing, because only Linux has transparent huge pages.
pub(crate) fn disable_huge_pages() -> io::Result<()> {
    Ok(())
}
