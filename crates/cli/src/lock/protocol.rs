//! The protocol between supervisor and watchdog: one JSON object per line, over a socket pair.
//!
//! The socket takes the place of the watchdog's standard input. The command needs the standard
//! input of `lock`, so the supervisor sends it in the first message, as a file descriptor. EOF
//! means that the other process has exited.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use leasehold_client::internal::Moment;
use leasehold_clock::Reading;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};

use super::schedule::Cause;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ToWatchdog {
    /// The lease is guaranteed to be held until this instant.
    Deadline(WireMoment),
    /// Start the command.
    Go,
    /// Stop the command, because the lease is lost or revoked.
    Stop(Cause),
    /// Forward this signal, by number.
    Signal(i32),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ToSupervisor {
    /// The process that will run the command exists, in its own process group. It waits for
    /// [`ToWatchdog::Go`].
    Ready {
        /// The id of the process and of its group.
        group: i32,
    },
    /// The terminal has suspended the command, for instance by Ctrl-Z.
    Suspended,
    /// Some processes have survived a signal. The supervisor prints this report, because a write to
    /// stderr could block the watchdog.
    Survivors(String),
    /// All processes of the command have ended, except the daemons of a command that has exited
    /// normally.
    Finished {
        /// The status of the command, as a shell reports it.
        status: u8,
        /// Why the watchdog stopped the command. `None` if all its processes ended by themselves.
        stopped: Option<Cause>,
        /// Whether daemons of the command still run.
        has_daemons: bool,
    },
}

/// Whether the command exited normally, not by a signal. A shell also exits with a status above 128
/// if a signal has ended its child.
pub(crate) fn is_normal_exit(status: u8) -> bool {
    status <= 128
}

/// A serialized [`Moment`]: the sender's clock reading plus a duration. It is not relative to the
/// arrival time, because the message may wait in the socket while a process is suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireMoment {
    monotonic: Duration,
    raw: Duration,
    boot: Duration,
    after: Duration,
}

impl WireMoment {
    /// Expresses `moment` relative to the reading `now`.
    pub(crate) fn relative_to(now: &Reading, moment: &Moment) -> Self {
        let Reading { monotonic, raw, boot } = *now;
        Self { monotonic, raw, boot, after: moment.remaining(now) }
    }
}

impl From<WireMoment> for Moment {
    fn from(WireMoment { monotonic, raw, boot, after }: WireMoment) -> Self {
        Self::new(Reading { monotonic, raw, boot }, after)
    }
}

pub(crate) fn line<M: Serialize>(message: &M) -> String {
    serde_json::to_string(message).expect("these types always serialize") + "\n"
}

pub(crate) fn parse<M: for<'a> Deserialize<'a>>(line: &str) -> io::Result<M> {
    serde_json::from_str(line).map_err(io::Error::from)
}

/// Sends a file descriptor, attached to one byte. This must be the first message on the socket.
pub(crate) fn send_descriptor(socket: impl AsFd, descriptor: impl AsFd) -> io::Result<()> {
    let descriptors = [descriptor.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)) {
        return Err(io::Error::other("the message has no room for a file descriptor"));
    }
    sendmsg(socket, &[io::IoSlice::new(b"\n")], &mut ancillary, SendFlags::empty())?;
    Ok(())
}

/// Receives the file descriptor that [`send_descriptor`] has sent.
pub(crate) fn receive_descriptor(socket: impl AsFd) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0_u8; 1];
    let mut parts = [io::IoSliceMut::new(&mut byte)];
    recvmsg(socket, &mut parts, &mut ancillary, RecvFlags::empty())?;
    let received = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    let received = received
        .ok_or_else(|| io::Error::new(io::ErrorKind::UnexpectedEof, "no file descriptor"))?;
    // A separate call, because macOS has no MSG_CMSG_CLOEXEC. No child starts meanwhile.
    fcntl_setfd(&received, FdFlags::CLOEXEC)?;
    Ok(received)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Reading {
        let time = Duration::from_secs(seconds);
        Reading { monotonic: time, raw: time, boot: time + time }
    }

    #[test]
    fn a_delayed_message_does_not_move_the_deadline() {
        let deadline = Moment::new(at(10), Duration::from_secs(10));
        let text = line(&ToWatchdog::Deadline(WireMoment::relative_to(&at(12), &deadline)));
        let Ok(ToWatchdog::Deadline(wire)) = parse(&text) else { panic!("{text}") };
        for seconds in [12, 15, 19, 20, 30] {
            let now = at(seconds);
            assert_eq!(Moment::from(wire).remaining(&now), deadline.remaining(&now));
        }
    }
}
