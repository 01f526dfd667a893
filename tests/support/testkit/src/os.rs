//! The code that differs between operating systems. The feature `portable` selects the variant for
//! macOS on Linux too.

#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub use linux::*;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
pub use portable::*;

#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod linux {
    use std::ffi::CString;
    use std::os::fd::AsFd as _;
    use std::path::Path;
    use std::{fs, io};

    use rustix::mount::{MountFlags, UnmountFlags};
    use rustix::process::Pid;
    use rustix::thread::{self, CpuSet, LinkNameSpaceType};

    /// A device on which each write fails as on a full disk.
    pub const FULL_DEVICE: Option<&str> = Some("/dev/full");

    /// The state of a process, as the letter that `ps` shows. `None` if there is no such process.
    pub fn process_state(pid: Pid) -> Option<char> {
        let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        text.rsplit(')').next()?.trim_start().chars().next()
    }

    /// Whether a process is known to have no child.
    pub fn is_childless(pid: Pid) -> bool {
        fs::read(format!("/proc/{pid}/task/{pid}/children")).is_ok_and(|list| list.is_empty())
    }

    /// The last CPU on which this thread may run.
    pub fn last_cpu() -> io::Result<usize> {
        let allowed = thread::sched_getaffinity(None)?;
        let last = (0..CpuSet::MAX_CPU).rev().find(|cpu| allowed.is_set(*cpu));
        Ok(last.expect("this thread runs"))
    }

    /// Pins this thread to `cpu`.
    pub fn pin_to_cpu(cpu: usize) -> io::Result<()> {
        let mut one = CpuSet::new();
        one.set(cpu);
        Ok(thread::sched_setaffinity(None, &one)?)
    }

    /// Moves this thread into a network namespace of `ip netns`.
    pub fn enter_network_namespace(name: &str) -> io::Result<()> {
        let file = fs::File::open(Path::new("/run/netns").join(name))?;
        Ok(thread::move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?)
    }

    pub(crate) fn mount_tmpfs(directory: &Path, mebibytes: u32) -> io::Result<()> {
        let options = CString::new(format!("size={mebibytes}m,mode=0700"))?;
        Ok(rustix::mount::mount("tmpfs", directory, "tmpfs", MountFlags::empty(), &*options)?)
    }

    pub(crate) fn unmount(directory: &Path) -> io::Result<()> {
        // With DETACH, the unmount succeeds even if an exiting process still uses the directory.
        Ok(rustix::mount::unmount(directory, UnmountFlags::DETACH)?)
    }
}

#[cfg(any(not(target_os = "linux"), feature = "portable"))]
#[allow(missing_docs, reason = "the variant for Linux has them")]
mod portable {
    use std::path::Path;
    use std::process::Command;
    use std::{fs, io};

    use rustix::io::Errno;
    use rustix::process::{Pid, test_kill_process};

    pub const FULL_DEVICE: Option<&str> = None;

    pub fn process_state(pid: Pid) -> Option<char> {
        // Tests poll this function, and `ps` is slow.
        if test_kill_process(pid) == Err(Errno::SRCH) {
            return None;
        }
        ps(&["-o", "state=", "-p", &pid.to_string()]).trim_start().chars().next()
    }

    pub fn is_childless(pid: Pid) -> bool {
        ps(&["-A", "-o", "ppid="]).split_whitespace().all(|parent| parent != pid.to_string())
    }

    fn ps(arguments: &[&str]) -> String {
        // Uses a file, not a pipe: on macOS, a concurrently spawned daemon could inherit the pipe
        // and keep it open.
        let output = tempfile::NamedTempFile::new().expect("a file for the output");
        let stdout = output.reopen().expect("the file exists");
        Command::new("ps").args(arguments).stdout(stdout).status().expect("POSIX has `ps`");
        fs::read_to_string(output).expect("`ps` prints text")
    }

    pub fn last_cpu() -> io::Result<usize> {
        needs_linux()
    }

    pub fn pin_to_cpu(_: usize) -> io::Result<()> {
        needs_linux()
    }

    pub fn enter_network_namespace(_: &str) -> io::Result<()> {
        needs_linux()
    }

    pub(crate) fn mount_tmpfs(_: &Path, _: u32) -> io::Result<()> {
        needs_linux()
    }

    pub(crate) fn unmount(_: &Path) -> io::Result<()> {
        needs_linux()
    }

    fn needs_linux<T>() -> io::Result<T> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "this test needs Linux"))
    }
}
