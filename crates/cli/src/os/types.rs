//! Types shared by the Linux and the portable implementation.

use rustix::process::Pid;

/// A subset of a command's processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// All processes except those in a session of their own.
    WithoutDaemons,
}

/// A process group of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) id: Pid,
    /// The start time of its leader in `/proc`, if it is known.
    pub(crate) started: Option<u64>,
}

/// The result of sending signals to a command's processes.
#[derive(Debug)]
pub(crate) struct Delivery {
    /// The kernel has refused a signal, because a process runs as another user.
    pub(crate) is_refused: bool,
    /// The processes that could not be signalled, or else all recipients, such as `pid 7 "sudo"`.
    pub(crate) recipients: Vec<String>,
}
