//! Makes the command's process group the foreground group of the terminal while it runs, as a shell
//! does with a job. Otherwise the kernel would suspend the command at its first read from the
//! terminal.
//!
//! This happens only if standard input and output are both the terminal, and if the group of
//! `leasehold` is in the foreground. In `leasehold lock x -- report | less`, for example, the pager
//! `less` is in the same group as `leasehold`, and needs the keyboard.

use std::io::{self, IsTerminal};

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use rustix::process::Pid;
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use crate::signals;

/// A terminal whose foreground group was this process's group.
#[derive(Debug)]
pub(crate) struct Terminal {
    ours: Pid,
}

impl Terminal {
    /// The terminal that this process reads and writes. `None` if the group of this process is not
    /// in the foreground there.
    pub(crate) fn in_foreground() -> Option<Self> {
        if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
            return None;
        }
        signals::own_group_in_foreground().map(|ours| Self { ours })
    }

    /// Whether this process's group is in the foreground now.
    pub(crate) fn is_ours(&self) -> bool {
        tcgetpgrp(io::stdin()).is_ok_and(|foreground| foreground == self.ours)
    }

    pub(crate) fn give_to(&self, group: Pid) {
        set_foreground(group);
    }

    pub(crate) fn take_back(&self) {
        set_foreground(self.ours);
    }
}

/// Sets the foreground group. An error is only logged, because it means that the terminal was
/// closed.
fn set_foreground(group: Pid) {
    if let Err(error) = try_set_foreground(group) {
        tracing::debug!(%error, "the terminal's foreground cannot be set");
    }
}

/// Sets the foreground group. Blocks SIGTTOU meanwhile, because the kernel sends this signal to a
/// background process that sets the foreground group, and the process would be suspended.
fn try_set_foreground(group: Pid) -> io::Result<()> {
    let mut blocked = SigSet::empty();
    blocked.add(Signal::SIGTTOU);
    let before = blocked.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let outcome = tcsetpgrp(io::stdin(), group);
    before.thread_set_mask()?;
    Ok(outcome?)
}
