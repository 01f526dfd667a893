//! A shell process that kills the command if the watchdog dies. It matters if the supervisor has
//! died too, as after `killall -9 leasehold`.
//!
//! The watchdog writes the command's process groups into a pipe. The kernel closes the pipe when
//! the watchdog dies, and the sentinel then kills the groups of the last line. The command has no
//! end of the pipe, so it does not matter which descriptors it closes or passes on.
//!
//! The sentinel is a shell, so that it has neither the name nor the binary of `leasehold`.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Pid;

use crate::os::{Descendants, Group};

/// Each line lists groups as `ID` or `ID:START`. A group with a start time is skipped if another
/// process has its id now, which can happen after the watchdog was suspended.
const SCRIPT: &str = r#"
trap '' HUP INT QUIT TERM USR1 USR2
while read -r line; do groups=$line; done
for group in $groups; do
    id=${group%:*} stat=
    [ $id = $group ] || read -r stat < /proc/$id/stat
    set -- ${stat##*\) }
    if [ -z "$stat" ] || [ "${20}" = "${group#*:}" ]; then kill -9 -$id; fi
done"#;

/// The shortest and the longest pause between two searches for the command's process groups.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_millis(100);
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// A pause is this many times as long as the search, so that a large tree costs little CPU time.
const PAUSE_PER_SEARCH: u32 = 50;

#[derive(Debug)]
pub(super) struct Sentinel(Child);

impl Sentinel {
    /// Starts the process. `None` if the system has no shell, as in a minimal container.
    pub(super) fn start() -> io::Result<Option<Self>> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SCRIPT]).env_clear().process_group(0);
        match shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
            Ok(process) => Ok(Some(Self(process))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io::Error::other(format!("cannot start /bin/sh: {error}"))),
        }
    }

    /// Sends the command's group to the sentinel, and from then on each change of its groups. That
    /// needs a thread, because a slow `/proc` or a full pipe must not delay the watchdog's signals.
    pub(super) fn arm(&mut self, group: Pid, descendants: Descendants) -> io::Result<()> {
        let mut pipe = self.0.stdin.take().expect("it is armed only once");
        let mut sent = vec![Group { id: group, started: None }];
        send(&mut pipe, &sent)?;
        let follow = move || {
            loop {
                let began = Instant::now();
                if let Some(groups) = descendants.groups().filter(|groups| *groups != sent) {
                    if let Err(error) = send(&mut pipe, &groups) {
                        return tracing::debug!(%error, "the sentinel has ended");
                    }
                    sent = groups;
                }
                let pause = began.elapsed().saturating_mul(PAUSE_PER_SEARCH);
                thread::sleep(pause.clamp(SEARCH_INTERVAL_MIN, SEARCH_INTERVAL_MAX));
            }
        };
        thread::Builder::new().spawn(follow).map(drop)
    }

    /// Ends the sentinel without harm to the command.
    pub(super) fn dismiss(mut self) -> io::Result<()> {
        // `try_wait` fails if the watchdog has reaped the sentinel.
        if matches!(self.0.try_wait(), Ok(None)) {
            self.0.kill()?;
            self.0.wait()?;
        }
        Ok(())
    }
}

fn send(pipe: &mut ChildStdin, groups: &[Group]) -> io::Result<()> {
    let word = |Group { id, started }: &Group| match started {
        Some(started) => format!("{id}:{started} "),
        None => format!("{id} "),
    };
    pipe.write_all((String::from_iter(groups.iter().map(word)) + "\n").as_bytes())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use rustix::process::{Signal, kill_process};

    use super::*;

    #[test]
    fn the_sentinel_spares_a_group_whose_id_was_reused() {
        let mut sentinel = Sentinel::start().unwrap().unwrap();
        let mut other = Command::new("sleep").arg("600").process_group(0).spawn().unwrap();
        let id = Pid::from_child(&other);
        send(&mut sentinel.0.stdin.take().unwrap(), &[Group { id, started: Some(u64::MAX) }])
            .unwrap();
        sentinel.0.wait().unwrap();
        kill_process(id, Signal::TERM).unwrap();
        assert_eq!(other.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
    }
}
