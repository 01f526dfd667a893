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
use rustix::termios::tcsetpgrp;

use crate::signals;

/// The terminal that this process reads and writes. All methods do nothing if the group of this
/// process was not in its foreground at the start.
#[derive(Debug)]
pub(crate) struct Terminal {
    ours: Option<Pid>,
}

impl Terminal {
    pub(crate) fn new() -> Self {
        Self { ours: signals::own_group_in_foreground().filter(|_| io::stdout().is_terminal()) }
    }

    /// Puts `group` in the foreground, if the group of this process is there now.
    pub(crate) fn give_to(&self, group: Pid) {
        if self.ours.is_some() && self.ours == signals::own_group_in_foreground() {
            set_foreground(group);
        }
    }

    pub(crate) fn take_back(&self) {
        if let Some(ours) = self.ours {
            set_foreground(ours);
        }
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
    let blocked = SigSet::from(Signal::SIGTTOU);
    let before = blocked.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let outcome = tcsetpgrp(io::stdin(), group);
    before.thread_set_mask()?;
    Ok(outcome?)
}
